"""The notes and the figure that a run on images adds to its results."""

import functools
import itertools
from collections.abc import Sequence
from typing import Any

import jax
import numpy as np

from ccl_jax import models, plots
from ccl_jax.devices import hosts
from ccl_jax.runs.adapters.images.predictor import ImagePredictor
from ccl_jax.runs.preparation import Run
from ccl_jax.runs.reporting import drawing
from ccl_jax.runs.results import draw
from ccl_jax.training.progress import Row

# Images in the picture of features: so few that each can be told from the others.
IMAGES_A_CLASS, MOST_CLASSES = 15, 8


def report(run: Run, rows: Sequence[Row], variables: dict[str, Any]) -> None:
    """Warns about models that have fallen to guessing, and draws the features of two neighbours."""
    config = run.config
    if epoch := guessing_since(rows, run.dataset.test_labels):
        hosts.note(
            f"note: {config.label}, seed {config.seed}: since epoch {epoch} every agent's model has "
            "been at chance level; try a lower --lr"
        )
    if config.lambda_m or config.lambda_d or config.measure_heterogeneity:
        draw(run, "features.png", lambda: _plot_of_features(run, variables))


def guessing_since(rows: Sequence[Row], labels: np.ndarray) -> int | None:
    """The epoch since which every agent's model has guessed; None unless they had learned before.

    At high learning rates a network can fall to one answer for all images, and then stays there. The
    best guess is the most frequent one of the `[n]` labels of test images.
    """
    guess = np.bincount(labels).max() / len(labels)
    known = [row for row in rows if row.get("local_accuracy_max") is not None]
    last = list(itertools.takewhile(lambda x: x["local_accuracy_max"] < guess + 0.01, known[::-1]))
    learned = any(row["local_accuracy_mean"] > guess + 0.1 for row in known)
    return last[-1]["epoch"] if len(last) > 1 and learned else None


def _plot_of_features(run: Run, variables: dict[str, Any]) -> drawing.Plot | None:
    """Plots two neighbours' features of the same test images; None if nobody has a neighbour."""
    pairs = run.network.topology.sparse.incoming.pairs
    if not len(pairs):
        return None
    pair = pairs[0].tolist()
    labels = run.dataset.test_labels
    chosen = np.concatenate(
        [np.flatnonzero(labels == k)[:IMAGES_A_CLASS] for k in np.unique(labels)[:MOST_CLASSES]]
    )
    images, predictor = run.problem.test.take(chosen)[0], run.problem.predictor
    assert isinstance(predictor, ImagePredictor)
    # For so few images, our own kernels would take longer to compile than they save.
    with models.plain_layers():
        features = [
            predictor.apply(jax.tree.map(lambda x, k=k: x[k], variables), images)[0] for k in pair
        ]
    return functools.partial(
        plots.features,
        (f"agent {pair[0]}", f"agent {pair[1]}"),
        np.stack(features),
        labels[chosen],
        run.dataset.class_names,
        title=f"{run.config.label}: features of two neighbours on the same test images",
    )
