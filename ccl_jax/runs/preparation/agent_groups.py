"""Chooses how many agents an accelerator computes at once, from an estimate of the step's memory.

The estimate uses only shapes, because compiling a step for each candidate would take minutes.
"""

import math
from typing import NamedTuple

import jax

from ccl_jax import lowering
from ccl_jax.devices import hosts
from ccl_jax.devices.parallel import Plan
from ccl_jax.runs.problem import Problem
from ccl_jax.training.library.step_parts import StepParts
from ccl_jax.training.stacks import bytes_of

# Besides the state, a step holds the mixed parameters, the gradients and the updates.
_PARAMETER_COPIES = 3
# The rest is left for fragmentation, for the workspaces of kernels and for padding on TPUs.
_USABLE_FRACTION = 0.8


class StepMemory(NamedTuple):
    """The estimated memory of a training step on one device.

    Attributes:
      agents: The number of agents on the device.
      fixed_bytes: The state, gradients and data, which do not depend on the size of a group.
      bytes_per_agent: The activations of each agent in a group.
    """

    agents: int
    fixed_bytes: int
    bytes_per_agent: int

    def agents_at_once(self, device_bytes: float) -> int:
        """Returns the size of the largest equal groups that fit, or 1 if none do."""
        fitting = (_USABLE_FRACTION * device_bytes - self.fixed_bytes) // self.bytes_per_agent
        return lowering.group_size(self.agents, max(1, int(fitting)))


def device_bytes(plan: Plan) -> int | None:
    """Returns the memory that JAX may use on each device, or None if the devices report no limit.

    All processes of the plan must call this function, so that they compile the same step.
    """
    devices = [device for device in jax.local_devices() if device in plan.mesh.devices.flat]
    limit = min(((x.memory_stats() or {}).get("bytes_limit", 0) for x in devices), default=0)
    if limit and plan.processes > 1:
        limit = min(hosts.exchange(limit))
    return limit or None


def estimate(problem: Problem, parts: StepParts, plan: Plan, batch_size: int) -> StepMemory:
    """Estimates the memory of a step, with `batch_size` examples per agent."""
    learner, topology, objective = problem.learner, parts.network.topology, parts.objective
    agents, degree = topology.agents // plan.blocks, topology.degree
    batch_size = math.ceil(batch_size / plan.batch_devices)
    state = parts.state_shapes(learner.shapes, learner.inputs)
    cross_gradients = degree if parts.algorithm.combine is not None else 0

    copies = _PARAMETER_COPIES + 2 * cross_gradients
    fixed = (bytes_of(state) + copies * bytes_of(state.params)) // plan.blocks
    # The batches exist before and after augmentation, and once for each neighbour's model.
    uses_neighbors = cross_gradients or objective.reported
    fixed += (
        (2 + (degree if uses_neighbors else 0)) * agents * batch_size * bytes_of(learner.inputs)
    )
    fixed += bytes_of((learner.frozen, learner.train.arrays, learner.test.arrays))

    # A forward pass for cross-features frees its activations after a few layers.
    passes = max(1, cross_gradients, degree // 4 if objective.reported else 0)
    return StepMemory(agents, fixed, passes * max(1, problem.activation_bytes(batch_size)))
