"""What a column of a table means, judging by its name."""

import re

from ccl_jax.data.dataset import PATIENT
from ccl_jax.data.sets.file_names import part_of, words

LABELS = ("label", "labels", "fine_label", "class", "classes", "target", "targets", "category", "y")
"""The names of a column that certainly has the labels, best first."""

LABEL_WORDS = (
    *LABELS,
    *("categories", "diagnosis", "dx", "finding", "findings", "disease", "condition"),
    *("species", "breed", "grade"),
)
"""The usual names of a column of labels."""

_ID = "(id|no|nr|num|number|name|key|uid|code)"
_PATIENT = f"(patient|subject|participant|person){_ID}?"
# Without a suffix, "lesion" and "group" often name a category.
_PART_OF_PATIENT = f"(case|study|lesion|specimen|slide|group){_ID}"
_OTHER_GROUPS = {
    "groups": "group",  # As in scikit-learn.
    f"mrn|pid|pseudonym|(pat|pt|subj|medicalrecord){_ID}": PATIENT,
    "pa[tcz]ient(e|en)?(id|nr|nummer)": PATIENT,
    f"studyinstanceuid|accession{_ID}?": "study",
    "series(instance)?uid": "series",
}
# In medicine, "site" often means the part of the body, so the unambiguous names come first.
_SITES = (
    f"(hospital|clinic|center|centre|institution){_ID}?",
    f"(site|plant|client|domain){_ID}?",
)
_ROW_NUMBER = r"\(unnamed\)|unnamed: 0|rownames?|row|__index_level_0__"
_IDENTIFIER = r"(?i:(.*[\W_])?(id|uuid|identifier))|.*[a-z](Id|ID)"
_PERSONAL = (
    "(patient|pat|pt|doctor|physician|contact|home|work)?"
    "((first|last|middle|given|family|full|maiden|sur|fore|nick|vor|nach|f|l)?name|initials"
    "|nom|prénom|prenom|nombre|apellidos?|(tele|cell)?(phone|fon)(no|number)?|tel|mobile|e?mail"
    "|(street|email)?address|street|zip(code)?|post(al)?code|ssn|dob|dateofbirth|birthda(te|y))"
)
_FILE_WORDS = {"file", "filename", "filepath", "path", "image", "img", "photo", "picture", "sop"}
_METADATA_WORDS = {
    *("age", "sex", "gender", "date", "time", "year", "width", "height", "weight", "size", "fold"),
    *("view", "side", "laterality", "modality", "scanner", "camera", "device", "manufacturer"),
    *("source", "license", "author", "photographer", "comment", "comments", "notes", "split"),
}


def group_unit(name: str) -> str | None:
    """Returns what a column identifies, for example "patient" or "lesion"; None for other columns."""
    if _match(_PATIENT, name):
        return PATIENT
    if match := _match(_PART_OF_PATIENT, name):
        return match[1]
    return next((unit for pattern, unit in _OTHER_GROUPS.items() if _match(pattern, name)), None)


def is_row_number(name: str) -> bool:
    """Returns whether a header is one that programs give to the row numbers."""
    return bool(re.fullmatch(_ROW_NUMBER, name.lower()))


def is_identifier(name: str) -> bool:
    """Returns whether a column is named like one that identifies something."""
    return bool(group_unit(name) or re.fullmatch(_IDENTIFIER, name))


def is_personal(name: str) -> bool:
    """Returns whether a column is named like one of people's names or contact details."""
    return bool(_match(_PERSONAL, name))


def site_rank(name: str) -> int:
    """Returns 1 for the best names of a site column, 2 for the other usual names, and else 0."""
    return next((rank for rank, pattern in enumerate(_SITES, 1) if _match(pattern, name)), 0)


def is_origin(name: str) -> bool:
    """Returns whether a column has groups or sites."""
    return bool(group_unit(name) or site_rank(name))


def is_file(name: str) -> bool:
    """Returns whether a column is named like a column of file names."""
    return bool(words(name) & _FILE_WORDS) and not words(name) & {"count", *_METADATA_WORDS}


def is_label(name: str) -> bool:
    """Returns whether a column has one of the usual names of labels."""
    return name.lower() in LABEL_WORDS


def is_metadata(name: str) -> bool:
    """Returns whether a column usually accompanies labels, as the age and the site do."""
    return is_origin(name) or bool(words(name) & _METADATA_WORDS)


def has_role(name: str) -> bool:
    """Returns whether a column is named like one of labels, groups, sites or the split."""
    is_split = "split" in words(name) or ("is" in words(name) and bool(part_of(name)))
    return is_split or is_origin(name) or not words(name).isdisjoint(LABEL_WORDS)


def is_known(cell: str) -> bool:
    """Returns whether a cell is a usual column name, unlike values such as img_1 and class_2."""
    is_short = len(cell.split()) <= 2  # Titles and legends also mention files and labels.
    return is_short and not re.search(r"[\d/\\]|\.\w", cell) and (is_file(cell) or has_role(cell))


def _match(pattern: str, name: str) -> re.Match[str] | None:
    return re.fullmatch(pattern, re.sub(r"[\W_]", "", name.lower()))
