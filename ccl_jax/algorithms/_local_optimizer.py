"""Lets the baselines take their local steps with SGD or with any named optimizer."""

import functools
import inspect
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import optax

from ccl_jax import trees
from ccl_jax.algorithms import base, optimizers
from ccl_jax.network import Round

PyTree = Any
Builder = Callable[..., base.Algorithm]

_OF_SGD = {"momentum", "nesterov", "weight_decay"}


class LocalOptimizer(NamedTuple):
    """The `init` and the `update` of an `Algorithm` that sends nothing."""

    init: Callable[[PyTree, Round], PyTree]
    update: Callable[[PyTree, PyTree, PyTree, Round, jax.Array], tuple[PyTree, PyTree]]


def along(direction: optax.GradientTransformation) -> LocalOptimizer:
    """Returns steps against a direction, such as that of `base.sgd_direction`."""

    def update(
        grads: PyTree, params: PyTree, state: PyTree, comm: Round, lr: jax.Array
    ) -> tuple[PyTree, PyTree]:
        updates, state = direction.update(grads, state, params)
        return trees.axpy(-lr, updates, params), state

    return LocalOptimizer(lambda params, comm: direction.init(params), update)


def building_optimizer(build: Builder) -> Builder:
    """Decorates a builder, which then gets a `LocalOptimizer` or None as its argument `optimizer`.

    The optimizer receives all options that the builder does not name, and those of SGD that the caller
    has set. It does not receive their defaults, because Adam, for example, has no `momentum`.
    """
    own_names = inspect.signature(build).parameters.keys() - _OF_SGD

    @functools.wraps(build)
    def builder(**given: Any) -> base.Algorithm:
        if given.get("optimizer") is None:
            return build(**given)
        own = {name: value for name, value in given.items() if name in own_names}
        options = {name: value for name, value in given.items() if name not in own_names}
        gossip = optimizers._from_transformation(given["optimizer"], 1.0, **options)
        return build(**own | {"optimizer": LocalOptimizer(gossip.init, gossip.update)})

    return builder
