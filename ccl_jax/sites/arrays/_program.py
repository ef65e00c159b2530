"""Adapts a step from `make_train_step` and its initial model to the driver."""

import functools
from typing import Any, NamedTuple

import jax
import numpy as np

from ccl_jax import trees
from ccl_jax.algorithms.diloco import DilocoState
from ccl_jax.network import Network
from ccl_jax.sites.arrays import _devices, _optimizers, _result
from ccl_jax.sites.arrays._result import from_plain, to_plain
from ccl_jax.sites.driver import recovery
from ccl_jax.sites.driver.step.round import SiteNetwork
from ccl_jax.sites.driver.step.site_step import Program
from ccl_jax.training import evaluated_weights
from ccl_jax.training.library import step_parts, subsampled_loss
from ccl_jax.training.library.parameters import Layout
from ccl_jax.training.library.step_parts import StepParts
from ccl_jax.training.state import TrainState
from ccl_jax.training.step_metrics import StepMetrics

PyTree = Any


class Model(NamedTuple):
    """The variables of one model, without an agents axis."""

    params: PyTree
    model_state: PyTree


class UserProgram:
    """A user's step at one site.

    The driver's states have only the trainable parameters of one agent. Frozen parameters are an
    argument of the step, so they are held once, and are neither sent nor part of a checkpoint.

    Args:
      parts: The parts of the step.
      initial: The initial model, or the initial state of all agents.
      site: The number of this site.
      batch: A batch of this site, for its shapes.
      steps: The planned number of steps.
      placement: The shardings at this site.

    Attributes:
      parts: The parts of the step.
      initial: The argument of the same name.
      batch: The shapes of a batch.
      layout: The layout of the parameters.
      placement: The argument of the same name.
      frozen: The frozen parameters, without an agents axis.
      shapes: The shapes and shardings of the driver's state, with the real random key.
      model_state_shapes: The shapes and the user's dtypes of the model state, with an agents axis.
      has_common_state: Whether all sites hold the same model after each exchange and at the end.
      program: The step, for the driver.
    """

    def __init__(
        self,
        parts: StepParts,
        initial: Model | TrainState,
        site: int,
        batch: Any,
        steps: int,
        placement: _devices.Placement,
    ) -> None:
        self.parts, self.initial, self._site = parts, initial, site
        self.batch = jax.eval_shape(lambda x: x, batch)
        self._inputs = trees.shapes_of_one(self.batch.inputs)
        if parts.model.check is not None:
            parts.model.check(jax.tree.map(lambda x: x[0], batch.inputs))
        self.has_common_state = recovery.has_common_state(parts.method, parts.network.local_steps)
        self.placement = placement
        if isinstance(initial, TrainState):
            self._key = initial.key
            self.layout = Layout(trees.shapes_of_one(initial.params), parts.trainable)
            frozen = jax.tree.map(lambda x: x[site], self.layout.frozen(initial.params))
        else:
            self._key = jax.random.key(parts.seed)
            self.initial = self._placed(Model(*step_parts.initial_variables(*initial)))
            parts.check_model(jax.eval_shape(tuple, self.initial), self._inputs)
            self.layout = Layout(self.initial.params, parts.trainable)
            frozen = self.layout.frozen(self.initial.params)
        self.frozen = jax.device_put(frozen, self.layout.frozen(self.placement.params))
        # With jit, the trace that gives the shapes is reused to build the state.
        self._traced_own_part = jax.jit(self._own_part, inline=True)
        self._dtypes = jax.eval_shape(self._traced_own_part, self.initial, site)
        self.shapes = self._with_shardings(jax.eval_shape(_for_driver, self._dtypes))
        self.model_state_shapes = self._dtypes.model_state
        self._shardings = jax.tree.map(lambda x: x.sharding, _without_key(self.shapes))
        self._build = jax.jit(self._start)
        self.program = Program(
            self._step,
            parts.network_on(sites=True),
            (self.frozen, self._replicated(parts.constants), np.int32(steps - 1)),
            self.batch,
            self.placement.sharding_of if self.placement.mesh else None,
            # Programs that pass a whole state may keep any reference to later states.
            donates=isinstance(initial, Model),
            privacy=parts.objective.privacy,
        )

    def initial_state(self, site: int | None = None) -> TrainState:
        """Returns the driver's state before the first step, by default that of this site."""
        return self._state_from(self.initial, self._site if site is None else site)

    def new_state(self, trained: PyTree, model_state: PyTree) -> TrainState:
        """Returns the driver's state before a first step from one agent's `models`."""
        return self._state_from(self._placed(self.complete(trained, model_state)), self._site)

    def state_of_all_sites(self, model: Model) -> TrainState:
        """Returns the result of `init`. It is meant to be traced."""
        return self.parts.start(model, self._inputs, self._key)

    def for_user(self, state: TrainState) -> TrainState:
        """Converts a state of the driver to the form that `init` returns."""
        return self.layout.for_user(self._for_algorithm(state), self._stacked_frozen)

    def placed(self, state: TrainState) -> TrainState:
        """Returns a state of the driver with all leaves on their devices."""
        return jax.device_put(_without_key(state), self._shardings)._replace(key=state.key)

    def models(self, state: TrainState) -> tuple[PyTree, PyTree]:
        """Returns the trainable evaluation parameters and the model state, with leaves `[1, ...]`."""
        weights = evaluated_weights.of(self.parts.algorithm, state.params, state.algorithm)
        return weights, state.model_state

    def complete(self, trained: PyTree, model_state: PyTree) -> Model:
        """Converts one agent's `models` to the user's parameters and model state."""
        params = jax.device_put(self.layout.complete(trained, self.frozen), self.placement.params)
        return Model(params, from_plain(model_state, self.model_state_shapes))

    @property
    def has_common_model(self) -> bool:
        """Like `has_common_state`, for `models`, which may depend on a site's own inner optimizer."""
        if isinstance(self.shapes.algorithm, DilocoState):
            optimizer = evaluated_weights.named(self.shapes.algorithm)
            return self.has_common_state and not evaluated_weights.is_schedule_free(optimizer)
        return self.has_common_state

    @property
    def has_equal_model_states(self) -> bool:
        """Whether all sites begin with the same model state. Only `init` can give each its own."""
        if isinstance(self.initial, Model):
            return True
        leaves = jax.device_get(jax.tree.leaves(to_plain(self.initial.model_state)))
        return all(x.tobytes() == np.broadcast_to(x[:1], x.shape).tobytes() for x in leaves)

    @functools.cached_property
    def frozen_digests(self) -> dict[str, str]:
        """The exact checksum of each frozen parameter, by its name in a model file."""
        return _result.digests(self.frozen)

    @functools.cached_property
    def skips_non_finite(self) -> bool:
        """Whether the user's optimizer copes with a gradient that is not finite."""
        optimizer = self.parts.optimizer
        return optimizer is not None and _optimizers.skips_non_finite(
            optimizer, self.initial_state()
        )

    @property
    def allows_smaller_batches(self) -> bool:
        """Whether a site with a smaller batch would keep its loss and its weight."""
        return self.parts.keeps_weights and self._subset_form.is_exact

    @property
    def loss_needs_whole_batch(self) -> bool:
        """Whether the mean of the losses depends on how the examples are divided into batches."""
        is_separable = self._subset_form == subsampled_loss.Form("original", is_exact=True)
        return self.parts.objective.loss_fn is not None and not is_separable

    @functools.cached_property
    def _subset_form(self) -> subsampled_loss.Form:
        variables = (self.layout.shapes, trees.shapes_of_one(self.model_state_shapes))
        return self.parts.subset_form(variables, *trees.shapes_of_one(tuple(self.batch[:3])))

    @functools.cached_property
    def _stacked_frozen(self) -> PyTree:
        return jax.tree.map(_devices.with_agents_axis, self.frozen)

    def _step(
        self, network: Network, state: TrainState, constants: PyTree, batch: Any
    ) -> tuple[TrainState, StepMetrics]:
        frozen, of_model, final_step = constants
        if self.has_common_state and network.local_steps > 1:
            assert isinstance(network, SiteNetwork)
            network.final_step = final_step
        inputs, labels, mask = self.placement.divide(batch[:3])
        batch = batch._replace(inputs=inputs, labels=labels, mask=mask)
        state, metrics = self.parts.with_constants(of_model).step_on(
            network, 1, self.layout, self._for_algorithm(state), frozen, batch
        )
        return self._constrained(_for_driver(state)), metrics

    def _state_from(self, initial: Model | TrainState, site: int) -> TrainState:
        state = self._build(initial, site)
        return self.placed(state._replace(key=self._key))

    def _start(self, initial: Model | TrainState, site: jax.Array) -> TrainState:
        state = _for_driver(self._traced_own_part(initial, site))
        return self._constrained(state) if isinstance(initial, Model) else state

    def _own_part(self, initial: Model | TrainState, site: jax.Array) -> TrainState:
        """Under `jax.jit`, the rows of the other agents are never computed."""
        state = self.state_of_all_sites(initial) if isinstance(initial, Model) else initial

        def own_row(x: jax.Array) -> jax.Array:
            return jax.lax.dynamic_slice_in_dim(x, site, 1, allow_negative_indices=False)

        return self.layout.for_algorithm(trees.map_stacked(own_row, state))

    def _placed(self, model: Model) -> Model:
        return jax.device_put(model, Model(self.placement.params, self.placement.sharding_of(())))

    def _replicated(self, tree: PyTree) -> PyTree:
        return jax.device_put(tree, self.placement.sharding_of(()))

    def _with_shardings(self, shapes: TrainState) -> TrainState:
        def place(x: Any, sharding: Any) -> jax.ShapeDtypeStruct:
            return jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=sharding)

        placement = self.placement
        placed = jax.tree.map(lambda x: place(x, placement.sharding_of(x.shape)), shapes)
        shardings = jax.tree.map(placement.stacked, self.layout.select(placement.params))
        return placed._replace(params=jax.tree.map(place, shapes.params, shardings), key=self._key)

    def _constrained(self, state: TrainState) -> TrainState:
        if self.placement.mesh is None:
            return state
        constrained = jax.lax.with_sharding_constraint(_without_key(state), self._shardings)
        return constrained._replace(key=state.key)

    def _for_algorithm(self, state: TrainState) -> TrainState:
        typed = from_plain(_without_key(state), _without_key(self._dtypes))
        return typed._replace(key=state.key)


def _for_driver(state: TrainState) -> TrainState:
    return to_plain(state)._replace(key=state.key)


def _without_key(state: TrainState) -> TrainState:
    """The key of the run never changes, and is neither converted nor sharded."""
    no_key: Any = None
    return state._replace(key=no_key)
