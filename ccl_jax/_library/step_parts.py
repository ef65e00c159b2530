"""The parts of a step from `make_train_step`, from which a real site builds its own step."""

import dataclasses
from collections.abc import Callable, Mapping
from typing import Any

import jax
import optax

from ccl_jax.algorithms import Algorithm, Method
from ccl_jax.network import Network
from ccl_jax.training import FunctionalModel
from ccl_jax.training.objective import Objective
from ccl_jax.training.step import StepMetrics, TrainState

_ATTRIBUTE = "_ccl_jax_parts"


@dataclasses.dataclass(frozen=True)
class StepParts:
    """Everything that one call of `make_train_step` has built.

    Attributes:
      init: Its first result.
      step: Its second result.
      step_on: `step_on(network, agents, state, batch)`, the step of some agents on another network.
      network_of_sites: Builds the network on which no data move between agents.
      model: The model.
      trainable: The argument of the same name, or the model's default.
      method: The registered algorithm; None if it declares nothing.
      hyperparameters: The hyperparameters that the user has set.
      algorithm: The algorithm.
      objective: The losses.
      schedule: The learning rate.
      arguments: The most important arguments as plain values, for messages.
    """

    init: Callable[..., TrainState]
    step: Callable[..., tuple[TrainState, StepMetrics]]
    step_on: Callable[[Network, int, TrainState, Any], tuple[TrainState, StepMetrics]]
    network_of_sites: Callable[[], Network]
    model: FunctionalModel
    trainable: Any
    method: Method | None
    hyperparameters: Mapping[str, Any]
    algorithm: Algorithm
    objective: Objective
    schedule: optax.Schedule
    arguments: Mapping[str, Any]


def attach(parts: StepParts) -> None:
    """Makes the parts available through `of(parts.step)`."""
    setattr(parts.step, _ATTRIBUTE, parts)


def of(step: Any) -> StepParts:
    """Returns the parts of a step, which may have been passed to `jax.jit`."""
    while isinstance(step, jax.stages.Wrapped):
        step = getattr(step, "__wrapped__", None)
    parts = getattr(step, _ATTRIBUTE, None)
    # `functools.wraps` copies the attribute to a wrapper, whose own code would be skipped silently.
    if parts is None or parts.step is not step:
        raise ValueError(
            "step is not the function that make_train_step returned. Pass that function without a "
            "wrapper or shard_step. Preprocessing and augmentation can be part of the model; see "
            "FunctionalModel."
        )
    return parts
