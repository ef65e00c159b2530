"""Writes a figure as one image for the report, or as a PDF with a column-wide page per panel."""

import io
import math
import re
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
from PIL import Image

from ccl_jax import plots
from experiments.study import symbols

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

BASELINE_COLOR = "#B8B8B8"
"""Lighter than the grey among the colours of methods."""

# The width of a column in two-column papers, such as those of ICML.
_COLUMN_INCHES = 3.25
_PRINT_STYLE: dict[Any, Any] = {
    "font.size": 7,
    "axes.titlesize": 7,
    "figure.constrained_layout.h_pad": 0.03,
    "figure.constrained_layout.w_pad": 0.03,
    "pdf.fonttype": 42,  # Many publishers reject the default, Type 3.
}
# Heights shrink with the font, from 10 to 7 points.
_PRINT_SCALE = 0.75
# A panel with a legend holds all methods, which needs at least this height before scaling.
_SHARED_PANEL_INCHES = 3.2

_EXACT_COLORS = 32
_EDGE_COLORS = 48

Panel = tuple[str, Callable[["Axes"], None]]
"""A title, and the function that draws the panel."""


class Drawing(NamedTuple):
    """A figure that consists of panels.

    Attributes:
      name: The name of its files, without the extension.
      title: Its heading in the report.
      caption: The text below it in the report.
      panels: The panels, row by row.
      height: The height of a panel in inches.
      columns: The largest number of panels in a row.
      legend: The label and the line style of each entry of the legend.
      shared: The axes whose limits all panels share: "x", "y" or "xy".
    """

    name: str
    title: str
    caption: str
    panels: Sequence[Panel]
    height: float = 2.8
    columns: int = 2
    legend: Sequence[tuple[str, dict[str, Any]]] = ()
    shared: str = ""


def label(text: str, width: int = 48) -> str:
    """Wraps a text to `width` characters, and typesets its symbols and formulas."""
    # A number stays with its word. `plots.text` turns the non-breaking spaces back into plain ones.
    text = re.sub(r"(?<=\w) (?=\d)|(?<=\d) (?=div)", "\N{NO-BREAK SPACE}", text)
    lines = []
    for line in text.splitlines():
        lines += symbols.wrap(line, width, break_on_hyphens=False, max_lines=5, placeholder=" …")
    # `plots.text` escapes all dollars, including those of formulas.
    lines = [plots.text(line, len(line)).replace(r"\$", "$") for line in lines]
    return "\n".join(symbols.typeset(line, lambda text: text.replace("$", r"\$")) for line in lines)


@plots.plain_text()
def write(drawing: Drawing, file: Path) -> None:
    """Draws a figure in the format of the file's extension."""
    content = io.BytesIO()
    if file.suffix == ".pdf":
        _save_pages(drawing, content)
    else:
        plots.save(_overview(drawing), content, format=file.suffix[1:], dpi=130)
    file.write_bytes(_with_palette(content) if file.suffix == ".png" else content.getvalue())


def _overview(drawing: Drawing) -> "Figure":
    columns = min(len(drawing.panels), drawing.columns)
    rows = math.ceil(len(drawing.panels) / columns)
    titles = [label(title, 84 // columns) for title, _ in drawing.panels]
    legend_columns = _legend_columns(drawing, characters=108)
    height = rows * (drawing.height + 0.17 * max(title.count("\n") for title in titles))
    height += 0.1 + 0.22 * math.ceil(len(drawing.legend) / legend_columns)
    figure = plots.new_figure(figsize=(9, height), layout="constrained")
    grid = figure.subplots(
        rows, columns, squeeze=False, sharex="x" in drawing.shared, sharey="y" in drawing.shared
    ).ravel()
    for axes, title, (_, draw) in zip(grid, titles, drawing.panels, strict=False):
        axes.grid()
        draw(axes)
        axes.tick_params(labelbottom=True)
        axes.set_title(title)
    for axes in grid[len(drawing.panels) :]:
        axes.set_axis_off()
    _add_legend(figure, drawing, legend_columns)
    return figure


def _save_pages(drawing: Drawing, file: io.BytesIO) -> None:
    import matplotlib as mpl
    from matplotlib.backends.backend_pdf import PdfPages

    with mpl.rc_context(_PRINT_STYLE), PdfPages(file, metadata={"CreationDate": None}) as pdf:
        pages: list[Figure] = []
        for panel in drawing.panels:
            pages.append(_page(drawing, panel, pages[0].axes[0] if pages else None))
        for page in pages:
            plots.save(page, pdf, format="pdf")


def _page(drawing: Drawing, panel: Panel, first: "Axes | None") -> "Figure":
    """Draws a panel with all its labels and the legend. `first` holds the shared limits."""
    title, draw = panel
    title = label(title, 54)
    legend_columns = _legend_columns(drawing, characters=56)
    text_lines = title.count("\n") + math.ceil(len(drawing.legend) / legend_columns)
    panel_height = max(drawing.height, _SHARED_PANEL_INCHES if drawing.legend else 0)
    height = _PRINT_SCALE * (panel_height + 0.2 * text_lines)
    figure = plots.new_figure(figsize=(_COLUMN_INCHES, height), layout="constrained")
    axes = figure.add_subplot(**{f"share{axis}": first for axis in drawing.shared})
    axes.grid()
    draw(axes)
    axes.tick_params(labelleft=True)
    axes.xaxis.label.set_wrap(True)
    if title:
        figure.suptitle(title, fontsize="medium")
    _add_legend(figure, drawing, legend_columns)
    return figure


def _legend_columns(drawing: Drawing, characters: int) -> int:
    """Returns how many entries fit a line. The line sample is as wide as nine characters."""
    widths = np.array([len(name) + 9 for name, _ in drawing.legend])
    for columns in range(len(widths), 1, -1):
        if sum(column.max() for column in np.array_split(widths, columns)) <= characters:
            return columns
    return 1


def _add_legend(figure: "Figure", drawing: Drawing, columns: int) -> None:
    from matplotlib.lines import Line2D

    if drawing.legend:
        figure.legend(
            [Line2D([], [], **style) for _, style in drawing.legend],
            [label(name) for name, _ in drawing.legend],
            loc="outside lower center",
            ncols=columns,
            handlelength=3,
            columnspacing=1,
        )


def _with_palette(png: io.BytesIO) -> bytes:
    """Shrinks a PNG file with a palette that keeps the colours of methods and of large areas exact."""
    image = Image.open(png).convert("RGB")
    channels = np.array([1 << 16, 1 << 8, 1], np.int32)
    pixels = np.asarray(image) @ channels
    colors, counts = np.unique(pixels, return_counts=True)
    of_methods = [int(color[1:], 16) for color in (*plots.COLORS, BASELINE_COLOR)]
    exact = np.union1d(of_methods, colors[np.argsort(counts)[-_EXACT_COLORS:]])
    # The remaining pixels are mostly the antialiased edges of lines and letters.
    edges = image.quantize(_EDGE_COLORS, Image.Quantize.FASTOCTREE)
    indices = np.where(
        np.isin(pixels, exact), np.searchsorted(exact, pixels), len(exact) + np.asarray(edges)
    )
    result = Image.fromarray(indices.astype(np.uint8))
    palette = (exact[:, None] // channels % 256).ravel().tolist()
    result.putpalette(palette + (edges.getpalette() or [])[: 3 * _EDGE_COLORS])
    content = io.BytesIO()
    result.save(content, "PNG", optimize=True)
    return content.getvalue()
