"""Arrays of images and labels in an .npz file.

They are called train_images, train_labels, test_images and test_labels, or x_train, y_train, x_test and
y_test as in Keras, or alike (`_find`). class_names, users, patients and groups are optional.
"""

import contextlib
import math
import pathlib
import re
import zipfile
from collections.abc import Iterator, Sequence

import numpy as np

from ccl_jax._core import limits
from ccl_jax.data.sets.file_names import words
from ccl_jax.data.sets.formats import archives, arrays, groups
from ccl_jax.data.sets.formats.arrays import Shown
from ccl_jax.data.sets.formats.contents import Arrays

_IMAGES, _LABELS = ("x", "images", "image", "data"), ("y", "labels", "label", "targets", "target")
_TEST = ("test", "val", "valid", "validation")
_USERS = ("user", "userid")

# Smaller arrays are checked after loading, which gives more specific messages.
_SMALL_ARRAY_SIZE = 10**7


def read(
    path: pathlib.Path, names: Sequence[str] | None = None, group_column: str | None = groups.NONE
) -> Arrays:
    """Reads a set; without test images, a part of the others is taken for testing.

    Arrays are as `arrays.assemble` takes them. class_names are texts, or bytes in UTF-8, `[classes]`;
    users are integers, texts or bytes `[n]`. `names` are those of the classes where the file has none.
    """
    with _opened(path) as file:
        find = lambda *parts: [_find(file.files, parts, kinds) for kinds in (_IMAGES, _LABELS)]
        train, test = find("train"), find(*_TEST)
        if not any(test):  # Then the others need no "train" in their names.
            train, test = find("train", None), []
        usual = ("train_images", "train_labels", "test_images", "test_labels")
        if missing := [name for name, found in zip(usual, train + test, strict=False) if not found]:
            raise ValueError(
                f"it is missing {', '.join(missing)}; its arrays are {', '.join(file.files)}"
            )
        splits = [None, *test[:1]]
        chosen = [groups.choose(_arrays_of(file, x), _USERS, group_column, _noun) for x in splits]
        of_groups = [name for each in chosen for name in each.values()]
        _check_headers(file, train, test, others=of_groups)
        images, labels = (
            {f"{path}: {name}": arrays.composed(file[name]) for name in kind if name}
            for kind in zip(train, test or (None, None), strict=True)
        )
        names = _class_names(file) or names
        users = arrays.composed(file["users"]) if "users" in file else None
        identifiers = [
            {
                unit: groups.Column(f"the array {x}", arrays.composed(file[x]))
                for unit, x in each.items()
            }
            for each in chosen
        ]
        others = {*train, *test, *of_groups, "class_names", "users"}
        unused = tuple(name for name in file.files if name not in others)
    found = arrays.assemble(images, labels, names, users, identifiers, group_column)
    uses_validation = bool(test) and "test" not in words(test[0] or "")
    notes = (f"skipped the arrays {', '.join(unused)}.",) if unused else ()
    return found._replace(notes=notes + found.notes, tests_on_validation=uses_validation)


def _find(names: Sequence[str], parts: Sequence[str | None], kinds: Sequence[str]) -> str | None:
    """The first name made of one of each, in any order and case: train_images, X_train, trainX ..."""
    wanted = ({kind} | ({part} if part else set()) for part in parts for kind in kinds)
    return next((name for pair in wanted for name in names if words(name) == pair), None)


def _arrays_of(file: np.lib.npyio.NpzFile, test_images: str | None) -> list[str]:
    """Returns the arrays in the split of these test images; for None, those of the training images."""
    if test_images is None:
        return [name for name in file.files if words(name).isdisjoint(_TEST)]
    return [name for name in file.files if words(name) & words(test_images) & {*_TEST}]


def _noun(name: str) -> str:
    """Returns a name without its split, separators and plural, as "patientid" for test_patient_ids."""
    noun = re.sub(r"train|test|valid(ation)?|val|[\W_]", "", name.lower())
    return noun if noun == "groups" else noun.removesuffix("s")


def _check_headers(
    file: np.lib.npyio.NpzFile, *pairs: Sequence[str | None], others: Sequence[str] = ()
) -> None:
    """Checks the sizes of pairs of images and labels, before any of them is allocated."""
    names = [name for pair in pairs for name in pair if name]
    assert file.zip is not None
    shapes = limits.check_npz(file.zip, *names, *others, "class_names", "users")
    for images_name, labels_name in filter(None, pairs):
        images, labels = (shapes.get(name or "", ()) for name in (images_name, labels_name))
        is_large = max(math.prod(images), math.prod(labels)) > _SMALL_ARRAY_SIZE
        # The images may be on the last axis.
        if is_large and images and labels and labels[0] not in (images[0], images[-1]):
            raise ValueError(
                f"{images_name} has {images[0]} images, but there are {labels[0]} labels in "
                f"{labels_name}, whose shape is {labels}"
            )


def _class_names(file: np.lib.npyio.NpzFile) -> list[str] | None:
    if "class_names" not in file:
        return None
    names = arrays.composed(file["class_names"])
    if names.ndim != 1 or names.dtype.kind not in "Uiu":
        raise ValueError(
            f"class_names is {names.dtype} {names.shape}, expected strings of shape [classes]"
        )
    return list(map(str, names.tolist()))


def read_images(path: pathlib.Path) -> Shown:
    """Reads images to be classified: an array images (or test_images, x_test), uint8 or float.

    Labels (test_labels, y_test) and class_names may be there, too.
    """
    with _opened(path) as file:
        name, labels_name = (_find(file.files, (None, *_TEST), k) for k in (_IMAGES, _LABELS))
        if name is None:
            raise ValueError(
                f"it has no array named images; its arrays are: {', '.join(file.files) or 'none'}"
            )
        _check_headers(file, [name, labels_name])
        images = arrays.composed(file[name])
        labels = None if labels_name is None else arrays.composed(file[labels_name])
        given = _class_names(file)
    return arrays.to_shown(path, (name, images), (labels_name, labels), given)


@contextlib.contextmanager
def _opened(path: pathlib.Path) -> Iterator[np.lib.npyio.NpzFile]:
    """An .npz; what fails while it is read names the file."""
    try:
        # Opened here, as np.load leaves a file open where it fails.
        with path.open("rb") as raw:
            if not zipfile.is_zipfile(raw):
                raise ValueError("it is not an .npz archive")
            with np.load(raw, allow_pickle=False) as file:
                yield file
    except (ValueError, *archives.DAMAGE) as error:
        reason = str(error)
        if "allow_pickle" in reason:
            reason = "it contains arrays of Python objects; convert strings with .astype(str)"
        raise ValueError(
            f"{path} cannot be loaded ({reason}). Save the images and labels with numpy.savez."
        ) from error
