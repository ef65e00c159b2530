"""Finds the group of each image, usually its patient, in label files, DICOM headers and paths.

If several sources name patients, images that any of them connects form one group. Merging two
patients by mistake costs a little precision, but separating one patient's images inflates the accuracy.
"""

import collections
import re
from collections.abc import Iterator, Mapping, Sequence

from ccl_jax.data import _dicom
from ccl_jax.data.sets import _annotations, _cells
from ccl_jax.data.sets._annotations import Annotation, Table
from ccl_jax.data.sets.label_files import Reading
from ccl_jax.data.sets.stock import File, Stock, composed, part_of

AUTO, FOLDERS, DICOM, PER_SITE = "auto", "folders", "dicom", "site/"
"""Values of --group_column that name no column, and the prefix for patients numbered by each site."""

FROM_HEADER = "dicom:"
"""The prefix of a group name that is an identifier from a DICOM header."""

_PERSON = "patient|subject|participant|person"
_NUMBER = r"[\W_]*(?:id|no|nr)?[\W_]*[a-z]{0,3}\d+"
_PATIENT_FOLDER = re.compile(
    rf"(?:{_PERSON}|pat|pt|subj|sub|case){_NUMBER}|(?:{_PERSON})[\W_]+[a-z]$|p[\W_]?\d+$", re.I
)
_PATIENT_PREFIX = re.compile(rf"(?:{_PERSON}){_NUMBER}", re.I)


def names_a_person(folder: str) -> bool:
    """Returns whether a folder name can only mean a person, as patient_01 does and P1 does not."""
    return _PATIENT_PREFIX.match(folder) is not None


def find(
    stock: Stock,
    tables: Sequence[Table],
    reading: Reading,
    sites: Mapping[File, str],
    setting: str | None,
) -> Annotation | None:
    """Returns the groups of the labelled images, or None if nothing names any.

    Args:
      stock: The files of the folder.
      tables: The columns of its label files.
      reading: The labels.
      sites: The site of each image; {} if there are no sites.
      setting: The value of --group_column.
    """
    if setting is not None and setting.lower() == _annotations.NONE:
        return None
    per_site = setting is not None and setting.startswith(PER_SITE)
    name = (setting or "").removeprefix(PER_SITE) or AUTO
    if name == AUTO:
        sources = _detected(stock, tables, reading)
    else:
        sources = [_selected(stock, tables, reading, name)]
    if not sources:
        return None
    values = _connect([_within_sites(each, sites) if per_site else each.values for each in sources])
    source = " and ".join(dict.fromkeys(each.source for each in sources))
    notes = [note for each in sources for note in each.notes]
    if without := [image for image in reading.labels if image not in values]:
        notes.append(
            f"{len(without):,} images, for example {without[0]}, have no patient in {source}. Each "
            "of them counts as a patient of its own."
        )
    return Annotation(source, values, (*notes, *_shared_by_sites(values, sites, source, name)))


def subfolder_notes(reading: Reading) -> tuple[str, ...]:
    """Points out folders inside the class folders, which may be patients with unusual names."""
    inside = {
        image: name for image, label in reading.labels.items() if (name := _below(image, label))
    }
    names = sorted(set(inside.values()))
    if len(names) < 2:
        return ()
    return (
        f"the folders inside the class folders ({_cells.examples(names)}) are not treated as groups. "
        f"If each holds one patient or recording, pass --group_column={FOLDERS}.",
    )


def class_level_notes(reading: Reading) -> tuple[str, ...]:
    """Points out that `<class>/<patient>/<name>/` may also be `<site>/<patient>/<class>/`."""
    if reading.flag != FOLDERS:
        return ()
    patients = collections.defaultdict(set)
    for image, label in reading.labels.items():
        levels = composed(image.folder).split("/")[-3:]
        if len(levels) == 3 and levels[0] == label and _PATIENT_FOLDER.match(levels[1]):
            patients[levels[2]].add(levels[1])
    shared = sorted(name for name in patients if len(patients[name]) > 1)
    if len(shared) < 2:
        return ()
    return (
        f"the classes are the outer folders ({_cells.examples(sorted(reading.classes))}). If these are "
        f"sites, and the folders inside the patient folders ({_cells.examples(shared)}) are the "
        "classes, pass --labels=site/part/class.",
    )


def _selected(stock: Stock, tables: Sequence[Table], reading: Reading, name: str) -> Annotation:
    """The source that the user has selected. A column takes precedence over a keyword."""
    if name not in (FOLDERS, DICOM) or _annotations.named_cells(tables, name):
        return _cleaned(_annotations.required_cells(tables, "--group_column", name))
    found = _from_headers(stock) if name == DICOM else _from_any_folders(reading)
    if not found.values:
        raise ValueError(
            f"--group_column={name}: no patients were found in {found.source} of {stock.root}. Omit "
            "the flag, or pass the name of a column of a label file."
        )
    return found


def _detected(stock: Stock, tables: Sequence[Table], reading: Reading) -> list[Annotation]:
    sources = [
        *_from_columns(tables, reading.column),
        _from_headers(stock),
        _from_patient_folders(reading),
        _from_file_names(reading),
    ]
    sources = [each for each in sources if each.values]
    # Anonymisation may give all files one identifier, which would connect all patients.
    varied = [each for each in sources if len(set(each.values.values())) > 1]
    return varied or sources


def _from_columns(tables: Sequence[Table], label_column: str) -> Iterator[Annotation]:
    """The coarsest column of groups in each table. Tables may spell its name differently."""
    remaining = list(tables)
    for level, pattern in enumerate(_annotations.GROUP_NAMES):
        names = []
        cells: dict[File, str] = {}
        for table in tuple(remaining):
            if columns := _annotations.matching_columns(table, [pattern], label_column):
                remaining.remove(table)
                names.append(columns[0])
                cells |= {image: cell for image, cell in table[columns[0]].items() if cell}
        if names:
            source = f"the column {' or '.join(dict.fromkeys(names))}"
            yield _cleaned(Annotation(source, cells), prefix=f"{names[0]}:" if level else "")


def _from_headers(stock: Stock) -> Annotation:
    values = {}
    for image in stock.dicom:
        header = _dicom.read_header(stock.root / str(image))
        identifiers = header.identifiers if header else ()
        if known := [each for each in identifiers if not _cells.may_be_missing(each)]:
            values[image] = known[0]
    return _cleaned(Annotation("the DICOM headers", values), prefix=FROM_HEADER)


def _from_patient_folders(reading: Reading) -> Annotation:
    """Folders such as patient_001. The same name in two classes is the same patient."""
    values = {}
    for image, label in reading.labels.items():
        site = reading.sites.get(image) if reading.has_declared_sites else None
        for name in composed(image.folder).split("/"):
            if name not in (label, site) and (match := _PATIENT_FOLDER.match(name)):
                values[image] = match[0]
                break
    return _cleaned(Annotation("the folder names", values), prefix="folder:")


def _from_any_folders(reading: Reading) -> Annotation:
    """The folder below the class folder, or else the innermost folder that is not the class."""
    values = {}
    for image, label in reading.labels.items():
        others = [name for name in composed(image.folder).split("/") if name and name != label]
        if name := _below(image, label) or next(reversed(others), ""):
            values[image] = name
    return _cleaned(Annotation("the folder names", values), prefix="folder:")


def _below(image: File, label: str) -> str:
    """The first folder of an image inside its class folder; "" if there is none."""
    names = composed(image.folder).split("/")
    inside = names[names.index(label) + 1 :] if label in names else []
    return next((name for name in inside if not part_of(name)), "")


def _from_file_names(reading: Reading) -> Annotation:
    """Names such as patient12_left.png, unless the numbers only count the images of a class."""
    matches = {image: _PATIENT_PREFIX.match(image.stem) for image in reading.labels}
    values = {image: match[0] for image, match in matches.items() if match}
    if len(set(values.values())) == len(values):
        values = {}
    return _cleaned(Annotation("the file names", values), prefix="name:")


def _cleaned(found: Annotation, prefix: str = "") -> Annotation:
    """Removes missing values and unifies spellings. The prefix keeps different sources apart."""
    known = {image: cell for image, cell in found.values.items() if not _cells.may_be_missing(cell)}
    values, notes = _cells.unify(known, found.source, "patient")
    if markers := sorted({cell for image, cell in found.values.items() if image not in known}):
        listed = _cells.examples(map(repr, markers))
        notes += (f"{listed} in {found.source} is read as a missing value, not as a patient.",)
    return Annotation(found.source, {image: prefix + name for image, name in values.items()}, notes)


def _within_sites(found: Annotation, sites: Mapping[File, str]) -> Mapping[File, str]:
    return {
        image: f"{sites[image]}/{name}" if image in sites else name
        for image, name in found.values.items()
    }


def _connect(sources: Sequence[Mapping[File, str]]) -> dict[File, str]:
    """Merges groups that share an image. Each result has its name from the earliest source."""
    if len(sources) == 1:
        return dict(sources[0])
    from networkx.utils import UnionFind  # Importing networkx takes a noticeable time.

    connected = UnionFind()
    for source in sources:
        for image, name in source.items():
            connected.union(image, name)
    names: dict[object, str] = {}
    for source in sources:
        for name in sorted(set(source.values())):
            names.setdefault(connected[name], name)
    return {image: names[connected[image]] for source in sources for image in source}


def _shared_by_sites(
    groups: Mapping[File, str], sites: Mapping[File, str], source: str, selected: str
) -> tuple[str, ...]:
    sites_of = collections.defaultdict(set)
    for image, group in groups.items():
        if image in sites:
            sites_of[group].add(sites[image])
    shared = sum(len(each) > 1 for each in sites_of.values())
    if not shared:
        return ()
    return (
        f"{shared:,} of the {len(sites_of):,} patients in {source} occur at several sites. Each is "
        "treated as one person. If every site numbers its own patients, pass "
        f"--group_column={PER_SITE}{selected}.",
    )
