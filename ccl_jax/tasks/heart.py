"""Heart disease at four hospitals, as in FLamby (Ogier du Terrail et al., arXiv:2210.04620).

The data are UCI's Heart Disease, by Janosi, Steinbrunn, Pfisterer and Detrano (CC BY 4.0). A logistic
regression predicts the disease from 13 inputs. The task "heart" standardises them with the statistics of
all training rows, and "heart-flamby" with those of each hospital, as FLamby does.
"""

from pathlib import Path

import jax
import numpy as np
import optax
from flax import linen as nn

from ccl_jax import tasks
from ccl_jax.data.fetch import Download, File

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


def read_hospital(folder: Path, hospital: str) -> tuple[Rows, Rows]:
    """Returns the unscaled inputs and the labels of a hospital's training rows and test rows."""
    from sklearn.model_selection import train_test_split  # Importing it takes a second.

    lines = (folder / f"processed.{hospital}.data").read_text().splitlines()
    # Most hospitals did not record the columns 10 to 12. Other missing values remove their row.
    table = np.delete(np.genfromtxt(lines, delimiter=","), [10, 11, 12], axis=1)
    table = table[~np.isnan(table).any(axis=1)]
    chest_pain, resting_ecg = table[:, [2]] == [2, 3, 4], table[:, [6]] == [1, 2]
    inputs = np.hstack([np.delete(table, [2, 6, 10], axis=1), chest_pain, resting_ecg])
    labels = (table[:, 10] > 0).astype(np.int32)
    # Switzerland has only one healthy patient, so its split cannot be stratified.
    train, test = train_test_split(
        np.arange(len(labels)),
        train_size=0.66,
        test_size=1 - 0.66,
        random_state=43,
        stratify=labels if np.bincount(labels).min() > 2 else None,
    )
    return (inputs[train], labels[train]), (inputs[test], labels[test])


def read(folder: Path, has_shared_scaling: bool) -> tasks.TaskData:
    """Returns the standardised rows of all hospitals."""
    train, test = zip(*(read_hospital(folder, hospital) for hospital in HOSPITALS), strict=True)
    pooled = np.concatenate([inputs for inputs, _ in train])
    references = [pooled if has_shared_scaling else inputs for inputs, _ in train]

    def join(split: tuple[Rows, ...]) -> Rows:
        scaled = [
            (inputs - reference.mean(axis=0)) / (reference.std(axis=0, ddof=1) + 1e-9)
            for (inputs, _), reference in zip(split, references, strict=True)
        ]
        return np.concatenate(scaled), np.concatenate([labels for _, labels in split])

    def clients(split: tuple[Rows, ...]) -> np.ndarray:
        return np.repeat(HOSPITALS, [len(labels) for _, labels in split])

    return tasks.TaskData(join(train), join(test), clients(train), clients(test))


def logistic_loss(logits: jax.Array, labels: jax.Array) -> tuple[jax.Array, dict[str, jax.Array]]:
    """Returns the loss and the accuracy of each row, given logits `[batch, 1]`."""
    losses = optax.sigmoid_binary_cross_entropy(logits[:, 0], labels.astype(logits.dtype))
    return losses, {"accuracy": (logits[:, 0] > 0) == (labels == 1)}


# This is the default initialization of PyTorch, which FLamby uses.
MODEL = nn.Dense(1, kernel_init=nn.initializers.variance_scaling(1 / 3, "fan_in", "uniform"))


@tasks.register(
    "heart",
    model=MODEL,
    loss_fn=logistic_loss,
    metrics=["accuracy"],
    num_classes=2,
    download=DOWNLOAD,
)
def with_shared_scaling(data_dir: Path) -> tasks.TaskData:
    """Standardises all hospitals alike, which keeps the differences between their patients."""
    return read(data_dir, has_shared_scaling=True)


@tasks.register(
    "heart-flamby",
    model=MODEL,
    loss_fn=logistic_loss,
    metrics=["accuracy"],
    num_classes=2,
    download=DOWNLOAD,
)
def with_own_scaling(data_dir: Path) -> tasks.TaskData:
    """Standardises each hospital with its own training rows."""
    return read(data_dir, has_shared_scaling=False)
