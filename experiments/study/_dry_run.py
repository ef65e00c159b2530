"""Finds the messages of a finished run by tracing its training step, without data and without training.

The compiler removes everything that the messages do not depend on, such as the gradients. The sizes of
the messages depend on the model, of which a record has only the name and the number of parameters.
"""

import contextlib
import functools
import itertools
import math
import warnings
from collections.abc import Iterator
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from ccl_jax import models
from ccl_jax._core.batch import Batch
from ccl_jax.network import Network, Traffic
from ccl_jax.runs.config import Config
from ccl_jax.training import FunctionalModel, TrainState, as_functional
from ccl_jax.training.library import model_checks
from ccl_jax.training.library.step_parts import StepParts
from ccl_jax.training.merge import with_mean_model
from ccl_jax.training.procedure import Procedure
from ccl_jax.training.scorer import Variables

# The sides of the images in the built-in datasets, and the defaults for image files.
_USUAL_SIDES = (32, 28, 8, 224)


class Model(NamedTuple):
    """The `functions` of a model, the shapes of its `variables`, and the shape of one example."""

    functions: FunctionalModel
    variables: Variables
    input_shape: tuple[int, ...]


def find_model(config: Config, classes: int, parameters: int) -> Model:
    """Returns the registered image model of a run, or else a vector with as many parameters.

    The vector has the same messages unless they depend on the layers or on the features.
    """
    if config.task is None and config.model in models.MODELS:
        sides = (config.image_size,) if config.image_size else _USUAL_SIDES
        if model := _image_model(config.model, config.norm, sides, classes, parameters):
            return model

    def apply(vector: jax.Array, inputs: jax.Array) -> tuple[jax.Array, jax.Array]:
        features = inputs * vector[0]
        return features, jnp.tile(features, classes)

    vector = jax.ShapeDtypeStruct((parameters,), jnp.float32)
    return Model(model_checks.as_functional(apply), (vector, {}), (1,))


@functools.cache
def _image_model(
    name: str, norm: str | None, sides: tuple[int, ...], classes: int, parameters: int
) -> Model | None:
    """Finds a shape of images for which a model has the recorded number of parameters."""
    module = models.make(name, classes, norm=norm)
    for side, channels in itertools.product(sides, (3, 1)):
        with contextlib.suppress(ValueError):  # The images are too small for the model.
            variables = models.shapes(module, (side, side, channels))
            if sum(math.prod(x.shape) for x in jax.tree.leaves(variables[0])) == parameters:
                return Model(as_functional(module), variables, (side, side, channels))
    return None


def traffic(
    procedure: Procedure, model: Model, batch_size: int, steps: int, merges: bool
) -> list[Traffic]:
    """Returns the traffic of each of the first steps, followed by that of the merge if `merges`."""
    parts, network = StepParts(**vars(procedure), model=model.functions), procedure.network

    def run() -> tuple[Traffic, Traffic | None]:
        rows = (network.topology.agents, batch_size)
        batch = Batch(jnp.zeros((*rows, *model.input_shape)), jnp.zeros(rows, jnp.int32))
        variables = jax.tree.map(jnp.zeros_like, model.variables)
        state = parts.start(variables, batch.inputs[0, :1], jax.random.key(procedure.seed))

        def take_step(state: TrainState, _: None) -> tuple[TrainState, Traffic]:
            state, metrics = parts.step_of_run(state, batch)
            return state, metrics.traffic

        state, of_steps = jax.lax.scan(take_step, state, length=steps)
        return of_steps, _merge_traffic(state, network) if merges else None

    # Warnings would be about training, and about a model that may not be the real one.
    with jax.enable_x64(False), warnings.catch_warnings(action="ignore"):
        of_steps, of_merge = jax.device_get(jax.jit(run)())
    return [*_unstack(of_steps), *([of_merge] if merges else [])]


def _merge_traffic(state: TrainState, network: Network) -> Traffic:
    """As in `make_merge`, the final merge has no faults and no local steps."""
    comm = Network(network.topology, speeds=network.speeds).round(0)
    with_mean_model(state, comm.average)
    return comm.traffic()


def _unstack(stacked: Any) -> Iterator[Any]:
    leaves, structure = jax.tree.flatten(stacked)
    return (jax.tree.unflatten(structure, row) for row in zip(*leaves, strict=True))
