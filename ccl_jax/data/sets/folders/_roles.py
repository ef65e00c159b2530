"""What the folders of one level are, judging by their names."""

import re
from collections.abc import Callable, Collection, Iterable

from ccl_jax.data.sets import column_names, spelling
from ccl_jax.data.sets.file_names import PARTS, part_of, words
from ccl_jax.data.sets.folders import _identifiers

# Words in the names of folders that group images and do not say what they show.
_GROUPS = frozenset(
    [
        *("image", "images", "img", "imgs", "photo", "photos", "picture", "pictures", "frames"),
        *("part", "parts", "batch", "chunk", "split", "fold", "shard", "disc", "disk", "folder"),
        *("data", "dataset", "files", "raw", "original", "all", "unlabeled", "unlabelled"),
        *("dicom", "dvd"),
    ]
)
# The containers that are no class even next to real ones, unlike "raw" next to "cooked".
_CERTAIN_CONTAINERS = frozenset(
    ["images", "imgs", "unlabeled", "unlabelled", "thumbnails", "annotations", "labels"]
)
# With a number, these words also suggest sites.
_OTHER_SITE_WORDS = frozenset(["plant", "node", "worker", "party", "silo", "lab", "institution"])
_SITE_WORDS = frozenset(
    [
        *("site", "hospital", "clinic", "center", "centre", "client", "agent", "user"),
        *("camera", "device", "domain", "location"),
    ]
)
_PATIENT_WORDS = frozenset(["p", "patient", "subject", "person", "case"])
# These words only give the split at a level that the user has declared to have the splits.
_OTHER_SPLITS = {"trainval": "train", "eval": "test", "evaluation": "test", "holdout": "test"}
_STAGE = re.compile(r"pt?\d[a-d]?", re.IGNORECASE)  # Such as the tumour stage pT1a.
_MOST_NUMBERED_SITES = 10

OTHER_TASKS = frozenset(["label", "labels", "mask", "masks", "annotations"])
"""The folders next to the images of datasets for detection and segmentation."""

SPLIT_NAMES = frozenset(name for names in PARTS.values() for name in names)
"""The names that consist of nothing but a split."""


def _stems(names: Iterable[str]) -> set[str]:
    """The words of names without numbers, and without single letters behind a word."""
    found = set()
    for name in names:
        first, *others = re.findall(r"[^\W\d_]+", name.lower()) or [""]
        found |= {first, *(word for word in others if len(word) > 1)}
    return found - {""}


def _most(condition: Callable[[str], object], names: Collection[str]) -> bool:
    return sum(bool(condition(name)) for name in names) > len(names) / 2


def are_numbered(names: Collection[str]) -> bool:
    """Whether names differ in numbers or single letters only, as P001 and P002, or site_a and site_b."""
    plain = {re.sub(r"\d+|(?<=[\W_])[a-z](?![a-z])", "#", name.lower()) for name in names}
    return len(names) > 1 and len(plain) == 1


def are_identifiers(names: Collection[str]) -> bool:
    """Whether most names contain a number."""
    return _most(re.compile(r"\d").search, names)


def are_origins(names: Collection[str]) -> bool:
    """Whether folders are numbered sites or patients, such as site_1, or plain numbers."""
    return are_numbered(names) and _stems(names) <= _SITE_WORDS | _PATIENT_WORDS


def are_sites(names: Collection[str]) -> bool:
    """Whether most names contain a word such as hospital."""
    return _most(lambda name: _stems([name]) & _SITE_WORDS, names)


def resemble_sites(names: Collection[str]) -> bool:
    """Like `are_sites`, but also for numbered names such as node_1."""
    return are_sites(names) or (are_numbered(names) and bool(_stems(names) & _OTHER_SITE_WORDS))


def are_certainly_sites(names: Collection[str]) -> bool:
    """Whether names are like site_1 and hospital_a, unlike the classes hospital and camera_1."""
    return (
        are_sites(names) and are_numbered(names) and any(map(column_names.site_rank, _stems(names)))
    )


def is_only_split(name: str) -> bool:
    """Whether a name is like train or test_set, unlike "blood test" and the ambiguous dev."""
    others = _stems([name]) - _GROUPS - {"set", "global", "shared", "common"}
    return bool(others) and name.lower() != "dev" and all(map(split_of, others))


def are_patients(names: Collection[str]) -> bool:
    """Whether most names are like patient_01, sub-01 or P01."""
    return _most(_identifiers.PATIENT_FOLDER.match, names) and not all(map(_STAGE.fullmatch, names))


def may_be_patients(names: Collection[str]) -> bool:
    """Whether there are more identifiers than a collection usually has sites."""
    return len(names) > _MOST_NUMBERED_SITES and are_identifiers(names) and not are_sites(names)


def split_of(name: str) -> str | None:
    """Returns the split that a folder stands for, if it is at a level of splits."""
    if {"train", "val"} <= words(name):
        return "train"
    return part_of(name) or next(filter(None, map(_OTHER_SPLITS.get, sorted(words(name)))), None)


def are_splits(names: Collection[str]) -> bool:
    """Whether most names contain a word such as train or test."""
    return _most(split_of, names)


def are_owners(names: Collection[str]) -> bool:
    """Whether folders may as well be for patients and the like as for classes: P001, P002 ..."""
    stems = _stems(names)
    return are_numbered(names) and bool(stems) and not stems & {*column_names.LABEL_WORDS}


def is_container(name: str) -> bool:
    """Whether a single folder certainly does not say what its images show."""
    return name.lower() in _CERTAIN_CONTAINERS


def are_containers(names: Collection[str]) -> bool:
    """Whether folders group images without saying what they show, as part_1 and part_2, or images."""
    if {name.lower() for name in names} <= _GROUPS | OTHER_TASKS:
        return True
    if all(map(_identifiers.DISC.fullmatch, names)) and "cd1" in map(spelling.key, names):
        return True  # Without a first disc, CD4 and CD8 are cell types.
    return are_numbered(names) and bool(_stems(names) & _GROUPS)
