"""The `init` and `step` that `make_train_step` returns, built from the step that the trainer runs."""

import copy
import dataclasses
import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import optax

from ccl_jax import algorithms, trees
from ccl_jax._core import messages
from ccl_jax._core.batch import Batch
from ccl_jax.algorithms import has_server_model, is_asynchronous
from ccl_jax.network import Network, OutlineNetwork, device_blocks, events
from ccl_jax.privacy import PrivateBatch
from ccl_jax.training import (
    FunctionalModel,
    custom_loss,
    gradient_noise,
    scorer,
)
from ccl_jax.training.initial_state import start_state
from ccl_jax.training.library import (
    arguments,
    budget,
    loss_checks,
    model_checks,
    sharding,
    step_warnings,
    subsampled_loss,
)
from ccl_jax.training.library.annotated_batch import AnnotatedBatch
from ccl_jax.training.library.parameters import Layout
from ccl_jax.training.objective import Objective
from ccl_jax.training.procedure import Procedure
from ccl_jax.training.state import TrainState
from ccl_jax.training.step import make_step
from ccl_jax.training.step_metrics import StepMetrics

PyTree = Any


@dataclasses.dataclass(frozen=True, eq=False, repr=False)
class StepParts(Procedure):
    """A procedure with its model. `make_train_step` returns the methods `init` and `step`.

    The number of classes in the objective may be a placeholder.

    Attributes:
      model: The model.
      trainable: The argument of `make_train_step`, or the model's default.
      optimizer: The user's Optax optimizer, which has its own learning rate; None without one.
      num_classes: The argument of the same name.
      agents_at_once: The argument of the same name.
      wants_masks: The argument `secure_sums`, which real sites resolve if it is None.
      constants: Large arrays that the model closes over. A real site passes them to its compiled step.
      bind: Returns the model, given these arrays; None if it has none.
      warns_of_masks: Whether to warn that masked batches may differ in size.
    """

    model: FunctionalModel
    trainable: Any = None
    optimizer: optax.GradientTransformation | None = None
    num_classes: int | None = None
    agents_at_once: int | None = None
    wants_masks: bool | None = None
    constants: PyTree = None
    bind: Callable[[PyTree], FunctionalModel] | None = None
    warns_of_masks: bool = True
    _checked_masks: set[tuple[int, ...]] = dataclasses.field(default_factory=set)
    _warned_masks: set[tuple[int, ...]] = dataclasses.field(default_factory=set)
    _subset_forms: dict[tuple[str, ...], str] = dataclasses.field(default_factory=dict)

    @messages.python_names(messages.LIBRARY_SPELLINGS)
    def init(
        self,
        params: PyTree,
        inputs: PyTree,
        model_state: PyTree = None,
        *,
        key: jax.Array | None = None,
    ) -> TrainState:
        """Gives all agents the same initial model; see `make_train_step`."""
        variables = initial_variables(params, model_state)
        shapes, input_shapes = jax.eval_shape(lambda: (variables, inputs))
        self.check_model(shapes, input_shapes)
        if self.model.check is not None:
            self.model.check(inputs)
        # One compilation is much faster than one for each small operation.
        start = jax.jit(lambda variables, key: self.start(variables, input_shapes, key))
        return start(variables, _typed_key(key, self.seed))

    @messages.python_names(messages.LIBRARY_SPELLINGS)
    def step(
        self, state: TrainState, batch: Batch | PrivateBatch
    ) -> tuple[TrainState, StepMetrics]:
        """Takes one step of all agents; see `make_train_step`."""
        agents = self.network.topology.agents
        arguments.check_stacked(state.params, agents)
        # The number of devices is known only now, when the step is traced.
        network = self.network_on(devices=arguments.count_shards())
        layout = Layout(trees.shapes_of_one(state.params), self.trainable)
        frozen = jax.tree.map(lambda x: x[0], layout.frozen(state.params))
        new_state, metrics = self.step_on(
            network, agents, layout, layout.for_algorithm(state), frozen, batch
        )
        return layout.for_user(new_state, state.params), metrics

    def step_of_run(
        self, state: TrainState, batch: Batch | PrivateBatch
    ) -> tuple[TrainState, StepMetrics]:
        """Like `step`, for the trainer, which has checked the labels and counts the private steps.

        The network must be that of the devices, and the model must hold any frozen parameters.
        """
        layout, rows = (
            Layout(trees.shapes_of_one(state.params), None),
            len(jax.tree.leaves(state.params)[0]),
        )
        frozen, stacked = layout.frozen(state.params), _stacked_batch(batch, rows, self.objective)
        new_state, metrics, _ = self._advance(
            self.network, layout, layout.for_algorithm(state), frozen, batch, stacked
        )
        return layout.for_user(new_state, state.params), metrics

    def network_on(self, devices: int = 1, sites: bool = False) -> Network:
        """Returns the network for some devices, or for sites, between which no data may move."""
        network = copy.copy(self.network)
        network.sites = sites
        if sites:  # Their time is real.
            network.speeds = network.rates = network.forwarding = None
        if is_asynchronous(self.algorithm):
            events.check_network(network)
        network.schedule = device_blocks.make_schedule(network.topology, devices, sites)
        return network

    def with_masks(self, is_masked: bool) -> "StepParts":
        """Returns the parts with secure sums, or with plain ones."""
        network = copy.copy(self.network)
        vars(network).update(secure_sums=is_masked)  # The field is frozen.
        return dataclasses.replace(self, network=network)

    def with_constants(self, constants: PyTree) -> "StepParts":
        """Returns the parts whose model uses these `constants`, which may be traced."""
        return self if self.bind is None else dataclasses.replace(self, model=self.bind(constants))

    def for_fingerprint(self) -> "StepParts":
        """Returns the parts without the arithmetic of compression, and without their learning rate.

        An Optax optimizer contains its learning rate, so it is omitted as well.
        """
        algorithm, options = self.algorithm, self.hyperparameters
        if self.method is not None and "optimizer" in options and self.optimizer is not None:
            algorithm = self.method.make(**{**options, "optimizer": optax.identity()})
        elif self.optimizer is not None:
            gossip_rate = options.get("gossip_rate", 1.0)
            algorithm = algorithms.optimizers._from_transformation(optax.identity(), gossip_rate)
        return dataclasses.replace(
            self,
            algorithm=algorithm,
            network=OutlineNetwork(self.network),
            schedule=optax.constant_schedule(1.0),
        )

    def check_model(self, variables: tuple[PyTree, PyTree], inputs: PyTree) -> None:
        """Checks the shapes of one agent's `(params, model_state)` and inputs, and issues warnings."""
        layout = Layout(variables[0], self.trainable)
        _check_floating(jax.eval_shape(layout.trained, variables[0]))
        self._objective_for(variables, inputs)
        agents = self.network.topology.agents
        choices = self.choices
        if self.optimizer is not None and "optimizer" not in self.hyperparameters:
            # A user's Optax optimizer has no default weight decay.
            hyperparameters = {**choices.hyperparameters, "weight_decay": 0.0}
            choices = dataclasses.replace(choices, hyperparameters=hyperparameters)
        step_warnings.of_model(choices, self.model, layout, variables, inputs, agents)

    def start(
        self,
        variables: tuple[PyTree, PyTree],
        inputs: PyTree,
        key: jax.Array,
        with_memory: bool = True,
    ) -> TrainState:
        """Returns the result of `init` without its checks; `start_state` documents the arguments."""
        params, model_state = variables
        layout = Layout(params, self.trainable)
        state = start_state(
            self._bound_model(layout, params),
            self.algorithm,
            self.network,
            self._objective_for(variables, inputs),
            (layout.trained(params), model_state),
            inputs,
            key,
            self.gossip_batch_stats,
            with_memory,
        )
        return layout.for_user(state, trees.stack(params, self.network.topology.agents))

    def state_shapes(self, variables: tuple[PyTree, PyTree], inputs: PyTree) -> TrainState:
        """Returns the shapes and dtypes of `start`, without allocating the state."""
        return jax.eval_shape(lambda x: self.start(x, inputs, jax.random.key(0)), variables)

    def step_on(
        self,
        network: Network,
        agents: int,
        layout: Layout,
        state: TrainState,
        frozen: PyTree,
        batch: Batch | PrivateBatch,
    ) -> tuple[TrainState, StepMetrics]:
        """Takes one step of some agents.

        Args:
          network: A result of `network_on`, or the network of one site.
          agents: The number of agents in the state, on all devices.
          layout: The layout of the parameters.
          state: A result of `layout.for_algorithm`. The new state has the same form.
          frozen: The frozen parameters, without an agents axis.
          batch: The batches of these agents.
        """
        if isinstance(batch, AnnotatedBatch) and has_server_model(self.algorithm):
            batch = batch.with_spare_examples()
        stacked = _stacked_batch(batch, agents // arguments.count_shards(), self.objective)
        new_state, metrics, objective = self._advance(
            network, layout, state, frozen, batch, stacked
        )
        if objective.privacy is not None:
            new_state, metrics = budget.enforce(objective.privacy, state, new_state, metrics)
        else:  # A private step must not react to one example.
            is_new_mask = _has_mask(batch) and stacked.mask.shape[1:] not in self._warned_masks
            if self.warns_of_masks and is_new_mask:
                step_warnings.of_mask(self.choices)
                self._warned_masks.add(stacked.mask.shape[1:])
            if objective.loss_fn is None:
                new_state = _fail_on_large_labels(new_state, stacked, objective.num_classes)
        return new_state, metrics if self.optimizer is None else metrics._replace(lr=None)

    def _advance(
        self,
        network: Network,
        layout: Layout,
        state: TrainState,
        frozen: PyTree,
        batch: Any,
        stacked: Any,
    ) -> tuple[TrainState, StepMetrics, Objective]:
        """Takes the step on a `batch` that has been converted to `stacked`."""
        model_state, inputs = trees.shapes_of_one((state.model_state, stacked.inputs))
        variables = (layout.shapes, model_state)
        objective = self._objective_for(variables, inputs)
        step = make_step(
            self._bound_model(layout, frozen),
            self.algorithm,
            network,
            objective,
            self.schedule,
            gossip_batch_stats=self.gossip_batch_stats,
            agents_at_once=self.agents_at_once,
        )
        if isinstance(batch, AnnotatedBatch) and batch.origin is not None:
            stacked = self._as_subset(stacked, batch.origin, variables)
        new_state, metrics = step(state, stacked)
        if _has_mask(batch):
            self._check_mask(stacked, variables)
        return new_state, metrics, objective

    def checked_batch(self, batch: Batch) -> Batch:
        """Converts a batch of held-out examples; see `scorer.Task`."""
        return _stacked_batch(batch, 1, dataclasses.replace(self.objective, privacy=None))

    def outputs(self, variables: tuple[PyTree, PyTree], inputs: PyTree) -> PyTree:
        """Applies the model in evaluation mode; see `scorer.Task`."""
        return self.for_step(self.model).forward(variables, inputs)

    def for_step(self, model: FunctionalModel) -> FunctionalModel:
        """Returns a model as the step calls it."""
        return model_checks.for_step(model, is_classifier=self.objective.loss_fn is None)

    def _bound_model(self, layout: Layout, frozen: PyTree) -> FunctionalModel:
        return layout.bind(self.for_step(layout.freeze(self.model)), frozen)

    def _objective_for(self, variables: tuple[PyTree, PyTree], inputs: PyTree) -> Objective:
        classes = self.num_classes or self._count_classes(variables, inputs)
        return dataclasses.replace(self.objective, num_classes=classes)

    def _count_classes(self, variables: tuple[PyTree, PyTree], inputs: PyTree) -> int:
        """Returns the size of the logits' last axis; 0 if a custom loss has no use for classes."""
        is_classifier = self.objective.loss_fn is None
        if not is_classifier and not custom_loss.uses_classes(self.objective.reported_needs):
            return 0
        outputs = jax.eval_shape(self.for_step(self.model).forward, variables, inputs)
        if is_classifier:
            features, logits = outputs
            if not features.shape[-1] and (self.objective.weights or self.objective.measure):
                raise ValueError(
                    "The feature losses need features, but the model returns only logits. Return "
                    "(features [batch, F], logits [batch, classes]), or remove the feature losses."
                )
            return logits.shape[-1]
        logits = custom_loss.logits_in(outputs)
        if logits is None or logits.shape[-1] < 2:
            raise ValueError(
                "The data-variant and prototype losses need class labels, but the model returns no "
                "logits from which the classes can be counted. Pass num_classes. For a task without "
                "classes, use only lambda_m, and neither lambda_d nor measure_heterogeneity."
            )
        return logits.shape[-1]

    @functools.cached_property
    def keeps_weights(self) -> bool:
        """Whether an agent with a smaller batch keeps its weight among the agents."""
        return gradient_noise.keeps_weights(self.algorithm, self.network, self.objective.clip_norm)

    def subset_form(
        self, variables: tuple[PyTree, PyTree], inputs: PyTree, targets: PyTree, mask: Any
    ) -> "subsampled_loss.Form":
        """Returns how the loss is computed on a subset, given one agent's shapes and original mask."""
        if (loss_fn := self.objective.loss_fn) is None:
            return subsampled_loss.Form("scaled", is_exact=True)
        outputs = jax.eval_shape(self.model.forward, variables, inputs)
        is_microbatched = self.objective.microbatch_size is not None
        return subsampled_loss.choose_form(loss_fn, outputs, targets, mask, is_microbatched)

    def _as_subset(
        self, batch: Batch, origin: tuple[Any, Any], variables: tuple[PyTree, PyTree]
    ) -> Any:
        """Prepares a subsampled batch for the loss, and warns if it changes the objective."""
        shapes = trees.shapes_of_one((batch.inputs, batch.labels, origin[0]))
        key = tuple(map(trees.form, jax.tree.leaves(shapes)))
        if key not in self._subset_forms:  # The step may run without jit.
            form = self.subset_form(variables, *shapes)
            if not form.is_exact:
                messages.warn(subsampled_loss.WARNING)
            if not self.keeps_weights:
                messages.warn(gradient_noise.WARNING)
            self._subset_forms[key] = form.name
        return subsampled_loss.in_form(self._subset_forms[key], batch, *origin)

    def _check_mask(self, batch: Any, variables: tuple[PyTree, PyTree]) -> None:
        """Checks a loss once for each shape of batch; see `_check_loss`."""
        # The step may run without jit, and a site traces it for all agents and for one.
        if batch.mask.shape[1:] not in self._checked_masks:
            self._check_loss(batch, variables)
            self._checked_masks.add(batch.mask.shape[1:])

    def _check_loss(self, batch: Any, variables: tuple[PyTree, PyTree]) -> None:
        """Refuses a loss that compares examples if it is private, or if it cannot see the padding."""
        loss_fn, is_private = self.objective.loss_fn, self.objective.privacy is not None
        if loss_fn is None:
            return
        inputs, targets = trees.shapes_of_one((batch.inputs, batch.labels))
        outputs = jax.eval_shape(self.model.forward, variables, inputs)
        if is_private:
            loss_checks.check_private(loss_fn, outputs, targets)
        else:
            loss_checks.check_padding(
                loss_fn, outputs, targets, scorer.at_once(self, batch.mask.shape[1])
            )


def of(step: Any) -> StepParts:
    """Returns the parts of a step, which may have been passed to `jax.jit` or `shard_step`."""
    while isinstance(step, jax.stages.Wrapped | sharding.ShardedStep):
        step = getattr(step, "__wrapped__", None)
    parts = getattr(step, "__self__", None)
    if not isinstance(parts, StepParts) or step != parts.step:
        raise ValueError(
            "step is not the function that make_train_step returned. Pass that function without a "
            "wrapper of your own. Preprocessing and augmentation can be part of the model; see "
            "FunctionalModel."
        )
    return parts


def _fail_on_large_labels(state: TrainState, batch: Batch, num_classes: int) -> TrainState:
    """Stops training on labels without a logit. A compiled step cannot raise, so it returns NaN."""
    is_counted = batch.mask.astype(bool)
    is_invalid = (is_counted & (batch.labels >= num_classes)).any(axis=1)
    if not isinstance(is_invalid, jax.core.Tracer) and is_invalid.any():
        raise ValueError(
            f"The batch has the label {batch.labels[is_counted].max()}, but the model has only "
            f"{num_classes} logits. Number the classes from 0, and use -1 for samples to ignore."
        )
    invalid = jax.tree.map(lambda x: jnp.full_like(x, jnp.nan), state.params)
    return state._replace(params=trees.where_agent(is_invalid, invalid, state.params))


def initial_variables(params: PyTree, model_state: PyTree) -> tuple[PyTree, PyTree]:
    """One agent's (params, model_state) as JAX arrays."""
    for path, leaf in jax.tree.leaves_with_path(params):
        if not hasattr(leaf, "dtype") and not trees.is_number(leaf):
            raise ValueError(
                f"params{jax.tree_util.keystr(path)} is a {type(leaf).__name__}, but parameters must "
                "be arrays. For an Equinox module, use the results of ccl_jax.from_equinox."
            )
    params, model_state = jax.tree.map(_strongly_typed, (params, model_state))
    return params, {} if model_state is None else model_state


def _check_floating(params: PyTree) -> None:
    for path, leaf in jax.tree.leaves_with_path(params):
        if not jnp.issubdtype(leaf.dtype, jnp.floating):
            raise ValueError(
                f"params{jax.tree_util.keystr(path)} has dtype {leaf.dtype}, but parameters must be "
                "floating-point. Remove it from params, or freeze it with `trainable`. For a Flax "
                "module, use the params and model_state from ccl_jax.from_nnx or ccl_jax.from_linen."
            )


def _strongly_typed(x: Any) -> jax.Array:
    """A weakly typed leaf would change its type in the first step, and cause a second compilation."""
    x = jnp.asarray(x)
    return x.astype(x.dtype) if getattr(x, "weak_type", False) else x


def _typed_key(key: jax.Array | None, seed: int) -> jax.Array:
    """A scalar key; the array from `jax.random.PRNGKey` would be mistaken for two agents' values."""
    if key is None:
        return jax.random.key(seed)
    if jnp.issubdtype(key.dtype, jax.dtypes.prng_key):
        return key
    return jax.random.wrap_key_data(key)


def _has_mask(batch: Any) -> bool:
    return len(batch) > 2 and batch[2] is not None


def _stacked_batch(batch: Any, rows: int, objective: Objective) -> Any:
    """Checks a batch, and converts it to the form that the trainer's step takes."""
    stack = arguments.stacked_batch if objective.loss_fn is None else arguments.stacked_examples
    if objective.privacy is not None:
        if not isinstance(batch, PrivateBatch):
            raise ValueError(
                f"batch is a {type(batch).__name__}, but the privacy guarantee requires Poisson "
                "sampling and noise keys. Take the batches from ccl_jax.private_batches."
            )
        budget.check_batch(batch, objective.privacy)
        inputs, labels, mask = stack(*batch[:3], rows)
        if mask.dtype != bool:
            raise ValueError(
                "The mask has weights, but differential privacy clips the gradient of each example. "
                "Pass a boolean mask, and the weights in the targets to apply them in loss_fn."
            )
        return PrivateBatch(inputs, labels, mask, jnp.asarray(batch.noise_key))
    if isinstance(batch, PrivateBatch):
        raise ValueError(
            "batch is a PrivateBatch, but the step adds no noise. Pass the mechanism to "
            "make_train_step as `privacy`."
        )
    if not isinstance(batch, (tuple, list)) or len(batch) not in (2, 3):
        raise ValueError(
            f"batch is a {type(batch).__name__}. Pass a ccl_jax.Batch, or a tuple (inputs, labels)."
        )
    return Batch(*stack(*Batch(*batch), rows))
