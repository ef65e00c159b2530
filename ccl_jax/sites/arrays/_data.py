"""A site's own arrays, and their batches."""

import itertools
from collections.abc import Iterator, Sequence
from typing import Any

import jax
import numpy as np

from ccl_jax._library import batching
from ccl_jax.data import feeds
from ccl_jax.privacy import Mechanism
from ccl_jax.sites._transport import frames
from ccl_jax.sites.driver import fingerprints

FACT_NAMES = {"examples": "the number of examples"}


def is_valid_facts(facts: Any) -> bool:
    """Whether a value from another site could be the `facts` of its `SiteData`."""
    has_fields = frames.has_fields(facts, {"agents": int, "examples": int})
    return has_fields and 0 < facts["examples"] < 2**31


class SiteData:
    """The checked arguments of `train_at_site` that describe the data.

    Attributes:
      targets: The targets of all examples.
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
        if not isinstance(data, tuple | list) or len(data) != 2:
            raise ValueError(
                f"data is a {type(data).__name__} that is not a pair. Pass (inputs, targets), each an "
                "array or a pytree of arrays [examples, ...]. Iterators are not supported, because a "
                "site must repeat its batches after a failure; np.memmap handles large data."
            )
        self._inputs, self.targets, self._size = batching.as_arrays(*data)
        self._check_arrays()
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

    def digest(self) -> str:
        """Returns the SHA-256 of all arrays."""
        groups = None if self._groups is None else np.unique(self._groups, return_inverse=True)[1]
        return fingerprints.digest(
            jax.tree.leaves((self._inputs, self.targets, self._weights, groups))
        )

    def batches(self, sizes: Sequence[int], site: int, start: int) -> Iterator[Any]:
        """Yields this site's rows of `ccl_jax.batches` from the step `start` on, `[1, batch, ...]`."""
        if self._privacy is not None:
            yield from batching.private_batches(
                self._inputs,
                self.targets,
                [np.arange(self._size)],
                self._privacy,
                groups=self._groups,
            )
            return
        done, position = divmod(start, -(-max(sizes) // self._batch_size))
        for epoch in itertools.count(done + 1):
            rows, masks = feeds.order_of_agent(sizes, site, self._batch_size, epoch, self._seed)
            for step in range(position, len(rows)):
                yield batching.select(
                    self._inputs, self.targets, rows[None, step], masks[None, step], self._weights
                )
            position = 0

    def _check_arrays(self) -> None:
        if self._size == 0:
            raise ValueError("data has no examples. Every site needs at least one.")
        for path, leaf in jax.tree.leaves_with_path((self._inputs, self.targets)):
            if leaf.dtype.kind in "OSUMm" or leaf.dtype.names:
                raise ValueError(
                    f"data{jax.tree_util.keystr(path)} has dtype {leaf.dtype}. Convert it to numbers, "
                    "in the same way at all sites."
                )
