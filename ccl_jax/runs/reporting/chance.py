"""The rule for diverged runs, which all tables, intervals and figures follow.

From the step at which it diverges, a run has chance accuracy: 1 divided by the number of classes.
Omitting the run would favour unstable methods. Other metrics, such as losses and costs, have no chance
level, so their summaries omit diverged runs.

Every metric of a task has such a level: the one that it declares, or else the value of the untrained
model. A loss can end far worse than that, so tables also apply `over_seeds.at_most_worst`.
Functions that take the number of `classes` also accept these levels, as `read` returns them.
"""

import contextlib
from collections.abc import Mapping, Sequence

from ccl_jax.runs.storage import task_file
from ccl_jax.runs.storage.directory import RunDirectory

Chance = int | Mapping[str, float] | None
"""The number of classes of a run on images, or the level of each recorded key of a task."""

RULE = "Diverged runs count as chance accuracy; other metrics and costs omit them."
TASK_RULE = "Diverged runs count as chance or as the worst finished run, whichever is worse."

ACCURACIES = (
    "consensus_accuracy",
    "local_accuracy_mean",
    "local_accuracy_min",
    "local_accuracy_max",
    "local_accuracy_last5",
    "local_accuracy_after_gossip",
    "local_accuracy_own_distribution",
    "local_accuracy_mean_before_merge",
    "local_balanced_accuracy_mean",
    "train_accuracy",
)
"""The metrics that have a chance level."""

# For records without the number of classes, because a report must not require the data.
_CLASSES_BY_DATASET = {
    **dict.fromkeys(["digits", "mnist", "mnist1800", "fmnist", "cifar10", "imagenette"], 10),
    **dict.fromkeys(["elpv", "elpv-random"], 2),
    "cifar100": 100,
    "imagenet": 1000,
}


def accuracy(classes: int | None) -> float:
    """Returns the accuracy of a diverged run, which is 0 if the number of classes is unknown."""
    return 1 / classes if classes else 0.0


def rule(task: str | None) -> str:
    """Returns the sentence that explains how the diverged runs of a task, or on images, count."""
    return RULE if task is None else TASK_RULE


def summary(classes: Chance) -> dict[str, float]:
    """Returns the final metrics of a diverged run."""
    if isinstance(classes, Mapping):
        return dict(classes)
    return dict.fromkeys(ACCURACIES, accuracy(classes))


def infer_classes(dataset: str, counts: Sequence[Sequence[int]] | None) -> int | None:
    """Infers the number of classes from `[agents, classes]` sample counts or the dataset's name."""
    return len(counts[0]) if counts else _CLASSES_BY_DATASET.get(dataset)


def read(directory: RunDirectory, dataset: str) -> Chance:
    """Returns the levels of a stored run of a task, or the number of classes of any other run."""
    if (stored := task_file.read(directory)) is not None:
        return stored.chance
    counts = None
    with contextlib.suppress(OSError, ValueError, KeyError):
        return len(directory.read_json("dataset.json")["class_names"])
    with contextlib.suppress(OSError, ValueError, KeyError):
        counts = directory.read_json("partition.json")["samples_by_agent_and_class"]
    return infer_classes(dataset, counts)
