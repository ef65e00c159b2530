"""Draws the overview of CCL: a ring of agents with heterogeneous data, and two agents' cross-features.

    python -m experiments.idea --output=docs/idea.png

The images are scikit-learn's digits, in the split that `python -m experiments.digits` trains on.
"""

from collections.abc import Sequence
from typing import Any

import numpy as np
from absl import flags
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.patches import FancyBboxPatch

from ccl_jax.data.dataset import Dataset
from ccl_jax.plots import COLORS
from ccl_jax.runs import api
from experiments._support import commands
from experiments._support.commands import FlagValues
from experiments.digits import DEFAULTS

# The two agents whose features are told, by their place on the ring.
MINE, NEIGHBOR = 0, 1
COLOR = {MINE: COLORS[0], NEIGHBOR: COLORS[1]}
LINE = "#8C8C8C"
SIDE = 3  # Images of an agent lie in a square of so many.
WIDTH, HEIGHT, RING, TILE = 9.2, 4.1, 4.0, 0.72  # Inches: the figure, its left part, an agent.
FONT = 9.5


def main(argv: Sequence[str] | None = None) -> int:
    """Draws the figure; returns the exit code."""
    values = FlagValues()
    text = "output file; its extension selects the format"
    flags.DEFINE_string("output", "idea.png", text, flag_values=values)

    def body() -> None:
        path = commands.output(values.output)
        path.parent.mkdir(parents=True, exist_ok=True)
        draw(some_images(SIDE**2)).savefig(path, dpi=150)
        print(f"figure: {path}")

    return commands.run(body, values, argv, __doc__)


def some_images(number: int) -> list[np.ndarray]:
    """For each agent `[number, 8, 8]` of the digits that it trains on, classes in their true shares."""
    data = api.divide(DEFAULTS)
    assert isinstance(data.dataset, Dataset)
    labels, images = data.dataset.train_labels, data.dataset.train_images[..., 0]
    by_class = [own[np.argsort(labels[own])] for own in data.partition.indices]
    evenly = lambda own: own[np.linspace(0, len(own) - 1, number).astype(int)]
    return [images[evenly(own)] for own in by_class]


def draw(images: Sequence[np.ndarray]) -> Figure:
    """The ring on the left, the features of two neighbours on the right.

    Of each agent there are images `[SIDE**2, H, W]`.
    """
    figure = Figure(figsize=(WIDTH, HEIGHT))
    axes = figure.add_axes((0, 0, 1, 1), xlim=(0, WIDTH), ylim=(0, HEIGHT))  # In inches.
    axes.set_axis_off()
    middle, radius = np.array([RING / 2, HEIGHT / 2]), 1.55
    # Mine and my neighbour stand one above the other, at the right.
    angles = 2 * np.pi * (0.5 - np.arange(len(images))) / len(images)
    places = middle + radius * np.stack([np.cos(angles), np.sin(angles)], axis=1)
    axes.plot(*np.vstack([places, places[:1]]).T, color=LINE, linewidth=2, zorder=0)
    for k, place in enumerate(places):
        _montage(axes, images[k], place, COLOR.get(k, LINE))
    _say(axes, middle[0], middle[1], "heterogeneous data,\ngossip between\nneighbours")
    _draw_features(axes, images)
    return figure


def _draw_features(axes: Axes, images: Sequence[np.ndarray]) -> None:
    """A table, data of two agents by their models; its cells are features, and the losses between."""
    (data, left, right), (top, bottom) = (RING + np.array([0.45, 2.0, 4.25])), (2.95, 0.85)
    for x, name, k in ((left, "local model", MINE), (right, "neighbour's model", NEIGHBOR)):
        _say(axes, x, HEIGHT - 0.35, name, color=COLOR[k], weight="bold")
    for y, name, k in ((top, "local data", MINE), (bottom, "neighbour's data", NEIGHBOR)):
        _montage(axes, images[k], (data, y), COLOR[k])
        _say(axes, data, y - 0.58, name, color=COLOR[k], weight="bold")
    for x, y, name, what in (
        (left, top, "local features", "receive the gradient"),
        (right, top, "model-variant\ncross-features", "of the same images"),
        (left, bottom, "data-variant\ncross-features", "class means, including local"),
    ):
        axes.add_patch(_box(x, y, 1.64, 0.84, facecolor="#F4F4F4", edgecolor=LINE))
        _say(axes, x, y + 0.15, name, color="black", weight="bold")
        _say(axes, x, y - 0.2 - 0.08 * name.count("\n"), what, color="black", fontsize=FONT - 1.5)
    pull = {"arrowstyle": "-|>", "mutation_scale": 18, "linewidth": 2.5, "color": COLORS[2]}
    axes.annotate("", (right - 0.92, top), (left + 0.86, top), arrowprops=pull)
    axes.annotate("", (left, bottom + 0.56), (left, top - 0.47), arrowprops=pull)
    _say(axes, (left + right) / 2 - 0.03, top + 0.2, "$L_{mv}$", color="black", fontsize=FONT + 2)
    _say(axes, left + 0.24, (top + bottom) / 2, "$L_{dv}$", color="black", fontsize=FONT + 2)
    _say(axes, right, bottom, "Two losses pull the local\nfeatures towards the\ncross-features.")


def _montage(axes: Axes, images: np.ndarray, place: Sequence[float], color: str) -> None:
    """Images in a square around a place, in a frame of this colour."""
    (x, y), half = place, TILE / 2
    padded = list(np.pad(images, ((0, 0), (1, 1), (1, 1))))
    whole = np.block([padded[k : k + SIDE] for k in range(0, SIDE**2, SIDE)])
    extent = (x - half, x + half, y - half, y + half)
    axes.imshow(whole, cmap="gray_r", extent=extent, aspect="auto", zorder=2)
    style = {"edgecolor": color, "linewidth": 1.2 if color == LINE else 2.5, "zorder": 1}
    axes.add_patch(_box(x, y, TILE, TILE, facecolor="white", **style))


def _box(x: float, y: float, width: float, height: float, **style: Any) -> FancyBboxPatch:
    corner = (x - width / 2, y - height / 2)
    return FancyBboxPatch(corner, width, height, boxstyle="round,pad=0.03", **style)


def _say(axes: Axes, x: float, y: float, text: str, **style: Any) -> None:
    usual: dict[str, Any] = {"ha": "center", "va": "center", "fontsize": FONT, "color": "#444444"}
    axes.text(x, y, text, **(usual | style))
