"""Sorts the files below a folder into images, files that may list their labels, and the rest."""

import collections
import functools
import os
import pathlib
import re
import unicodedata
from collections.abc import Callable, Mapping
from typing import NamedTuple, TypeVar

from PIL import Image

from ccl_jax.data import _dicom, _heic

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
SPREADSHEETS = (".xlsx", ".xls", ".ods", ".numbers")

# The reasons for skipping a file, as they are shown to the user.
UNSUPPORTED = "files in an unsupported format"
NEEDS_PYDICOM = f"DICOM files, which require `{_dicom.INSTALL}`"
NEEDS_PILLOW_HEIF = f"HEIC files, which require `{_heic.INSTALL}`"
NO_DICOM_IMAGE = "DICOM files that are damaged or contain no image"
SPREADSHEET = "spreadsheets, which must be saved as CSV to be read"
_BROKEN_LINK = "broken symbolic links"
_CONVERTED = "DICOM or HEIC files next to a converted copy of the same name"
_ACCOMPANYING = "documentation, code and per-image metadata"

UNREADABLE = (UNSUPPORTED, NEEDS_PYDICOM, NEEDS_PILLOW_HEIF, NO_DICOM_IMAGE, _BROKEN_LINK)
"""The reasons that apply to files which may have been meant as images."""

_IMAGE, _DICOM, _HEIC, _TABLE = "image", "dicom", "heic", "table"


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
    """The files below a folder in the order of their names, without hidden files.

    Attributes:
      root: The folder.
      images: The image files that can be read.
      tables: Files that can list images and labels.
      others: Files in an unsupported format.
      dead: Broken symbolic links.
      set_aside: All remaining files, by the reason for skipping them.
      dicom: The images that are DICOM files.
      legacy: Whether the folder is read as for a stored run of format 1 or 2, which must keep its
        split: without DICOM and HEIC files, and with labels, sites and groups taken literally.
    """

    root: pathlib.Path
    images: tuple[File, ...]
    tables: tuple[File, ...]
    others: tuple[File, ...]
    dead: tuple[File, ...]
    set_aside: Mapping[str, tuple[File, ...]] = {}
    dicom: tuple[File, ...] = ()
    legacy: bool = False

    @property
    def skipped(self) -> dict[str, tuple[File, ...]]:
        """All files that are neither images nor tables, by the reason for skipping them."""
        return {_BROKEN_LINK: self.dead, UNSUPPORTED: self.others, **self.set_aside}


def take_stock(root: pathlib.Path, legacy: bool = False) -> Stock:
    """Lists all files below a folder, also behind links; a ValueError if one cannot be read."""
    kinds: dict[File, str] = {}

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
                kinds[file] = _BROKEN_LINK if dead else _kind(entry, legacy)

    look_into(str(root), "", (os.path.realpath(root),))
    _mark_companions(kinds)
    by_kind = collections.defaultdict(list)
    # In the alphabetical order of their names, which is the same on all systems.
    for file in sorted(kinds, key=lambda file: (composed(file.name), file.folder, file.name)):
        by_kind[_IMAGE if kinds[file] in (_DICOM, _HEIC) else kinds[file]].append(file)
    images, tables, others, dead = (
        tuple(by_kind.pop(kind, ())) for kind in (_IMAGE, _TABLE, UNSUPPORTED, _BROKEN_LINK)
    )
    set_aside = {reason: tuple(by_kind[reason]) for reason in sorted(by_kind)}
    dicom = tuple(image for image in images if kinds[image] == _DICOM)
    return Stock(root, images, tables, others, dead, set_aside, dicom, legacy)


def _kind(entry: os.DirEntry[str], legacy: bool) -> str:
    """The kind of a file that can be used, or else the reason for skipping it."""
    lower = entry.name.lower()
    suffix = f".{lower.rpartition('.')[2]}"
    if suffix in pillow_suffixes():
        return _IMAGE
    if lower.removesuffix(".gz").endswith(_TABLES):
        return _TABLE
    if suffix in SPREADSHEETS:
        return SPREADSHEET
    if lower.endswith(_BESIDE) or lower == "dicomdir":
        return _ACCOMPANYING
    if not legacy and suffix in _heic.SUFFIXES:
        return _HEIC if _heic.is_installed() else NEEDS_PILLOW_HEIF
    if not legacy and _dicom.is_dicom(entry.path):
        if not _dicom.is_installed():
            return NEEDS_PYDICOM
        return _DICOM if _dicom.read_header(entry.path) else NO_DICOM_IMAGE
    is_document = entry.name.isupper() and entry.name.isalpha()  # For example LICENSE.
    return _ACCOMPANYING if is_document else UNSUPPORTED


def _mark_companions(kinds: dict[File, str]) -> None:
    """Changes the kind of the files that only accompany an image of the same name."""
    plain = {(file.folder, file.stem) for file, kind in kinds.items() if kind == _IMAGE}
    stems = {file.stem for file, kind in kinds.items() if kind in (_IMAGE, _DICOM, _HEIC)}
    for file, kind in kinds.items():
        if kind == _TABLE and file.stem in stems:  # Detection datasets have boxes for each image.
            kinds[file] = _ACCOMPANYING
        elif kind in (_DICOM, _HEIC) and (file.folder, file.stem) in plain:
            kinds[file] = _CONVERTED


@functools.cache
def pillow_suffixes() -> frozenset[str]:
    """The suffixes, in lower case, of the image formats that Pillow reads without a plugin."""
    known = Image.registered_extensions()
    drawn = frozenset(ending for ending, name in known.items() if name not in NO_PICTURES)
    return drawn - _heic.SUFFIXES - {".heics", ".heifs"}  # The plugin may be registered already.


@functools.cache
def suffixes() -> frozenset[str]:
    """The suffixes of all image formats, including those that require an optional package."""
    return pillow_suffixes() | _dicom.SUFFIXES | _heic.SUFFIXES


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
