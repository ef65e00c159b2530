"""Tables of labelled images in CSV and Parquet files, one image a row.

A row has its pixels in columns of their own, as Kaggle's files of MNIST, or an encoded image in one, as
files of the Hugging Face Hub. Which column is what, its name tells; rows keep their order. CSV files
that name image files are for `folders`.
"""

import pathlib
import re
from collections.abc import Sequence

import numpy as np

from ccl_jax._core.tables import describe_code_page, is_workbook
from ccl_jax.data.sets import spelling
from ccl_jax.data.sets.file_names import nearest, part_of, words
from ccl_jax.data.sets.formats import arrays, groups
from ccl_jax.data.sets.formats.contents import Arrays


def read(
    place: pathlib.Path,
    side: int | None = None,
    names: Sequence[str] | None = None,
    column: str | None = None,
    group_column: str | None = groups.NONE,
) -> Arrays | None:
    """Reads the tables in a folder, or a single one; None where there is none with images.

    Encoded images are brought to `side`, as by `images.decode`. Names of classes and the column of
    labels are found by default.
    """
    # Most programs need no tables, and pyarrow starts threads when it is imported, whose memory would
    # keep `devices.memory` from its work.
    from ccl_jax.data.sets.formats import columns

    parts = find(place)
    found: dict[pathlib.Path, columns.Columns] = {}
    for part in ("train", "test", "val"):
        files = parts.get(part, []) if len(found) < 2 else []
        if split := columns.read_columns(files, side, part == "train", column, group_column):
            found[files[0]] = split
    if not found:
        return None
    notes: tuple[str, ...] = ()
    if all(file.suffix != ".parquet" for file in found):  # People type the labels of other tables.
        typed = {(f, k): str(y) for f, x in found.items() for k, y in enumerate(x.labels.tolist())}
        usual, notes = spelling.unify(typed, "the labels", "class")
        for file, split in found.items() if notes else ():
            labels = np.array([usual[file, k] for k in range(len(split.labels))])
            found[file] = split._replace(labels=labels)
    for file, split in found.items():
        notes += tuple(describe_code_page(file, map(str, split.labels.tolist())))
    whole = columns.assemble({str(file): x for file, x in found.items()}, names, group_column)
    uses_validation = any(file in found for file in parts.get("val", ()))
    return whole._replace(
        files=tuple(found), tests_on_validation=uses_validation, notes=notes + whole.notes
    )


def read_images(path: pathlib.Path, side: int, column: str | None = None) -> arrays.Shown:
    """Reads images to be classified, with their labels if it has them."""
    from ccl_jax.data.sets.formats import columns

    return columns.read_images(path, side, column)


def find(place: pathlib.Path) -> dict[str, list[pathlib.Path]]:
    """The tables of each part, "train", "test" and "val", of a folder or of its sub-folder."""
    if place.is_file():
        return {"train": [place]} if is_table(place) or is_workbook(place.name) else {}
    found = nearest(place, _parts)
    if len(found) > 1:
        raise ValueError(
            f"{place} has tables in several folders: {', '.join(map(str, found))}. Pass one folder "
            "as --data_dir."
        )
    return next(iter(found.values()), {})


def _parts(folder: pathlib.Path) -> dict[str, list[pathlib.Path]]:
    """As `find`, in a folder itself, or as the Hub's copies in train/0000.parquet and so on."""
    there = [*folder.iterdir()]
    apart = [path for path in there if path.is_dir() and part_of(path.name)]
    for paths in (there, [path for part in apart for path in part.iterdir()]):
        parts: dict[str, list[pathlib.Path]] = {}
        for path in sorted(paths):
            if is_table(path) and "submission" not in words(path.name):
                part = part_of(str(path.relative_to(folder))) or "train"
                parts.setdefault(part, []).append(path)
        for first, *others in parts.values():
            if odd := next((path for path in others if _plain(path) != _plain(first)), None):
                raise ValueError(
                    f"{folder} has two tables for the same split, {first.name} and {odd.name}. "
                    "Pass one file as --data_dir, or move the other one."
                )
        if "train" in parts:
            return parts
    return {}


def _plain(path: pathlib.Path) -> str:
    """What the parts of a table share: the name without numbers and, of the Hub's, checksums."""
    return re.sub(r"(?<=-of-\d{5})-[0-9a-f]{16}|\d+", "", path.name)


def is_table(path: pathlib.Path) -> bool:
    """Whether a path is a file of a table, by its ending."""
    ending = path.name.lower().removesuffix(".gz").rpartition(".")[2]
    return ending in ("csv", "tsv", "parquet") and path.is_file() and path.name[0] != "."
