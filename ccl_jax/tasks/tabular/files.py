"""Finds and reads tables. Their columns are matched by name, and converted only if needed."""

import dataclasses
import functools
import itertools
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet

from ccl_jax._core import limits, tables
from ccl_jax._core.names import nearest
from ccl_jax._core.spreadsheets import UNCOMPUTED, UNCOMPUTED_ADVICE
from ccl_jax.tasks.tabular.cells import Cells
from ccl_jax.tasks.tabular.schema import key

UNNAMED = "(unnamed)"
"""The name of a first column without a header."""

_SUFFIXES = (".csv", ".csv.gz", ".tsv", ".tsv.gz", ".parquet", *tables.WORKBOOKS)

# So many cells are Python strings at once.
_CHUNK_CELLS = 500_000


class Source(NamedTuple):
    """A file.

    Attributes:
      path: Its path.
      keys: The `key` of each column's name.
      has_semicolons: Whether semicolons separate its cells, so that commas may be decimal.
      code_page: Its encoding if that is a guess, and otherwise "".
      problems: The reason why a column cannot be used, by its key.
    """

    path: Path
    keys: Collection[str] = ()
    has_semicolons: bool = False
    code_page: str = ""
    problems: Mapping[str, str] = {}


@dataclasses.dataclass(frozen=True)
class Rows:
    """The rows of one or more files.

    Attributes:
      columns: The cells below each header.
      sources: The files.
      origins: `[rows, 2]`, the index of each row's file, and its number in that file.
    """

    columns: dict[str, Cells]
    sources: tuple[Source, ...]
    origins: np.ndarray

    def __len__(self) -> int:
        return len(self.origins)

    @functools.cached_property
    def _headers(self) -> dict[str, str]:
        return {key(name): name for name in reversed(self.columns)}

    def find(self, name: str) -> str | None:
        """Returns the header that equals a name, except perhaps for case and spaces."""
        return self._headers.get(key(name))

    def column(self, name: str) -> Cells:
        """Returns a column. Raises ValueError if there is none of this name, or it cannot be used."""
        if (header := self.find(name)) is None:
            source = self.sources[0]
            raise ValueError(_no_column(source.path, name, list(self.columns), source.code_page))
        for source in self.sources:
            if problem := source.problems.get(key(name)):
                raise ValueError(problem)
        return self.columns[header]

    def converted(self, convert: Callable[[str, Cells], Cells | None]) -> "Rows":
        """Applies a function to each header and column, and omits those for which it returns None."""
        results = ((name, convert(name, column)) for name, column in self.columns.items())
        columns = {name: column for name, column in results if column is not None}
        return Rows(columns, self.sources, self.origins)

    def select(self, is_kept: np.ndarray) -> "Rows":
        """Returns some rows."""
        if is_kept.all():
            return self
        columns = {name: column.filter(is_kept) for name, column in self.columns.items()}
        return Rows(columns, self.sources, self.origins[is_kept])

    def locate(self, row: int) -> str:
        """Returns where the user finds a row, as in "row 7 of north.csv"."""
        file, line = self.origins[row]
        return f"row {line} of {self.sources[file].path}"

    def refuse(self, name: str, is_bad: np.ndarray, advice: str) -> None:
        """Raises ValueError for the first bad cell of a column; `advice` continues the sentence."""
        if is_bad.any():
            row = int(is_bad.argmax())
            value = self.column(name)[row].as_py()
            content = "no value" if value is None else repr(value)
            more = f" (and {is_bad.sum() - 1:,} more like it)" if is_bad.sum() > 1 else ""
            raise ValueError(f"The column {name} has {content} in {self.locate(row)}{more}{advice}")


def find(path: Path) -> list[Path]:
    """Returns a file itself, or the tables in a folder and its subfolders."""
    if not path.is_dir():
        return [path]
    found = [
        file
        for file in sorted(path.rglob("*"))
        if file.name.lower().endswith(_SUFFIXES)
        # Excel keeps a lock file, such as ~$patients.xlsx, next to an open workbook.
        and not any(part.startswith((".", "~$")) for part in file.relative_to(path).parts)
    ]
    if not found:
        raise ValueError(f"{path} has no CSV, Excel or Parquet file. Check --data_dir.")
    return found


def read(path: Path, known: Collection[str], encoding: str | None = None) -> Rows:
    """Reads the cells of one table as they are stored.

    Args:
      path: The file.
      known: Names of columns. The header is the first row that has one of them.
      encoding: That of a text file which is not Unicode.
    """
    if path.suffix.lower() != ".parquet":
        return _read_text(path, known, encoding)
    try:
        file = pyarrow.parquet.ParquetFile(path)
        _check_size(path, file.metadata.num_rows, len(file.schema_arrow))
        table = file.read()
    except (pa.ArrowException, OSError) as error:
        raise ValueError(f"{path} cannot be read as Parquet ({error}). Copy it again.") from error
    return _rows(Source(path), table.column_names, table.columns, range(1, len(table) + 1))


def of_frame(frame: Any, wanted: Collection[str]) -> Rows:
    """Like `read`, for the `wanted` columns of a DataFrame."""
    keys, names, columns = set(map(key, wanted)), [], []
    for name, series in frame.items():
        names.append(str(name))
        if key(str(name)) not in keys:
            columns.append(pa.chunked_array([pa.nulls(len(frame))]))
            continue
        # A column of objects can mix numbers and text, which Arrow refuses.
        values = series if series.dtype.kind == "f" else series.astype("string")
        columns.append(pa.chunked_array(pa.array(values, from_pandas=True)))
    return _rows(Source(Path("the DataFrame")), names, columns, range(1, len(frame) + 1))


def _rows(
    source: Source, names: Sequence[str], columns: Sequence[Cells], lines: Sequence[int]
) -> Rows:
    if not lines:
        raise ValueError(f"{source.path} has no rows below its header. Add at least one.")
    named, keys, problems = {}, set[str](), dict(source.problems)
    for position, (name, column) in enumerate(zip(names, columns, strict=True)):
        if not name and column.null_count == len(column):
            continue
        # pandas and R write the row numbers as a first column without a header.
        header = name or (f"(column {position + 1})" if position else UNNAMED)
        if not name and position:
            problems[header] = (
                f"Column {position + 1} of {source.path} has values, but no name. Name the column, "
                "or remove it."
            )
        if key(header) in keys:
            problems[key(header)] = f"{source.path} has two columns named {name}. Rename one."
        keys.add(key(header))
        named[header] = column
    origins = np.outer(lines, [0, 1])
    return Rows(named, (source._replace(keys=keys, problems=problems),), origins)


def join(parts: Sequence[Rows]) -> Rows:
    """Returns the rows of several files. A column that a file lacks is empty there."""
    if len(parts) == 1:
        return parts[0]
    headers: dict[str, str] = {}
    for name in itertools.chain(*(part.columns for part in parts)):
        headers.setdefault(key(name), name)
    columns = {}
    for name in headers.values():
        pieces = [
            x.columns[found]
            if (found := x.find(name))
            else pa.chunked_array([pa.nulls(len(x), "f8")])
            for x in parts
        ]
        if len({piece.type for piece in pieces}) > 1:
            pieces = [piece.cast(pa.string()) for piece in pieces]
        columns[name] = pa.chunked_array([chunk for piece in pieces for chunk in piece.chunks])
    origins = [np.add(part.origins, [number, 0]) for number, part in enumerate(parts)]
    return Rows(columns, tuple(part.sources[0] for part in parts), np.concatenate(origins))


def _read_text(path: Path, known: Collection[str], encoding: str | None) -> Rows:
    table, header = _find_header(path, known, encoding)
    width = len(header.cells)
    if width == 1:  # Any other character can then be part of a text.
        table = table._replace(separator="\N{INFORMATION SEPARATOR ONE}")
    chunks, lines = [], list[int]()
    for chunk in _chunks(table, header, lines):
        block = pa.array(chunk, pa.large_string())
        block = pc.if_else(pc.equal(block, ""), None, block)
        by_column = np.arange(len(chunk)).reshape(-1, width).T
        chunks.append([block.take(positions).cast(pa.string()) for positions in by_column])
    columns = [pa.chunked_array([x[k] for x in chunks], pa.string()) for k in range(width)]
    problems = {}
    if UNCOMPUTED in table.content:
        for name, column in zip(header.cells, columns, strict=True):
            if pc.index(column, UNCOMPUTED).as_py() >= 0:
                problems[key(name)] = f"The column {name} of {path} {UNCOMPUTED_ADVICE}"
    source = Source(path, (), table.separator == ";", table.code_page, problems)
    return _rows(source, header.cells, columns, lines)


def _chunks(table: tables.Table, header: tables.Row, lines: list[int]) -> Iterator[list[str]]:
    """Yields the cells of several rows at once, and appends the numbers of these rows to `lines`."""
    width, chunk = len(header.cells), list[str]()
    _check_size(table.path, 0, width)
    for line, (row, _) in itertools.islice(enumerate(table.records(), 1), header.line, None):
        if not any(map(str.strip, row)):
            continue
        if len(row) != width:
            raise ValueError(
                f"Row {line} of {table.path} has {len(row)} cells, but the header has {width}. Correct "
                "or remove the row."
            )
        lines.append(line)
        chunk += row
        if len(chunk) >= max(_CHUNK_CELLS, 100 * width):
            _check_size(table.path, len(lines), width)
            yield chunk
            chunk = []
    _check_size(table.path, len(lines), width)
    yield chunk


def _find_header(
    path: Path, known: Collection[str], encoding: str | None
) -> tuple[tables.Table, tables.Row]:
    heads = [(sheet, head) for sheet in tables.read(path, encoding) if (head := sheet.head())]
    if not heads:
        raise ValueError(f"{path} is empty. Add its rows, or remove the file.")
    found, keys = [], set(map(key, known))
    for sheet, head in heads:
        headers = [row for row in head if keys & set(map(key, row.cells))]
        # A title may be just the name of the label.
        headers.sort(key=lambda row: sum(map(bool, row.cells)) < 2)
        found += [(sheet, header) for header in headers[:1]]
    if not found:
        first_rows = [row.cells for row in heads[0][1]]
        names = first_rows[tables.first_row(first_rows)]
        raise ValueError(_no_column(path, next(iter(known)), names, heads[0][0].code_page))
    others = ([header for _, header in found if header is not pair[1]] for pair in found)
    found = [x for x, y in zip(found, others, strict=True) if not _is_codebook(x[0], y)] or found
    if len(found) > 1:
        raise ValueError(
            f"{path} has such a table in the sheets {found[0][0].sheet} and {found[1][0].sheet}. Save "
            "each sheet that you need as a file of its own."
        )
    return found[0]


def _is_codebook(sheet: tables.Table, headers: Sequence[tables.Row]) -> bool:
    """Whether a sheet lists the columns of another one below each other."""
    columns = itertools.zip_longest(*(row.cells for row in sheet.head()), fillvalue="")
    listed = [set(map(key, column)) - {""} for column in columns] if headers else []
    return any(len(x & set(map(key, row.cells))) > 1 for x in listed for row in headers)


def _check_size(path: Path, rows: int, columns: int) -> None:
    if columns > limits.TABLE_COLUMNS:
        raise ValueError(
            f"{path} has {columns:,} columns, but the limit is {limits.TABLE_COLUMNS:,}. Remove some."
        )
    if rows * columns > limits.TABLE_CELLS:
        raise ValueError(
            f"{path} has more than the limit of {limits.TABLE_CELLS:,} cells. Remove rows or columns."
        )


def _no_column(path: Path, name: str, names: Sequence[str], code_page: str) -> str:
    if code_page and not name.isascii():
        return f"{path} has no column {name}, perhaps because it is not UTF-8. Save it as UTF-8."
    meant = nearest(name, dict.fromkeys(names, ""))
    hint = f"Did you mean {meant}?" if meant else f"Its columns are {', '.join(names)[:300]}."
    return f"{path} has no column {name}. {hint}"
