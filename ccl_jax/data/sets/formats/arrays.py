"""From arrays as people store them to those of a `Dataset`."""

import contextlib
import pathlib
import re
import unicodedata
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import numpy as np

from ccl_jax.data.dataset import channels_come_first, check_images
from ccl_jax.data.sets.formats import groups
from ccl_jax.data.sets.formats.contents import Arrays
from ccl_jax.data.splits import by_class

_COUNTED = 1000  # Numbers below always count classes.
_RESIZING_MARGIN = 1.001  # Resizing can raise a pixel slightly above white.


class Shown(NamedTuple):
    """Images `[n, H, W, C]`, uint8 or float; where they are known, labels `[n]` int32 and classes."""

    images: np.ndarray
    labels: np.ndarray | None
    class_names: tuple[str, ...] | None


def assemble(
    images: Mapping[str, np.ndarray],
    labels: Mapping[str, np.ndarray],
    names: Sequence[str] | None,
    users: np.ndarray | None,
    identifiers: Sequence[groups.Columns],
    group_column: str | None,
) -> Arrays:
    """Brings a set to one form, and takes a part of it for testing where it has no test images.

    Args:
      images: Training images, and test images if there are any, by what errors call them: `[n, H, W]`,
        `[n, H, W, C]`, `[n, C, H, W]` or `[..., n]`; pixels of 0 to 255, fractions of 1, or 16 bits.
      labels: Theirs: integers from 0 or texts, `[n]` or `[n, 1]`; or one-hot, `[n, classes]`.
      names: Of the classes; default: the labels' own.
      users: As in `Dataset`.
      identifiers: The patients, users or lesions of each split. A group is held out as a whole.
      group_column: The setting by which they were chosen.
    """
    pairs = zip(images.values(), labels.values(), strict=True)
    first = [_samples_first(array, len(its) if its.ndim else 0) for array, its in pairs]
    pixels = to_images(list(images), first)
    _check_scales(dict(zip(images, first, strict=True)))
    classes, named = to_labels(list(labels), list(labels.values()), names)
    subject, whole, shown = next(iter(images)), pixels[0], classes[0]
    if group_column and group_column.lower() != groups.NONE and not identifiers[0]:
        raise ValueError(
            f"{subject} has no column or array of groups with the name in --group_column="
            f"{group_column}. Correct the name, or omit the flag."
        )
    sizes = list(map(len, classes))
    checked = [
        {unit: _as_texts(subject, column, size) for unit, column in columns.items()}
        for columns, size in zip(identifiers, sizes, strict=True)
    ]
    notes: list[str] = []
    origins = groups.link(checked, sizes, group_column is None, notes)
    sources = [column.source for column in identifiers[0].values() if origins[0]]
    found = Arrays(whole, shown, pixels[-1], classes[-1], all_names(classes, named), users)
    found = found._replace(
        notes=tuple(notes),
        train_origins=origins[0],
        test_origins=origins[-1],
        group_source=" and ".join(sources),
    )
    return found if len(pixels) > 1 else _with_drawn_test(subject, found)


def _with_drawn_test(subject: str, found: Arrays) -> Arrays:
    images, labels, users, origins = *found[:2], found.users, found.train_origins
    if len(images) != len(labels):
        raise ValueError(
            f"{subject} has {len(images)} images, but there are {len(labels)} labels. Provide one "
            "label per image."
        )
    if origins is None or origins.groups is None:
        test = by_class(labels)
    else:
        test = _draw_groups(f"{subject}: {found.group_source}", labels, origins.groups)
    if users is not None and users.shape == test.shape:  # Others are for the `Dataset` to refuse.
        found = found._replace(users=users[~test], test_users=users[test])
    return found._replace(
        train_images=images[~test],
        train_labels=labels[~test],
        test_images=images[test],
        test_labels=labels[test],
        train_origins=origins and origins.select(~test),
        test_origins=origins and origins.select(test),
        divided=False,
    )


def _as_texts(subject: str, column: groups.Column, size: int) -> groups.Column:
    """Converts identifiers to `[size]` strings, so that those of two splits can be compared."""
    values = _one_each(column.values)
    if values.shape != (size,) or values.dtype.kind not in "iuU":
        raise ValueError(
            f"{subject}: {column.source} is {values.dtype} {values.shape}, expected {size} integers or "
            "strings without missing values. Give an image of an unknown patient or user an identifier "
            "of its own."
        )
    return column._replace(values=values.astype(str))


def _draw_groups(subject: str, labels: np.ndarray, names: np.ndarray) -> np.ndarray:
    """Returns `[n]`, which images are held out for testing. Every class keeps training images."""
    # If each group is the only one of its most frequent class, the classes cannot guide the choice.
    for strata in (labels, np.zeros_like(labels)):
        with contextlib.suppress(ValueError):
            is_test = by_class(strata, names)
            if np.isin(labels[is_test], labels[~is_test]).all():
                return is_test
    raise ValueError(
        f"{subject} has too few patients or users to hold some out for testing and still train on every "
        "class. Provide test images, or pass --group_column=none to hold out images individually."
    )


def to_shown(
    path: pathlib.Path,
    images: tuple[str, np.ndarray],
    labels: tuple[str | None, np.ndarray | None],
    class_names: Sequence[str] | None,
) -> Shown:
    """What a trained model is shown, of a file's images and labels, each with its name there."""
    (name, pixels), (labels_name, found) = images, labels
    if pixels.dtype.kind == "f" and pixels.ndim in (3, 4):
        # The run that is shown them knows which value is white.
        if not (pixels.size and np.isfinite(pixels).all()):
            raise ValueError(
                f"{path}: {name} is empty or contains NaN or infinite values. Provide images with "
                "finite pixel values."
            )
        pixels = at_most_white(rows_first(pixels).astype(np.float32))
    else:
        (pixels,) = to_images([f"{path}: {name}"], [pixels])
    if found is not None:
        (found,), class_names = to_labels([f"{path}: {labels_name}"], [found], class_names)
        if len(found) != len(pixels):
            raise ValueError(
                f"{path} has {len(pixels)} images but {len(found)} labels. Provide one label per "
                "image."
            )
    return Shown(pixels, found, None if class_names is None else tuple(class_names))


def to_images(subjects: Sequence[str], arrays: Sequence[np.ndarray]) -> list[np.ndarray]:
    """Images `[n, H, W, C]` uint8, all on one scale; `subjects` is how errors name the arrays."""
    images, arrays = [], [at_most_white(array) for array in arrays]
    for subject, array in zip(subjects, arrays, strict=True):
        alike = [other for other in arrays if other.dtype == array.dtype]
        images.append(rows_first(_in_eight_bits(subject, array, alike)))
        check_images(f"{subject} is", images[-1])
    return images


def _check_scales(arrays: Mapping[str, np.ndarray]) -> None:
    """Refuses images that would set the value of white for a majority on a smaller scale.

    Such an image makes the others almost black. In a private run, it would also have an influence
    that clipping does not bound.
    """
    for dtype in {array.dtype for array in arrays.values()} - {np.dtype(np.uint8), np.dtype(bool)}:
        peaks = {
            subject: array.reshape(len(array), -1).max(axis=1)
            for subject, array in arrays.items()
            if array.dtype == dtype
        }
        every = np.concatenate(list(peaks.values()))
        for white in (1, 255) if dtype.kind == "f" else (255,):
            limit = white * _RESIZING_MARGIN
            above = int((every >= limit).sum())
            if 0 < above < (every > 0).sum() / 2 or above == 1 < len(every):
                subject = next(subject for subject in peaks if peaks[subject].max() >= limit)
                index = int(peaks[subject].argmax())
                raise ValueError(
                    f"{subject} mixes pixel scales: image {index} has values up to "
                    f"{peaks[subject][index]:g}, but {len(every) - above:,} of the {len(every):,} "
                    f"images have values of at most {white}. Rescale all images to the same range."
                )


def at_most_white(images: np.ndarray) -> np.ndarray:
    """Floats without what resizing adds to white, 1 or 255: `jax.image.resize` makes 1.0000002 of 1."""
    if images.dtype.kind != "f" or not images.size:
        return images
    high = images.max()
    white = next((white for white in (1, 255) if white < high < white * _RESIZING_MARGIN), None)
    return images if white is None else np.minimum(images, white)


def _samples_first(images: np.ndarray, samples: int) -> np.ndarray:
    """`[n, ...]` from `[..., n]`, as MATLAB's files have it (SVHN); others stay."""
    if images.ndim in (3, 4) and images.shape[0] != samples == images.shape[-1]:
        return np.moveaxis(images, -1, 0)
    return images


def rows_first(images: np.ndarray) -> np.ndarray:
    """`[n, H, W, C]` from `[n, H, W]` or `[n, C, H, W]`, as PyTorch has it; others stay."""
    if images.ndim == 3:
        return images[..., None]
    if images.ndim == 4 and images.shape[1] <= 4 and channels_come_first(images.shape[1:]):
        return np.moveaxis(images, 1, -1)
    return images


def _in_eight_bits(subject: str, images: np.ndarray, alike: Sequence[np.ndarray]) -> np.ndarray:
    """Pixels as uint8. White is 1 for fractions, else 255, or 65535 if there are higher ones.

    The arrays `alike`, all of this type in the file, decide about white together.
    """
    if images.dtype == np.uint8 or images.dtype.kind not in "buif" or 0 in images.shape:
        return images  # Right, or for `check_images` to refuse.
    low, high = min(each.min() for each in alike), max(each.max() for each in alike)
    if not (np.isfinite(low) and np.isfinite(high)):
        raise ValueError(
            f"{subject} contains NaN or infinite values. Replace them, or remove these images."
        )
    white = 1 if images.dtype.kind in "bf" and high <= 1 else 255 if high <= 255 else 65535
    exact = images if white == 255 else images * (255 / white)
    pixels = np.round(exact)
    # Rounding changes a pixel by 0.5 at most: a hundredth of the brightest, or less.
    fits = high / white * 255 >= 50 or np.allclose(pixels, exact, rtol=0, atol=1e-3)
    if not (low >= 0 and high <= white and fits):
        raise ValueError(
            f"{subject} is {images.dtype} with pixels from {low:g} to {high:g}, which cannot be "
            "converted to 8 bits. Rescale them to [0, 255] and round them."
        )
    return pixels.astype(np.uint8)


def to_labels(
    subjects: Sequence[str], arrays: Sequence[np.ndarray], names: Sequence[str] | None
) -> tuple[list[np.ndarray], Sequence[str] | None]:
    """Labels `[n]` int32 from numbers, texts or one-hot rows, and the names of the classes.

    Whole numbers count classes from 0 on: a set with the labels 0 and 7 has eight. Where most of so many
    would be missing, they are names, as 302011 and 104930. So are texts as None, 01 or TRUE.

    `subjects` is how errors name the arrays. Without names of classes, the labels' own are returned, or
    None where numbers count classes.
    """
    arrays = [_one_each(labels) for labels in arrays]
    for subject, labels in zip(subjects, arrays, strict=True):
        if labels.dtype.kind not in "iuU" or labels.ndim != 1 or not labels.size:
            raise ValueError(
                f"{subject} is {labels.dtype} {labels.shape}, but labels must be integers or "
                "strings of shape [n], or one-hot rows of shape [n, classes]."
            )
    values, places = np.unique(np.concatenate(arrays), return_inverse=True)
    place_of = lambda k: next(
        s for s, its in zip(subjects, arrays, strict=True) if values[k] in its
    )
    numbers: np.ndarray | None = values
    most = max(_COUNTED, 10 * len(values))
    if values.dtype.kind == "U":
        numbers = _whole_numbers(values.tolist())
        most = most if names is None else len(names)
    if numbers is not None and numbers.min() < 0:
        least = numbers.argmin()
        raise ValueError(
            f"{place_of(least)} contains the negative label {numbers[least]}. Number the classes "
            "from 0."
        )
    if numbers is None or numbers.max() >= most:
        texts = list(map(str, (values if numbers is None else numbers).tolist()))
        if names is None:
            names = texts if numbers is None else list(map(str, np.unique(numbers)))
        position = {name: place for place, name in enumerate(names)}
        if odd := [k for k, text in enumerate(texts) if text not in position]:
            raise ValueError(
                f"{place_of(odd[0])} contains the class {texts[odd[0]]!r}, which is not in "
                "class_names. Correct the label, or add the class."
            )
        numbers = np.array([position[text] for text in texts])
    ends = np.cumsum([len(labels) for labels in arrays])[:-1]
    return np.split(numbers[places].astype(np.int32), ends), names


def all_names(labels: Sequence[np.ndarray], names: Sequence[str] | None) -> tuple[str, ...]:
    """What the classes of labels, as `to_labels` has them, are called: without names, by numbers."""
    highest = int(max(each.max() for each in labels))
    return tuple(map(str, range(highest + 1)) if names is None else names)


def _whole_numbers(texts: Sequence[str]) -> np.ndarray | None:
    """Texts as 7, or as pandas and NumPy write it, 7.0 and 7.000e+00; None if some are others."""
    form = re.compile(r"-?(0|[1-9]\d*)([.,]\d+(e[+-]\d+)?)?")
    if not all(map(form.fullmatch, texts)):
        return None
    numbers = [float(text.replace(",", ".")) for text in texts]
    return np.array(numbers, int) if all(map(float.is_integer, numbers)) else None


def _one_each(labels: np.ndarray) -> np.ndarray:
    """`[n]` integers, if the labels can be read so; others stay."""
    if labels.ndim == 2 and labels.shape[1] == 1:
        labels = labels[:, 0]
    if labels.dtype.kind not in "buif" or not np.isfinite(labels).all() or np.any(labels % 1):
        return labels
    if labels.ndim == 2 and (labels.sum(axis=1) == 1).all() and np.isin(labels, (0, 1)).all():
        return labels.argmax(axis=1)
    return labels.astype(int) if labels.ndim == 1 else labels


def composed(array: np.ndarray) -> np.ndarray:
    """Texts, or bytes in UTF-8, as texts with composed letters, as `folders` has them; others stay."""
    if array.dtype.kind not in "SU":
        return array
    texts = np.char.decode(array) if array.dtype.kind == "S" else array
    composed = [unicodedata.normalize("NFC", text) for text in texts.ravel().tolist()]
    return np.array(composed, str).reshape(array.shape)
