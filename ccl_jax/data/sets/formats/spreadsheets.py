"""Excel and OpenDocument spreadsheets, converted to CSV text."""

import csv
import io
import pathlib

import python_calamine

SUFFIXES = (".xlsx", ".xls", ".ods", ".numbers")
"""Apple's .numbers cannot be read, and gets an error that asks for a CSV file."""


def read_text(path: pathlib.Path) -> str:
    """Returns the only sheet of a workbook that is not empty, as tab-separated text.

    Raises:
      ValueError: The file cannot be read, or several of its sheets have content.
    """
    try:
        with python_calamine.CalamineWorkbook.from_path(path) as book:
            sheets = {name: book.get_sheet_by_name(name).to_python() for name in book.sheet_names}
    except (python_calamine.CalamineError, OSError) as error:
        raise ValueError(
            f"{path} cannot be read as a spreadsheet ({error}). Save the table as CSV."
        ) from error
    filled = [name for name, rows in sheets.items() if rows]
    if len(filled) > 1:
        raise ValueError(
            f"{path} has several sheets ({', '.join(filled)}). Save the one with the labels as "
            f"{path.stem}.csv."
        )
    text = io.StringIO()
    writer = csv.writer(text, delimiter="\t", lineterminator="\n")
    for name in filled:
        writer.writerows(map(_cell_text, row) for row in sheets[name])
    return text.getvalue()


def _cell_text(value: object) -> str:
    # Spreadsheets store all numbers as floats, but patient 7 must not become 7.0.
    if isinstance(value, float) and value.is_integer():
        return str(int(value))
    return str(value)
