"""What a folder holds: images, files that may list their labels, and the rest. Nothing is opened."""

import functools
import os
import pathlib
import re
import unicodedata
from collections.abc import Callable
from typing import NamedTuple, TypeVar

from PIL import Image

NO_PICTURES = frozenset(["BUFR", "EPS", "GRIB", "HDF5", "MPEG", "PALM", "PDF", "WMF"])
"""Formats whose endings Pillow knows, but which it cannot draw, or not by itself."""

PARTS = {
    "test": ("test", "testing", "t10k"),
    "val": ("val", "valid", "validation", "dev"),
    "train": ("train", "training"),
}
"""What stands in the names of files and folders of each part of a set."""

T = TypeVar("T")

# What can list images and labels, also with .gz behind it; and what usually lies beside images.
_TABLES = (".csv", ".tsv", ".txt", ".jsonl", ".ndjson", ".json", ".parquet")
_BESIDE = (".db", ".ini", ".md", ".py", ".ipynb", ".xml", ".html", ".yaml", ".yml", ".log")


class File(NamedTuple):
    """A file below a folder: the folders that it lies in, as "train/ant" or "", and its own name."""

    folder: str
    name: str

    @property
    def stem(self) -> str:
        """Its name without the ending."""
        return self.name.rpartition(".")[0] or self.name

    def __str__(self) -> str:
        return f"{self.folder}/{self.name}" if self.folder else self.name


class Stock(NamedTuple):
    """The files below a folder in the order of their names, without hidden ones, texts and the like.

    Attributes:
      root: The folder.
      images: Files whose names end as an image's.
      tables: Files that can list images and labels.
      others: What else may be meant to be used.
      dead: Links that lead nowhere.
    """

    root: pathlib.Path
    images: tuple[File, ...]
    tables: tuple[File, ...]
    others: tuple[File, ...]
    dead: tuple[File, ...]


def take_stock(root: pathlib.Path) -> Stock:
    """Lists all files below a folder, also behind links; a ValueError if one cannot be read."""
    kinds: dict[str, list[File]] = {kind: [] for kind in (*Stock._fields[1:], "")}

    def look_into(place: str, folder: str, outer: tuple[str, ...]) -> None:
        try:
            with os.scandir(place) as found:
                entries = [entry for entry in found if not is_hidden(entry.name)]
        except OSError as error:
            raise ValueError(
                f"The folder {place} cannot be read ({error.strerror}). Check its path and "
                "permissions."
            ) from error
        for entry in entries:
            file, linked = File(folder, entry.name), entry.is_symlink()
            if entry.is_dir():
                # A link may lead to a folder that it lies in.
                real = os.path.realpath(entry.path) if linked else entry.path
                if real not in outer:
                    look_into(entry.path, str(file), (*outer, real))
            else:
                dead = linked and not os.path.exists(entry.path)
                kinds["dead" if dead else _kind(entry.name)].append(file)

    look_into(str(root), "", (os.path.realpath(root),))
    if kinds["tables"]:  # Sets for detection have a file of boxes beside each image.
        stems = {image.stem for image in kinds["images"]}
        kinds["tables"] = [file for file in kinds["tables"] if file.stem not in stems]
    # In the alphabetical order of their names, which is the same on all systems.
    order = lambda file: (composed(file.name), file.folder, file.name)
    return Stock(root, *(tuple(sorted(kinds[kind], key=order)) for kind in Stock._fields[1:]))


def _kind(name: str) -> str:
    """The field of `Stock` that a file belongs to by its name; "" for what is not meant to be used."""
    lower = name.lower()
    if f".{lower.rpartition('.')[2]}" in suffixes():
        return "images"
    if lower.removesuffix(".gz").endswith(_TABLES):
        return "tables"
    return "" if lower.endswith(_BESIDE) or name.isupper() else "others"  # As LICENSE.


@functools.cache
def suffixes() -> frozenset[str]:
    """How the name of an image ends, in lower case: as of a format that Pillow reads."""
    known = Image.registered_extensions()
    return frozenset(ending for ending, name in known.items() if name not in NO_PICTURES)


def is_image(path: pathlib.Path) -> bool:
    """Whether a path is a file whose name ends as an image's."""
    return path.suffix.lower() in suffixes() and not is_hidden(path.name) and path.is_file()


def part_of(name: str) -> str | None:
    """Which part of a set a name stands for, a key of `PARTS`; None if it does not say."""
    return next((part for part, known in PARTS.items() if words(name) & {*known}), None)


def words(name: str) -> set[str]:
    """The words of a name in lower case, as {"train", "labels"} of trainLabels.csv."""
    return set(re.findall(r"t10k|[^\W\d_]+|\d+", re.sub("([a-z])([A-Z])", r"\1_\2", name).lower()))


def is_hidden(name: str) -> bool:
    """Also the folder in which archives from macOS keep what other systems have no place for."""
    return name.startswith(".") or name == "__MACOSX"


def composed(name: str) -> str:
    """A name with its accented letters as one character each; macOS writes two."""
    return unicodedata.normalize("NFC", name)


def nearest(
    place: pathlib.Path, find: Callable[[pathlib.Path], T], among: str = ""
) -> dict[pathlib.Path, T]:
    """What there is in a folder, or else in each of its sub-folders whose names match a pattern."""
    if found := find(place):
        return {place: found}
    below = [path for path in place.iterdir() if path.is_dir() and not is_hidden(path.name)]
    below = sorted(path for path in below if re.search(among, path.name.lower()))
    return {folder: found for folder in below if (found := find(folder))}
