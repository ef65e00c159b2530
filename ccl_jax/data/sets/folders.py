"""Images in files, in the order in which a run knows them: by class, then by name."""

import contextlib
import dataclasses
import pathlib
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from ccl_jax.data import _splits
from ccl_jax.data.dataset import TEST_PART, Origins, drawn_for_test
from ccl_jax.data.sets import _annotations, _cells, _imagenette, _origins, arrays, imagenet, reading
from ccl_jax.data.sets._account import Account
from ccl_jax.data.sets.stock import File, composed, take_stock

_SHOWN = 20  # Classes whose numbers of images are said.


@dataclasses.dataclass(frozen=True, eq=False)
class FolderImages:
    """The images of one split; an `ImageStore`.

    Attributes:
      paths: Files.
      labels: `[n]` int32, the class of each.
      unused: What else lies there.
      drawn: Whether these are test images that were drawn from the others, as there were none.
      sites: `[n]` where each is from; None if that is not known.
      groups: `[n]` the group of each, for example the patient; None if there are no groups.
    """

    paths: tuple[pathlib.Path, ...]
    labels: np.ndarray
    unused: tuple[pathlib.Path, ...] = ()
    drawn: bool = False
    sites: np.ndarray | None = None
    groups: np.ndarray | None = None

    def read(self, index: int) -> bytes:
        """The file's content."""
        return self.paths[index].read_bytes()

    def name(self, index: int) -> str:
        """The file's path."""
        return str(self.paths[index])

    def select(self, chosen: np.ndarray, drawn: bool = False) -> "FolderImages":
        """The images for which `chosen [n]` is true."""
        return self.take(np.flatnonzero(chosen), drawn)

    def take(self, positions: np.ndarray, drawn: bool = False) -> "FolderImages":
        """The images at some positions, in that order."""
        return FolderImages(
            tuple(self.paths[position] for position in positions),
            self.labels[positions],
            drawn=drawn,
            sites=None if self.sites is None else self.sites[positions],
            groups=None if self.groups is None else self.groups[positions],
        )

    @property
    def origins(self) -> Origins:
        """The files and groups, as a `Dataset` keeps them."""
        return Origins(np.array([str(path) for path in self.paths]), self.groups, self.drawn)


def concatenate(first: FolderImages, second: FolderImages) -> FolderImages:
    """The images of two splits, one after the other."""

    def both(one: np.ndarray | None, other: np.ndarray | None) -> np.ndarray | None:
        return None if one is None or other is None else np.concatenate([one, other])

    return FolderImages(
        first.paths + second.paths,
        np.concatenate([first.labels, second.labels]),
        sites=both(first.sites, second.sites),
        groups=both(first.groups, second.groups),
    )


class Found(NamedTuple):
    """A folder of images: its splits, what each class shows, and what a user should know of it.

    The `account` lists the files that are used and skipped. Of several sites in one folder, the first
    has the account of all.
    """

    train: FolderImages
    test: FolderImages
    class_names: tuple[str, ...]
    notes: tuple[str, ...]
    account: Account | None = None


def find(
    root: pathlib.Path,
    labels: str | None = None,
    column: str | None = None,
    names: Sequence[str] | None = None,
    *,
    group_column: str | None = _annotations.NONE,
    site_column: str | None = _annotations.NONE,
    all_classes: bool = True,
    legacy: bool = False,
) -> Found:
    """Lists the images of a folder, where labels and their column are as in `reading.read`.

    With the names of the classes of a published set, images are in the order of the label file.
    `group_column` and `site_column` are the settings of these names. Without `all_classes` the folder
    is one site of several: it may have a single class, or a class only among its test images. For
    `legacy`, see `Stock`.
    """
    fewest = 2 if all_classes else 1
    stock, found = reading.read(root, labels, column, fewest_classes=fewest, legacy=legacy)
    origins = _origins.find(stock, found, labels, group_column, site_column)
    groups, site_of = origins.groups, origins.sites
    unknown = [image for image in stock.images if image not in found.labels]
    shown = found.labels | imagenet.find_labels(root, unknown)
    part = lambda image: found.parts.get(image, "train")
    testing = "test" if "test" in map(part, shown) else "val"
    splits = [[image for image in shown if part(image) == split] for split in ("train", testing)]
    if not splits[0]:
        raise ValueError(
            f"{root} has no labelled training images, only test or validation images. Add training "
            "images and their labels."
        )
    texts = [np.array([shown[image] for image in split]) for split in splits if split]
    texts[1:] = [_in_case_of(texts[0], each) for each in texts[1:]]
    on_labels: tuple[str, ...] = ()
    if not legacy:
        texts, on_labels = _unify_labels(splits, texts, found.source)
    if not found.images:  # Names of folders are classes, also 0 and 7.
        class_names = (*sorted({text for each in texts for text in each.tolist()}),)
        if all_classes and (odd := {*class_names} - {*texts[0].tolist()}):
            raise ValueError(
                f"{root}: class {min(odd)!r} is in {testing}/ but has no training images. Add "
                f"training images of this class, or remove it from {testing}/."
            )
        place = {name: k for k, name in enumerate(class_names)}
        classes = [np.array([place[text] for text in each.tolist()], np.int32) for each in texts]
    else:
        subjects = [f"{root}: {found.source}"] * len(texts)
        classes, given = arrays.to_labels(subjects, texts, names)
        class_names = arrays.all_names(classes, given)
    stores = []
    for images, numbers in zip(splits, classes, strict=False):
        # As folders for classes have them, also where a file has the classes.
        order = sorted(
            range(len(images)),
            key=lambda k: (numbers[k], composed(images[k].name)) if names is None else k,
        )
        chosen = [images[k] for k in order]
        known = all(image in site_of for image in chosen)
        if origins.site_column and not known and not all_classes:
            missing = next(image for image in chosen if image not in site_of)
            raise ValueError(
                f"{root}: {missing} has no value in {origins.site_column.source}; markers such as "
                "n/a count as empty cells. Fill in its site, or pass --site_column=none to ignore "
                "the column."
            )
        store = FolderImages(
            _to_paths(root, chosen),
            numbers[order],
            sites=np.array([site_of[image] for image in chosen]) if known else None,
            groups=_group_names(groups, chosen),
        )
        stores.append(store)
    train, test = stores if len(stores) > 1 else _hold_out(root, stores[0], group_column)
    counts = np.bincount(np.concatenate([train.labels, test.labels]), minlength=len(class_names))
    held = [f"{name} {count:,}" for name, count in zip(class_names, counts, strict=True) if count]
    share = "each class" if test.groups is None else "the groups of each class"
    drawn = f" ({TEST_PART:.0%} of {share}, the same in every run)" if test.drawn else ""
    summary = (
        f"{root}: {len(train.paths):,} training and {len(test.paths):,} test images{drawn}; "
        f"{len(held)} classes from {found.source} ({', '.join(held[:_SHOWN])}"
        f"{', ...' if held[_SHOWN:] else ''})."
    )
    others = [image for image in stock.images if image not in shown]
    beside = [image for image in shown if testing == "test" and part(image) == "val"]
    unused = {
        "validation images, because test images exist": beside,
        "test images without a label": [image for image in others if part(image) != "train"],
        f"images without a label from {found.source}": [i for i in others if part(i) == "train"],
    }
    on_groups = [_describe_groups(groups.source, train, test)] if groups else []
    if not all_classes:  # The commands for sites print the numbers of all sites in one table.
        summary = ""
    account = Account(
        root,
        images=[image for split in splits for image in split],
        label_files=origins.label_files,
        skipped={**unused, **stock.skipped, **origins.skipped},
        sources={"Labels": found.source, **origins.sources},
    )
    remarks = [f"{root}: {note}" for note in (*on_labels, *origins.notes, *on_groups)]
    notes = dict.fromkeys([summary, *remarks, *found.notes, *origins.problems])
    return Found(train, test, class_names, tuple(filter(None, notes)), account)


def _unify_labels(
    splits: Sequence[Sequence[File]], texts: Sequence[np.ndarray], source: str
) -> tuple[list[np.ndarray], tuple[str, ...]]:
    """The labels of each split with one spelling for each class, and notes on doubtful labels."""
    labels = {
        image: label
        for split, each in zip(splits, texts, strict=False)
        for image, label in zip(split, each.tolist(), strict=True)
    }
    labels, notes = _cells.unify(labels, source, "class")
    if source != reading.FOLDER_NAMES:  # Nobody creates a folder for a missing value by accident.
        notes += _cells.marker_notes(labels.values(), source, "class")
    return [np.array([labels[image] for image in split]) for split in splits if split], notes


def _group_names(
    groups: _annotations.Annotation | None, images: Sequence[File]
) -> np.ndarray | None:
    """`[n]` the group of each image. An image with an empty cell is a group of its own."""
    if groups is None:
        return None
    return np.array([groups.values.get(image, f"file:{image}") for image in images])


def _hold_out(
    root: pathlib.Path, images: FolderImages, group_column: str | None
) -> tuple[FolderImages, FolderImages]:
    """Splits images into training and test images, by groups if there are enough of them."""
    is_test = None
    if images.groups is not None:
        with contextlib.suppress(ValueError):
            is_test = _splits.draw_test_groups(images.labels, images.groups)
        if is_test is None and group_column is not None:
            raise ValueError(
                f"{root}: no class has two groups with --group_column={group_column}, so none can "
                "be held out for testing. Add images of other groups, or pass --group_column=none."
            )
    if is_test is None:
        images = dataclasses.replace(images, groups=None)
        try:
            is_test = drawn_for_test(images.labels)
        except ValueError as error:
            raise ValueError(f"{root}: {error}") from None
    return images.select(~is_test), images.select(is_test, drawn=True)


def _describe_groups(source: str, train: FolderImages, test: FolderImages) -> str:
    """Says whether the split keeps the groups together."""
    if train.groups is None or test.groups is None:
        return (
            f"no class has two groups in {source}, so images of one group are used for both "
            "training and testing. The test accuracy may be too optimistic."
        )
    if shared := np.intersect1d(train.groups, test.groups).tolist():
        return (
            f"{len(shared):,} groups of {source}, for example {shared[0]}, have both "
            "training and test images. The test accuracy may be too optimistic: move each group to "
            "one side."
        )
    count = len(np.union1d(train.groups, test.groups))
    return f"each of the {count:,} groups of {source} stays on one side of the split."


def find_all(
    root: pathlib.Path, classes: Sequence[str]
) -> tuple[FolderImages, bool, tuple[str, ...]]:
    """Lists all images below a folder, for a model that knows some classes.

    Returns:
      The images; whether their labels are known; and notes. They are known where each image lies in a
      folder named as a class, or a file lists them.
    """
    stock = take_stock(root)
    if not stock.images:
        raise ValueError(reading.describe_lack_of_images(stock, "Pass a folder with image files."))
    place = {name: k for k, name in enumerate(classes)}
    if set(classes) == set(
        _imagenette.CLASS_NAMES.values()
    ):  # Its folders are named by WordNet IDs.
        place |= {folder: place[name] for folder, name in _imagenette.CLASS_NAMES.items()}
    innermost = lambda image: reversed(composed(image.folder).split("/"))
    names = {
        image: next(filter(place.__contains__, innermost(image)), "") for image in stock.images
    }
    source, notes = reading.FOLDER_NAMES, []
    listings = reading.read_listings(stock)
    if not any(names.values()) and (listings.tables or listings.problems):
        try:
            _, listed = reading.read(root)
        except reading.NothingSaid:
            pass  # The files may list only names or patients.
        except ValueError as error:
            notes.append(reading.describe_problem(error))
        else:
            spelled = {_cells.class_key(name): name for name in place}
            usual = {label: spelled.get(_cells.class_key(label)) for label in listed.classes}
            usual |= {name: name for name in place}
            if other := sorted(label for label, name in usual.items() if name is None):
                notes.append(
                    f"{root}: the labels in {listed.source} are not used, because {other[0]!r} is "
                    "not a class of the run."
                )
            else:
                source = listed.source
                names = {i: usual.get(listed.labels.get(i, "")) or "" for i in stock.images}
    known = all(names.values())
    if any(names.values()) and not known:
        odd = next(image for image, name in names.items() if not name)
        raise ValueError(
            f"{root} mixes labelled and unlabelled images: {odd} has no label that is a class of "
            "the run. Pass a folder in which either all images or none are labelled."
        )
    labels = np.array([place.get(name, 0) for name in names.values()], np.int32)
    order = np.argsort(labels, kind="stable")
    paths = _to_paths(root, [stock.images[k] for k in order])
    label_files, skipped = _origins.sort_tables(stock, listings)
    sources = {"Labels": source if known else "none found"}
    account = Account(root, stock.images, label_files, {**stock.skipped, **skipped}, sources)
    return FolderImages(paths, labels[order]), known, (*account.notes(), *notes)


def _in_case_of(names: np.ndarray, labels: np.ndarray) -> np.ndarray:
    """Labels as `names` has them, where only upper and lower case differ: folders Ant and ant."""
    usual = {name.casefold(): name for name in {*names.tolist()}}
    if len(usual) < len({*names.tolist()}):  # Letters, say, may be classes in both cases.
        return labels
    return np.array([usual.get(label.casefold(), label) for label in labels.tolist()])


def _to_paths(root: pathlib.Path, images: Sequence[File]) -> tuple[pathlib.Path, ...]:
    folders = {folder: root / folder for folder in {image.folder for image in images}}
    return tuple(folders[image.folder] / image.name for image in images)
