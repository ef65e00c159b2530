"""Finds and reads the files that list a folder's images, for their patients and sites."""

import os
import pathlib
import re
from collections.abc import Sequence
from typing import NamedTuple

from ccl_jax.data.sets import _annotations, csv_files, label_files
from ccl_jax.data.sets.stock import File, Stock, words


class Listings(NamedTuple):
    """The files that list images.

    Attributes:
      tables: The columns of each file that could be read.
      problems: The error of each file that could not be read.
    """

    tables: dict[File, _annotations.Table]
    problems: dict[File, str]


def candidates(stock: Stock) -> list[File]:
    """Returns all files that may list images."""
    # A competition's sample submission has labels, but they are not the true ones.
    return [file for file in stock.tables if "submission" not in words(file.name)]


def locate(stock: Stock, name: str) -> list[File]:
    """Finds a file by its path from the working directory or the folder, or by its name alone."""
    for path in (pathlib.Path(name).expanduser().absolute(), stock.root / name):
        if path.is_file():
            folder = os.path.relpath(path.parent, stock.root)
            if folder.split("/")[0] == "..":  # If the root is a link, ".." would lead elsewhere.
                folder = str(path.parent.absolute())
            return [File("" if folder == "." else folder, path.name)]
    return [file for file in stock.tables if file.name == name]


def read(
    stock: Stock, selected: Sequence[File] = (), columns: Sequence[str | None] = ()
) -> Listings:
    """Reads all columns of the files that list images.

    Args:
      stock: The files of the folder.
      selected: The label files that the user has selected, if any.
      columns: The values of --group_column and --site_column.

    Raises:
      ValueError: If a file cannot be read, and it may have a column of patients or sites that is
        needed. Ignoring such a file would put images of one patient on both sides of the split.
    """
    files = list(selected)
    if not (stock.legacy and selected):
        # The selected files come last, so that their cells take precedence.
        files = [file for file in candidates(stock) if file not in selected] + files
    names = label_files.Names(stock.images if files else (), stock.legacy)
    needed = [column for column in columns if column != _annotations.NONE]
    listings = Listings({}, {})
    for file in files:
        try:
            if (table := label_files.read_table(stock.root, file, names)) is not None:
                listings.tables[file] = table
        except ValueError as error:
            if needed and not stock.legacy and _may_have_columns(stock, file, names, needed):
                raise ValueError(
                    f"The patients or sites in {file} cannot be read: {error}"
                ) from error
            listings.problems[file] = str(error)
    return listings


def _may_have_columns(
    stock: Stock, file: File, names: label_files.Names, columns: Sequence[str | None]
) -> bool:
    """Whether a file that cannot be parsed mentions an image, and a column of patients or sites."""
    if file.name.lower().endswith(".parquet"):
        return True
    text = csv_files.read_text(stock.root / str(file))[: csv_files.HEAD_BYTES]
    cells = {cell.strip() for cell in re.split(r'[,;\t|"\n]', text)}
    asked = {column.rpartition("/")[2].lower() for column in columns if column}
    has_column = any(_annotations.describes_origin(cell) or cell.lower() in asked for cell in cells)
    return has_column and any(names.find(cell, file) != (None, 0) for cell in cells)
