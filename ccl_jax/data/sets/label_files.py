"""Files that list images and their labels: CSV and the like, JSON, and lines such as `0001.jpg 3`.

Which column names the images is found by the images themselves, and which has the labels by its name or,
where no name says so, by being the only one that can.
"""

import itertools
import json
import pathlib
import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from ccl_jax.data.sets import _annotations, _cells, _multi_label, csv_files
from ccl_jax.data.sets.stock import File, composed, part_of, pillow_suffixes, suffixes, words

LABEL_WORDS = (
    *csv_files.LABELS,
    *("categories", "diagnosis", "dx", "finding", "findings", "disease", "condition"),
    *("species", "breed", "grade"),
)
"""Words that stand in the name of a column of labels."""

Labels = dict[File, str]
"""What images show, in the order of the files or of the label file that says so."""

_ONE_HOT = "one-hot columns"
_YES, _NO = frozenset(["1", "1.0", "true", "yes"]), frozenset(["0", "0.0", "false", "no"])
_SAMPLE = 200  # Rows that tell which column names images.

# Folders whose images have the names of others.
_COPIES = frozenset(["mask", "masks", "label", "labels", "annotations", "thumbs", "thumbnails"])


class Reading(NamedTuple):
    """What a file, or the names of folders, say of images.

    Attributes:
      labels: Of each image whose label is known.
      flag: What asks for this reading, as --labels=FLAG.
      source: Where the labels stand, in words.
      sure: How sure it is that these are labels, 0 to 2.
      sites: Where each image is from; {} if that is not said.
      parts: Which part of the set an image belongs to, a key of `stock.PARTS`, where something says so.
      images: Those that a file lists; () for the names of folders.
      columns: Those of a file that may have the labels, where it is not clear.
      notes: What else a user should know, one line each.
      column: The column that has the labels; "" for the names of folders.
      has_declared_sites: Whether the user has declared a level of folders to be the sites.
    """

    labels: Labels
    flag: str
    source: str
    sure: int = 2
    sites: Mapping[File, str] = {}
    parts: Mapping[File, str] = {}
    images: tuple[File, ...] = ()
    columns: tuple[str, ...] = ()
    notes: tuple[str, ...] = ()
    column: str = ""
    has_declared_sites: bool = False

    @property
    def classes(self) -> set[str]:
        """What images show."""
        return {*self.labels.values()}


def read(
    root: pathlib.Path, file: File, names: "Names", column: str | None = None
) -> Reading | None:
    """Reads what a file in a folder says of its images; None if it names none of them.

    `column` has the labels; default: it is found.
    """
    path = root / str(file)
    rows = _read_rows(path)
    found = _name_images(rows, names, file)
    if found is None:
        return None
    place, images = found
    has_header = 0 not in images
    columns = _columns(rows, place, images)
    parts = dict(zip(images.values(), _take_parts(columns), strict=False))
    chosen, certain = _choose(path, columns, column)
    cells = columns[chosen[0]] if len(chosen) == 1 else [""] * len(images)
    notes = []
    if names.legacy:
        _multi_label.check_legacy(path, {*cells} if column is None else set())
    else:
        cells = ["" if _cells.is_missing(cell) else cell for cell in cells]
        notes += _check_single_labels(path, {*cells}, is_selected=column is not None)
    labels: Labels = {}
    for image, label in zip(images.values(), cells, strict=True):
        if labels.setdefault(image, label) != label:
            raise ValueError(
                f"{path}: {image.name} has several labels ({labels[image]}, {label}), but each "
                "image must have exactly one. Select another file with --labels=FILE or another "
                "column with --label_column=NAME."
            )
    known = {image: label for image, label in labels.items() if label}
    is_test = lambda image: "test" in (parts.get(image), *map(part_of, image.folder.split("/")))
    lost = [image for image in labels if image not in known and not is_test(image)]
    if known and lost:
        raise ValueError(
            f"{path}: {len(lost)} of {len(labels)} images have no label, for example "
            f"{lost[0].name}. Add the labels, or remove these rows. Markers such as n/a count as "
            "empty cells."
        )
    foreign = next((label for label in known.values() if not label.isascii()), None)
    if foreign and not csv_files.is_unicode(path):
        notes += [
            f"{path} is not valid UTF-8 and was decoded as Windows-1252. If the label {foreign} "
            "looks wrong, save the file as UTF-8."
        ]
    if missing := [row[place] for n, row in enumerate(rows) if n not in images][has_header:]:
        notes += [
            f"{path} lists {len(missing):,} images that were not found, for example {missing[0]}."
        ]
    return Reading(
        known,
        file.name,
        f"{file.name}, {'' if chosen == [_ONE_HOT] else 'column '}{' or '.join(chosen)}",
        sure=2 if certain else 0,
        parts=parts,
        images=(*labels,),
        columns=() if len(chosen) == 1 else (*chosen,),
        notes=(*notes,),
        column=chosen[0] if len(chosen) == 1 else "",
    )


def _check_single_labels(path: pathlib.Path, labels: set[str], is_selected: bool) -> list[str]:
    """Refuses cells with several labels. Returns a note if in doubt, or if the user chose the column."""
    combined = _multi_label.certain(labels)
    if combined and not is_selected:
        raise ValueError(
            f"{path} has several labels for an image, for example {combined}. Multi-label "
            "classification is not supported: keep one label per image, or pass --label_column=NAME "
            "to treat each distinct cell of that column as a class."
        )
    if combined := combined or _multi_label.suspected(labels):
        return [
            f"{path}: cells such as {combined} may hold several labels, but each distinct cell is "
            "trained as one class. Multi-label classification is not supported."
        ]
    return []


def read_table(root: pathlib.Path, file: File, names: "Names") -> _annotations.Table | None:
    """Reads all columns of a file that lists images; None if it names none of them."""
    rows = _read_rows(root / str(file))
    found = _name_images(rows, names, file)
    if found is None:
        return None
    place, images = found
    columns = _columns(rows, place, images)
    for name, cells in columns.items():
        if not names.legacy and _annotations.matches(_annotations.GROUP_NAMES[0], name):
            _check_one_patient_each(file, images.values(), cells)
    return {name: dict(zip(images.values(), cells, strict=True)) for name, cells in columns.items()}


def _check_one_patient_each(file: File, images: Iterable[File], cells: Sequence[str]) -> None:
    patients: dict[File, str] = {}
    for image, cell in zip(images, cells, strict=True):
        if _cells.may_be_missing(cell):
            continue
        if _cells.key(first := patients.setdefault(image, cell)) != _cells.key(cell):
            raise ValueError(
                f"{file} lists {image} with the patients {first} and {cell}. Correct one of the rows, "
                "or pass --group_column=none --site_column=none to ignore these columns."
            )


def _columns(
    rows: Sequence[Sequence[str]], place: int, images: Mapping[int, File]
) -> dict[str, list[str]]:
    """The cells of the rows that name images, by column, without the column of names at `place`."""
    has_header = 0 not in images
    header = [(has_header and name) or str(k) for k, name in enumerate(rows[0], 1)]
    return {name: [rows[n][k] for n in images] for k, name in enumerate(header) if k != place}


def _choose(
    path: pathlib.Path, columns: dict[str, list[str]], asked: str | None
) -> tuple[list[str], bool]:
    """The column of labels, or those that may be it; and whether its name says that it is.

    Where each class has a column, the labels become one, `_ONE_HOT`.
    """
    if asked is not None:
        name = next((name for name in columns if name.lower() == asked.strip().lower()), None)
        if name is None:
            raise ValueError(
                f"{path} has no column {asked}. Pass --label_column=NAME with one of: "
                f"{', '.join(columns)}."
            )
        return [name], True
    varied = {name: cells for name, cells in columns.items() if len({*cells}) > 1}
    usual = {name.lower(): name for name in reversed(varied)}
    named = [usual[word] for word in csv_files.LABELS if word in usual][:1]
    if not named and (one_hot := _from_one_hot(varied)):
        columns[_ONE_HOT] = one_hot
        return [_ONE_HOT], True
    named = named or [name for name in varied if name.lower() in LABEL_WORDS]
    named = named or [name for name in varied if words(name) & {*LABEL_WORDS}]
    # A column that is named as the labels has them, even if it is empty or has a single class.
    if not named and (constant := [name for name in columns if name.lower() in csv_files.LABELS]):
        return constant[:1], True
    # Names, numbers and such of rows are no classes.
    classes = lambda cells: len({*cells}) <= max(2, len(cells) // 2)
    names = named or [name for name, cells in varied.items() if classes(cells)]
    names = [name for name in names if not _annotations.describes_origin(name)] or names
    first = varied[names[0]] if names else []
    pairs = {name: {*zip(first, varied[name], strict=True)} for name in names}
    if names and all(len(pairs[n]) == len({*first}) == len({*varied[n]}) for n in names):
        # Of numbers and names of the same classes, the names.
        number = re.compile(r"-?\d+(\.\d+)?")
        names = [next((n for n in names if not all(map(number.fullmatch, varied[n]))), names[0])]
    # What stands beside the name of an image, and alone, is its label.
    return names, bool(named) or (bool(names) and len(columns) == 1)


def _is_flag(cells: Iterable[str]) -> bool:
    return {cell.lower() for cell in cells} <= _YES | _NO


def _from_one_hot(columns: Mapping[str, Sequence[str]]) -> list[str] | None:
    """The labels where each class has a column and each row one yes; None where there are no such."""
    flags = [name for name, cells in columns.items() if _is_flag(cells)]
    rows = zip(*(columns[name] for name in flags), strict=True)
    marked = [
        [n for n, cell in zip(flags, row, strict=True) if cell.lower() in _YES] for row in rows
    ]
    single = len(flags) > 1 and all(len(names) == 1 for names in marked)
    return [name for (name,) in marked] if single else None


def _take_parts(columns: dict[str, list[str]]) -> list[str]:
    """Takes out the column that says which part of the set an image belongs to; [] without one."""
    for name, cells in columns.items():
        parts = {cell: part_of(cell) or "" for cell in {*cells}}
        # As is_train and is_training_image of CUB.
        part = part_of(name) if "is" in words(name) else None
        if part and _is_flag(cells):
            other = "test" if part == "train" else "train"
            parts = {cell: part if cell.lower() in _YES else other for cell in parts}
        elif len({*parts.values()}) < 2 or "train" not in parts.values() or not all(parts.values()):
            continue
        del columns[name]
        return [parts[cell] for cell in cells]
    return []


def _name_images(
    rows: Sequence[Sequence[str]], names: "Names", near: File
) -> tuple[int, dict[int, File]] | None:
    """The column that names images, and the image of each row that has one; None without any."""
    if not rows:
        return None
    sample = rows[:: max(1, len(rows) // _SAMPLE)]
    for find in (names.find, names.find_number):
        named = [{row[k]: find(row[k], near) for row in sample} for k in range(len(rows[0]))]
        # One that is there twice counts, too, so that this can be said.
        images = [{image or cell for cell, (image, n) in c.items() if image or n} for c in named]
        place = max(range(len(images)), key=lambda k: len(images[k]))
        # Labels 0 and 1 are no two images.
        if len(images[place]) > min(2, len(sample) // 2):
            break
    else:
        return None
    found = {n: find(row[place], near, row) for n, row in enumerate(rows)}
    if twice := next((rows[n][place] for n, (_, same) in found.items() if same < 0), None):
        raise ValueError(
            f"{near} lists {twice}, which matches several images. Add the folder to each file name "
            "in the label file, or pass the folder with the intended images as --data_dir and the "
            "path of the label file as --labels."
        )
    # Without a folder test, `test/1.png` is not `train/1.png`.
    best: dict[File, int] = {}
    for image, same in found.values():
        if image:
            best[image] = max(best.get(image, 0), same)
    return place, {n: image for n, (image, same) in found.items() if image and same == best[image]}


class Names:
    """Finds images by their names, with folders of this or another machine before them or not.

    `legacy` is that of `Stock`.
    """

    def __init__(self, images: Sequence[File], legacy: bool = False) -> None:
        self.legacy = legacy
        self._known: dict[str, list[File]] = {}
        for image in images:
            name = composed(image.name).lower()
            for key in {name, name.rpartition(".")[0]}:
                self._known.setdefault(key, []).append(image)
        numbers = {int(image.stem): image for image in images if image.stem.isdecimal()}
        self._numbers = numbers if len(numbers) == len(images) else {}

    def find(self, cell: str, near: File, row: Sequence[str] = ()) -> tuple[File | None, int]:
        """The image that a cell of a file names, and the number of folders that both have.

        None, and 0 where there is no such image, -1 where there are several. Of images of one name,
        those near the file are meant, of train.csv those in train/, and none in masks/. If that
        leaves several, the other cells of the `row` decide: a site or patient may name the folder.
        """
        *folders, name = cell.lower().replace("\\", "/").split("/")
        # It may have been converted since: 1.dcm is 1.png today.
        stem = re.sub(r"\.[a-z]\w{1,4}$", "", name)
        images = self._known.get(name) or self._known.get(stem, [])
        if len(images) == 1:
            return images[0], _same_folders(images[0], folders)
        part = part_of(near.name)
        hints = set() if self.legacy else set(map(_cells.key, filter(None, row)))
        ranks = {
            image: (
                _same_folders(image, folders),
                f"{image.folder}/".startswith(near.folder),
                part is not None and part in map(part_of, image.folder.split("/")),
                not words(image.folder) & _COPIES,
                len(hints.intersection(map(_cells.key, image.folder.split("/")))),
                f".{image.name.lower().rpartition('.')[2]}" in pillow_suffixes(),
            )
            for image in images
        }
        highest = max(ranks.values(), default=None)
        best = [image for image, rank in ranks.items() if rank == highest]
        return (best[0], ranks[best[0]][0]) if len(best) == 1 else (None, -bool(best))

    def find_number(
        self, cell: str, near: File, row: Sequence[str] = ()
    ) -> tuple[File | None, int]:
        """As `find`, by numbers: spreadsheets make 7 of 0007."""
        del near, row
        return (self._numbers.get(int(cell)) if cell.isdecimal() else None), 0


def _same_folders(image: File, folders: Sequence[str]) -> int:
    own = composed(image.folder).lower().split("/")
    pairs = zip(reversed(own), reversed(folders), strict=False)
    return sum(1 for _ in itertools.takewhile(lambda pair: pair[0] == pair[1], pairs))


def _read_rows(path: pathlib.Path) -> list[list[str]]:
    """The rows of a file, all of one length, the names of columns first; [] if it has none."""
    ending = path.name.lower().removesuffix(".gz").rpartition(".")[2]
    if ending in ("jsonl", "ndjson", "json"):
        return _of_records(_read_json(path))
    if ending == "parquet":
        import pyarrow.parquet  # Which starts threads.

        table = pyarrow.parquet.read_table(path)
        nested = pyarrow.types.is_nested
        return _of_records(
            table.select([f.name for f in table.schema if not nested(f.type)]).to_pylist()
        )
    rows = _read_lines(path) if ending == "txt" else []
    if not rows:
        try:
            found = csv_files.open_csv(path)
        except ValueError:
            return []  # Empty, or no table.
        rows = [found.header or [], *csv_files.rows(path, found)][found.header is None :]
    width = max(map(len, rows), default=0)
    return [[*row, *[""] * (width - len(row))] for row in rows]


def _read_lines(path: pathlib.Path) -> list[list[str]]:
    """Lines that have an image and its label, as `images/my cat.jpg 3`; [] if others are among them."""
    endings = "|".join(re.escape(ending) for ending in sorted(suffixes(), key=len, reverse=True))
    line = re.compile(rf"(.+?(?:{endings}))(?:[\s,;:]+(.*))?", re.IGNORECASE)
    lines = filter(None, map(str.strip, csv_files.read_text(path).splitlines()))
    found = [line.fullmatch(text) for text in lines]
    return [[each[1], each[2] or ""] for each in found if each] if all(found) else []


def _read_json(path: pathlib.Path) -> list[Any]:
    """The records of a JSON file: one a line, a list of them, or labels by the names of images."""
    text = csv_files.read_text(path)
    try:
        try:
            found = json.loads(text)
        except ValueError:
            return [json.loads(line) for line in text.splitlines() if line.strip()]
    except ValueError as error:
        raise ValueError(
            f"{path} cannot be read as JSON or JSON Lines ({error}). Correct the file."
        ) from error
    if isinstance(found, dict) and all(isinstance(label, (str, int)) for label in found.values()):
        return [{"file": name, "label": label} for name, label in found.items()]
    return found if isinstance(found, list) else [found]


def _of_records(records: Sequence[Any]) -> list[list[str]]:
    """Rows of the plain values of records, with their names first."""
    records = [record for record in records if isinstance(record, dict)]
    names = dict.fromkeys(name for record in records for name in record)
    cell = lambda value: (
        "" if value is None or isinstance(value, (dict, list)) else composed(str(value))
    )
    return [[*names], *([cell(record.get(name)) for name in names] for record in records)]
