"""Reads --site_batch_size of experiments.site."""

from collections.abc import Sequence

from ccl_jax._core.settings import AUTO
from ccl_jax.runs.config import Config
from ccl_jax.runs.storage.directory import RunDirectory

HELP = (
    "number of images that a slow site computes per step, at most --batch_size; the site "
    "keeps its weight; SIZE at a real site, or auto to choose it from the measured speeds of all sites; "
    "NAME=SIZE,NAME=SIZE with --simulate; default: --batch_size"
)


NO_SPEEDS = (
    "note: Simulated sites are equally fast, so --site_batch_size=auto keeps their whole batches. To "
    "model unequal speeds, use experiments.train with --seconds_per_step."
)


def of_real_site(text: str | None) -> int | None:
    """Returns the size for this site, or None if the flag has no number."""
    if text is None or text == AUTO:
        return None
    if not _is_size(text):
        raise ValueError(
            f"--site_batch_size is {text!r}. At a real site, pass auto, or its own batch size as a "
            "positive number, for example --site_batch_size=8."
        )
    return int(text)


def of_simulation(text: str | None, names: Sequence[str], config: Config) -> dict[int, int]:
    """Returns the sizes by the number of the site. A resumed simulation keeps its own."""
    sizes = {} if text is None else _parse(text, names)
    directory = RunDirectory(config.workdir or "")
    if not (config.resume and (directory.path / "partition.json").exists()):
        return sizes
    stored = dict(directory.read_json("partition.json").get("site_batch_sizes", []))
    if sizes and sizes != stored:
        raise ValueError(
            f"{directory.path} was not started with --site_batch_size={text}. Pass the original "
            "flags to continue that simulation, or start a new one."
        )
    return stored


def _parse(text: str, names: Sequence[str]) -> dict[int, int]:
    sizes = {}
    for entry in text.split(","):
        name, _, size = entry.rpartition("=")
        if name not in names or not _is_size(size) or names.index(name) in sizes:
            raise ValueError(
                f"--site_batch_size has the invalid entry {entry!r}. With --simulate, name each slow "
                f"site once with a positive size, for example --site_batch_size={names[0]}=8. The sites "
                f"are {', '.join(names)}."
            )
        sizes[names.index(name)] = int(size)
    return sizes


def _is_size(text: str) -> bool:
    return text.isdecimal() and int(text) > 0
