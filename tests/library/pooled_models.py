"""One small classifier in three frameworks, written without ccl_jax.

Each has a `body`, a `norm`, a `middle` layer and a `last` layer. The body and the norm can be frozen.
"""

from typing import Any, NamedTuple

import equinox as eqx
import jax
import jax.numpy as jnp
from flax import linen as nn
from flax import nnx

INPUTS, WIDTH, FEATURES, CLASSES = 5, 8, 6, 3
DOUBLE = {"param_dtype": jnp.float64}


class Built(NamedTuple):
    arguments: tuple  # Of ccl_jax.from_linen, from_nnx or from_equinox.
    params: Any
    logits: Any  # logits(params, inputs), with batch norm in evaluation mode.
    kernel_axes: tuple[int, int]


class LinenNet(nn.Module):
    batch_norm: bool

    @nn.compact
    def __call__(self, x, train=False):
        x = nn.Dense(WIDTH, name="body", **DOUBLE)(x)
        if self.batch_norm:
            x = nn.BatchNorm(not train, name="norm", force_float32_reductions=False, **DOUBLE)(x)
        else:
            x = nn.LayerNorm(name="norm", **DOUBLE)(x)
        x = jnp.tanh(nn.Dense(FEATURES, name="middle", **DOUBLE)(jnp.tanh(x)))
        return x, nn.Dense(CLASSES, name="last", **DOUBLE)(x)


def linen(batch_norm):
    module = LinenNet(batch_norm)
    variables = jax.jit(module.init)(jax.random.key(0), jnp.ones((1, INPUTS)))

    def logits(params, x):
        return module.apply(variables | {"params": params}, x)[1]

    return Built((module, variables), variables["params"], logits, (0, 1))


class NnxNet(nnx.Module):
    def __init__(self, batch_norm, rngs):
        self.body = nnx.Linear(INPUTS, WIDTH, rngs=rngs, **DOUBLE)
        self.norm = (nnx.BatchNorm if batch_norm else nnx.LayerNorm)(WIDTH, rngs=rngs, **DOUBLE)
        self.middle = nnx.Linear(WIDTH, FEATURES, rngs=rngs, **DOUBLE)
        self.last = nnx.Linear(FEATURES, CLASSES, rngs=rngs, **DOUBLE)

    def __call__(self, x):
        x = jnp.tanh(self.middle(jnp.tanh(self.norm(self.body(x)))))
        return x, self.last(x)


def flax_nnx(batch_norm):
    module = NnxNet(batch_norm, nnx.Rngs(0))
    nnx.update(module, jax.tree.map(jnp.float64, nnx.state(module)))
    evaluating = nnx.clone(module)
    evaluating.eval()
    graph, params, rest = nnx.split(evaluating, nnx.Param, ...)
    return Built((module,), params, lambda params, x: nnx.merge(graph, params, rest)(x)[1], (0, 1))


class EquinoxNet(eqx.Module):
    body: eqx.nn.Linear
    norm: eqx.Module
    middle: eqx.nn.Linear
    last: eqx.nn.Linear

    def __init__(self, batch_norm):
        keys = jax.random.split(jax.random.key(0), 3)
        self.body = eqx.nn.Linear(INPUTS, WIDTH, key=keys[0])
        self.norm = (
            eqx.nn.BatchNorm(WIDTH, "batch", mode="batch")
            if batch_norm
            else eqx.nn.LayerNorm(WIDTH)
        )
        self.middle = eqx.nn.Linear(WIDTH, FEATURES, key=keys[1])
        self.last = eqx.nn.Linear(FEATURES, CLASSES, key=keys[2])

    def __call__(self, x, state):
        x, state = self.norm(self.body(x), state)
        x = jnp.tanh(self.middle(jnp.tanh(x)))
        return (x, self.last(x)), state


def equinox(batch_norm):
    module, state = eqx.nn.make_with_state(EquinoxNet)(batch_norm)
    params, static = eqx.partition(module, eqx.is_inexact_array)

    def logits(params, x):
        model = eqx.nn.inference_mode(eqx.combine(params, static))
        return jax.vmap(lambda row: model(row, state)[0][1])(x)

    return Built((module, state), params, logits, (1, 0))


FRAMEWORKS = {"linen": linen, "nnx": flax_nnx, "equinox": equinox}
