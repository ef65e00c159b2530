"""Short descriptions of arrays and computations, by which sites show that they train the same model.

A fingerprint has a checksum of everything discrete, such as shapes, operations and integers. Processors
round differently, so floating-point values enter only a few random projections, which are compared with
a tolerance.
"""

import contextlib
import functools
import hashlib
import importlib.metadata
import math
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from ccl_jax import lowering, models, trees
from ccl_jax._core import jaxprs
from ccl_jax.graphs import SparseRounds
from ccl_jax.sites._transport import comparison, labels
from ccl_jax.sites.driver import reductions
from ccl_jax.training.state import TrainState
from ccl_jax.version import __version__

PyTree = Any
Fingerprint = dict[str, Any]

_PROJECTIONS = 3
_CHUNK_VALUES = 1 << 20


# The fingerprints of all sites must fit into one frame, so a large model's parameters share them.
_MAX_NAMED_PARAMETERS = 32


@functools.cache
def versions() -> dict[str, str]:
    """Returns the versions of the packages that define the computation.

    They are read once, because a process keeps running its code when the files are updated.
    """
    package = Path(__file__).parents[2]
    code = b"".join(file.read_bytes() for file in sorted(package.rglob("*.py")))
    return {
        "code": f"ccl_jax {__version__} ({hashlib.sha256(code).hexdigest()[:8]})",
        "JAX": jax.__version__,
        "Flax": importlib.metadata.version("flax"),
        "Optax": importlib.metadata.version("optax"),
    }


def digest(arrays: Iterable[Any]) -> str:
    """Returns the SHA-256 of the exact values of arrays, which may be larger than the memory."""
    result = hashlib.sha256()
    for array in arrays:
        update(result, array)
    return result.hexdigest()


def update(checksum: "hashlib._Hash", array: Any) -> None:
    """Adds the exact values of an array to a checksum."""
    for chunk in _chunks(np.asarray(array)):
        checksum.update(chunk.view(np.uint8).data)


def quick_digest(arrays: Iterable[Any]) -> str:
    """Like `digest` and several times as fast, but two differences in a large array can cancel."""
    return digest(reductions.fold(list(arrays)))


def of_state(state: TrainState) -> dict[str, Fingerprint]:
    """Returns fingerprints of an initial state, by the keys under which they are stored."""
    paths, leaves = zip(*jax.tree.leaves_with_path(state.params), strict=True)
    names = [trees.name_of(path) or "array" for path in paths]
    named = {"parameter_names": of_values([names, [x.shape for x in leaves]])}
    size = math.ceil(len(leaves) / _MAX_NAMED_PARAMETERS)
    for start in range(0, len(leaves), size):
        first, *others = names[start : start + size]
        key = labels.INITIAL_PARAMETERS + "..".join([first, *others[-1:]])
        named[key] = of_values(leaves[start : start + size])
    return named | {
        "initial_model_state": of_values(jax.tree.leaves(state.model_state)),
        "random_key": of_values([state.key]),
        # `optax.inject_hyperparams` keeps the hyperparameters here.
        "initial_optimizer_state": of_values(jax.tree.leaves(state.algorithm)),
    }


def of_function(function: Callable[..., Any], *arguments: PyTree) -> Fingerprint:
    """Returns a fingerprint of the operations and constants of a function, on any kind of device."""
    return with_shapes(function, *arguments)[0]


def with_shapes(function: Callable[..., Any], *arguments: PyTree) -> tuple[Fingerprint, PyTree]:
    """Returns `of_function`, and the shapes of the function's results."""
    # JAX traces its own functions again in each new context, so none is entered without need.
    is_cpu = lowering.platform() == "cpu"
    as_on_cpu = contextlib.nullcontext() if is_cpu else lowering.compiled_for("cpu")
    with as_on_cpu, models.plain_layers():
        # The wrapper prevents the use of a cached trace, whose constants may have changed since.
        trace = jax.make_jaxpr(lambda *args: function(*args), return_shape=True)
        program, shapes = trace(*arguments)
    return of_values(jaxprs.contents(program)), shapes


def of_values(values: Iterable[Any]) -> Fingerprint:
    """Returns a fingerprint of arrays and other values."""
    checksum, measures = hashlib.sha256(), []
    for value in values:
        if hasattr(value, "dtype"):
            value, of_array = _split(value)
            measures += of_array
        checksum.update(f"{value};".encode())
    # The errors of many values add up, but a change of one value must stay visible.
    weights = _weights(_random(), _PROJECTIONS, len(measures))
    return comparison.fingerprint(checksum.hexdigest()[:16], (weights @ measures).tolist())


def _split(value: Any) -> tuple[str, list[float]]:
    """Returns the discrete part of an array, and numbers whose change is the array's relative change."""
    if isinstance(value, SparseRounds):
        return _split_array(value)
    if jnp.issubdtype(value.dtype, jax.dtypes.prng_key):
        value = jax.random.key_data(value)
    array = np.asarray(value)
    if array.ndim:
        return _split_array(array)
    return _split_scalar(array.tobytes(), array.dtype)


@functools.lru_cache(maxsize=1024)
def _split_scalar(data: bytes, dtype: np.dtype) -> tuple[str, list[float]]:
    """A traced step has thousands of literals, but few different ones."""
    return _split_array(np.frombuffer(data, dtype).reshape(()))


def _split_array(array: np.ndarray | SparseRounds) -> tuple[str, list[float]]:
    form = f"{array.dtype}{array.shape}"
    if not jnp.issubdtype(array.dtype, jnp.inexact):
        return form + digest([array]), []
    # A rounding error can flip the last bit of a 16-bit value.
    scale = 1.0 if array.dtype.itemsize > 2 else 0.01
    random, norm, projection, non_finite = _random(), 0.0, 0.0, 0
    for chunk in _chunks(array):
        chunk = chunk.view(chunk.real.dtype).astype(np.float64)  # Complex values become pairs.
        is_finite = np.isfinite(chunk)
        non_finite += int((~is_finite).sum())
        chunk = np.where(is_finite, chunk, 0).clip(-1e100, 1e100)
        norm = math.hypot(norm, np.sqrt(np.square(chunk).sum()))
        projection += float((_weights(random, len(chunk)) * chunk).sum())
    measures = [scale * math.log(norm), scale * projection / norm] if norm else []
    return f"{form} {non_finite} {norm > 0}", measures


def _random() -> np.random.Generator:
    return np.random.Generator(np.random.PCG64(0))


def _weights(random: np.random.Generator, *shape: int) -> np.ndarray:
    """Returns weights with random signs. None is near zero, which would hide a value."""
    values = random.uniform(-0.5, 0.5, shape)
    return values + np.copysign(0.5, values)


def _chunks(array: np.ndarray | SparseRounds) -> Iterator[np.ndarray]:
    """Yields all values in row-major order, as flat contiguous arrays."""
    if isinstance(array, SparseRounds):
        for matrix in array:
            yield from _chunks(matrix)
        return
    array = array.reshape(-1) if array.flags.c_contiguous else array
    rows = max(1, _CHUNK_VALUES // max(1, math.prod(array.shape[1:])))
    for start in range(0, len(array), rows):
        yield array[start : start + rows].ravel()
