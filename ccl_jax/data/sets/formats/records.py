"""Records of labels and pixels, as in the files of CIFAR, binary or pickled.

A binary record is the labels, one byte each, of which the last is the class, and the pixels of an image,
one colour after another, each row by row. The Python version is a pickled dictionary with the same.
Described at https://www.cs.toronto.edu/~kriz/cifar.html.
"""

import math
import pathlib
import pickle
from collections.abc import Sequence
from typing import Any

import numpy as np


def read(
    paths: Sequence[pathlib.Path],
    shape: tuple[int, int, int],
    classes: int,
    superclasses: int | None = None,
) -> tuple[np.ndarray, np.ndarray]:
    """Reads parts of one set in order, those that end in .bin as binary ones.

    Labels must be below `classes`, and those before them, if there are any, below `superclasses`.

    Returns:
      images uint8 `[n, H, W, C]` and labels int32 `[n]`.
    """
    below = np.array([classes] if superclasses is None else [superclasses, classes])
    parts = [(_read_binary if p.suffix == ".bin" else _read_pickle)(p, shape, below) for p in paths]
    pixels, labels = (np.concatenate(part) for part in zip(*parts, strict=True))
    images = pixels.reshape(-1, shape[2], *shape[:2]).transpose(0, 2, 3, 1)
    return np.ascontiguousarray(images), labels[:, -1].astype(np.int32)


def _read_binary(
    path: pathlib.Path, shape: tuple[int, int, int], below: np.ndarray
) -> tuple[np.ndarray, np.ndarray]:
    content, record = path.read_bytes(), len(below) + math.prod(shape)
    if not content or len(content) % record:
        raise ValueError(
            f"{path} has {len(content)} bytes, which is not a positive multiple of the record size "
            f"({record} bytes). The file is truncated or from another dataset; unpack its archive "
            "again."
        )
    labels, pixels = np.split(np.frombuffer(content, np.uint8).reshape(-1, record), [len(below)], 1)
    return pixels, _checked(path, labels, below)


def _read_pickle(
    path: pathlib.Path, shape: tuple[int, int, int], below: np.ndarray
) -> tuple[np.ndarray, np.ndarray]:
    kinds = ("labels",) if len(below) == 1 else ("coarse_labels", "fine_labels")
    try:
        with path.open("rb") as file:
            found = _Arrays(file, encoding="bytes").load()
        # Python 2 wrote bytes.
        pixels, *labels = (found[k if k in found else k.encode()] for k in ("data", *kinds))
        if pixels.dtype != np.uint8 or pixels.shape != (len(labels[0]), math.prod(shape)):
            raise ValueError(f"data is {pixels.dtype} {pixels.shape} for {len(labels[0])} labels")
    except Exception as error:  # A damaged pickle can make the reader raise anything.
        why = " ".join(f"{type(error).__name__}: {error}".split())
        raise ValueError(
            f"{path} is not a pickle of images and labels ({why}). The file is truncated or from "
            "another dataset; unpack its archive again."
        ) from error
    return pixels, _checked(path, np.stack(labels, 1), below)


def _checked(path: pathlib.Path, labels: np.ndarray, below: np.ndarray) -> np.ndarray:
    wrong = np.argwhere((labels < 0) | (labels >= below))
    if len(wrong):
        row, place = wrong[0]
        raise ValueError(
            f"{path} has label {labels[row, place]} in record {row}, expected 0 to "
            f"{below[place] - 1}. The file is corrupt or from another dataset; unpack its archive "
            "again."
        )
    return labels


class _Arrays(pickle.Unpickler):
    """Makes arrays, texts and numbers only; `pickle.load` runs whatever function a file names."""

    def find_class(self, module: str, name: str) -> Any:
        if (module.replace("._core", ".core"), name) not in _FUNCTIONS:
            raise pickle.UnpicklingError(f"it refers to {module}.{name}, which is not allowed")
        return super().find_class(module, name)


_FUNCTIONS = {
    *(("numpy", "dtype"), ("numpy", "ndarray"), ("numpy.core.multiarray", "scalar")),
    *(("numpy.core.multiarray", "_reconstruct"), ("numpy.core.numeric", "_frombuffer")),
    ("_codecs", "encode"),  # How Python 3 writes bytes for Python 2.
}
