"""Reads classes, sites and the split from the names of folders."""

import collections
import pathlib
import re
from collections.abc import Collection, Hashable, Iterable, Mapping
from typing import NamedTuple

from ccl_jax.data.sets import spelling
from ccl_jax.data.sets.file_names import PARTS, File, composed, part_of
from ccl_jax.data.sets.folders import _columns, _identifiers
from ccl_jax.data.sets.folders._files import Stock
from ccl_jax.data.sets.folders._settings import FOLDERS, SITES

FOLDER_NAMES = "the folder names"

# Words in the names of folders that group images and do not say what they show.
_GROUPS = frozenset(
    [
        *("image", "images", "img", "imgs", "photo", "photos", "picture", "pictures", "frames"),
        *("part", "parts", "batch", "chunk", "split", "fold", "shard", "disc", "disk", "folder"),
        *("data", "dataset", "files", "raw", "original", "all", "unlabeled", "unlabelled"),
        *("dicom", "dvd"),
    ]
)
# Words in the names of folders that say where images are from.
_OWNERS = frozenset(
    [
        *("site", "hospital", "clinic", "center", "centre", "client", "agent", "user", "p"),
        *("patient", "subject", "person", "case", "camera", "device", "domain", "location"),
    ]
)
# Folders beside the images of sets for detection and segmentation.
OTHER_TASKS = frozenset(["label", "labels", "mask", "masks", "annotations"])
_PART_NAMES = frozenset(name for names in PARTS.values() for name in names)

Levels = dict[str, tuple[str, ...]]
"""The levels of each folder with images, without splits and folders that enclose all images."""


class FolderReading(NamedTuple):
    """One way to read the folder names.

    Attributes:
      flag: The value of --labels that selects it.
      labels: The class of each image.
      sites: The site of each image; {} if no level has sites.
    """

    flag: str
    labels: dict[File, str]
    sites: Mapping[File, str] = {}

    @property
    def classes(self) -> set[str]:
        """The names of the classes."""
        return set(self.labels.values())


class Tree:
    """The folders that contain images. For `legacy`, see `Layout`.

    Attributes:
      levels: The names that may be classes, sites or patients.
      splits: The split of each folder inside train/, test/ or val/.
    """

    def __init__(self, stock: Stock, legacy: bool = False) -> None:
        self._stock = stock
        self._legacy = legacy
        self.levels, self.splits = _take_levels(stock)

    def names_at(self, level: int, depth: int = 0) -> dict[File, str]:
        """Returns the folder name at a level, for each image that is at least `depth` levels deep."""
        return {
            image: names[level]
            for image in self._stock.images
            if len(names := self.levels.get(image.folder, ())) >= max(depth, level + 1)
        }

    def read(self, pattern: str) -> FolderReading:
        """Reads the levels as a pattern such as site/class names them."""
        words = pattern.split("/")
        labels = self.names_at(words.index("class"), len(words))
        sites = self.names_at(words.index("site"), len(words)) if "site" in words else {}
        return FolderReading(FOLDERS if pattern == "class" else pattern, labels, sites)

    def patterns(self) -> list[str]:
        """Returns the plausible patterns; [] if most images are in no class folder."""
        depths = collections.Counter(
            len(self.levels[image.folder])
            for image in self._stock.images
            # Test images may lie in one folder, without labels.
            if image.folder in self.levels and self.splits.get(image.folder, "train") == "train"
        )
        if depths[0] > depths.total() / 2:
            return []
        if depths[1] >= depths.total() - depths[0] - depths[1]:
            return ["class"]
        pairs = {names[:2] for names in self.levels.values() if len(names) > 1}
        outer = {first for first, _ in pairs}
        inner = {second for _, second in pairs}
        shared = len(inner) > 1 and len(pairs) >= 1.5 * len(inner)
        if are_containers(inner) or (not shared and _are_numbered(inner)):
            return ["class"]
        if are_containers(outer):
            return ["part/class"]
        if shared and _are_numbered(outer) and _stems(outer) <= _OWNERS:
            return [SITES]
        if self.has_patients_at(1):
            return ["class"]
        if self.has_patients_at(0):
            return [SITES]
        return [SITES if shared else "part/class", "class/part"]

    def has_patients_at(self, level: int) -> bool:
        """Returns whether the folders of a level are patients, by their names or the headers."""
        names = self.names_at(level)
        if self._legacy or not names:
            return False
        is_named = all(map(_identifiers.PERSON_NAME.match, set(names.values())))
        return is_named or self._follow_headers(names)

    def is_archive_structure(self, reading: FolderReading) -> bool:
        """Returns whether the supposed classes are the patients or series of a DICOM export."""
        if not self._stock.headers:
            return False
        if all(map(_identifiers.ARCHIVE_FOLDER.fullmatch, reading.classes)):
            return True
        return self._follow_headers(reading.labels) or self.may_be_series(reading)

    def may_be_series(self, reading: FolderReading) -> bool:
        """Returns whether the supposed classes are inside patient folders, and unlike diagnoses."""
        if not self.has_patients_at(0):
            return False
        patients = self.names_at(0)
        return not are_diagnoses(
            {(patients[image], name) for image, name in reading.labels.items()}
        )

    def _follow_headers(self, folders: Mapping[File, str]) -> bool:
        """Whether there is one folder for each patient ID."""
        patients = _identifiers.from_headers(self._stock, "PatientID")
        pairs = {(folders[image], name) for image, name in patients.items() if image in folders}
        names = set(folders.values())
        is_one_to_one = len(pairs) == len(names) == len({name for _, name in pairs})
        # A few folders may instead be sites or classes with one placeholder each.
        return is_one_to_one and len(names) > (2 if _are_numbered(names) else 5)


def _take_levels(stock: Stock) -> tuple[Levels, dict[str, str]]:
    """The names of folders without those for training and testing, and whose part each folder is.

    What lies beside `train` and `test` is left out.
    """
    folders = {image.folder for image in stock.images}
    levels = {folder: (*filter(None, composed(folder).split("/")),) for folder in folders}
    levels = _without_shared(stock.root, levels)
    inside = collections.defaultdict(set)  # Names by the names above them.
    for names in levels.values():
        for k, name in enumerate(names):
            inside[names[:k]].add(name)
    divided = {above: parts for above, names in inside.items() if (parts := _divide(names))}
    kept, found = {}, {}
    for folder, names in levels.items():
        # At the outermost level that is divided.
        place = next((k for k in range(len(names) or 1) if names[:k] in divided), None)
        if place is None:
            kept[folder] = names
        elif part := divided[names[:place]].get(names[place] if names else ""):
            kept[folder], found[folder] = names[:place] + names[place + 1 :], part
    if found and "train" not in found.values():
        raise ValueError(
            f"{stock.root} has test or validation folders but no training folder. Put the training "
            "images in a folder named train."
        )
    return _without_shared(stock.root, kept), found


def _divide(names: Iterable[str]) -> dict[str, str]:
    """The part of the set that each folder is for; {} where folders do not divide it."""
    usual = {name: part_of(name) or "" for name in names if name.lower() in _PART_NAMES}
    # Alone, "Training" may be a class.
    parts = usual if len({*usual.values()}) > 1 else {name: part_of(name) or "" for name in names}
    return parts if len({*parts.values()}) > 1 and all(parts.values()) else {}


def _without_shared(root: pathlib.Path, levels: Levels) -> Levels:
    """Without the outer folders that all images lie in, as unpacking an archive makes them."""
    while all(levels.values()) and len({names[0] for names in levels.values()}) == 1:
        (name,) = {names[0] for names in levels.values()}
        if name.lower() in _PART_NAMES and part_of(name) != "train":
            raise ValueError(
                f"{root} has images only in {name}/ and no training images. Add a folder named "
                f"train, or pass --data_dir={root / name}."
            )
        if all(len(names) == 1 for names in levels.values()):
            break  # It may be a class.
        levels = {place: names[1:] for place, names in levels.items()}
    return levels


def _stems(names: Iterable[str]) -> set[str]:
    """The words of names without numbers, and without single letters behind a word."""
    found = set()
    for name in names:
        first, *others = re.findall(r"[^\W\d_]+", name.lower()) or [""]
        found |= {first, *(word for word in others if len(word) > 1)}
    return found - {""}


def _are_numbered(names: Collection[str]) -> bool:
    """Whether names differ in numbers or single letters only, as P001 and P002, or site_a and site_b."""
    plain = {re.sub(r"\d+|(?<=[\W_])[a-z](?![a-z])", "#", name.lower()) for name in names}
    return len(names) > 1 and len(plain) == 1


def are_diagnoses(pairs: Collection[tuple[Hashable, str]]) -> bool:
    """Whether the folders inside patient folders are classes, given the distinct pairs of both.

    Patients share their classes and mostly have one, but they have several series or unique studies.
    """
    patients = {patient for patient, _ in pairs}
    names = {name for _, name in pairs}
    return 1 < len(names) <= len(patients) / 2 and len(pairs) < 1.5 * len(patients)


def are_owners(names: Collection[str]) -> bool:
    """Whether folders may as well be for patients and the like as for classes: P001, P002 ..."""
    stems = _stems(names)
    return _are_numbered(names) and bool(stems) and not stems & {*_columns.LABEL_WORDS}


def are_containers(names: Collection[str]) -> bool:
    """Whether folders group images without saying what they show, as part_1 and part_2, or images."""
    if {name.lower() for name in names} <= _GROUPS | OTHER_TASKS:
        return True
    if all(map(_identifiers.DISC.fullmatch, names)) and "cd1" in map(spelling.key, names):
        return True  # Without a first disc, CD4 and CD8 are cell types.
    return _are_numbered(names) and bool(_stems(names) & _GROUPS)
