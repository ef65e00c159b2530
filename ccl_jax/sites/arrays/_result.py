"""The result of `train_at_site`, and the files with its consensus model and its best model."""

import json
import os
import zipfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from ccl_jax import trees
from ccl_jax.runs.storage.directory import replacing
from ccl_jax.sites.driver import fingerprints
from ccl_jax.training.state import TrainState
from ccl_jax.trees import from_plain, to_plain

PyTree = Any

MODEL_FILE, BEST_FILE = "model.npz", "best.npz"

# The entries of these files that hold JSON: the checksums of omitted parameters, and a validation.
_OMITTED, _VALIDATION = "omitted", "validation"


class StopTraining(Exception):
    """Raise it from `on_step` at any one site to end the run early at all sites.

    The sites end together, as soon as all of them can know of the request: with exact averages after the
    next exchange, and with gossip a few exchanges later. `train_at_site` then returns as usual.

    Args:
      reason: A text for this site's log. It is not sent to the other sites.

    Example:
      >>> def on_step(state, metrics):
      ...     if metrics.loss[0] < 0.01:
      ...         raise ccl_jax.StopTraining
    """

    def __init__(self, reason: str = "") -> None:
        super().__init__(reason)


class SiteResult(NamedTuple):
    """The result of `train_at_site`.

    The summary of `train_at_site` has the keys that docs/site_reference.md lists. It also has these
    keys, if they apply to the run:

    - `end_reason` is "steps", "early_stopping" or "StopTraining". It can be "unknown" at a site that
      missed the end.
    - `validation` and `best_validation` are the last and the best validation.
    - `planned_steps` is the original length of a run that stopped early.
    - `changes` lists the changes at each extension of the run.
    - `privacy` is the guarantee of a private run.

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
      path: The run directory, or its file model.npz. Its file best.npz holds the model with the best
        validation score.
      params: Parameters of the same model, of which the structure, shapes and dtypes are used. Frozen
        parameters that the file omits are taken from here, and must be those of the run.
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
        omitted = json.loads(str(arrays.pop(_OMITTED, "{}")))
        arrays.pop(_VALIDATION, None)
    except (OSError, ValueError, TypeError, EOFError, zipfile.BadZipFile):
        raise ValueError(
            f"{file} is missing or is not an .npz file. Pass the workdir of a finished train_at_site, "
            f"or a copy of its {MODEL_FILE}."
        ) from None
    like = jax.eval_shape(lambda x: x, (params, {} if model_state is None else model_state))
    wanted = _by_name(*jax.eval_shape(to_plain, like))
    given = _by_name(params, {})
    for name, digest in omitted.items():
        if name not in given or _digest(given[name]) != digest:
            raise ValueError(
                f"{file} omits the frozen parameter {name}, and the given one is not the same as in "
                "training. Pass the params with which the run was started."
            )
        arrays[name] = jnp.asarray(given[name])
    for name in (name for name in wanted | arrays if name not in omitted):
        found, needed = (list(x[name].shape) if name in x else "missing" for x in (arrays, wanted))
        if found != needed:
            raise ValueError(
                f"{name} is {found} in {file}, but {needed} in the given model. Pass the params and "
                "model_state of the model that was trained."
            )
    return from_plain(jax.tree.unflatten(jax.tree.structure(like), map(arrays.get, wanted)), like)


def save_model(
    path: Path,
    params: PyTree,
    model_state: PyTree,
    omitted: Mapping[str, str],
    validation: Mapping[str, Any] | None = None,
) -> None:
    """Writes a file that `load_site_model` reads; `omitted` has the `digests` of parameters to skip."""
    named = _by_name(params, model_state)
    arrays = {name: to_plain(x) for name, x in named.items() if name not in omitted}
    notes = {_OMITTED: omitted, _VALIDATION: validation}
    arrays |= {name: json.dumps(value) for name, value in notes.items() if value}
    with replacing(path) as file:
        np.savez(file, **arrays)


def read_validation(path: Path) -> dict[str, Any] | None:
    """Returns the validation that was saved with a model, or None if there is no such file."""
    if not path.exists():
        return None
    try:
        with np.load(path) as stored:
            return json.loads(str(stored[_VALIDATION]))
    except (OSError, ValueError, KeyError, EOFError, zipfile.BadZipFile):
        raise ValueError(f"{path} is damaged. Restore or delete it.") from None


def read_leaves(path: Path, params: PyTree, model_state: PyTree) -> list[np.ndarray]:
    """Returns the stored arrays for the leaves of some parameters and a model state."""
    with np.load(path) as stored:
        return [stored[name] for name in _by_name(params, model_state)]


def digests(params: PyTree) -> dict[str, str]:
    """Returns an exact checksum of each parameter, by its name in a file."""
    return {name: _digest(x) for name, x in _by_name(params, {}).items()}


def _digest(x: Any) -> str:
    x = jnp.asarray(x)
    values = jax.random.key_data(x) if jnp.issubdtype(x.dtype, jax.dtypes.prng_key) else x
    return f"{trees.form(values)} {fingerprints.digest([values])}"


def _by_name(params: PyTree, model_state: PyTree) -> dict[str, Any]:
    return {
        f"{part}/{trees.name_of(path)}": leaf
        for part, tree in (("params", params), ("model_state", model_state))
        for path, leaf in jax.tree.leaves_with_path(tree)
    }
