"""Tunes the C library's allocator for the arrays of a training step on a CPU."""

import jax

from ccl_jax import lowering, trees
from ccl_jax._core.batch import Batch
from ccl_jax.devices import memory
from ccl_jax.network import Network
from ccl_jax.training._model import FunctionalModel
from ccl_jax.training.microbatches import activation_bytes
from ccl_jax.training.state import TrainState


def tune(model: FunctionalModel, network: Network, state: TrainState, batch: Batch) -> None:
    """Lets the allocator keep the parameters and gradients of all agents, and one's activations."""
    if not lowering.uses_cpu_kernels() or network.sites:
        return
    variables, inputs = trees.shapes_of_one(((state.params, state.model_state), batch.inputs))
    of_agent = sum(x.size * x.dtype.itemsize for x in jax.tree.leaves(variables[0]))
    stacked = 2 * network.topology.agents * of_agent
    if stacked >= memory.LARGE or activation_bytes(model, variables, inputs) >= memory.LARGE:
        memory.keep_freed()
    else:
        memory.keep_some_freed()
