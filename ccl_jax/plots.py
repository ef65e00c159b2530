"""Figures that are files: accuracy, who holds which classes, what a trained model takes for what.

They need no backend of matplotlib and no home directory.
"""

import atexit
import contextlib
import functools
import os
import re
import shutil
import sys
import tempfile
import warnings
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure
    from matplotlib.image import AxesImage


def load_matplotlib() -> None:
    """Imports matplotlib, whatever MPLBACKEND names; of no effect if it is imported already.

    A notebook hands its backend to the commands that it starts, in whose environment it may be missing;
    matplotlib then fails at import. A backend that is there is kept, for the caller's own figures.
    """
    if "matplotlib" in sys.modules:
        return
    _provide_config_dir()
    backend = os.environ.pop("MPLBACKEND", None)
    try:
        import matplotlib as mpl
    finally:
        if backend is not None:
            os.environ["MPLBACKEND"] = backend
    if backend:
        with contextlib.suppress(ValueError):
            mpl.rcParams["backend"] = backend


def new_figure(**options: Any) -> "Figure":
    """An empty `matplotlib.figure.Figure`, which needs no backend."""
    load_matplotlib()
    from matplotlib.figure import Figure

    return Figure(**options)


_STYLE: dict[Any, Any] = {
    "text.usetex": False,  # Even where the user's matplotlibrc asks for LaTeX.
    "text.parse_math": True,
    "axes.axisbelow": True,
    "axes.spines.top": False,
    "axes.spines.right": False,
    "axes.titlesize": 10,
    "figure.constrained_layout.h_pad": 0.08,
    "figure.constrained_layout.w_pad": 0.08,
    "grid.alpha": 0.3,
    "legend.frameon": False,
    "savefig.dpi": 150,
    "savefig.format": "png",  # Where a file has no name to tell it.
}


@contextlib.contextmanager
def plain_text() -> Iterator[None]:
    """The style of all figures; text is drawn as matplotlib does by default."""
    load_matplotlib()
    import matplotlib as mpl

    with mpl.rc_context(_STYLE):
        yield


def save(figure: "Figure", file: Any, **options: Any) -> None:
    """`figure.savefig`, with fonts that have the letters of its texts, where the system has them."""
    from matplotlib.text import Text

    texts = [text for text in figure.findobj(Text) if text.get_text()]
    letters = {letter for text in texts for letter in text.get_text() if not letter.isascii()}
    if fonts := _fonts_with(frozenset(letters)):
        for text in texts:
            text.set_fontfamily([*text.get_fontfamily(), *fonts])
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "Glyph .* missing from font")  # Which has been said.
        figure.savefig(file, **options)


@functools.cache
def _fonts_with(letters: frozenset[str]) -> tuple[str, ...]:
    """Fonts for letters that matplotlib's own lacks, as of Asian scripts; says which are in none."""
    from matplotlib import font_manager

    manager = font_manager.fontManager
    has = lambda file: {x for x in letters if font_manager.get_font(file).get_char_index(ord(x))}
    missing = letters - has(manager.findfont("DejaVu Sans"))
    if not missing:
        return ()
    # Matplotlib keeps a list, which lacks what has been installed since.
    for file in set(font_manager.findSystemFonts()) - {font.fname for font in manager.ttflist}:
        with contextlib.suppress(Exception):  # As of fonts that have pictures for letters.
            manager.addfont(file)
    there = {
        font.name: has(font.fname) & missing
        for font in manager.ttflist
        # The last resort has a box for each script.
        if font.style == "normal" and not font.name.startswith("Last Resort")
    }
    best = sorted(there, key=lambda name: -len(there[name]))
    fonts = {x: next((name for name in best if x in there[name]), "") for x in sorted(missing)}
    if none := [letter for letter, font in fonts.items() if not font]:
        print(
            (
                "note: No installed font has the characters "
                f"{''.join(none[:8])}{' ...' * (len(none) > 8)}, so figures show boxes instead. On "
                "Debian and Ubuntu, install fonts-noto-cjk (Chinese, Japanese, Korean) or "
                "fonts-noto-core."
            ),
            file=sys.stderr,
        )
    return tuple(dict.fromkeys(filter(None, fonts.values())))


def _provide_config_dir() -> None:
    """Without a home directory matplotlib before 3.11 fails at import, unless it is given a folder."""
    try:
        Path.home()
    except RuntimeError:
        if not os.environ.get("MPLCONFIGDIR"):
            folder = os.environ["MPLCONFIGDIR"] = tempfile.mkdtemp(prefix="matplotlib-")
            atexit.register(shutil.rmtree, folder, ignore_errors=True)


# Okabe and Ito's colours, told apart by colour-blind readers too.
COLORS = ("#0072B2", "#D55E00", "#009E73", "#CC79A7", "#E69F00", "#56B4E9", "#000000", "#8C8C8C")
# Dashes and markers distinguish the curves in greyscale.
_DASHES = ("-", "--", ":", "-.")
_MARKERS = "os^Dv*PX<>p+x"
# Evaluations that are shown as dots: between so few of them nothing is known of a curve.
_FEW = 12


def text(name: object, most: int = 48) -> str:
    """A name as matplotlib is to draw it: in one line, not too long, and never as mathematics.

    Characters that cannot be drawn, such as the undecodable bytes of a file's name, are replaced; of a
    name with more than `most` characters the middle is left out.
    """
    line = "".join(c if c.isprintable() else "\N{REPLACEMENT CHARACTER}" for c in _one_line(name))
    if len(line) > most:
        half = most // 2
        line = f"{line[: half - 1]}\N{HORIZONTAL ELLIPSIS}{line[-half:]}"
    # A legend leaves out what begins with an underscore.
    return re.sub("^_", "\u200b_", line.replace("$", r"\$"))


def _one_line(name: object) -> str:
    return " ".join(str(name).split())


@contextlib.contextmanager
def attempt(what: object) -> Iterator[None]:
    """Lets a figure fail with a warning on stderr: it can be drawn again, and what it shows cannot."""
    try:
        yield
    except BrokenPipeError:  # Of a line printed beside the drawing.
        raise
    except Exception as error:  # What a drawing raises, no list of matplotlib's tells.
        said = _one_line(error) or type(error).__name__
        print(f"warning: the figure {what} could not be drawn: {said}", file=sys.stderr)


def horizontal_axis(runs: Iterable[Iterable[Mapping[str, Any]]]) -> tuple[str, str]:
    """Returns the key and the unit of the fairest horizontal axis that all rows of metrics have.

    Steps are the last resort, because their samples and communication rounds differ between methods.
    """
    rows = [row for run in runs for row in run]
    for key, unit in (("modelled_seconds", "modelled seconds"), ("epoch", "epochs")):
        if all(key in row for row in rows):
            return key, unit
    return "step", "steps"


def look(index: int) -> dict[str, Any]:
    """Returns the colour and dashes of a curve. A colour that repeats has different dashes."""
    dashes = _DASHES[(index + index // len(COLORS)) % len(_DASHES)]
    return {"color": COLORS[index % len(COLORS)], "linestyle": dashes}


def marker(index: int) -> str:
    """Returns the marker of a curve."""
    return _MARKERS[index % len(_MARKERS)]


def curve(
    axes: "Axes",
    at: Sequence[float],
    values: Sequence[float],
    index: int,
    band: tuple[Sequence[float], Sequence[float]] | None = None,
    among: int = 1,
    label: str | None = None,
) -> None:
    """Draws one of several curves, in a band from its lowest to its highest values.

    If there are few evaluations, each has a marker, as nothing is known between them.
    """
    dots: dict[str, Any] = {"marker": marker(index), "markersize": 5}
    if len(at) > _FEW:
        # The offset keeps the markers of similar curves from covering each other.
        stride = len(at) // 5
        dots["markevery"] = (index % stride, stride)
    axes.plot(at, values, label=label, linewidth=1.5, **look(index), **dots)
    if band is not None:
        faint = 0.6 / max(4, among)  # So that many bands do not hide the curves.
        axes.fill_between(at, *band, color=look(index)["color"], alpha=faint, linewidth=0)
        if len(at) == 1:
            axes.vlines(at, *band, color=look(index)["color"], alpha=0.5)


@plain_text()
def accuracy_curves(
    runs: Mapping[str, Sequence[Mapping[str, Any]]],
    path: str | os.PathLike,
    title: str = "",
    metric: str = "accuracy",
    unit: str = "%",
) -> None:
    """Draws the test accuracy, or another metric, of the own models and the consensus model.

    The horizontal axis is `modelled_seconds` if all rows have it, and otherwise `epoch`. An epoch is one
    pass over the data, unless a run sets `steps_per_epoch` or `budget_seconds`. Epochs thus compare
    methods at equal samples, but not at equal communication. Rows without `epoch` are drawn against
    `step`, which is fair only if the steps of all runs cost the same.

    Args:
      runs: The rows of metrics of each run, by label. A row has `epoch`, `local_accuracy_mean`, `_min`,
        `_max` and `consensus_accuracy`. A mean over seeds also has `consensus_accuracy_min` and `_max`.
        Rows without an evaluation are skipped. The legend names runs that have no evaluation at all.
      path: The file to write. Its extension selects the format.
      title: The text above the figure.
      metric: The name that replaces "accuracy" in the keys of the rows.
      unit: Its unit. With "%", the values are fractions.
    """
    scale = 100 if unit == "%" else 1
    axis_key, axis_unit = horizontal_axis(runs.values())
    panels = {
        "local": "agents' own models (mean; band: min to max)",
        "consensus": "consensus model",
    }
    keys = [f"local_{metric}_{part}" for part in ("mean", "min", "max")] + [f"consensus_{metric}"]
    if all(len({row.get(key) for key in keys}) == 1 for rows in runs.values() for row in rows):
        panels = {"consensus": "the model that all agents share"}
    beside = len(runs) > 4  # A legend of more lines would hide the curves.
    figure = new_figure(figsize=(12, max(3.8, 0.18 * len(runs))) if beside else (9, 3.8))
    if beside:
        figure.set_layout_engine("constrained")
    else:  # What has a fixed place is drawn in half the time.
        figure.subplots_adjust(0.09, 0.13, 0.98, 0.84 if title else 0.92, wspace=0.05)
    (every,) = figure.subplots(1, len(panels), sharex=True, sharey=True, squeeze=False)
    first, consensus = every[0], every[-1]
    for index, (name, rows) in enumerate(runs.items()):
        rows = [row for row in rows if row.get(f"local_{metric}_mean") is not None]
        label = text(name) + ("" if rows else " (no evaluation)")
        for axes, whose in zip(every, panels, strict=True):
            key = f"{whose}_{metric}"
            mean = f"{key}_mean" if whose == "local" else key
            known = [row for row in rows if mean in row]  # A real site has one consensus model.
            shown = lambda key, known=known: scale * np.array([row[key] for row in known], float)
            ends = f"{key}_min", f"{key}_max"
            band = (shown(ends[0]), shown(ends[1])) if known and ends[0] in known[0] else None
            positions = [row[axis_key] for row in known]
            curve(axes, positions, shown(mean), index, band, len(runs), label)
    first.set_ylabel(text(f"test {metric} ({unit})" if unit else f"test {metric}"))
    if metric == "accuracy":
        first.set_ylim(top=min(1.01 * scale, first.get_ylim()[1]))
    for axes, heading in zip(every, panels.values(), strict=True):
        axes.set_title(heading)
        axes.set_xlabel(axis_unit)
        axes.locator_params(axis="x", integer=axis_key != "modelled_seconds", min_n_ticks=1)
        axes.grid()
    if beside:
        figure.legend(handles=consensus.get_lines(), fontsize=8, loc="outside right upper")
    else:
        consensus.legend(fontsize=9, loc="lower right" if metric == "accuracy" else "best")
    figure.suptitle(text(title, 120), fontsize=11)
    save(figure, path)


def bubbles(axes: "Axes", counts: np.ndarray, area: float = 220) -> None:
    """Draws a bubble for each agent and class; its area is the number of samples, at most `area`."""
    agent, label = np.nonzero(counts)
    sizes = area * counts[agent, label] / max(1, counts.max())
    axes.scatter(agent, label, s=sizes, color=COLORS[0], alpha=0.8, linewidths=0)
    axes.set_xlim(-0.7, counts.shape[0] - 0.3)
    axes.set_ylim(-0.7, counts.shape[1] - 0.3)
    axes.locator_params(integer=True)
    axes.set_xlabel("agent")
    axes.set_ylabel("class")


@plain_text()
def class_bubbles(
    counts: np.ndarray,
    path: str | os.PathLike,
    title: str = "",
    class_names: Sequence[str] | None = None,
    agent_names: Sequence[str] = (),
) -> None:
    """Draws which agent has which classes: the area of a bubble is the number of samples.

    `counts` are `[agents, classes]` integers. Classes and agents without names have their numbers.
    """
    agents, classes = counts.shape
    names = [text(name) for name in class_names or range(classes)]
    beside = 0.08 * max(0, max(map(len, names)) - 10)
    width = min(16.0, 2.5 + 0.35 * agents + beside)
    below = [text(name, 24) for name in agent_names] if agents <= 40 else []
    height = min(16.0, 1.4 + 0.32 * classes + 0.06 * max(map(len, below), default=0))
    figure = new_figure(figsize=(width, height), layout="constrained")
    axes = figure.subplots()
    bubbles(axes, counts)
    axes.set_xticks(range(agents) if agents <= 40 else range(0, agents, agents // 20))
    if below:
        axes.set_xticklabels(below, rotation=45, ha="right")
        axes.set_xlabel("")
    if classes <= 40:
        axes.set_yticks(range(classes), names)
    axes.grid()
    lines = [*([text(title, 120)] if title else []), f"largest bubble: {counts.max()} samples"]
    axes.set_title("\n".join(lines))
    save(figure, path)


MOST_CLASSES = 20
"""Of more classes a table or picture shows no numbers."""


class Mistake(NamedTuple):
    """An image that the model classifies wrongly: `[H, W, C]` pixels of 0 to 1, and its class.

    `taken_for` is the class that the model predicts, with this `probability`. `name` is its file or its
    number in the test set.
    """

    image: np.ndarray
    true: str
    taken_for: str
    probability: float
    name: str = ""


def matrix(axes: "Axes", values: np.ndarray, texts: np.ndarray, **options: Any) -> "AxesImage":
    """Draws a matrix in colours, with a text in each field."""
    image = axes.imshow(values, **options)
    for (row, column), said in np.ndenumerate(texts):
        if said:
            *color, alpha = image.cmap(image.norm(values[row, column]))
            ink = "white" if alpha * (1 - np.mean(color)) > 0.5 else "black"
            axes.text(column, row, said, ha="center", va="center", color=ink, fontsize=8)
    axes.grid(visible=False)
    return image


@plain_text()
def confusion(
    counts: np.ndarray, class_names: Sequence[str], path: str | os.PathLike, title: str = ""
) -> None:
    """Draws a confusion matrix; colours are shares of a row.

    `counts` are `[classes, classes]` images, by true and by predicted class.
    """
    classes = len(counts)
    side = min(12.0, 2.5 + 0.42 * classes)
    figure = new_figure(figsize=(side + 0.8, side), layout="constrained")
    axes = figure.subplots()
    shares = 100 * counts / np.maximum(1, counts.sum(axis=1, keepdims=True))
    shown = np.where((counts > 0) & (classes <= MOST_CLASSES), counts.astype(str), "")
    image = matrix(axes, shares, shown, cmap="Blues", vmin=0, vmax=100)
    figure.colorbar(image, ax=axes, label="% of the images of a class", shrink=0.8)
    if classes <= MOST_CLASSES:
        names = [text(name, 16) for name in class_names]
        slanted: dict[str, Any] = {"rotation": 45, "ha": "right", "rotation_mode": "anchor"}
        axes.set_xticks(range(classes), names, **(slanted if max(map(len, names)) > 3 else {}))
        axes.set_yticks(range(classes), names)
    axes.set_xlabel("predicted class")
    axes.set_ylabel("true class")
    axes.set_title(text(title, 120))
    save(figure, path)


@plain_text()
def mistakes(found: Sequence[Mistake], path: str | os.PathLike, title: str = "") -> None:
    """Draws images that were classified wrongly, in rows of four."""
    rows = max(1, -(-len(found) // 4))
    figure = new_figure(figsize=(8, 0.6 + 2.4 * rows), layout="constrained")
    for axes in figure.subplots(rows, 4, squeeze=False).flat:
        axes.set_axis_off()
    for axes, mistake in zip(figure.axes, found, strict=False):
        grey = mistake.image.shape[2] != 3
        shown = mistake.image[..., 0] if grey else mistake.image
        axes.imshow(np.clip(shown, 0, 1), cmap="gray", vmin=0, vmax=1)
        said = f"{text(mistake.taken_for, 22)} ({100 * mistake.probability:.1f}%)"
        axes.set_title(f"true: {text(mistake.true, 22)}\npredicted: {said}", fontsize=8)
        name = text("/".join(Path(mistake.name).parts[-3:]), 34)
        axes.text(0.5, -0.03, name, transform=axes.transAxes, ha="center", va="top", fontsize=7)
    figure.suptitle(text(title, 120), fontsize=11)
    save(figure, path)


@plain_text()
def features(
    of: tuple[str, str],
    values: np.ndarray,
    labels: np.ndarray,
    class_names: Sequence[str],
    path: str | os.PathLike,
    title: str = "",
) -> None:
    """Draws the features that two models have of the same images, in their two principal components.

    A thin line joins what the two have of one image: the model-variant loss shortens it. Where models
    agree so much that dots would hide it, distances are drawn 10, 100, ... times as long.

    Args:
      of: What the two models are called.
      values: `[2, n, F]` features.
      labels: `[n]` classes.
      class_names: By class.
      path: File to write.
      title: Above the figure.
    """
    first, second = components(values)
    apart = np.median(np.linalg.norm(second - first, axis=-1))
    times = 10 ** max(0, int(np.log10(0.2 * np.ptp(first, axis=0).max() / apart))) if apart else 1
    second = first + times * (second - first)
    figure = new_figure(figsize=(6, 5), layout="constrained")
    axes = figure.subplots()
    axes.plot(*np.stack([first, second]).transpose(2, 0, 1), color="0.5", linewidth=0.8, zorder=0)
    colors = np.array(COLORS)[labels % len(COLORS)]
    axes.scatter(first[:, 0], first[:, 1], c=colors, marker="o", s=12, linewidths=0)
    axes.scatter(second[:, 0], second[:, 1], c=colors, marker="x", s=12, linewidths=0.8)
    far = f" (distance × {times})" if times > 1 else ""
    _legend(axes, (text(of[0]), text(of[1]) + far), labels, class_names)
    axes.set_xlabel("first principal component")
    axes.set_ylabel("second principal component")
    figure.suptitle(text(title, 120), fontsize=10, wrap=True)
    save(figure, path)


def components(values: np.ndarray) -> np.ndarray:
    """The two principal components of features, all models together: `[..., F]` -> `[..., 2]`."""
    flat = values.reshape(-1, values.shape[-1])
    flat = flat - flat.mean(axis=0)
    directions = np.linalg.svd(flat, full_matrices=False).Vh[:2]
    return (flat @ directions.T).reshape(*values.shape[:-1], 2)


def _legend(
    axes: "Axes", of: tuple[str, str], labels: np.ndarray, class_names: Sequence[str]
) -> None:
    for marker, name in zip("ox", of, strict=True):
        axes.plot([], [], marker, color="0.4", label=name)
    there = np.unique(labels)
    for label in there:
        color = COLORS[label % len(COLORS)]
        axes.plot([], [], "s", color=color, label=text(class_names[label], 16))
    shown, every = len(there), len(class_names)
    title = f"{shown} of {every} classes" if shown < every else None
    place: dict[str, Any] = {"loc": "upper left", "bbox_to_anchor": (1, 1)}
    axes.legend(title=title, title_fontsize=8, fontsize=8, **place)
