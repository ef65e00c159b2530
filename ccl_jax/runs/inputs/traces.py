"""Checksums of what exists only as a Python object: a function, or the weights that it closes over.

Such an object cannot be stored, so its parts are the operations and constants that JAX traces.
"""

import hashlib
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from ccl_jax import lowering, models
from ccl_jax._core import constants, jaxprs

PyTree = Any


def of_function(function: Callable[..., Any], *arguments: PyTree) -> str:
    """Returns a checksum of a function's operations and constants, and of its arguments' shapes."""
    shapes = jax.eval_shape(lambda: arguments)
    checksum = hashlib.sha256()
    for part in jaxprs.contents(_trace(function, *shapes)):
        is_key = isinstance(part, jax.Array) and jnp.issubdtype(part.dtype, jax.dtypes.prng_key)
        checksum.update(np.asarray(jax.random.key_data(part) if is_key else part).tobytes())
    checksum.update(str([x.shape for x in jax.tree.leaves(shapes)]).encode())
    return checksum.hexdigest()[:12]


def of_weights(function: Callable[..., Any], *arguments: PyTree) -> tuple[str, list[list[float]]]:
    """Returns the checksum of the large arrays that a function closes over, and their projections.

    Arrays that a task computes, such as random features, round differently on another machine. Their
    projections change about as much as they do, so these can be compared with a tolerance.
    """
    found = constants.of(_trace(function, *arguments))
    arrays = [x for x in found if np.ndim(x) and jnp.issubdtype(x.dtype, jnp.number)]
    if not any(map(constants.is_large, arrays)):
        return "", []
    checksum, projections = hashlib.sha256(), []
    # Small integer arrays are usually indices, which other versions of JAX may trace differently.
    for x in (x for x in arrays if constants.is_large(x) or jnp.issubdtype(x.dtype, jnp.floating)):
        checksum.update(np.ascontiguousarray(x).view(np.uint8).data)
        projections.append(_project(np.asarray(x)))
    return checksum.hexdigest(), projections


def _trace(function: Callable[..., Any], *arguments: PyTree) -> jaxprs.Program:
    """Returns the same program on every kind of device."""
    with lowering.compiled_for("cpu"), models.plain_layers(), jax.numpy_dtype_promotion("standard"):
        # The wrapper prevents the use of a cached trace, whose constants may have changed since.
        return jax.make_jaxpr(lambda *given: function(*given))(*arguments)


def _project(x: np.ndarray) -> list[float]:
    """Returns two numbers whose change is about the relative change of an array."""
    matrix = x.real.reshape(len(x), -1).astype(np.float32, copy=False)
    rng = np.random.RandomState(0)
    left, right = (rng.normal(size=size).astype(np.float32) for size in matrix.shape)
    with np.errstate(all="ignore"):  # An attention mask may be infinite.
        norm = np.sqrt(np.einsum("ij,ij->i", matrix, matrix).sum(dtype=np.float64))
        numbers = [np.log(norm), left.astype(np.float64) @ (matrix @ right) / norm]
    return np.nan_to_num(numbers, posinf=0, neginf=0).tolist()
