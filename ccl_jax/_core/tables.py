"""Reads CSV files and workbooks. The callers decide what the columns mean.

`Table.rows` and `Table.records` yield the cells as text. `Table.columns` parses tables of pixels.
"""

import collections
import csv
import functools
import io
import itertools
import re
from collections.abc import Collection, Iterable, Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from ccl_jax._core import limits, text

if TYPE_CHECKING:
    import pyarrow

WORKBOOKS = (".xlsx", ".xls", ".ods", ".numbers")
"""Apple's .numbers cannot be read, and gets an error that asks for a CSV file."""

HEAD_CHARACTERS, HEAD_ROWS = 2**20, 50
"""The beginning of a table, which determines its form."""


class Row(NamedTuple):
    """A row that is not empty. `line` counts all rows from 1, as a spreadsheet does."""

    line: int
    cells: list[str]


class Table(NamedTuple):
    """A CSV file, or one sheet of a workbook as CSV.

    Attributes:
      path: The file.
      content: The text, with "\\n" at the ends of lines.
      separator: The character between the cells.
      sheet: The name of the sheet; "" for a text file.
      code_page: See `text.Text`.
    """

    path: Path
    content: str
    separator: str
    sheet: str = ""
    code_page: str = ""

    def rows(self) -> Iterator[Row]:
        """Yields the rows that are not empty, without the spaces around their cells."""
        for line, (cells, _) in enumerate(self.records(), 1):
            if any(cells := [cell.strip() for cell in cells]):
                yield Row(line, cells)

    def head(self) -> list[Row]:
        """Returns the first rows."""
        return list(itertools.islice(self.rows(), HEAD_ROWS))

    def columns(
        self, first_line: int, names: Sequence[str], texts: Collection[str] = ()
    ) -> "pyarrow.Table":
        """Parses the rows from `first_line` on. Only an empty cell is null.

        The columns get these `names`. Those in `texts` stay as they are written, and the types of the
        others are inferred.
        """
        import pyarrow.csv  # It starts threads.

        ends = [0, *(end for _, end in itertools.islice(self.records(), first_line - 1))]
        start = ends[-1]
        head = self.content[start : start + HEAD_CHARACTERS]
        # Spreadsheets separate cells by semicolons in the languages that have a decimal comma.
        has_commas = self.separator == ";" and re.search(r"\d,\d", head)
        parse = pyarrow.csv.ParseOptions(
            delimiter=self.separator,
            newlines_in_values=self.content.find('"', start) >= 0,
            invalid_row_handler=lambda row: "error" if row.text.strip() else "skip",
        )
        convert = pyarrow.csv.ConvertOptions(
            column_types=dict.fromkeys(texts, pyarrow.string()),
            strings_can_be_null=True,
            decimal_point="," if has_commas else ".",
            null_values=[""],
        )
        options = pyarrow.csv.ReadOptions(column_names=names, block_size=2**24)
        try:
            body = io.BufferedReader(_Encoded(self.content, start))
            return pyarrow.csv.read_csv(body, options, parse, convert)
        except pyarrow.ArrowException as error:
            raise ValueError(
                f"{self.path} cannot be read as CSV ({error}). Correct the file."
            ) from error

    def records(self) -> Iterator[tuple[list[str], int]]:
        """Yields the cells of every row, and the position in the text at which the row ends."""
        csv.field_size_limit(max(csv.field_size_limit(), limits.CELL_CHARACTERS))
        reader = functools.partial(csv.reader, delimiter=self.separator, skipinitialspace=True)
        start = end = 0
        of_row: list[str] = []

        def lines() -> Iterator[str]:
            nonlocal end
            for line in re.finditer(r".*\n|.+", self.content):
                end = line.end()
                of_row.append(line[0])
                yield line[0]
            if of_row:  # The reader asks for more only if it is inside a quoted cell.
                raise csv.Error

        try:
            for cells in reader(lines()):
                if len(of_row) > 1:  # A stray quotation mark must not swallow the following rows.
                    list(reader(of_row, strict=True))
                    self._check_one_row(of_row, len(cells))
                yield cells, end
                start = end
                of_row.clear()
        except csv.Error:
            row = self.content[start : start + 200].partition("\n")[0]
            if end - start > limits.CELL_CHARACTERS:
                raise ValueError(
                    f"{self.path} has a cell of more than {limits.CELL_CHARACTERS:,} characters in the "
                    f"row {row}. Shorten it, or close its quotation mark."
                ) from None
            raise ValueError(
                f"{self.path} has an unclosed quotation mark in the row {row}. Add the closing "
                "quotation mark. If the mark belongs to the text, double it, and quote the whole cell."
            ) from None

    def _check_one_row(self, lines: list[str], width: int) -> None:
        """Refuses a quoted cell if each of its lines also has the form of a whole row."""
        # In prose, a space follows a comma.
        separators = re.compile(f"{re.escape(self.separator)}(?! )")
        counts = {len(separators.findall(line)) for line in lines if line.strip()}
        if width > 1 and counts == {width - 1} and not self.sheet:
            raise ValueError(
                f"{self.path} has quotation marks that join {len(lines):,} lines into one row, from "
                f"{lines[0].strip()[:200]} on. If the lines are rows, remove these marks. Otherwise, "
                "save the table as a workbook."
            )


class _Encoded(io.RawIOBase):
    """The UTF-8 bytes of a text from some position on, without a copy of the whole text."""

    def __init__(self, content: str, start: int) -> None:
        self._content, self._position, self._rest = content, start, b""

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        if not self._rest:
            self._rest = self._content[self._position : self._position + len(buffer)].encode()
            self._position += len(buffer)
        piece, self._rest = self._rest[: len(buffer)], self._rest[len(buffer) :]
        buffer[: len(piece)] = piece
        return len(piece)


def is_workbook(name: str) -> bool:
    """Returns whether a file name has the suffix of a workbook."""
    return name.lower().endswith(WORKBOOKS)


def read(path: Path, encoding: str | None = None) -> list[Table]:
    """Returns the table of a CSV file, gzipped or not, or those of a workbook's filled sheets.

    `text.decode` describes the `encoding`.

    Raises:
      ValueError: If the file cannot be read, or a sheet is too large.
    """
    if not is_workbook(path.name):
        return [from_text(path, *text.read(path, encoding))]
    from ccl_jax._core import spreadsheets  # Importing ccl_jax should not load its binary library.

    tables = []
    for name, cells in spreadsheets.read(path).items():
        content = io.StringIO()
        csv.writer(content).writerows(cells)
        tables.append(Table(path, content.getvalue(), ",", name))
    return tables


def describe_code_page(path: Path, labels: Iterable[str]) -> list[str]:
    """Returns a note if the labels from a file depend on a guess of its encoding."""
    foreign = next((label for label in labels if not label.isascii()), None)
    is_text = path.suffix not in (".parquet", ".mat") and not is_workbook(path.name)
    if not (foreign and is_text and (code_page := text.read(path).code_page)):
        return []
    return [
        f"{path.name} is not valid UTF-8 and was decoded as {code_page}. If the label {foreign} looks "
        "wrong, save the file as UTF-8."
    ]


def from_text(path: Path, content: str, code_page: str = "") -> Table:
    """Returns the table in the text of a file."""
    head = re.sub(r'"[^"]*"', '""', content[:HEAD_CHARACTERS])
    lines = list(filter(str.strip, head.split("\n")))[:HEAD_ROWS]

    def support(separator: str) -> tuple[int, int]:
        # The separator is in the header and in every row below it, unlike a comma in a title or a
        # number. csv.Sniffer fails on titles and on rows of different lengths.
        runs = itertools.groupby(separator in line for line in lines)
        longest = max((sum(run) for _, run in runs), default=0)
        return longest, sum(line.count(separator) for line in lines)

    return Table(path, content, max(",;\t|", key=support), code_page=code_page)


def first_row(rows: Sequence[Sequence[str]]) -> int:
    """Returns the index of the row at which a table starts, below any title. No row may be empty."""
    filled = [sum(map(bool, row)) for row in rows[:HEAD_ROWS]]
    usual = collections.Counter(filled).most_common(1)[0][0]
    # A column of row numbers has no name.
    return next(k for k, count in enumerate(filled) if count + (not rows[k][0]) >= usual)
