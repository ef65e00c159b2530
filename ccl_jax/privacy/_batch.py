"""The batch of a private step."""

from typing import Any, NamedTuple

PyTree = Any


class PrivateBatch(NamedTuple):
    """One batch for every agent, with the keys of the noise that protects it.

    Attributes:
      inputs: An array or a pytree with leaves `[agents, batch, ...]`.
      labels: `[agents, batch]` integer class indices.
      mask: `[agents, batch]` bool, False for padding.
      noise_key: `[agents, 4]` uint32. Anyone who knows it can remove the noise, so never store it.

    Example:
      >>> mechanism = ccl_jax.privacy.calibrate(3.0, steps=10, dataset_size=3)
      >>> x, y, shards = np.zeros((5, 2)), np.zeros(5, int), [[0, 1], [2, 3, 4]]
      >>> batch = next(ccl_jax.private_batches(x, y, shards, mechanism))
      >>> batch.inputs.shape, batch.mask.sum(axis=1).tolist(), batch.noise_key.shape
      ((2, 3, 2), [2, 3], (2, 4))
    """

    inputs: PyTree
    labels: Any
    mask: Any
    noise_key: Any
