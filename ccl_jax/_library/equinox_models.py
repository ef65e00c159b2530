"""Converts Equinox modules, which take one example at a time, to pure functions of a batch."""

import inspect
from typing import Any

import jax

from ccl_jax.training._model import FunctionalModel

PyTree = Any


def from_equinox(module: Any, state: Any = None) -> tuple[FunctionalModel, PyTree, PyTree]:
    """Converts an Equinox module for `make_train_step`.

    The module is vmapped over the batch, with the axis name "batch". Cross-features use its inference
    mode. To get the trained module, call `eqx.combine(ccl_jax.consensus(train_state.params), module)`.

    Args:
      module: A module whose `__call__(x)` takes one example. The argument `key` is passed if it has one.
      state: The `eqx.nn.State` of a stateful module, whose `__call__(x, state)` then returns
        `(outputs, state)`.

    Returns:
      `(model, params, model_state)`: the `FunctionalModel`, the floating-point arrays of the module,
      and `state`.

    Raises:
      ValueError: If `module` is not an Equinox module, or if its state is missing.

    Example:
      >>> import equinox as eqx
      >>> mlp = eqx.nn.MLP(5, 1, width_size=16, depth=1, key=jax.random.key(0))
      >>> model, params, model_state = ccl_jax.from_equinox(mlp)
      >>> model.evaluate(params, model_state, jnp.ones((8, 5))).shape
      (8, 1)
    """
    import equinox as eqx  # An optional dependency.

    if not isinstance(module, eqx.Module) or not callable(module):
        raise ValueError(
            f"from_equinox got a {type(module).__name__}. Pass a callable instance of equinox.Module."
        )
    is_index = lambda x: isinstance(x, eqx.nn.StateIndex)
    if state is None and any(map(is_index, jax.tree.leaves(module, is_leaf=is_index))):
        raise ValueError(
            "The module has stateful layers, such as BatchNorm. Build it with eqx.nn.make_with_state, "
            "and pass both results to from_equinox."
        )
    params, static = eqx.partition(module, eqx.is_inexact_array)
    takes_key = "key" in inspect.signature(type(module).__call__).parameters

    def call(
        params: PyTree, model_state: PyTree, inputs: PyTree, key: jax.Array, inference: bool
    ) -> tuple[PyTree, PyTree]:
        model = eqx.nn.inference_mode(eqx.combine(params, static), inference)

        def of_example(example: PyTree, key: jax.Array) -> tuple[PyTree, PyTree]:
            options = {"key": key} if takes_key else {}
            if state is None:
                return model(example, **options), model_state
            # Equinox invalidates a state once it is used, so the module gets a copy.
            return model(example, jax.tree.map(lambda x: x, model_state), **options)

        keys = jax.random.split(key, len(jax.tree.leaves(inputs)[0]))
        return jax.vmap(of_example, out_axes=(0, None), axis_name="batch")(inputs, keys)

    def train(
        params: PyTree, model_state: PyTree, inputs: PyTree, key: jax.Array
    ) -> tuple[PyTree, PyTree]:
        return call(params, model_state, inputs, key, inference=False)

    def evaluate(params: PyTree, model_state: PyTree, inputs: PyTree) -> PyTree:
        return call(params, model_state, inputs, jax.random.key(0), inference=True)[0]

    return FunctionalModel(train, evaluate, per_sample=True), params, state
