"""Reduces a model after each step without copying it to the host.

On one CPU device, NumPy reads the memory of an array directly. Everywhere else, the devices reduce it.
"""

from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

# The rows that `fold` adds up fit into a processor's first-level cache.
_ROW_BYTES = 1 << 14

# The sum of this many 16-bit numbers fits into 32 bits.
_MAX_ROWS = 1 << 16


def all_finite(arrays: Sequence[Any]) -> bool:
    """Whether all values are finite."""
    if _are_on_host(arrays):
        return all(np.isfinite(np.asarray(x)).all() for x in arrays)
    return bool(_all_finite_on_devices(arrays))


def fold(arrays: Sequence[Any]) -> list[np.ndarray]:
    """Cuts each array into rows of 64-bit words; returns the sum of the rows, and the remaining bytes.

    The result does not depend on the devices that hold the arrays.
    """
    folded = []
    if _are_on_host(arrays):
        for array in arrays:
            data = np.asarray(array).ravel().view(np.uint8)
            whole = len(data) - len(data) % _ROW_BYTES
            if whole:
                folded.append(data[:whole].reshape(-1, _ROW_BYTES).view(np.uint64).sum(axis=0))
            folded.append(data[whole:])
        return folded
    for partial_sums, rest in jax.device_get(_fold_on_devices(arrays)):
        if partial_sums:
            low, high = np.array(partial_sums, np.uint64).sum(axis=0)
            words = low + (high << np.uint64(16))
            folded.append(words[0::2] + (words[1::2] << np.uint64(32)))
        folded.append(rest.view(np.uint8))
    return folded


def _are_on_host(arrays: Sequence[Any]) -> bool:
    devices = {device for x in arrays if isinstance(x, jax.Array) for device in x.devices()}
    return len(devices) <= 1 and all(device.platform == "cpu" for device in devices)


@jax.jit
def _all_finite_on_devices(arrays: Sequence[jax.Array]) -> jax.Array:
    return jnp.stack([jnp.isfinite(x).all() for x in arrays]).all()


@jax.jit
def _fold_on_devices(arrays: Sequence[jax.Array]) -> list[tuple[list[jax.Array], jax.Array]]:
    """JAX has no 64-bit integers by default, so the halves of 32-bit words are summed separately."""
    results = []
    for array in arrays:
        words, width = array.ravel().view(jnp.uint32), _ROW_BYTES // 4
        whole = len(words) - len(words) % width
        rows = words[:whole].reshape(-1, width)
        blocks = [rows[start : start + _MAX_ROWS] for start in range(0, len(rows), _MAX_ROWS)]
        sums = [jnp.stack([(x & 0xFFFF).sum(axis=0), (x >> 16).sum(axis=0)]) for x in blocks]
        results.append((sums, words[whole:]))
    return results
