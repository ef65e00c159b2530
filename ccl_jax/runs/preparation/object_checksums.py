"""Checksums of a task's model and loss, and of the Python objects that `train` was given.

The objects cannot be stored, so a resumed run compares the operations and constants that they trace.
"""

import hashlib
from collections.abc import Callable, Mapping
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from ccl_jax import lowering, models
from ccl_jax._core import jaxprs
from ccl_jax.runs.config import Config
from ccl_jax.runs.preparation import own_code, provenance
from ccl_jax.runs.preparation._run import Run
from ccl_jax.runs.storage.directory import RunDirectory
from ccl_jax.training import FunctionalModel
from ccl_jax.training.library.parameters import Layout

PyTree = Any

# The same object can trace other operations after one of these has changed.
_TRACED_WITH = ("ccl_jax", "format", "jax", "flax", "optax", "jax_settings")


def of(run: Run) -> dict[str, dict[str, str]]:
    """Returns the entry "objects" of `made_with`, or {} for a run without these objects."""
    objects, checksums = run.objects, {}
    if objects.schedule is not None:
        checksums["schedule"] = _checksum(objects.schedule, jax.ShapeDtypeStruct((), jnp.int32))
    for name, traced in run.problem.traced_functions(run.data.padded_batch_size).items():
        checksums[name] = _checksum(*traced)
    if objects.model is not None:
        (model, variables), inputs = run.problem.learner.whole, run.problem.learner.inputs
        checksums["model"] = _checksum(model.forward, variables, inputs)
    if objects.optimizer is not None:
        params, _ = run.problem.learner.shapes
        trained = jax.eval_shape(Layout(params, None).trained, params)
        checksums["optimizer"] = _checksum(_first_update(objects.optimizer), trained)
    return {"objects": checksums} if checksums else {}


def check_unchanged(run: Run) -> None:
    """Raises ValueError if an object differs from the one with which the stored run began."""
    before = run.directory.made_with()
    if "objects" not in before or not _traces_alike(before):
        return
    checksums = of(run).get("objects", {})
    if changed := [name for name, then in before["objects"].items() if checksums.get(name) != then]:
        raise ValueError(
            f"{run.directory.path} was started with another {' and another '.join(changed)}. Pass "
            "the original, or start a new run from its model with --init_from."
        )


def of_own_model(run: Run) -> dict[str, str]:
    """Returns the entry "forward" of `made_with`, or {} unless the model is a user's own."""
    if not run.problem.has_own_model(run.checksums):
        return {}
    (model, variables), inputs = run.problem.learner.whole, run.problem.learner.inputs
    return {"forward": _checksum(model.forward, *jax.eval_shape(lambda: (variables, inputs)))}


def check_loaded_model(
    files: RunDirectory, config: Config, model: FunctionalModel, variables: PyTree, inputs: PyTree
) -> None:
    """Raises ValueError if a user's model has been edited, so that it computes something else."""
    before = files.made_with()
    other_file = provenance.changed(before.get("method_code", {}), own_code.of_model_file(config))
    if "forward" not in before:
        return
    if not other_file and before["own_code"] == own_code.file_checksums(config):
        return
    shapes = jax.eval_shape(lambda: (variables, inputs))
    is_comparable = _traces_alike(before)
    if _checksum(model.forward, *shapes) != before["forward"] if is_comparable else other_file:
        raise ValueError(
            f"The model has been edited since {files.path} was trained, so its weights would give "
            "wrong predictions. Restore the model's original code."
        )


def _traces_alike(before: Mapping[str, Any]) -> bool:
    now = provenance.made_with()
    return all(before[name] == now[name] for name in _TRACED_WITH)


def _first_update(optimizer: optax.GradientTransformation) -> Callable[[PyTree], PyTree]:
    update = optax.with_extra_args_support(optimizer).update
    return lambda params: update(params, optimizer.init(params), params, value=jnp.ones(()))


def trace(function: Callable[..., Any], *shapes: PyTree) -> jaxprs.Program:
    """Returns the same program on every kind of device."""
    with lowering.compiled_for("cpu"), models.plain_layers(), jax.numpy_dtype_promotion("standard"):
        # The wrapper prevents the use of a cached trace, whose constants may have changed since.
        return jax.make_jaxpr(lambda *arguments: function(*arguments))(*shapes)


def _checksum(function: Callable[..., Any], *shapes: PyTree) -> str:
    checksum = hashlib.sha256()
    for part in jaxprs.contents(trace(function, *shapes)):
        is_key = isinstance(part, jax.Array) and jnp.issubdtype(part.dtype, jax.dtypes.prng_key)
        checksum.update(np.asarray(jax.random.key_data(part) if is_key else part).tobytes())
    checksum.update(str([x.shape for x in jax.tree.leaves(shapes)]).encode())
    return checksum.hexdigest()[:12]
