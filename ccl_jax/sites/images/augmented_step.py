"""The training step of a real site, which reads the images as they are stored."""

import dataclasses
import functools
from collections.abc import Callable, Mapping
from typing import Any

import jax
import jax.numpy as jnp

from ccl_jax import trees
from ccl_jax.network import Network
from ccl_jax.runs.adapters.images.model import Prepare
from ccl_jax.runs.preparation import Run
from ccl_jax.runs.problem import Learner
from ccl_jax.training import FunctionalModel, TrainState, programs
from ccl_jax.training.library.parameters import Layout
from ccl_jax.training.library.step_parts import StepParts
from ccl_jax.training.step_metrics import StepMetrics

PyTree = Any


def parts_of(run: Run, kept: Mapping[str, PyTree]) -> StepParts:
    """Returns the parts of the step, given the `Start.kept` of the run."""
    learner = run.problem.learner
    assert isinstance(learner.prepare, Prepare)
    bind = functools.partial(_model_of_stored_images, learner)
    return _AugmentingParts(
        **vars(run.procedure),
        model=bind(learner.frozen),
        num_classes=learner.num_classes,
        wants_masks=run.config.secure_sums,
        constants=learner.frozen,
        bind=bind,
        augmentation=learner.prepare.augmentation,
        kept=kept,
    )


def _model_of_stored_images(learner: Learner, frozen: PyTree) -> FunctionalModel:
    """The model normalises the images itself, so that a validation can also pass stored ones."""
    model, prepare = learner.bind(frozen), learner.prepare
    assert prepare is not None

    def train(params: PyTree, model_state: PyTree, images: jax.Array, key: jax.Array) -> Any:
        return model.train(params, model_state, prepare(images, None), key)

    def evaluate(params: PyTree, model_state: PyTree, images: jax.Array) -> Any:
        return model.evaluate(params, model_state, prepare(images, None))

    return dataclasses.replace(model, train=train, evaluate=evaluate)


@dataclasses.dataclass(frozen=True, eq=False, repr=False)
class _AugmentingParts(StepParts):
    """Augments each batch with the key that the site's agent has in a simulation.

    Attributes:
      augmentation: Maps a key and one agent's images to new images; None without augmentation.
      kept: One agent's further entries of `TrainState.kept`, such as the mean of the features.
    """

    augmentation: Callable[[jax.Array, jax.Array], jax.Array] | None = None
    kept: Mapping[str, PyTree] = dataclasses.field(default_factory=dict)

    def start(
        self,
        variables: tuple[PyTree, PyTree],
        inputs: PyTree,
        key: jax.Array,
        with_memory: bool = True,
    ) -> TrainState:
        state = super().start(variables, inputs, key, with_memory)
        kept = trees.stack(dict(self.kept), self.network.topology.agents)
        return state._replace(kept=state.kept | kept)

    def step_on(
        self,
        network: Network,
        agents: int,
        layout: Layout,
        state: TrainState,
        frozen: PyTree,
        batch: Any,
    ) -> tuple[TrainState, StepMetrics]:
        batch = programs.prepared(batch, self._augment, state, network.block().ids)
        return super().step_on(network, agents, layout, state, frozen, batch)

    def _augment(self, images: jax.Array, key: jax.Array) -> jax.Array:
        images = images.astype(jnp.float32)
        return images if self.augmentation is None else self.augmentation(key, images)
