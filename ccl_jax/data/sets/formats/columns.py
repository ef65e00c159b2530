"""Columns of CSV and Parquet files: which has the labels, the images, and the users."""

import functools
import itertools
import json
import math
import pathlib
import re
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute
import pyarrow.parquet

from ccl_jax._core import tables
from ccl_jax.data.images import decode_all
from ccl_jax.data.sets import column_names
from ccl_jax.data.sets.formats import arrays, groups
from ccl_jax.data.sets.formats.contents import Arrays
from ccl_jax.data.sets.formats.label_advice import MissingLabelsError

_ROW_NUMBERS = ("", "unnamed: 0", "index", "id")
_USERS = ("user", "users", "user_id", "client_id", "writer_id")
_FEWEST_PIXELS = 16


class Columns(NamedTuple):
    """What a table has: images `[n, H, W]`, or `[n, H, W, 3]` if they were encoded, and labels `[n]`.

    Users and names of classes are None where it has none; `source` is the column of labels.
    """

    images: np.ndarray
    labels: np.ndarray
    users: np.ndarray | None
    classes: list[str] | None
    source: str
    identifiers: groups.Columns


def read_columns(
    files: Sequence[pathlib.Path],
    side: int | None = None,
    training: bool = True,
    asked: str | None = None,
    group_column: str | None = None,
) -> Columns | None:
    """The columns of a table in one or several files; None if it has no images.

    Encoded images are brought to `side`, as by `images.decode`. Labels are in the column `asked`;
    default: it is found. Only for training they must be there: None is returned where other files have
    none.
    """
    parts = [part for file in files if (part := _read(file, side, training, asked, group_column))]
    if not parts:
        return None
    if len({part.images.shape[1:] for part in parts}) > 1:
        raise ValueError(
            f"{files[0]} and the other shards of this table have different image sizes. Use one "
            "size in all shards."
        )
    images, labels, users, *_ = zip(*parts, strict=True)
    owners = None if users[0] is None else np.concatenate(users)
    identifiers = {
        unit: first._replace(values=np.concatenate([x.identifiers[unit].values for x in parts]))
        for unit, first in parts[0].identifiers.items()
    }
    whole = parts[0]._replace(images=np.concatenate(images), labels=np.concatenate(labels))
    return whole._replace(users=owners, identifiers=identifiers)


def assemble(
    splits: Mapping[str, Columns], names: Sequence[str] | None, group_column: str | None
) -> Arrays:
    """Combines the training table with any test table. Errors call them by their keys."""
    first = next(iter(splits.values()))
    images = {f"{name}: images": split.images for name, split in splits.items()}
    labels = {f"{name}: labels": split.labels for name, split in splits.items()}
    identifiers = [split.identifiers for split in splits.values()]
    names = names or first.classes
    found = arrays.assemble(images, labels, names, first.users, identifiers, group_column)
    return found._replace(source=first.source)


def read_images(path: pathlib.Path, side: int, asked: str | None = None) -> arrays.Shown:
    """Reads images to be classified, encoded ones at this `side`.

    Labels need not be there. They are in the column `asked`, as in `read_columns`.
    """
    found = _open(path, asked)
    if found is None:
        raise ValueError(
            f"{path} contains no images. A table needs a column of encoded images or one column "
            "per pixel."
        )
    labels = names = None
    if (source := found.source) is not None and found.column(source).null_count == 0:
        labels, names = _values(found.column(source)), found.classes.get(source)
        if _are_hidden(labels):
            labels = None
    return arrays.to_shown(path, ("images", found.images(side)), (source, labels), names)


class _Table(NamedTuple):
    """A table with images, and what its columns are.

    Attributes:
      path: The file.
      rows: All of them.
      source: The column of labels; None where there is none.
      users: That of users, likewise.
      identifiers: Those of patients and other groups, by what they identify.
      encoded: That of encoded images, likewise.
      pixels: Places of those of pixels, if images are not encoded.
      others: Names of those that could have labels.
      classes: By column, names of classes.
    """

    path: pathlib.Path
    rows: pa.Table
    source: str | None
    users: str | None
    identifiers: dict[str, str]
    encoded: str | None
    pixels: list[int]
    others: list[str]
    classes: dict[str, list[str]]

    def column(self, name: str) -> pa.ChunkedArray:
        """The first column of this name."""
        return self.rows.column(self.rows.column_names.index(name))

    def images(self, side: int | None) -> np.ndarray:
        """`[n, H, W]`, or `[n, H, W, 3]` of encoded ones, which are brought to `side`."""
        if self.encoded is None:
            return _pixels(self.path, self.rows, self.pixels)
        return _decoded(self.path, self.column(self.encoded), side)


def _open(path: pathlib.Path, asked: str | None, group_column: str | None = None) -> _Table | None:
    """Finds out what the columns of a file are; None if it has no images."""
    table = _read_parquet(path) if path.suffix == ".parquet" else _read_csv(path)
    # Spreadsheets add rows that have nothing at all.
    empty = functools.reduce(pa.compute.and_, map(pa.compute.is_null, table.columns))
    if pa.compute.any(empty).as_py():
        table = table.filter(pa.compute.invert(empty))
    names = [name.strip().lower() for name in table.column_names]
    classes = _class_names(table.schema)
    # Lists and records are no labels.
    plain = {
        field.name: names[k]
        for k, field in enumerate(table.schema)
        if not _is_encoded(field.type) and not pa.types.is_nested(field.type)
    }
    source = _find_labels(plain, classes, asked)
    users = next((name for name in plain if plain[name] in _USERS), None)
    identifiers = groups.choose([x for x in plain if x != source], _USERS, group_column)
    encoded = next((field.name for field in table.schema if _is_encoded(field.type)), None)
    pixels = [
        k
        for k, field in enumerate(table.schema)
        if (pa.types.is_integer(field.type) or pa.types.is_floating(field.type))
        and field.name not in (source, users, *identifiers.values())
        and not column_names.group_unit(field.name)
        and names[k] not in _ROW_NUMBERS
    ]
    if encoded is None:
        _check_numbers(path, table, {_stem(names[k]) for k in pixels}, source)
    if encoded is None and len(pixels) < _FEWEST_PIXELS:
        return None
    others = [*filter(None, plain)]
    return _Table(path, table, source, users, identifiers, encoded, pixels, others, classes)


def _stem(name: str) -> str:
    """The names of pixel columns differ only in their numbers."""
    return re.sub(r"\d+", "", name.lower())


def _check_numbers(
    path: pathlib.Path, table: pa.Table, stems: set[str], source: str | None
) -> None:
    """Refuses text among the pixels, because its column would be taken for one of metadata."""
    names = [name for name in table.column_names if name != source and _stem(name) in stems]
    texts = {field.name for field in table.schema if pa.types.is_string(field.type)}
    if len(names) >= _FEWEST_PIXELS and (odd := [name for name in names if name in texts]):
        raise ValueError(
            f"{path}: the pixel column {odd[0]} contains text. Write only numbers in it."
        )


def _read(
    path: pathlib.Path,
    side: int | None,
    training: bool,
    asked: str | None,
    group_column: str | None,
) -> Columns | None:
    """As `read_columns`, of one file."""
    found = _open(path, asked, group_column)
    if found is None:
        return None
    source, users = found.source, found.users
    if source is None or found.column(source).null_count == len(found.rows):
        if not training:
            return None
        if source is not None:
            message = f"{path}: the label column {source} is empty. Fill in the labels."
        elif asked is not None:
            message = f"{path} has no label column named {asked}. Correct --label_column."
        else:
            message = f"{path} has no label column. Name the column label."
        raise MissingLabelsError(message, _label_candidates(found))
    if missing := found.column(source).null_count:
        raise ValueError(
            f"{path}: {missing} rows have no label. Add the labels, or remove these rows."
        )
    labels = _values(found.column(source))
    owners = None if users is None else _values(found.column(users))
    if not training and _are_hidden(labels):
        return None
    identifiers = {}
    for unit, name in found.identifiers.items():
        texts = found.column(name).cast(pa.string()).fill_null("")
        identifiers[unit] = groups.Column(f"the column {name}", _values(texts))
    classes = found.classes.get(source)
    return Columns(found.images(side), labels, owners, classes, source, identifiers)


def _label_candidates(table: _Table) -> list[str]:
    """Returns the columns that may hold labels, with the most plausible ones first."""
    counts = Counter(map(_stem, table.others))
    names = [name for name in table.others if counts[_stem(name)] < _FEWEST_PIXELS]

    def is_unlikely(name: str) -> bool:
        # Such columns remain candidates, because a shard may contain only one class.
        distinct = len(set(table.column(name).to_pylist()))
        return name not in table.classes and distinct in (1, len(table.rows))

    reserved = (*_ROW_NUMBERS, *_USERS)
    names = [
        name for name in names if name != table.source and name.strip().lower() not in reserved
    ]
    return sorted(names, key=is_unlikely)


def _are_hidden(labels: np.ndarray) -> bool:
    """Whether all are -1, as of the test images of competitions."""
    return {*labels.tolist()} <= {-1, "-1"}


def _values(column: pa.ChunkedArray) -> np.ndarray:
    values = column.to_numpy()
    return values.astype(str) if values.dtype == object else values


def _find_labels(names: dict[str, str], classes: Collection[str], asked: str | None) -> str | None:
    """The column of labels: by its name in lower case, or as the only one with names of classes."""
    usual = {lower: name for name, lower in reversed(names.items())}
    words = column_names.LABELS if asked is None else (asked.strip().lower(),)
    only = [name for name in names if name in classes and asked is None]
    found = [usual[word] for word in words if word in usual]
    return next(iter(found or (only if len(only) == 1 else [])), None)


def _is_encoded(kind: pa.DataType) -> bool:
    """Whether a column has files: as bytes, or as the Hub has them, with a path beside."""
    if pa.types.is_struct(kind):
        return kind.get_field_index("bytes") >= 0
    return pa.types.is_binary(kind) or pa.types.is_large_binary(kind)


def _decoded(path: pathlib.Path, column: pa.ChunkedArray, side: int | None) -> np.ndarray:
    if pa.types.is_struct(column.type):
        column = pa.compute.struct_field(column, "bytes")
    if column.null_count:
        raise ValueError(
            f"{path}: {column.null_count} rows contain no image data. Store the encoded bytes of "
            "each image in the table; a path is not enough."
        )
    files = column.to_pylist()
    return decode_all(files.__getitem__, lambda row: f"{path} row {row + 1}", len(files), side)


def _class_names(schema: pa.Schema) -> dict[str, list[str]]:
    """By column, the names of classes that the Hub's library writes beside it."""
    try:
        features = json.loads((schema.metadata or {})[b"huggingface"])["info"]["features"]
        return {name: each["names"] for name, each in features.items() if "names" in each}
    except (KeyError, TypeError, ValueError):
        return {}


def _pixels(path: pathlib.Path, table: pa.Table, places: Sequence[int]) -> np.ndarray:
    """`[n, H, W]` from a column for each pixel, row by row."""
    side = math.isqrt(len(places))
    if side**2 != len(places):
        colours = 3 * math.isqrt(len(places) // 3) ** 2 == len(places)
        why = (
            "which could be RGB images in channels-first or channels-last order. Save the images "
            "in an .npz file and pass --dataset=npz."
            if colours
            else "which do not form a square image. Remove the numeric columns that are not pixels."
        )
        raise ValueError(f"{path} has {len(places)} pixel columns, {why}")
    # As pixel2 comes before pixel10, or 1x2 before 1x10, wherever the columns stand.
    names = table.column_names  # pyarrow builds this list in every call.
    numbers = {k: tuple(map(int, re.findall(r"\d+", names[k]))) for k in places}
    if len(set(numbers.values())) == len(places):
        places = sorted(places, key=numbers.__getitem__)
    if empty := [names[k] for k in places if table.column(k).null_count]:
        raise ValueError(
            f"{path}: the pixel column {empty[0]} has empty cells. Fill them in, or remove these "
            "rows."
        )
    floating = any(pa.types.is_floating(table.column(k).type) for k in places)
    pixels = np.empty((table.num_rows, side**2), np.float32 if floating else np.int32)
    for position, k in enumerate(places):
        pixels[:, position] = table.column(k).to_numpy()
    return pixels.reshape(-1, side, side)


def _read_parquet(path: pathlib.Path) -> pa.Table:
    try:
        return pa.parquet.read_table(path)
    except (pa.ArrowException, OSError) as error:
        why = " ".join(str(error).split())
        raise ValueError(
            f"{path} is truncated or is not a Parquet file ({why}). Download it again."
        ) from error


def _read_csv(path: pathlib.Path) -> pa.Table:
    """A table with the types of its columns. Where they have no names, the first has the labels."""
    sheets = tables.read(path)
    if len(sheets) > 1:
        raise ValueError(f"{path} has several sheets. Keep the one with the images.")
    if not (sheets and (head := sheets[0].head())):
        raise ValueError(f"{path} is empty.")
    line, names = head[tables.first_row([row.cells for row in head])]
    if _is_header(names):
        line += 1
    else:
        names = list(map(str, range(len(names))))
    named = [k for k, name in enumerate(names) if name]
    if counted := all(names[k].isdecimal() for k in named):
        names[named[0]] = "label"
    texts = [name for name in names if name.lower() in column_names.LABELS]
    table = sheets[0].columns(line, names, texts)
    if counted and (doubt := _not_labels(table, named[0], named[-1])):
        raise ValueError(
            f"{path} has no column names, and its first column does not look like labels: it "
            f"{doubt}. Add a header row in which the label column is named label."
        )
    return table


def _is_header(cells: Sequence[str]) -> bool:
    """Whether a first row names the columns, even if it only counts them, as pandas does."""
    last = cells[len(cells) // 2 :]
    if last[-1].lower() in column_names.LABELS:  # As in 0,1,...,783,label.
        last = last[:-1]
    if len(last) > 2 and all(cell.isdecimal() for cell in last):
        return all(int(b) - int(a) == 1 for a, b in itertools.pairwise(last))
    return not any(re.fullmatch(r"-?\d+([.,]\d+)?(e[+-]?\d+)?", cell, re.I) for cell in cells)


def _not_labels(table: pa.Table, first: int, last: int) -> str | None:
    """Why the first column may have no labels; None where it has."""
    one, other = (table.column(k).value_counts().field("counts").to_numpy() for k in (first, last))
    if len(one) == 1:
        return "has only one distinct value"
    # The last pixel has many values, or nearly always that of the background.
    if len(other) < len(one) and other.max() < 0.9 * table.num_rows:
        return f"has {len(one)} distinct values, while the last column has {len(other)}"
    return None
