"""Stage 3: checks a manifest, orders its images, and holds out test images if none are given."""

import contextlib
import dataclasses
import pathlib
from collections.abc import Sequence

import numpy as np

from ccl_jax.data import splits
from ccl_jax.data.dataset import IMAGE, PATIENT
from ccl_jax.data.sets import spelling
from ccl_jax.data.sets.file_names import composed
from ccl_jax.data.sets.folders._layout import FOLDER_NAMES
from ccl_jax.data.sets.folders._manifest import (
    TEST,
    TRAIN,
    VALIDATION,
    Manifest,
    Row,
    Value,
    by_site,
    drawn,
    number_classes,
    own_group,
)
from ccl_jax.data.sets.folders._offers import Message, Offer, offer
from ccl_jax.data.sets.folders._settings import NONE, Layout
from ccl_jax.data.sets.folders._splits import BY_NAME

SHARED_TESTS = (
    "test images belong to no site, so each site is tested on an equal share of them. Results on a "
    "site's own test images therefore describe the shared test set, not that site's data."
)
"""The end of the note on test images without a site."""

_MOST_SKIPPED_FOLDERS = 10
_IGNORE_PATIENTS = offer("ignore the patients", group_column=NONE)


def validate(
    manifest: Manifest,
    layout: Layout,
    *,
    per_site: bool = False,
    names: Sequence[str] | None = None,
) -> Manifest:
    """Returns the manifest with each image in the training or the test split.

    Args:
      manifest: The result of resolving the facts.
      layout: The user's flags.
      per_site: Whether every site needs its own test images.
      names: The classes of a published dataset, whose images keep the order of the label file.
    """
    root = manifest.root
    rows = _with_two_splits(manifest)
    images = [row for row in rows if not row.skipped]
    if not any(row.split.text == TRAIN for row in images):
        raise ValueError(
            f"{root} has no labelled training images, only test or validation images. Add training "
            "images and their labels."
        )
    if any(row.group.name for row in images):
        images = [
            row if row.group.name else row._replace(group=own_group(row.file)) for row in images
        ]
    if names is None:
        images = _ordered(root, images)
    needs_draw = not any(row.split.text == TEST for row in images)
    if needs_draw:
        images = _hold_out(root, images, layout, names)
    if per_site and any(row.site.text for row in images):
        images = _hold_out_by_site(root, images, needs_draw)
    notes = [f"{root}: {note}" for note in _describe_groups(manifest.sources("group"), images)]
    if per_site and 0 < (shared := sum(not row.site.text for row in images)) < len(images):
        notes.append(f"{root}: {shared:,} {SHARED_TESTS}")
    skipped = sorted((row for row in rows if row.skipped), key=lambda row: not row.label.text)
    given = {row.split.text for row in manifest.images}
    return dataclasses.replace(
        manifest,
        rows=images + skipped,
        notes=(*manifest.notes, *notes),
        tests_on_validation=VALIDATION in given and TEST not in given,
    )


def check_training_classes(manifest: Manifest) -> None:
    """Refuses a class that only the given test images have, which is usually a misspelling."""
    images = manifest.images
    training = {row.label.text for row in images if row.split.text in ("", TRAIN) or row.is_drawn}
    has_test = any(row.split.text == TEST and not row.is_drawn for row in images)
    tested = TEST if has_test else VALIDATION
    untrained = [
        row for row in images if row.split.text == tested and row.label.text not in training
    ]
    if not training or not untrained:
        return
    first = untrained[0]
    is_folder = first.split.source == FOLDER_NAMES
    where = f"{tested}/" if is_folder else f"the split {tested} ({first.split.source})"
    problem = (
        f"{manifest.root}: class {first.label.text!r} is in {where} but has no training images. Add "
        f"training images of this class, or remove images such as {first.file}."
    )
    raise ValueError(Message(problem, *_skipping_offers(untrained)))


def _skipping_offers(untrained: Sequence[Row]) -> list[Offer]:
    folders = sorted({row.file.folder for row in untrained})
    if untrained[0].label.source == FOLDER_NAMES and len(folders) <= _MOST_SKIPPED_FOLDERS:
        return [offer("skip such classes", skip=",".join(folders))]
    if (source := untrained[0].split.source).startswith(BY_NAME):
        return [offer("ignore this list", skip=source.removeprefix(BY_NAME))]
    return []


def check_patients(manifest: Manifest) -> None:
    """Refuses classes that are the patients under another name."""
    pairs = {(row.label.text, row.group.name) for row in manifest.images if row.group.unit != IMAGE}
    labels = {row.label.text for row in manifest.images}
    if 1 < len(pairs) == len(labels) == len(dict(pairs)) == len({group for _, group in pairs}):
        problem = (
            f"{manifest.root}: the classes from {manifest.sources('label')} coincide with the patients "
            f"from {manifest.sources('group')}, so a model would learn to recognise the patients. "
            "Provide other labels or more patients."
        )
        raise ValueError(Message(problem, _IGNORE_PATIENTS))


def _with_two_splits(manifest: Manifest) -> list[Row]:
    """Validation images are the test images, unless there are others."""
    has_test = any(row.split.text == TEST for row in manifest.images)
    rows = []
    for row in manifest.rows:
        if row.skipped or row.split.text in (TRAIN, TEST):
            rows.append(row)
        elif not row.split.text:
            rows.append(row._replace(split=Value(TRAIN, "default")))
        elif has_test:
            rows.append(row._replace(skipped="validation images, because test images exist"))
        else:
            rows.append(row._replace(split=Value(TEST, row.split.source)))
    return rows


def _ordered(root: pathlib.Path, rows: Sequence[Row]) -> list[Row]:
    """Sorts by class and file name, so that class folders and a label file give the same run."""
    labels = number_classes(root, rows)[0].tolist()
    keys = [
        (label, composed(row.file.name), row.split.text == TEST)
        for label, row in zip(labels, rows, strict=True)
    ]
    return [rows[index] for index in sorted(range(len(rows)), key=keys.__getitem__)]


def _draw(rows: Sequence[Row], strata: np.ndarray) -> list[Row]:
    groups = np.array([row.group.name for row in rows]) if rows[0].group.name else None
    is_test = splits.by_class(strata, groups)
    train, test = drawn(TRAIN), drawn(TEST)
    return [
        row._replace(split=test if held else train) for row, held in zip(rows, is_test, strict=True)
    ]


def _hold_out(
    root: pathlib.Path, rows: Sequence[Row], layout: Layout, names: Sequence[str] | None
) -> list[Row]:
    """Draws the test images, by groups if the images have them."""
    labels = number_classes(root, rows, names)[0]
    if rows[0].group.name:
        with contextlib.suppress(ValueError):
            return _draw(rows, labels)
        source = "the detected patients"
        if layout.group_column:
            source = f"--group_column={layout.group_column}"
        problem = (
            f"{root}: no class has two groups with {source}, so none can be held out for testing. "
            "Add images of other groups."
        )
        raise ValueError(Message(problem, _IGNORE_PATIENTS))
    try:
        return _draw(rows, labels)
    except ValueError as error:
        raise ValueError(f"{root}: {error}") from None


def _hold_out_by_site(root: pathlib.Path, rows: list[Row], needs_draw: bool) -> list[Row]:
    shared = [row for row in rows if not row.site.text]
    if missing := next((row for row in shared if row.split.text != TEST or row.is_drawn), None):
        problem = (
            f"{root}: {missing.file} has no value in {missing.site.source}; markers such as n/a count "
            "as empty cells. Fill in its site."
        )
        raise ValueError(Message(problem, offer("ignore the sites", site_column=NONE)))
    rows = _ordered(root, [row for row in rows if row.site.text])
    has_groups = bool(rows[0].group.name)
    if needs_draw and has_groups:
        # One draw for all sites, because a patient can have images at several of them.
        labels, classes = number_classes(root, rows)
        sites = np.unique([row.site.text for row in rows], return_inverse=True)[1]
        with contextlib.suppress(ValueError):  # The site with too few groups is named below.
            rows = _draw(rows, sites * len(classes) + labels)
    result = []
    for index, (site, own) in enumerate(by_site(rows).items()):
        # `_images.of_sites` deals the shared test images out to the sites in turn.
        sides = {row.split.text for row in own} | ({TEST} if index < len(shared) else set())
        if TEST not in sides or (needs_draw and (not has_groups or TRAIN not in sides)):
            own = _draw_at_site(root, site, own)
        elif TRAIN not in sides:
            raise ValueError(
                f"Site {site} has only test images. Mark some of its images as training images, or "
                "leave their site empty so that all sites share them."
            )
        result += own
    return result + shared


def _draw_at_site(root: pathlib.Path, site: str, rows: Sequence[Row]) -> list[Row]:
    labels = np.unique(number_classes(root, rows)[0], return_inverse=True)[1]
    with contextlib.suppress(ValueError):
        return _draw(rows, labels)
    if spelling.may_be_missing(site):
        raise ValueError(
            f"The site of {rows[0].file.name} is {site!r}, which looks like a missing value. Fill in "
            "its site, or remove its row from the label file."
        )
    unit = "groups" if rows[0].group.name else "images"
    needed = "images of other groups, such as patients" if rows[0].group.name else "images"
    raise ValueError(
        f"Site {site} has too few {unit} to hold some out for testing. At least one of its classes "
        f"needs two {unit}: add {needed}, or remove the site."
    )


def _describe_groups(source: str, rows: Sequence[Row]) -> list[str]:
    """Reports unknown patients, and whether the split keeps the groups together."""
    if not source:
        return []
    notes = []
    for unit in sorted({row.group.unit for row in rows} - {PATIENT}):
        files = [row.file for row in rows if row.group.unit == unit]
        treatment = (
            "Each forms its own group" if unit == IMAGE else f"They are kept together by {unit}"
        )
        notes.append(
            f"{len(files):,} images, for example {files[0]}, have no patient. {treatment}."
        )
    train = {row.group.name for row in rows if row.split.text == TRAIN}
    test = {row.group.name for row in rows if row.split.text == TEST}
    if shared := train & test:
        notes.append(
            f"{len(shared):,} groups of {source}, for example {min(shared)}, have both training and "
            "test images. A new run omits their training images."
        )
    else:
        notes.append(
            f"each of the {len(train | test):,} groups of {source} stays on one side of the split."
        )
    return notes
