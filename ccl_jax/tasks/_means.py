"""The arithmetic of a task's `mean_over_sites`, whose bounds limit the influence of each example."""

from typing import Any, NamedTuple, Self

import numpy as np

from ccl_jax.data.examples import Examples
from ccl_jax.privacy import statistics

_FIX = (
    "Pass numbers [examples, ...], finite bounds low < high that broadcast to one example, and any "
    "groups as [examples]."
)


class Bounded(NamedTuple):
    """The values of one call.

    Attributes:
      middle: The middle of the bounds, in the shape of one example.
      radius: Half their distance.
      sums: `[2, ...]`, the counts and the sums of the values, which are mapped to [-1, 1].
      notes: A remark for the user if values were clipped.
      units: The number of groups, or else of rows. The noise protects each one separately.
      has_groups: Whether the call has named the groups.
    """

    middle: np.ndarray
    radius: np.ndarray
    sums: np.ndarray
    notes: list[str]
    units: int
    has_groups: bool

    @classmethod
    def of(cls, values: Any, low: Any, high: Any, groups: Any) -> Self:
        """Checks the arguments of the call, and sums the values."""
        try:
            values = np.asarray(values, float)
            low, high = (
                np.broadcast_to(np.asarray(x, float), values.shape[1:]) for x in (low, high)
            )
        except (TypeError, ValueError) as error:
            raise ValueError(
                f"mean_over_sites cannot use its arguments ({error}). {_FIX}"
            ) from None
        is_bounded = np.isfinite([low, high]).all() and (low < high).all()
        fits_groups = groups is None or np.shape(groups) == values.shape[:1]
        if not (values.ndim and values.size and is_bounded and fits_groups):
            raise ValueError(f"mean_over_sites cannot use its arguments. {_FIX}")
        middle, radius = (low + high) / 2, (high - low) / 2
        scores = np.clip((values - middle) / radius, -1, 1).reshape(len(values), -1)
        sums = statistics.counts_and_sums(scores, groups).reshape(2, *middle.shape)
        clipped = ((values < low) | (values > high)).sum()
        notes = [f"mean_over_sites clips {clipped:,} of {values.size:,} values to their bounds."]
        units = len(values if groups is None else np.unique(groups))
        return cls(middle, radius, sums, notes if clipped else [], units, groups is not None)

    def check_protects(self, task: str, train: Examples) -> None:
        """Raises ValueError if an example or group of the task must have several units."""
        if train.groups is not None and not self.has_groups:
            raise ValueError(
                f"The task {task} has train_groups, which its means must also protect. Pass the group "
                "of each value to mean_over_sites as groups."
            )
        most = train.size if train.groups is None else len(np.unique(train.groups))
        if self.units > most:
            raise ValueError(
                f"mean_over_sites got {self.units:,} {'groups' if self.has_groups else 'rows'}, but the "
                f"task {task} has only {most:,} training examples or groups to protect. Pass one row "
                "for each training example, such as the mean of its pixels, and any train_groups."
            )

    def in_units(self, sums: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        """Converts `sums`, which may have noise, to the counts and sums of the original values."""
        return sums[0], sums[0] * self.middle + sums[1] * self.radius

    def mean(self, counts: np.ndarray, sums: np.ndarray) -> np.ndarray:
        """Returns the mean within the bounds, given the total of `in_units` over the sites."""
        offsets = (sums - counts * self.middle) / np.maximum(counts, 1)
        return self.middle + np.clip(offsets, -self.radius, self.radius)
