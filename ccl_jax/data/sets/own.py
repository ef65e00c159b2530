"""A user's own arrays and tables as datasets; their own folders of images are in `photographs`."""

import dataclasses
from collections.abc import Sequence
from pathlib import Path

from ccl_jax.data.dataset import Dataset
from ccl_jax.data.missing_values import MISSING_TEXTS
from ccl_jax.data.registry import Request, register
from ccl_jax.data.sets import spelling
from ccl_jax.data.sets.formats import npz, tables
from ccl_jax.data.sets.formats.contents import Arrays
from ccl_jax.data.sets.formats.label_advice import MissingLabelsError, with_advice
from ccl_jax.data.sets.measuring import with_own_constants
from ccl_jax.data.splits import describe_by_class


@register("npz")
def load_npz(request: Request) -> Dataset:
    """A user's own arrays: `request.data_dir` is an .npz file, or a folder with a single one."""
    place = request.data_dir
    files = [] if place is None else [place] if place.is_file() else sorted(place.glob("*.npz"))
    if place is None or len(files) != 1:
        problem = "--data_dir is not set" if place is None else f"{place} contains {len(files)}"
        raise ValueError(
            f"--dataset=npz requires exactly one .npz file, but {problem}. Pass the path of the "
            "file as --data_dir."
        )
    found = npz.read(files[0], group_column=request.group_column)
    if gaps := set(found.class_names) & set(MISSING_TEXTS):
        raise ValueError(
            f"{files[0]} has the label {min(gaps)!r}, which stands for a missing value. Remove the "
            "images without a label, or rename the class."
        )
    return _with_account(request, files[0], found, files, labels="the array of labels")


@register("table", sized=True)
def load_table(request: Request) -> Dataset:
    """A user's own table: `request.data_dir` is a file, or a folder with one for each part of the set.

    Encoded images are brought to `request.image_size`, by default 32.
    """
    try:
        return read_table(request)
    except MissingLabelsError as error:
        raise with_advice(error, read_table, request) from None


def read_table(request: Request) -> Dataset:
    """Like `load_table`, but does not try other columns if the labels are missing."""
    place, side = request.data_dir, request.image_size or 32
    column, groups = request.label_column, request.group_column
    if place is None or not (found := tables.read(place, side, None, column, groups)):
        problem = "--data_dir is not set" if place is None else f"none was found at {place}"
        raise ValueError(
            "--dataset=table requires a .csv or .parquet file with images and labels, but "
            f"{problem}. Pass the path of the file as --data_dir."
        )
    parts = tables.find(place)
    # A test table without labels, as in a Kaggle competition, is not used.
    used = [file for files in parts.values() if files[0] in found.files for file in files]
    return _with_account(request, place, found, used, labels=f"the column {found.source}")


def _with_account(
    request: Request, source: Path, found: Arrays, used: Sequence[Path], labels: str
) -> Dataset:
    """Builds the dataset, with a note on the files that were used and skipped, as for a folder."""
    dataset, place = to_dataset(request.name, source, found), request.data_dir or source
    others = [file for file in place.rglob("[!.]*") if file.is_file() and file not in used]
    skipped = f"skipped {len(others):,}"
    if others:
        skipped += (
            f" ({spelling.examples(str(file.relative_to(place)) for file in sorted(others))})"
        )
    patients = found.group_source or ("ignored" if request.group_column else "none found")
    note = (
        f"{place}: used {len(used):,} of {len(used) + len(others):,} files and {skipped}. Labels: "
        f"{labels}. Patients: {patients}."
    )
    return dataclasses.replace(dataset, notes=(note, *dataset.notes))


def to_dataset(name: str, place: object, found: Arrays) -> Dataset:
    """A set that is normalised by its own mean and std, with notes on what it has."""
    notes = [f"{place}: {note}" for note in found.notes]
    if not found.divided:
        notes += [describe_by_class(place, by_group=bool(found.group_source))]
    if (brightest := found.train_images.max()) <= 1:
        notes += [
            f"{place}: the brightest training pixel is {brightest} of 255. If the pixels were in "
            "[0, 1], multiply them by 255 before converting them to integers."
        ]
    elif dark := int((found.train_images.max(axis=(1, 2, 3)) == 1).sum()):
        notes += [
            f"{place}: the brightest pixel of {dark:,} training images is 1 of 255. If they are on a "
            "smaller pixel scale than the others, rescale them."
        ]
    half, names = (0.5,) * found.train_images.shape[3], found.class_names
    try:
        dataset = Dataset(
            *(name, *found[:4], len(names), half, half, 255.0, names, tuple(notes), found.users),
            train_origins=found.train_origins,
            test_origins=found.test_origins,
            drawn_test=not found.divided,
            test_users=found.test_users,
        )
        return with_own_constants(dataset, place)
    except ValueError as error:
        raise ValueError(f"{place}: {error}") from error
