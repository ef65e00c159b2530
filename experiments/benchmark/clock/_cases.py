"""The methods and networks that are compared, and the step that both the sites and the clock use."""

import math
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

import ccl_jax

BATCH_SIZE, CLASSES, LAYERS, EXCHANGES = 8, 4, 4, 12

METHODS: dict[str, dict[str, Any]] = {
    "gossip": {"algorithm": "qg-dsgdm-n"},
    "CCL": {"algorithm": "qg-dsgdm-n", "lambda_m": 0.1, "lambda_d": 0.1},
    "tree-all-reduce": {"algorithm": "tree-all-reduce"},
    "tree-all-reduce, int4": {"algorithm": "tree-all-reduce", "compression": "int4"},
    "diloco": {"algorithm": "diloco", "local_steps": 3},
}


class Network(NamedTuple):
    """The speeds of a measurement.

    Attributes:
      width: The width of the model. With 128 it has 264 kB, and with 32 it has 17 kB.
      slowest_seconds: The time that site 0 computes per step.
      seconds: The same for the other sites.
    """

    width: int
    bandwidth_mbps: float = math.inf
    latency_ms: float = 0.0
    slowest_seconds: float = 0.2
    seconds: float = 0.2

    def seconds_per_step(self, sites: int) -> list[float]:
        """Returns the time that each site computes per step."""
        return [self.slowest_seconds, *[self.seconds] * (sites - 1)]


NETWORKS = {
    "bandwidth": Network(width=128, bandwidth_mbps=2),
    "latency": Network(width=32, latency_ms=150),
    "slow site": Network(width=32, slowest_seconds=0.8),
    "bandwidth and latency": Network(width=128, bandwidth_mbps=10, latency_ms=40),
}


def make_step(method: str, sites: int, speeds: ccl_jax.Speeds | None = None) -> tuple[Any, Any]:
    """Returns `init` and `step` of a multilayer perceptron on a ring."""

    def model(weights: list[jax.Array], x: jax.Array) -> tuple[jax.Array, jax.Array]:
        for matrix in weights[:-1]:
            x = jnp.tanh(x @ matrix)
        return x, x @ weights[-1]

    ring, rate = ccl_jax.graphs.make("ring", sites), optax.constant_schedule(0.01)
    return ccl_jax.make_train_step(
        model, ring, learning_rate=rate, speeds=speeds, secure_sums=False, **METHODS[method]
    )


def local_steps(method: str) -> int:
    """Returns the steps per exchange."""
    return METHODS[method].get("local_steps", 1)


def initial_weights(width: int) -> list[np.ndarray]:
    """Returns the same weights at every site."""
    rng = np.random.default_rng(0)
    shapes = [*[(width, width)] * LAYERS, (width, CLASSES)]
    return [rng.standard_normal(shape, np.float32) / np.float32(width**0.5) for shape in shapes]


def examples(width: int, site: int) -> tuple[np.ndarray, np.ndarray]:
    """Returns the inputs and labels of a site."""
    rng = np.random.default_rng(site + 1)
    inputs = rng.standard_normal((8 * BATCH_SIZE, width), np.float32)
    return inputs, inputs[:, :CLASSES].argmax(axis=1)
