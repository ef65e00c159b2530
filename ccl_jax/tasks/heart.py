"""Heart disease at four hospitals, as in FLamby (Ogier du Terrail et al., arXiv:2210.04620).

The data are UCI's Heart Disease, by Janosi, Steinbrunn, Pfisterer and Detrano (CC BY 4.0). A logistic
regression predicts the disease from 13 inputs. The task "heart" standardises them with the statistics of
all training rows, and "heart-flamby" with those of each hospital, as FLamby does. With differential
privacy, "heart" uses public constants instead.
"""

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import jax
import numpy as np
import optax
from flax import linen as nn

from ccl_jax.data.fetch import Download, File
from ccl_jax.tasks._definition import TaskData, register
from ccl_jax.tasks._reading import Site

OWN_SCALING = "heart-flamby"
HOSPITALS = ("cleveland", "hungarian", "switzerland", "va")

_URL = "https://archive.ics.uci.edu/ml/machine-learning-databases/heart-disease/processed.{}.data"
_SIZES_AND_CHECKSUMS = (
    (18_461, "a74b7efa387bc9d108d7d0115d831fe9b414b29ae7124f331b622b4efa0427c8"),
    (10_263, "d1ad108f785768cd3d7e82dc522e6f5a61eea93cccfb3a46ee8076f73fc3d796"),
    (4_109, "834a405ccf5b66ab4056bb77794adc8df0b7125186454c0a1d002d33c6c3b314"),
    (6_737, "e7c93d8d0d2acdadfa4c5e8de768e2191e7f618b952e29623f1f0d5949ff6b8f"),
)
DOWNLOAD = Download(
    "heart",
    tuple(File(_URL.format(x), *y) for x, y in zip(HOSPITALS, _SIZES_AND_CHECKSUMS, strict=True)),
)

Rows = tuple[np.ndarray, np.ndarray]
Sum = Callable[[Any], Any]

# A typical value and spread of each input for adult cardiac patients, from general knowledge.
_TYPICAL = {
    "age": (55, 10),
    "sex": (0.5, 0.5),
    "resting blood pressure": (130, 20),
    "cholesterol": (200, 100),
    "high blood sugar": (0.5, 0.5),
    "highest heart rate": (140, 25),
    "angina during exercise": (0.5, 0.5),
    "ST depression": (1, 1),
    **{f"chest pain of type {kind}": (0.25, 0.5) for kind in (2, 3, 4)},
    **{f"resting ECG of type {kind}": (0.25, 0.5) for kind in (1, 2)},
}


def read_hospital(folder: Path, hospital: str) -> tuple[Rows, Rows]:
    """Returns the unscaled inputs and the labels of a hospital's training rows and test rows."""
    lines = (folder / f"processed.{hospital}.data").read_text().splitlines()
    # Most hospitals did not record the columns 10 to 12. Other missing values remove their row.
    table = np.delete(np.genfromtxt(lines, delimiter=","), [10, 11, 12], axis=1)
    table = table[~np.isnan(table).any(axis=1)]
    chest_pain, resting_ecg = table[:, [2]] == [2, 3, 4], table[:, [6]] == [1, 2]
    inputs = np.hstack([np.delete(table, [2, 6, 10], axis=1), chest_pain, resting_ecg])
    labels = (table[:, 10] > 0).astype(np.int32)
    train, test = _split(labels)
    return (inputs[train], labels[train]), (inputs[test], labels[test])


def _split(labels: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Returns FLamby's training and test rows, without scikit-learn's second of import time."""
    random, counts = np.random.RandomState(43), np.bincount(labels)
    size = int(0.66 * len(labels))
    if counts.min() <= 2:  # Switzerland has one healthy patient, so its split is not stratified.
        test, train = np.split(random.permutation(len(labels)), [len(labels) - size])
        return train, test
    sizes = np.round(counts * size / len(labels)).astype(int)
    classes = [random.permutation(np.flatnonzero(labels == k)) for k in range(len(counts))]
    train, test = zip(*(np.split(x, [n]) for x, n in zip(classes, sizes, strict=True)), strict=True)
    return random.permutation(np.concatenate(train)), random.permutation(np.concatenate(test))


def _unchanged(values: Any) -> Any:
    return values


def _mean_and_deviation(inputs: np.ndarray, sum_over_sites: Sum = _unchanged) -> Rows:
    count, sums = sum_over_sites((len(inputs), inputs.sum(axis=0)))
    mean = sums / count
    squares = sum_over_sites(np.square(inputs - mean).sum(axis=0))
    return mean, np.sqrt(squares / (count - 1)) + 1e-9


def _hospitals_at(folder: Path, site: str | None) -> Sequence[str]:
    """A real site reads the file of its name, or else all files that it has."""
    if site is None:
        return HOSPITALS
    if site in HOSPITALS:
        return [site]
    return [x for x in HOSPITALS if (folder / f"processed.{x}.data").exists()] or HOSPITALS


def read(folder: Path, scaling: Callable[[np.ndarray], Rows] | None, site: str | None) -> TaskData:
    """Returns the standardised rows of all hospitals, or of those at a real site.

    `scaling` maps all training inputs to a mean and a deviation. With None, each hospital uses its own.
    """
    hospitals = _hospitals_at(folder, site)
    train, test = zip(*(read_hospital(folder, hospital) for hospital in hospitals), strict=True)
    if scaling is None:
        scalings = [_mean_and_deviation(inputs) for inputs, _ in train]
    else:
        scalings = [scaling(np.concatenate([inputs for inputs, _ in train]))] * len(hospitals)

    def join(split: tuple[Rows, ...]) -> Rows:
        scaled = [
            (inputs - mean) / deviation
            for (inputs, _), (mean, deviation) in zip(split, scalings, strict=True)
        ]
        return np.concatenate(scaled), np.concatenate([labels for _, labels in split])

    def clients(split: tuple[Rows, ...]) -> np.ndarray:
        return np.repeat(hospitals, [len(labels) for _, labels in split])

    return TaskData(join(train), join(test), clients(train), clients(test))


def logistic_loss(logits: jax.Array, labels: jax.Array) -> tuple[jax.Array, dict[str, jax.Array]]:
    """Returns the loss and the accuracy of each row, given logits `[batch, 1]`."""
    losses = optax.sigmoid_binary_cross_entropy(logits[:, 0], labels.astype(logits.dtype))
    return losses, {"accuracy": (logits[:, 0] > 0) == (labels == 1)}


# This is the default initialization of PyTorch, which FLamby uses.
MODEL = nn.Dense(1, kernel_init=nn.initializers.variance_scaling(1 / 3, "fan_in", "uniform"))


@register(
    "heart",
    model=MODEL,
    loss_fn=logistic_loss,
    metrics=["accuracy"],
    num_classes=2,
    download=DOWNLOAD,
)
def with_shared_scaling(
    data_dir: Path,
    sum_over_sites: Sum = _unchanged,
    place: Site = Site(),  # noqa: B008
    dp_epsilon: float | None = None,
) -> TaskData:
    """Standardises all hospitals alike, which keeps the differences between their patients."""

    def scaling(inputs: np.ndarray) -> Rows:
        if dp_epsilon is None or place.has_sums:
            return _mean_and_deviation(inputs, sum_over_sites)
        mean, deviation = np.transpose(list(_TYPICAL.values()))
        return mean, deviation

    return read(data_dir, scaling, place.name)


@register(
    OWN_SCALING,
    model=MODEL,
    loss_fn=logistic_loss,
    metrics=["accuracy"],
    num_classes=2,
    download=DOWNLOAD,
)
def with_own_scaling(data_dir: Path, site: str | None = None) -> TaskData:
    """Standardises each hospital with its own training rows."""
    return read(data_dir, None, site)
