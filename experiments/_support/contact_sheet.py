"""Draws a few decoded images of each class and site."""

from collections.abc import Mapping, Sequence
from pathlib import Path

import numpy as np

from ccl_jax import plots

SIDE = 96
COLUMNS = 8
MOST_ROWS = 60
_NAME_LENGTH = 20


def draw(rows: Mapping[str, Sequence[tuple[str, np.ndarray]]], file: Path) -> None:
    """Draws a titled row of up to `COLUMNS` named images, `[SIDE, SIDE, 3]`, for each entry."""
    with plots.plain_text():
        from matplotlib.figure import Figure

        width, height = SIDE + 6, SIDE + 36  # A cell has room for a title and a name.
        sheet = np.full((height * len(rows), width * COLUMNS, 3), 255, np.uint8)
        figure = Figure(figsize=(sheet.shape[1] / 100, sheet.shape[0] / 100))
        axes = figure.add_axes((0, 0, 1, 1))
        for row, (title, images) in enumerate(rows.items()):
            top = row * height + 20
            axes.text(3, top - 5, title, fontsize=9, parse_math=False)
            for column, (name, pixels) in enumerate(images):
                left = column * width + 3
                sheet[top : top + SIDE, left : left + SIDE] = pixels
                short = name if len(name) <= _NAME_LENGTH else f"…{name[-_NAME_LENGTH:]}"
                axes.text(left, top + SIDE + 9, short, fontsize=5, parse_math=False)
        axes.imshow(sheet, interpolation="nearest")
        axes.set_axis_off()
        plots.save(figure, file, dpi=200)
