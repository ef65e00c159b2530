"""Weights of the classes in the cross-entropy, for datasets with rare classes."""

import math
from collections.abc import Sequence

import numpy as np

BALANCED = "balanced"


def class_weights(
    setting: str | None, class_names: Sequence[str], class_counts: np.ndarray
) -> tuple[float, ...]:
    """Returns the weight of each class, or () if classes are not weighted.

    Args:
      setting: None, "balanced", or a list such as "defective:3,cracked:2". Balanced weights are
        inversely proportional to the class frequencies and have mean 1 over the training images,
        so the learning rate keeps its meaning. In a list, other classes have weight 1.
      class_names: The name of each class.
      class_counts: `[classes]` numbers of training images, summed over all agents.

    Raises:
      ValueError: The list names an unknown class, or a weight is not a positive number.
    """
    if setting is None:
        return ()
    if setting == BALANCED:
        present = np.count_nonzero(class_counts)
        balanced = class_counts.sum() / (present * np.maximum(class_counts, 1))
        return tuple(balanced.tolist())
    weights = dict.fromkeys(class_names, 1.0)
    for entry in setting.split(","):
        name, weight = _parse_entry(entry)
        if name not in weights:
            raise ValueError(
                f"--class_weights names the unknown class {name!r}. Use one of: "
                f"{', '.join(class_names)}."
            )
        weights[name] = weight
    return tuple(weights[name] for name in class_names)


def _parse_entry(entry: str) -> tuple[str, float]:
    name, _, text = entry.rpartition(":")
    try:
        weight = float(text)
    except ValueError:
        weight = math.nan
    if not name or not 0 < weight < math.inf:
        raise ValueError(
            f"--class_weights contains the invalid entry {entry!r}. Pass {BALANCED}, or CLASS:WEIGHT "
            "with a positive weight, for example defective:3."
        )
    return name.strip(), weight
