"""Converts a manifest to the training and test images of a run."""

import dataclasses
import pathlib
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from ccl_jax.data.dataset import Origins
from ccl_jax.data.sets.folders._manifest import TEST, TRAIN, Manifest, Row, by_site, number_classes
from ccl_jax.data.splits import TEST_PART

_LISTED_CLASSES = 20


@dataclasses.dataclass(frozen=True, eq=False)
class FolderImages:
    """The images of one split; an `ImageStore`.

    Attributes:
      paths: Files.
      labels: `[n]` int32, the class of each.
      drawn: Whether these are test images that were drawn from the others, as there were none.
      sites: `[n]` where each is from; None if that is not known.
      groups: `[n]` the group of each, for example the patient; None if there are no groups.
      units: See `Origins`.
      identifiers: See `Origins`.
    """

    paths: tuple[pathlib.Path, ...]
    labels: np.ndarray
    drawn: bool = False
    sites: np.ndarray | None = None
    groups: np.ndarray | None = None
    units: np.ndarray | None = None
    identifiers: np.ndarray | None = dataclasses.field(default=None, repr=False)

    def read(self, index: int) -> bytes:
        """The file's content."""
        return self.paths[index].read_bytes()

    def name(self, index: int) -> str:
        """The file's path."""
        return str(self.paths[index])

    @property
    def origins(self) -> Origins:
        """The files and groups, as a `Dataset` keeps them."""
        files = np.array([str(path) for path in self.paths])
        return Origins(files, self.groups, self.units, self.identifiers)


class Found(NamedTuple):
    """The splits of a folder, the names of its classes, and notes for the user.

    Of several sites in one folder, the first has the `manifest` and the notes of all.
    """

    train: FolderImages
    test: FolderImages
    class_names: tuple[str, ...]
    notes: tuple[str, ...]
    manifest: Manifest | None = None


def pooled(manifest: Manifest, names: Sequence[str] | None = None) -> Found:
    """Returns all images as one dataset. `names` are the classes of a published dataset."""
    rows = manifest.images
    found = _found(manifest.root, rows, *number_classes(manifest.root, rows, names))
    return found._replace(notes=manifest.notes, manifest=manifest)


def of_sites(manifest: Manifest) -> dict[str, Found]:
    """Returns the images by site. Images without sites form a single site."""
    root = manifest.root
    sites = {}
    for name, rows in _with_shared_images(by_site(manifest.images)).items():
        labels, class_names = number_classes(root, rows)
        if name and not manifest.has_separate_sites:
            present, labels = np.unique(labels, return_inverse=True)
            class_names = tuple(class_names[label] for label in present)
        sites[name or root.resolve().name] = _found(root, rows, labels, class_names)
    first = next(iter(sites))
    sites[first] = sites[first]._replace(notes=manifest.notes, manifest=manifest)
    return sites


def _with_shared_images(sites: dict[str, list[Row]]) -> dict[str, list[Row]]:
    """Deals out the test images without a site. They are sorted by class, so the shares are similar."""
    shared = sites.pop("", []) if len(sites) > 1 else []
    return {name: sites[name] + shared[index :: len(sites)] for index, name in enumerate(sites)}


def _found(
    root: pathlib.Path, rows: Sequence[Row], labels: np.ndarray, class_names: tuple[str, ...]
) -> Found:
    has_groups = all(row.group.name for row in rows)
    has_sites = all(row.site.text for row in rows if row.split.text == TRAIN or row.is_drawn)

    def images(split: str) -> FolderImages:
        chosen = [row for row in rows if row.split.text == split]
        groups = [row.group for row in chosen]
        return FolderImages(
            tuple(root / str(row.file) for row in chosen),
            labels[[row.split.text == split for row in rows]].astype(np.int32),
            drawn=split == TEST and any(row.is_drawn for row in rows),
            sites=np.array([row.site.text for row in chosen], str) if has_sites else None,
            groups=np.array([group.name for group in groups], str) if has_groups else None,
            units=np.array([group.unit for group in groups], str) if has_groups else None,
            identifiers=np.array([group.identifier for group in groups], str)
            if has_groups
            else None,
        )

    return Found(images(TRAIN), images(TEST), class_names, ())


def summarize(manifest: Manifest, found: Found) -> str:
    """Returns one line with the sizes of the splits and classes."""
    train, test, names = found[:3]
    counts = np.bincount(np.concatenate([train.labels, test.labels]), minlength=len(names))
    sizes = [f"{name} {count:,}" for name, count in zip(names, counts, strict=True) if count]
    listed = ", ".join(sizes[:_LISTED_CLASSES]) + (", ..." if sizes[_LISTED_CLASSES:] else "")
    share = "each class" if test.groups is None else "the groups of each class"
    drawn = f" ({TEST_PART:.0%} of {share}, the same in every run)" if test.drawn else ""
    return (
        f"{manifest.root}: {len(train.paths):,} training and {len(test.paths):,} test images{drawn}; "
        f"{len(sizes)} classes from {manifest.sources('label')} ({listed})."
    )
