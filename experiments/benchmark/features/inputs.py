"""Generated inputs of a given size. Only their form matters for the time."""

import dataclasses
import functools
from pathlib import Path

import numpy as np
from PIL import Image

from ccl_jax.tasks.heart import HOSPITALS
from experiments.benchmark import _sites

SITES = ("site0", "site1", "site2")

_WORDS = ("the", "king", "market", "goal", "rises", "speaks", "wins", "today")
_PLAN = """\
title = "Benchmark"
seeds = {seeds}
reference = "gossip"
[methods]
gossip = {{ algorithm = "qg-dsgdm-n" }}
[data.digits.settings]
model = "digits-cnn"
agents = 4
epochs = 5
"""


@dataclasses.dataclass
class Case:
    """One size of a feature. Each input is written on first use.

    Attributes:
      folder: The folder for the inputs and the outputs.
      size: The number of images, rows, epochs or other units.
      run: The output of the feature that this one reads, if any.
    """

    folder: Path
    size: int
    run: Path | None = None

    @property
    def output(self) -> Path:
        """The path to which the command writes."""
        return self.folder / "command"

    def rows(self, count: int) -> tuple[np.ndarray, np.ndarray]:
        """Returns 13 numbers for each row, and labels that depend on them."""
        x = np.random.default_rng(0).normal(size=(count, 14)).astype(np.float32)
        return x[:, :13], (x[:, 0] + x[:, 13] > 0).astype(np.int32)

    @functools.cached_property
    def images(self) -> Path:
        """Four class folders of PNG files."""
        pixels = np.random.default_rng(0).integers(0, 256, (self.size, 32, 32, 3), np.uint8)
        for number, image in enumerate(pixels):
            file = self.folder / f"images/class{number % 4}/{number}.png"
            file.parent.mkdir(parents=True, exist_ok=True)
            Image.fromarray(image).save(file)
        return self.folder / "images"

    @functools.cached_property
    def table(self) -> Path:
        """A CSV file with numbers, a category, a site and a label."""
        lines = [",".join([*(f"x{k}" for k in range(13)), "ward", "site", "disease"])]
        for k, (x, y) in enumerate(zip(*self.rows(self.size), strict=True)):
            lines.append(",".join([*map(str, x), "abcde"[k % 5], SITES[k % 3], ("no", "yes")[y]]))
        return self._write("table.csv", lines)

    @functools.cached_property
    def heart(self) -> Path:
        """Files like those of the heart task, with as many rows in all."""
        x, y = self.rows(740)
        for hospital, rows in zip(HOSPITALS, np.split(np.column_stack([x, y]), 4), strict=True):
            np.savetxt(self.folder / f"processed.{hospital}.data", rows, delimiter=",")
        return self.folder

    @functools.cached_property
    def texts(self) -> Path:
        """A CSV file of sentences with two topics."""
        lines = [f"{text},{'ab'[k % 2]}" for k, text in enumerate(_sentences(self.size))]
        return self._write("texts.csv", ["text,topic", *lines])

    @functools.cached_property
    def play(self) -> Path:
        """A text with three speakers."""
        speeches = [f"{'ABC'[k % 3]}:\n{text}\n" for k, text in enumerate(_sentences(300))]
        return self._write("play.txt", speeches)

    @functools.cached_property
    def plan(self) -> Path:
        """The plan of a study with one run for each seed."""
        return self._write("plan.toml", [_PLAN.format(seeds=list(range(self.size)))])

    @functools.cached_property
    def sites(self) -> Path:
        """The site file of `SITES`, with free ports of this machine."""
        _sites.write_site_file(self.folder, _sites.free_ports(len(SITES)))
        return self.folder / "sites.toml"

    def _write(self, name: str, lines: list[str]) -> Path:
        (self.folder / name).write_text("\n".join(lines) + "\n")
        return self.folder / name


def _sentences(count: int) -> list[str]:
    return [" ".join(words) for words in np.random.default_rng(0).choice(_WORDS, (count, 12))]
