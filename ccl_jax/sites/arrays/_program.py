"""Adapts a step from `make_train_step` and its state to the driver."""

from typing import Any

import jax
import jax.numpy as jnp

from ccl_jax import trees
from ccl_jax._library.parameters import Layout
from ccl_jax._library.step_parts import StepParts
from ccl_jax.network import Network
from ccl_jax.sites.arrays._result import from_plain, to_plain
from ccl_jax.sites.driver import fingerprints
from ccl_jax.sites.driver.step.site_step import Program
from ccl_jax.sites.driver.task import PyTree
from ccl_jax.training import custom_loss
from ccl_jax.training.step import StepMetrics, TrainState


class UserProgram:
    """A user's step at one site.

    The driver's states have only the trainable parameters, so frozen ones are neither sent nor saved.

    Args:
      parts: The parts of the step.
      state: The initial state of all agents.
      site: The number of this site.
      batch: A batch of this site, for its shapes.

    Attributes:
      parts: The parts of the step.
      first_state: This site's initial state, for the driver.
      program: The step, for the driver.
    """

    def __init__(self, parts: StepParts, state: TrainState, site: int, batch: Any) -> None:
        self.parts, self._site, self._batch = parts, site, jax.eval_shape(lambda x: x, batch)
        self._layout = Layout(trees.shapes_of_one(state.params), parts.trainable)
        own = jax.jit(self._own_part)(state)
        self._first_params, self._dtypes = (
            own.params,
            jax.eval_shape(self._layout.for_algorithm, own),
        )
        self.first_state = self._for_driver(own)
        self.program = Program(self._step, parts.network_on(sites=True), own.params, self._batch)

    def for_user(self, state: TrainState) -> TrainState:
        """Converts a state of the driver to the form that `init` returns."""
        return self._for_user(state, self._first_params)

    def models(self, state: TrainState) -> tuple[PyTree, PyTree]:
        """Returns the trainable parameters in use and the model state, with leaves `[1, ...]`."""
        return self.parts.algorithm.models(state.params, state.algorithm), state.model_state

    def complete(self, trained: PyTree, model_state: PyTree) -> tuple[PyTree, PyTree]:
        """Converts one agent's `models` to the user's parameters and model state."""
        frozen = jax.tree.map(lambda x: x[0], self._first_params)
        params = self._layout.complete(jax.device_put(trained), frozen)
        return params, from_plain(model_state, self._dtypes.model_state)

    def new_state(self, trained: PyTree, model_state: PyTree) -> TrainState:
        """Returns the driver's state before a first step from one agent's `models`."""
        params, model_state = self.complete(trained, model_state)
        inputs = jax.tree.map(jnp.zeros_like, trees.shapes_of_one(self._batch.inputs))
        state = self.parts.init(params, inputs, model_state, key=self.first_state.key)
        return self._for_driver(self._own_part(state))

    def computations(self, state: TrainState) -> dict[str, Any]:
        """Returns fingerprints of the whole step, and of the parts that a message can name."""
        parts, batch, agents = self.parts, self._batch, self.program.network.topology.agents
        shapes = (state.params, state.model_state, batch.inputs, batch.labels, batch.mask)
        params, model_state, inputs, targets, mask = trees.shapes_of_one(shapes)
        forward = (parts.model.train, params, model_state, inputs, state.key)
        # The whole step comes first, because it explains wrong shapes.
        stacked = jax.tree.map(lambda x: x.update(shape=(agents, *x.shape[1:])), batch)
        whole = fingerprints.of_function(parts.step, state, stacked)
        named = {
            "the model's computation": fingerprints.of_function(*forward),
            "the learning rate": fingerprints.of_function(parts.schedule, state.step),
        }
        if (loss_fn := parts.objective.loss_fn) is not None:
            outputs = jax.eval_shape(*forward)[0]
            named["loss_fn"] = fingerprints.of_function(
                lambda *arguments: custom_loss.call(loss_fn, *arguments), outputs, targets, mask
            )
        return named | {"the whole step, with its optimizer and hyperparameters,": whole}

    def _step(
        self, network: Network, state: TrainState, first_params: PyTree, batch: Any
    ) -> tuple[TrainState, StepMetrics]:
        typed = self._layout.for_algorithm(self._for_user(state, first_params))
        frozen = jax.tree.map(lambda x: x[0], first_params)
        state, metrics = self.parts.step_on(network, 1, self._layout, typed, frozen, batch)
        return to_plain(state)._replace(key=state.key), metrics

    def _own_part(self, state: TrainState) -> TrainState:
        return trees.map_stacked(lambda x: x[self._site : self._site + 1], state)

    def _for_driver(self, state: TrainState) -> TrainState:
        return to_plain(self._layout.for_algorithm(state))._replace(key=state.key)

    def _for_user(self, state: TrainState, first_params: PyTree) -> TrainState:
        no_key: Any = None
        typed = from_plain(state._replace(key=no_key), self._dtypes._replace(key=no_key))
        return self._layout.for_user(typed._replace(key=state.key), first_params)
