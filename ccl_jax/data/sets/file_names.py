"""The names of files and folders: their suffixes, their words, and the split that they stand for."""

import functools
import pathlib
import re
import unicodedata
from collections.abc import Callable
from typing import NamedTuple, TypeVar

from PIL import Image

from ccl_jax.data import _heic, dicom

NO_PICTURES = frozenset(["BUFR", "EPS", "GRIB", "HDF5", "MPEG", "PALM", "PDF", "WMF"])
"""Formats whose endings Pillow knows, but which it cannot draw, or not by itself."""

PARTS = {
    "test": ("test", "testing", "t10k"),
    "val": ("val", "valid", "validation", "dev"),
    "train": ("train", "training"),
}
"""What stands in the names of files and folders of each part of a set."""

T = TypeVar("T")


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


@functools.cache
def pillow_suffixes() -> frozenset[str]:
    """The suffixes, in lower case, of the image formats that Pillow reads without a plugin."""
    known = Image.registered_extensions()
    drawn = frozenset(ending for ending, name in known.items() if name not in NO_PICTURES)
    return drawn - _heic.SUFFIXES - {".heics", ".heifs"}  # The plugin may be registered already.


@functools.cache
def suffixes() -> frozenset[str]:
    """The suffixes of all image formats, including those that require an optional package."""
    return pillow_suffixes() | dicom.SUFFIXES | _heic.SUFFIXES


def is_image(path: pathlib.Path) -> bool:
    """Whether a path is a file whose name ends as an image's."""
    return path.suffix.lower() in pillow_suffixes() and not is_hidden(path.name) and path.is_file()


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
