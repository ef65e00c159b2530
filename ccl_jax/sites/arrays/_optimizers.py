"""Examines a user's Optax optimizer, and carries its state over to another learning rate."""

import functools
from collections.abc import Mapping
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from ccl_jax.training.library.step_parts import StepParts
from ccl_jax.training.state import TrainState

PyTree = Any

# The number of steps at which the schedule inside an optimizer is evaluated.
_PROBED_STEPS = 8

# A schedule that decays to 0 may end at this fraction of its peak instead.
_ROUNDING = 1e-6


def skips_non_finite(optimizer: optax.GradientTransformation, state: TrainState) -> bool:
    """Whether the update for a gradient of NaN is finite, as with `optax.apply_if_finite`."""

    @jax.jit
    def probe(params: PyTree) -> jax.Array:
        updates = _first_updates(optimizer, params, jnp.nan)
        return jnp.stack([jnp.isfinite(x).all() for x in updates]).all()

    return bool(probe(state.params))


def has_rate_zero(parts: StepParts, state: TrainState, first: int, end: int) -> bool:
    """Whether the learning rate is 0 in all steps from `first` up to, but excluding, `end`."""
    if parts.optimizer is None:
        rates = np.abs(jax.jit(jax.vmap(parts.schedule))(np.arange(end, dtype=np.int32)))
        return rates[first:].max() <= _ROUNDING * rates.max()
    optimizer = parts.optimizer
    if not any(map(_is_schedule, jax.tree.leaves(state.algorithm, is_leaf=_is_schedule))):
        return False

    @functools.partial(jax.jit, static_argnums=2)
    def largest_update(params: PyTree, count: jax.Array, leaves: int | None) -> jax.Array:
        updates = _first_updates(optimizer, params, 1.0, count)[:leaves]
        return jnp.stack([abs(x).max(initial=0).astype(float) for x in updates]).max()

    def largest_between(start: int, stop: int, leaves: int | None = None) -> float:
        counts = np.linspace(start, stop - 1, _PROBED_STEPS).astype(np.int32)
        return max(float(largest_update(state.params, count, leaves)) for count in counts)

    # Usually the first leaf shows that the run still learns, and its update compiles much faster.
    if largest_between(first, end, 1) > _ROUNDING * largest_between(0, max(1, first), 1):
        return False
    # The first update of a wrapper such as `optax.MultiSteps` is always 0, which shows nothing.
    peak = largest_between(0, max(1, first))
    return peak > 0 and largest_between(first, end) <= _ROUNDING * peak


def by_name(state: TrainState) -> dict[str, Any]:
    """Returns the leaves of the algorithm's state by their names in a checkpoint."""
    leaves = jax.tree.leaves_with_path(state.algorithm)
    return {f".algorithm{jax.tree_util.keystr(path)}": x for path, x in leaves}


def is_count(name: str) -> bool:
    """Whether a leaf is a step counter, which Optax adds if a learning rate becomes a schedule."""
    return name.endswith(".count")


def carry_over(stored: Mapping[str, np.ndarray], initial: TrainState) -> PyTree:
    """Returns the algorithm's state in a checkpoint, for the changed optimizer of `initial`."""
    counts = [x for name, x in stored.items() if is_count(name) or name.endswith(".gradient_step")]
    count = max((int(x.max()) for x in counts), default=int(stored[".step"]))

    def carry(name: str, new: Any) -> Any:
        if ".hyperparams[" in name:  # `optax.inject_hyperparams` keeps the learning rate here.
            return new
        return stored[name] if name in stored else np.full(new.shape, count, new.dtype)

    leaves = [carry(name, x) for name, x in by_name(initial).items()]
    return jax.tree.unflatten(jax.tree.structure(initial.algorithm), leaves)


def _is_schedule(node: Any) -> bool:
    # Optax does not export the second class.
    return type(node).__name__ in ("ScaleByScheduleState", "WrappedScheduleState")


def _first_updates(
    optimizer: optax.GradientTransformation, params: PyTree, gradient: float, count: Any = None
) -> list[jax.Array]:
    """Returns the updates of a new optimizer for a constant gradient; its schedules are at `count`."""
    params = jax.tree.map(lambda x: x[0], params)
    state = optimizer.init(params)
    if count is not None:
        state = jax.tree.map(
            lambda x: x._replace(count=count) if _is_schedule(x) else x, state, is_leaf=_is_schedule
        )
    grads = jax.tree.map(lambda x: jnp.full_like(x, gradient), params)
    with jax.numpy_dtype_promotion("standard"):
        update = optax.with_extra_args_support(optimizer).update
        return jax.tree.leaves(update(grads, state, params, value=jnp.float32(gradient))[0])
