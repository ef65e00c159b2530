"""What earlier releases listed the images of a folder by."""

import pathlib
from collections.abc import Iterable

import numpy as np

from ccl_jax.data.sets import folders
from ccl_jax.data.sets.file_names import composed, is_image
from ccl_jax.data.sets.folders import FolderImages

TEST_FOLDERS = ("val", "validation", "test")


def is_divided(root: pathlib.Path) -> bool:
    """Whether `root` has a folder train."""
    return (root / "train").is_dir()


def is_undivided(root: pathlib.Path) -> bool:
    """Whether `root` has no folder train or val, but folders with images."""
    parts = any((root / name).is_dir() for name in ("train", *TEST_FOLDERS))
    return not parts and any(map(is_image, root.glob("*/*")))


def list_images(root: pathlib.Path) -> tuple[FolderImages, FolderImages, tuple[str, ...]]:
    """Training images, test images and the names of the classes, by the names of folders."""
    found = folders.find(root, folders.FOLDERS)
    return found.train, found.test, found.class_names


divide = list_images  # It was for folders without train/.


def list_undivided(root: pathlib.Path) -> tuple[FolderImages, tuple[str, ...]]:
    """All images, and the names of the classes."""
    train, test, names = list_images(root)
    pairs = zip(train.paths + test.paths, [*train.labels, *test.labels], strict=True)
    paths, labels = zip(*sorted(pairs, key=lambda p: (p[1], composed(p[0].name))), strict=True)
    return FolderImages(paths, np.array(labels, np.int32)), names


def list_flat(root: pathlib.Path) -> FolderImages:
    """The images that lie in a folder itself; each has the label 0."""
    paths = tuple(sorted(filter(is_image, root.iterdir()), key=lambda path: composed(path.name)))
    return FolderImages(paths, np.zeros(len(paths), np.int32))


def unused_note(root: pathlib.Path, unused: Iterable[pathlib.Path]) -> str:
    """What to tell a user of files that are not used; "" without any."""
    names = [str(path.relative_to(root)) for path in unused]
    return (
        f"{root}: not used: {', '.join(names[:3])}{', ...' if names[3:] else ''}." if names else ""
    )
