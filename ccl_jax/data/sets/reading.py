"""What each image of a folder shows, and which images are for testing.

Labels stand in the names of folders or in files. All readings in which each image has one label are
looked for; where several fit and differ, the user is asked, with the flags that choose.
"""

import collections
import pathlib
import re
from collections.abc import Collection, Iterable, Mapping, Sequence

from ccl_jax.data.sets import _annotations, _listings, _patients, label_files
from ccl_jax.data.sets.label_files import Labels, Reading
from ccl_jax.data.sets.stock import (
    NEEDS_PILLOW_HEIF,
    NEEDS_PYDICOM,
    NO_DICOM_IMAGE,
    PARTS,
    SPREADSHEET,
    File,
    Stock,
    composed,
    part_of,
    take_stock,
)

FOLDERS = "folders"
"""What asks for the names of folders in place of a label file."""

NAMES = "names"
"""What asks for the beginnings of the names of images, as of cat.0.jpg and dog.0.jpg."""

SITES = "site/class"
"""What asks for a folder for each site that has one for each class."""

FOLDER_NAMES = "the folder names"
"""The `Reading.source` of labels that are the names of folders."""

# Words in the names of folders that group images and do not say what they show.
_GROUPS = frozenset(
    [
        *("image", "images", "img", "imgs", "photo", "photos", "picture", "pictures", "frames"),
        *("part", "parts", "batch", "chunk", "split", "fold", "shard", "disc", "disk", "folder"),
        *("data", "dataset", "files", "raw", "original", "all", "unlabeled", "unlabelled"),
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
_OTHER_TASKS = frozenset(["label", "labels", "mask", "masks", "annotations"])
_PART_NAMES = frozenset(name for names in PARTS.values() for name in names)


class NothingSaid(ValueError):
    """Neither folders nor files say what images show, or there are none."""


class Ambiguous(ValueError):
    """Several sources of labels fit the images, and they disagree."""


Levels = dict[str, tuple[str, ...]]
"""Of each folder with images, as `File` has it, the names of its levels that say something."""


def read(
    root: pathlib.Path,
    labels: str | None = None,
    column: str | None = None,
    *,
    fewest_classes: int = 2,
    legacy: bool = False,
) -> tuple[Stock, Reading]:
    """Lists a folder, and reads what its images show and which are for testing.

    Labels stand in a file, in `FOLDERS`, in `NAMES`, or where each level of folders is named, as in
    `SITES` or "class/part"; `column` is the one of a file that has them. By default both are found.
    Folders are taken for classes only if there are at least `fewest_classes` of them. For `legacy`,
    see `Stock`.
    """
    stock = take_stock(root, legacy)
    if not stock.images:
        remedy = "Check --data_dir."
        if stock.tables:
            remedy = (
                f"If {stock.tables[0]} is a table with one image per row, pass --dataset=table."
            )
        raise NothingSaid(describe_lack_of_images(stock, remedy))
    levels, divided = _take_levels(stock)
    parts = {image: divided[image.folder] for image in stock.images if image.folder in divided}
    if labels == NAMES:
        return stock, Reading(_beginnings(stock), NAMES, "the file names", parts=parts)
    by_name = _names_levels(labels)
    named = _by_folders(stock, levels, divided, labels) if labels is None or by_name else []
    clear = [
        each
        for each in named
        if len(each.classes) >= fewest_classes and not _are_groups(each.classes)
    ]
    files = [] if by_name else _find_files(labels, stock)
    listed, problems = _read_files(stock, files, column)
    # Of a file that has no labels, it does not matter where folders have them.
    asked = labels is not None or column is not None
    if problems and (asked or all(_are_numbered(each.classes) for each in clear)):
        raise problems[0]
    if column is not None and not listed:
        raise ValueError(
            f"--label_column requires a label file, but no file in {root} lists its images. Pass "
            "--labels=FILE, or omit --label_column."
        )
    if files and labels is not None and not listed:
        raise ValueError(
            f"The label file {labels} lists none of the images in {root}. Check that it has a "
            "column with their file names."
        )
    # Images belong to a part by a column, or else by their folder, or by the name of a file.
    of_files = {image: part for e in listed if (part := part_of(e.flag)) for image in e.images}
    parts = of_files | parts
    for each in listed:
        parts |= each.parts
    if divided:  # What lies beside train and test is neither.
        inside = lambda labels: {i: y for i, y in labels.items() if i.folder in divided}
        listed = [each._replace(labels=inside(each.labels)) for each in listed]
    if not asked and not legacy:
        listed = _without_origins(listed, clear)
    if any(each.labels for each in listed):  # Then a single folder only holds the images.
        clear = [each for each in clear if len(each.classes) > 1]
    elif not clear:
        raise NothingSaid(_without_labels(stock, named, listed))
    decided = _decide(root, clear, listed)
    notes = (*decided.notes, *map(describe_problem, problems))
    return stock, decided._replace(parts=parts, notes=notes, has_declared_sites=by_name)


def _read_files(
    stock: Stock, files: Sequence[File], column: str | None
) -> tuple[list[Reading], list[ValueError]]:
    """The labels of the files that list images, and the errors of those that cannot be used."""
    listed, problems = [], []
    names = label_files.Names(stock.images if files else (), stock.legacy)
    for file in files:
        try:
            if found := label_files.read(stock.root, file, names, column):
                listed.append(found)
        except ValueError as error:
            problems.append(error)
    return listed, problems


def _has_only_origins(file: Reading) -> bool:
    """Whether all columns of a file that could be labels are named like patients or sites."""
    return all(map(_annotations.describes_origin, file.columns or [file.column]))


def _without_origins(listed: Sequence[Reading], named: Sequence[Reading]) -> list[Reading]:
    """Leaves out files of patients or sites, if folders or other files provide the labels."""
    others = [each for each in listed if not _has_only_origins(each)]
    in_folders = any(len(each.classes) > 1 and not _are_owners(each.classes) for each in named)
    return others if in_folders or any(each.labels for each in others) else list(listed)


def describe_problem(error: object) -> str:
    """Returns the note about a file whose error does not stop the command."""
    return f"A file that may list images is not used for labels: {error}"


def describe_unused_labels(stock: Stock, origins: Collection[str | None]) -> tuple[str, ...]:
    """Returns notes on the label files of a folder whose labels were taken from the folder names.

    `origins` are the columns that the user has selected as groups or sites.
    """
    listed, problems = _read_files(stock, _listings.candidates(stock), None)
    unused = (
        f"{stock.root}: the labels in {each.source} are not used. To use them, pass "
        f"--labels={each.flag}."
        for each in listed
        if each.labels and not _has_only_origins(each) and each.column not in origins
    )
    return (*unused, *map(describe_problem, problems))


def read_listings(
    stock: Stock, labels: str | None = None, columns: Sequence[str | None] = ()
) -> _listings.Listings:
    """Reads the files that list images; `labels` is as in `read`, and `columns` as in `_listings`."""
    is_file = labels not in (None, NAMES) and not _names_levels(labels)
    return _listings.read(stock, _find_files(labels, stock) if is_file else (), columns)


def has_site_folders(stock: Stock) -> bool:
    """Whether the images can be read as `<site>/<class>/`, even if the sites share no class."""
    named = _by_folders(stock, *_take_levels(stock), None) if stock.images else []
    return len(named) > 1 or any(each.flag == SITES for each in named)


def _names_levels(labels: str | None) -> bool:
    """Whether the setting `labels` describes levels of folders."""
    return labels is not None and {*labels.split("/")} <= {FOLDERS, "class", "site", "part"}


def _find_files(name: str | None, stock: Stock) -> list[File]:
    """All files that may have labels; or one, given from here or from the folder, or by its name."""
    if name is None:
        return _listings.candidates(stock)
    if found := _listings.locate(stock, name):
        return found
    raise ValueError(
        f"--labels={name} is neither an existing file nor a folder layout. Pass the path of a "
        f"label file, or one of {FOLDERS}, {NAMES}, {SITES} or class/part."
    )


def site_folders(root: pathlib.Path, legacy: bool = False) -> tuple[pathlib.Path, ...]:
    """The folders of sites in `root`, in alphabetical order; () where there are none."""
    if not root.is_dir():
        return ()
    stock = take_stock(root, legacy)
    named = _by_folders(stock, *_take_levels(stock), None) if stock.images else []
    if not named or named[0].flag != SITES:
        return ()
    found = set()
    for image, site in named[0].sites.items():
        names = image.folder.split("/")
        place = [*map(composed, names)].index(site)
        found.add((site, "/".join(names[: place + 1])))
    return tuple(root / folder for _, folder in sorted(found))


def _beginnings(stock: Stock) -> Labels:
    """Labels by what stands before the number in the names of images."""
    named = {image: re.match(r"(.*?)[\W_]*\d", composed(image.name)) for image in stock.images}
    return {image: match[1] for image, match in named.items() if match and match[1]}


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


def _by_folders(
    stock: Stock, levels: Levels, parts: Mapping[str, str], asked: str | None
) -> list[Reading]:
    """The readings of the names of folders that fit; [] where they have no classes."""

    def reading(what: str) -> Reading:
        """With what each level is; nothing is known of images that lie less deep."""
        words = what.split("/")
        deep = {i: n for i in stock.images if len(n := levels.get(i.folder, ())) >= len(words)}
        pick = lambda word: {image: names[words.index(word)] for image, names in deep.items()}
        labels, sites = pick("class"), pick("site") if "site" in words else {}
        flag = FOLDERS if what == "class" else what
        return Reading(labels, flag, FOLDER_NAMES, sites=sites)

    if asked not in (None, FOLDERS):
        return [reading(asked or "")]
    # Test images may lie in one folder, without labels.
    training = [i.folder for i in stock.images if parts.get(i.folder, "train") == "train"]
    depths = collections.Counter(len(levels[folder]) for folder in training if folder in levels)
    if depths[0] > depths.total() / 2:
        return []
    if depths[1] >= depths.total() - depths[0] - depths[1]:
        return [reading("class")]
    pairs = {names[:2] for names in levels.values() if len(names) > 1}
    outer, inner = {first for first, _ in pairs}, {second for _, second in pairs}
    shared = len(inner) > 1 and len(pairs) >= 1.5 * len(inner)
    if _are_groups(inner) or (not shared and _are_numbered(inner)):
        return [reading("class")]  # With folders for patients, say, in each.
    if _are_groups(outer):
        return [reading("part/class")]
    if shared and _are_numbered(outer) and _stems(outer) <= _OWNERS:
        return [reading(SITES)]
    if not stock.legacy and all(map(_patients.names_a_person, inner)):
        return [reading("class")]
    if not stock.legacy and all(map(_patients.names_a_person, outer)):
        return [reading(SITES)]
    return [reading(SITES if shared else "part/class"), reading("class/part")]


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


def _are_owners(names: Collection[str]) -> bool:
    """Whether folders may as well be for patients and the like as for classes: P001, P002 ..."""
    stems = _stems(names)
    return _are_numbered(names) and bool(stems) and not stems & {*label_files.LABEL_WORDS}


def _are_groups(names: Collection[str]) -> bool:
    """Whether folders group images without saying what they show, as part_1 and part_2, or images."""
    if {name.lower() for name in names} <= _GROUPS | _OTHER_TASKS:
        return True
    return _are_numbered(names) and bool(_stems(names) & _GROUPS)


def _decide(root: pathlib.Path, named: Sequence[Reading], listed: Sequence[Reading]) -> Reading:
    """The surest reading, with the labels of those that agree; an error if another is as sure."""
    files = [each for each in listed if each.labels]
    if all(_are_owners(each.classes) for each in named):  # Which may be patients.
        named = [each._replace(sure=1) for each in named]
    # What folders and a file say is surest.
    confirmed = [each for each in named if any(_join(each, file) for file in files)][:1]
    others = sorted([*(confirmed or named), *files], key=lambda each: each.sure, reverse=True)
    first = next(iter(confirmed or others))
    others.remove(first)
    unused = [each for each in listed if each.columns]
    for other in others:
        if other.images and (labels := _join(first, other)):
            first = first._replace(labels=labels, notes=first.notes + other.notes)
        elif other.sure < first.sure:
            unused += [other] if other.images else []
        else:
            sites = (
                " To assign one site to each agent, pass --partition=sites." if first.sites else ""
            )
            raise Ambiguous(
                f"{root}: the labels are ambiguous. They could come from {first.source} "
                f"({_some(first.classes)}) or from {other.source} ({_some(other.classes)}). Pass "
                f"--labels={first.flag} or --labels={other.flag}.{sites}"
            )
    notes = (
        f"{root}: {u.flag} also lists images but is not used. To use its labels, pass "
        f"--labels={u.flag}"
        + (f" and --label_column=NAME with one of: {', '.join(u.columns)}." if u.columns else ".")
        for u in unused
    )
    return first._replace(notes=(*first.notes, *notes))


def _join(one: Reading, other: Reading) -> Labels | None:
    """The labels that two readings have together, under the names of the first; None if they disagree.

    They agree where both have the same classes, perhaps under other names; or, where no image is in
    both, as with folders for training and a list for testing, the names of the first.
    """
    pairs = {(other.labels[image], y) for image, y in one.labels.items() if image in other.labels}
    if one.images and all(a == b for a, b in pairs):  # Two files, as train.csv and test.csv.
        return one.labels | other.labels
    if not pairs and other.classes <= one.classes:
        pairs = {(label, label) for label in one.classes}
    names = dict(pairs)
    if len(pairs) < 2 or not len(pairs) == len(names) == len({*names.values()}):
        return None
    added = {} if one.images else other.labels
    return {image: names[y] for image, y in added.items() if y in names} | one.labels


def _some(names: Collection[str]) -> str:
    shown = sorted(names)
    return ", ".join(shown[:3]) + (f", ... ({len(shown)} in total)" if len(shown) > 3 else "")


def describe_lack_of_images(stock: Stock, remedy: str) -> str:
    """Returns the error for a folder without images. `remedy` applies if its files suggest none."""
    problem = f"{stock.root} contains no images in a readable format (.jpg, .png, .webp, ...)."
    for reason in (NEEDS_PYDICOM, NEEDS_PILLOW_HEIF, NO_DICOM_IMAGE):
        if files := stock.skipped.get(reason):
            return f"{problem} It has {len(files):,} {reason}, for example {files[0]}."
    packed, others = (".zip", ".tar", ".gz", ".tgz"), stock.others
    if archive := next((file for file in others if file.name.lower().endswith(packed)), None):
        remedy = f"It contains the archive {archive}: unpack it first."
    return f"{problem} {remedy}"


def _without_labels(stock: Stock, named: Sequence[Reading], listed: Sequence[Reading]) -> str:
    """Why there is no reading, and what to do."""
    if unclear := next((file for file in listed if file.columns), None):
        return (
            f"{stock.root}: the label column of {unclear.flag} is ambiguous. Pass "
            f"--label_column=NAME with one of: {', '.join(unclear.columns)}."
        )
    if empty := next((file for file in listed if file.column), None):
        return (
            f"{stock.root}: the column {empty.column} of {empty.flag} is empty. Fill in the "
            "labels, or select another column with --label_column=NAME."
        )
    classes = set().union(*(each.classes for each in named))
    if {name.lower() for name in classes} & _OTHER_TASKS:
        return (
            f"{stock.root} looks like a detection or segmentation dataset (folders "
            f"{_some(classes)}). Only classification is supported: put the images in one folder "
            f"per class, and move the masks and annotations out of {stock.root}."
        )
    where = f"are in {_some(classes)}" if classes else "are all in one folder"
    kinds = {*_beginnings(stock).values()}
    if 1 < len(kinds) <= len(stock.images) / 2:
        return (
            f"{stock.root}: no labels were found. The images {where}, but their file names begin "
            f"with possible class names ({_some(kinds)}). Pass --labels={NAMES} to use these "
            "prefixes, or move the images into one folder per class."
        )
    sheet = next((file.name for file in stock.skipped.get(SPREADSHEET, ())), None)
    lists = [file for file in stock.tables if not file.name.lower().endswith(".txt")]
    also = f" Spreadsheets are not supported: save {sheet} as CSV." if sheet else ""
    if lists:  # Texts are often no lists.
        also = f" {lists[0]} lists none of the images."
    return (
        f"{stock.root}: no labels were found, and the images {where}. Move them into one folder "
        f"per class, or add a CSV file with a column of file names and a column named label.{also}"
    )
