"""A site's own examples, and their batches."""

import hashlib
import itertools
from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np

from ccl_jax._library import batching
from ccl_jax.data import feeds
from ccl_jax.privacy import Mechanism
from ccl_jax.sites._transport import frames
from ccl_jax.sites.arrays import _examples
from ccl_jax.sites.driver import fingerprints

FACT_NAMES = {"examples": "the number of examples"}


def is_valid_facts(facts: Any) -> bool:
    """Whether a value from another site could be the `facts` of its `SiteData`."""
    has_fields = frames.has_fields(facts, {"agents": int, "examples": int})
    return has_fields and 0 < facts["examples"] < 2**31


class SiteData:
    """The checked arguments of `train_at_site` that describe the data.

    Attributes:
      digest: The SHA-256 of all examples, weights and groups.
      largest_label: The largest integer among the targets.
      facts: Everything that the other sites learn about the data.
      example: A batch with the shapes and dtypes of all batches.
    """

    def __init__(
        self,
        data: Any,
        weights: Any,
        groups: Any,
        batch_size: int,
        seed: int,
        privacy: Mechanism | None,
    ) -> None:
        self._examples = _examples.of("data", data)
        self._size = self._examples.size
        if privacy is not None and weights is not None:
            raise ValueError(
                "weights cannot be combined with privacy, which clips the gradient of each example. "
                "Pass the weights in the targets, and apply them in loss_fn."
            )
        if privacy is None and groups is not None:
            raise ValueError(
                "groups has no effect without privacy. Remove it, or make the step private."
            )
        self._weights = None if weights is None else batching.as_weights(weights, self._size)
        self._groups, self._batch_size, self._seed, self._privacy = (
            groups,
            batch_size,
            seed,
            privacy,
        )
        # The size of a private dataset is secret, and its batches do not depend on other sites.
        self.facts = {"agents": 1, "examples": int(privacy.dataset_size) if privacy else self._size}
        self.example = next(self.batches([self._size], site=0, start=0))
        checksum = hashlib.sha256()
        self.largest_label = self._examples.scan(checksum)
        numbered_groups = None if groups is None else np.unique(groups, return_inverse=True)[1]
        for array in (self._weights, numbered_groups):
            if array is not None:
                fingerprints.update(checksum, array)
        self.digest = checksum.hexdigest()

    def batches(self, sizes: Sequence[int], site: int, start: int) -> Iterator[Any]:
        """Yields this site's rows of `ccl_jax.batches` from the step `start` on, `[1, batch, ...]`."""
        if self._privacy is not None:
            numbers = np.arange(self._size)
            for batch in batching.private_batches(
                numbers, numbers, [numbers], self._privacy, groups=self._groups
            ):
                inputs, targets = self._examples.take(batch.inputs)
                yield batch._replace(inputs=inputs, labels=targets)
            return
        done, position = divmod(start, -(-max(sizes) // self._batch_size))
        for epoch in itertools.count(done + 1):
            rows, masks = feeds.order_of_agent(sizes, site, self._batch_size, epoch, self._seed)
            for step in range(position, len(rows)):
                yield _batch(self._examples, rows[None, step], masks[None, step], self._weights)
            position = 0


class HeldOutData:
    """The checked argument `validation`. `SiteData` documents the attributes."""

    def __init__(self, data: Any) -> None:
        weights = None
        if isinstance(data, tuple | list) and len(data) == 3:
            data, weights = data[:2], data[2]
        self._examples = _examples.of("validation", data)
        self._weights = (
            None if weights is None else batching.as_weights(weights, self._examples.size)
        )
        checksum = hashlib.sha256()
        self.largest_label = self._examples.scan(checksum)
        if self._weights is not None:
            fingerprints.update(checksum, self._weights)
        self.digest = checksum.hexdigest()

    def batches(self, batch_size: int) -> Iterator[batching.Batch]:
        """Yields every example once, in padded batches `[1, batch, ...]`."""
        size = self._examples.size
        for start in range(0, size, batch_size):
            rows = np.arange(start, start + batch_size)[None]
            yield _batch(self._examples, rows % size, rows < size, self._weights)


def _batch(
    examples: _examples.Examples, rows: np.ndarray, mask: np.ndarray, weights: np.ndarray | None
) -> batching.Batch:
    return batching.Batch(*examples.take(rows), batching.select((), (), rows, mask, weights).mask)
