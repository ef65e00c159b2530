"""Separates the parameters that a user passes from those that the algorithm updates.

The algorithm sees only the trainable parameters, in at least float32. Frozen parameters are therefore
neither decayed, mixed nor sent, and small updates of bfloat16 parameters are not lost to rounding.
"""

import dataclasses
import functools
import inspect
from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from ccl_jax import trees
from ccl_jax.algorithms import Algorithm
from ccl_jax.training import FunctionalModel, evaluated_weights
from ccl_jax.training.state import TrainState

PyTree = Any

# The entry of `TrainState.kept` with the differences between the float32 and the stored parameters.
_REMAINDERS = "rounding"


class Layout:
    """Which leaves of the parameters are trained, and in which dtype the model expects them.

    Args:
      shapes: The shapes and dtypes of one agent's parameters.
      trainable: None, a pytree of booleans that is a prefix of the parameters, or a function that
        returns one.

    Attributes:
      shapes: The shapes and dtypes of one agent's parameters.

    Raises:
      ValueError: If `trainable` does not match the parameters, or selects none of them.
    """

    def __init__(self, shapes: PyTree, trainable: Any) -> None:
        self.shapes = shapes = jax.tree.map(
            lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype), shapes
        )
        leaves = jax.tree.leaves(shapes)
        self._structure: Any = jax.tree.structure(shapes)
        self._paths = [
            trees.name_of(path).split("/") for path, _ in jax.tree.leaves_with_path(shapes)
        ]
        self._dtypes = [leaf.dtype for leaf in leaves]
        self._is_trained = [True] * len(leaves) if trainable is None else _mask(shapes, trainable)
        self._is_narrow = [
            is_trained and jnp.issubdtype(dtype, jnp.floating) and dtype.itemsize < 4
            for is_trained, dtype in zip(self._is_trained, self._dtypes, strict=True)
        ]

    def trained(self, params: PyTree) -> PyTree:
        """Returns the trainable parameters in at least float32, with None for the frozen ones."""
        leaves = zip(self._leaves(params), self._is_trained, self._is_narrow, strict=True)
        return self._structure.unflatten(
            None if not is_trained else x.astype(jnp.float32) if is_narrow else x
            for x, is_trained, is_narrow in leaves
        )

    def select(self, tree: PyTree) -> PyTree:
        """Returns the leaves that belong to trainable parameters, with None for the others."""
        leaves = zip(self._leaves(tree), self._is_trained, strict=True)
        return self._structure.unflatten(x if is_trained else None for x, is_trained in leaves)

    def frozen(self, params: PyTree) -> PyTree:
        """Returns the frozen parameters, with None for the trainable ones."""
        leaves = zip(self._leaves(params), self._is_trained, strict=True)
        return self._structure.unflatten(None if is_trained else x for x, is_trained in leaves)

    def complete(self, trained: PyTree, params: PyTree) -> PyTree:
        """Returns trainable parameters in their own dtypes, and the frozen ones of `params`."""
        leaves = zip(self._leaves(trained), self._leaves(params), self._dtypes, strict=True)
        return self._structure.unflatten(
            old if x is None else x.astype(dtype) for x, old, dtype in leaves
        )

    @property
    def has_frozen(self) -> bool:
        """Whether any parameter is frozen."""
        return not all(self._is_trained)

    def is_frozen(self, layer: Sequence[Any]) -> bool:
        """Whether all parameters below a path are frozen. A layer without any follows its parent."""
        prefix = list(map(str, layer))
        pairs = zip(self._paths, self._is_trained, strict=True)
        below = [is_trained for path, is_trained in pairs if path[: len(prefix)] == prefix]
        return not any(below) if below or not prefix else self.is_frozen(prefix[:-1])

    def freeze(self, model: FunctionalModel) -> FunctionalModel:
        """Returns a model whose frozen layers keep their statistics, if it supports that."""
        train: Any = model.train
        if "is_frozen" not in inspect.signature(train).parameters:
            return model
        return dataclasses.replace(model, train=functools.partial(train, is_frozen=self.is_frozen))

    def bind(self, model: FunctionalModel, params: PyTree) -> FunctionalModel:
        """Returns a model of the trainable parameters, with the frozen ones of one agent's `params`."""
        if all(self._is_trained) and not any(self._is_narrow):
            return model

        def train(trained: PyTree, *arguments: PyTree) -> Any:
            return model.train(self.complete(trained, params), *arguments)

        def evaluate(trained: PyTree, *arguments: PyTree) -> Any:
            return model.evaluate(self.complete(trained, params), *arguments)

        return dataclasses.replace(model, train=train, evaluate=evaluate)

    def for_algorithm(self, state: TrainState) -> TrainState:
        """Converts a user's state to the state that the trainer's step takes."""
        kept, leaves = dict(state.kept), self._leaves(self.trained(state.params))
        if any(self._is_narrow):
            remainders = zip(leaves, kept.pop(_REMAINDERS), strict=True)
            leaves = [x if remainder is None else x + remainder for x, remainder in remainders]
        return state._replace(params=self._structure.unflatten(leaves), kept=kept)

    def for_user(self, state: TrainState, params: PyTree) -> TrainState:
        """The inverse of `for_algorithm`. The frozen parameters are those of `params`."""
        leaves, kept = self._leaves(state.params), state.kept
        if any(self._is_narrow):
            remainders: list[jax.Array | None] = [None] * len(leaves)
            for index in np.flatnonzero(self._is_narrow):
                rounded = _round_to(self._dtypes[index], leaves[index])
                leaves[index], remainders[index] = rounded, leaves[index] - rounded
            kept = kept | {_REMAINDERS: remainders}
        trained = self._structure.unflatten(leaves)
        return state._replace(params=self.complete(trained, params), kept=kept)

    def _leaves(self, tree: PyTree) -> list[Any]:
        return self._structure.flatten_up_to(tree)


def _round_to(dtype: Any, x: jax.Array) -> jax.Array:
    """Rounds within float32. XLA may remove a cast to a narrow dtype that is followed by a cast back."""
    info = jnp.finfo(dtype)
    return jax.lax.reduce_precision(x, info.nexp, info.nmant)


def _mask(shapes: PyTree, trainable: Any) -> list[bool]:
    """Returns whether each leaf is trained."""
    # A mask can be a callable pytree, such as an Equinox module.
    is_function = callable(trainable) and jax.tree_util.all_leaves([trainable])
    mask = trainable(shapes) if is_function else trainable
    fix = "Pass a pytree with one boolean per parameter or subtree, or a function that returns one."
    try:
        leaves = jax.tree.leaves(jax.tree.broadcast(mask, shapes))
    except ValueError as error:
        raise ValueError(f"trainable does not match the parameters ({error}). {fix}") from None
    is_complete = len(leaves) == len(jax.tree.leaves(shapes))
    if not is_complete or not all(isinstance(leaf, (bool, np.bool_)) for leaf in leaves):
        raise ValueError(f"trainable contains values other than booleans. {fix}")
    if not any(leaves):
        raise ValueError("trainable freezes all parameters. Set it to True for at least one.")
    return [bool(leaf) for leaf in leaves]


def weights_in_use(algorithm: Algorithm, trainable: Any, state: TrainState) -> PyTree:
    """Returns all parameters of the agents, with the trainable ones as the algorithm evaluates them."""
    layout = Layout(trees.shapes_of_one(state.params), trainable)
    trained = layout.for_algorithm(state).params
    weights = evaluated_weights.of(algorithm, trained, state.algorithm)
    return layout.complete(weights, state.params)
