"""Lets agents with fewer samples than steps train in every step, if their algorithm needs that.

FedAvg and DiLoCo weight the change of each agent's model. An agent that skipped most of its local steps
would change its model less than the others, and so get only a part of its weight.
"""

import dataclasses

import jax
import jax.numpy as jnp
import numpy as np

from ccl_jax import algorithms
from ccl_jax.data import feeds
from ccl_jax.data.partition import Partition
from ccl_jax.network import Round
from ccl_jax.runs.preparation.run_data import Data
from ccl_jax.trees import PyTree


def adjust(algorithm: algorithms.Algorithm, data: Data) -> tuple[algorithms.Algorithm, Data]:
    """Returns the algorithm for these agents, and the data in the order that it needs."""
    name, shards, sizes = data.partition.name, data.partition.indices, data.partition.sizes
    shares = np.minimum(sizes / feeds.steps_per_epoch(data.partition, data.batch_size), 1)
    is_shuffled = data.privacy is None and data.fixed_steps is None
    is_fedavg, is_diloco = algorithms.has_server_model(algorithm), algorithms.is_diloco(algorithm)
    if is_shuffled and shares.min() < 1 and (is_fedavg or is_diloco):
        data = dataclasses.replace(data, partition=feeds.FilledPartition(name, shards))
        return _discounting_repeats(algorithm, shares) if is_diloco else algorithm, data
    if isinstance(data.partition, feeds.FilledPartition):  # The data come from another run.
        data = dataclasses.replace(data, partition=Partition(name, shards))
    return algorithm, data


def _discounting_repeats(
    algorithm: algorithms.Algorithm, shares: np.ndarray
) -> algorithms.Algorithm:
    """DiLoCo weights agents by their batches, in which each sample must count once per epoch."""

    def update(
        grads: PyTree, params: PyTree, state: PyTree, comm: Round, lr: jax.Array
    ) -> tuple[PyTree, PyTree]:
        weights = (
            comm.batch_weights.astype(jnp.float32) * jnp.asarray(shares, jnp.float32)[comm.ids]
        )
        comm.example_weights = weights[:, None]
        return algorithm.update(grads, params, state, comm, lr)

    return algorithm._replace(update=update)
