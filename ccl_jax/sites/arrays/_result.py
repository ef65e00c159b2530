"""The result of `train_at_site`, and the file with its consensus model."""

import os
import zipfile
from pathlib import Path
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from ccl_jax import trees
from ccl_jax.sites.driver.task import PyTree
from ccl_jax.training.step import TrainState

MODEL_FILE = "model.npz"


class SiteResult(NamedTuple):
    """The result of `train_at_site`.

    Attributes:
      consensus: `(params, model_state)` of the mean of all sites' models, without an agents axis.
      state: The `TrainState` of this site, with leaves `[1, ...]`.
      summary: The content of summary.json. Its entry "complete" tells whether all sites took part in
        all steps.

    Example:
      >>> ccl_jax.SiteResult._fields
      ('consensus', 'state', 'summary')
    """

    consensus: tuple[PyTree, PyTree]
    state: TrainState
    summary: dict[str, Any]


def load_site_model(
    path: str | os.PathLike, params: PyTree, model_state: PyTree = None
) -> tuple[PyTree, PyTree]:
    """Loads the consensus model of a finished `train_at_site`, to use it or to start a new run from it.

    Args:
      path: The run directory, or a copy of its file model.npz.
      params: Parameters of the same model. Only their structure, shapes and dtypes are used.
      model_state: Its other variables, if it has any.

    Returns:
      The pair `(params, model_state)`.

    Raises:
      ValueError: If there is no such file, or if it holds another model.

    Example:
      >>> np.savez("model.npz", **{"params/w": np.ones(3, np.float32)})
      >>> params, _ = ccl_jax.load_site_model("model.npz", {"w": jnp.zeros(3)})
      >>> print(params["w"])
      [1. 1. 1.]
    """
    file = Path(path) / MODEL_FILE if Path(path).is_dir() else Path(path)
    try:
        with np.load(file) as stored:
            arrays = dict(stored)
    except (OSError, ValueError, TypeError, EOFError, zipfile.BadZipFile):
        raise ValueError(
            f"{file} is missing or is not an .npz file. Pass the workdir of a finished train_at_site, "
            f"or a copy of its {MODEL_FILE}."
        ) from None
    like = jax.eval_shape(lambda x: x, (params, {} if model_state is None else model_state))
    wanted = _by_name(*jax.eval_shape(to_plain, like))
    for name in wanted | arrays:
        found, needed = (list(x[name].shape) if name in x else "missing" for x in (arrays, wanted))
        if found != needed:
            raise ValueError(
                f"{name} is {found} in {file}, but {needed} in the given model. Pass the params and "
                "model_state of the model that was trained."
            )
    return from_plain(jax.tree.unflatten(jax.tree.structure(like), map(arrays.get, wanted)), like)


def save_model(directory: Path, params: PyTree, model_state: PyTree) -> None:
    """Writes the file that `load_site_model` reads."""
    partial = directory / f".partial.{MODEL_FILE}"
    np.savez(partial, **_by_name(*to_plain((params, model_state))))
    partial.replace(directory / MODEL_FILE)


def to_plain(tree: PyTree) -> PyTree:
    """Converts random keys and narrow floats, which NumPy files cannot hold, without any loss."""

    def convert(x: jax.Array) -> jax.Array:
        if jnp.issubdtype(x.dtype, jax.dtypes.prng_key):
            return jax.random.key_data(x)
        is_narrow = jnp.issubdtype(x.dtype, jnp.floating) and x.dtype.itemsize < 4
        return x.astype(jnp.float32) if is_narrow else x

    return jax.tree.map(convert, tree)


def from_plain(tree: PyTree, like: PyTree) -> PyTree:
    """The inverse of `to_plain`; `like` has the original dtypes."""

    def convert(x: jax.Array, original: Any) -> jax.Array:
        if isinstance(x, jax.Array) and x.dtype == original.dtype and not jax.typeof(x).weak_type:
            return (
                x  # This runs after every step, and jnp.asarray is slow even if it changes nothing.
            )
        if jnp.issubdtype(original.dtype, jax.dtypes.prng_key):
            return jax.random.wrap_key_data(
                x, impl=jax.random.key_impl(jnp.zeros((), original.dtype))
            )
        return jnp.asarray(x, original.dtype)

    return jax.tree.map(convert, tree, like)


def _by_name(params: PyTree, model_state: PyTree) -> dict[str, Any]:
    return {
        f"{part}/{trees.name_of(path)}": leaf
        for part, tree in (("params", params), ("model_state", model_state))
        for path, leaf in jax.tree.leaves_with_path(tree)
    }
