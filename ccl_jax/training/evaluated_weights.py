"""The weights that are evaluated, saved and returned, which can differ from those that are trained.

Push-sum algorithms train numerators, which `Algorithm.models` divides by their weights. A schedule-free
optimizer (Defazio et al., arXiv:2405.15682) trains y = b1 x + (1 - b1) z, where z is in its state, and
its result is the average x.
"""

from collections.abc import Callable, Mapping
from typing import Any

import jax
import jax.numpy as jnp

from ccl_jax.algorithms import Algorithm

PyTree = Any

Named = Mapping[str, Any]
"""The arrays of a state by their paths, as in a checkpoint, which can be read without the optimizer."""


def of(algorithm: Algorithm, params: PyTree, algorithm_state: PyTree) -> PyTree:
    """Returns the weights of every agent's model, with leaves `[agents, ...]`."""
    return to_average(algorithm.models(params, algorithm_state), named(algorithm_state))


def named(state: PyTree) -> Named:
    """Returns the leaves of a state by their paths."""
    return {jax.tree_util.keystr(path): x for path, x in jax.tree.leaves_with_path(state)}


def is_schedule_free(state: Named) -> bool:
    """Whether a state contains that of a schedule-free optimizer."""
    return bool(_optimizers(state))


def check_state(params: PyTree, algorithm_state: PyTree) -> None:
    """Raises ValueError before training if the evaluated weights could not be computed after it."""
    state = named(algorithm_state)
    for optimizer in _optimizers(state):
        # An optimizer of `optax.partition` may have no parameters, and then has no z.
        has_z = any(name.startswith(f"{optimizer}.z") for name in state)
        leaves = jax.tree.leaves_with_path(params)
        if has_z and all(_z_of(state, optimizer, *leaf) is None for leaf in leaves):
            raise ValueError(
                "The state of the schedule-free optimizer does not have the structure of the "
                "parameters, so their average cannot be computed. Remove wrappers such as optax.flatten."
            )


def to_average(params: PyTree, state: Named) -> PyTree:
    """Returns x for the parameters of schedule-free optimizers, and all others unchanged."""
    return _convert(lambda y, b1, z: (y - (1 - b1) * z) / b1, params, state)


def from_average(weights: PyTree, state: Named) -> PyTree:
    """The inverse of `to_average`."""
    return _convert(lambda x, b1, z: b1 * x + (1 - b1) * z, weights, state)


def _optimizers(state: Named) -> list[str]:
    """Returns the paths of all instances of `optax.contrib.ScheduleFreeState`."""
    paths = [name.removesuffix(".weight_sum") for name in state if name.endswith(".weight_sum")]
    return [path for path in paths if f"{path}.b1" in state]


def _z_of(state: Named, optimizer: str, path: Any, leaf: jax.Array) -> jax.Array | None:
    """Returns an optimizer's z for one parameter. With `optax.partition`, it may have none."""
    z = state.get(f"{optimizer}.z{jax.tree_util.keystr(path)}")
    return z if z is not None and z.shape in (leaf.shape, leaf.shape[1:]) else None


def _convert(formula: Callable[..., jax.Array], params: PyTree, state: Named) -> PyTree:
    optimizers = _optimizers(state)

    def convert(path: Any, leaf: jax.Array) -> jax.Array:
        for optimizer in optimizers:
            if (z := _z_of(state, optimizer, path, leaf)) is not None:
                b1 = state[f"{optimizer}.b1"].ravel()[0]
                z = jnp.broadcast_to(z, leaf.shape)  # The agents may share one optimizer state.
                return formula(leaf, b1.astype(leaf.dtype), z.astype(leaf.dtype))
        return leaf

    return jax.tree.map_with_path(convert, params)
