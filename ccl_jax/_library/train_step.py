"""Builds pure `init` and `step` functions from the step that the trainer runs."""

import dataclasses
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Protocol

import jax
import jax.numpy as jnp
import optax
from flax import linen as nn

from ccl_jax import algorithms, ranges
from ccl_jax._library import arguments
from ccl_jax._library.arguments import ApplyFn, Outputs, TopologyLike
from ccl_jax._library.batching import Batch
from ccl_jax._library.speed import with_fast_convolutions
from ccl_jax.algorithms import Algorithm, Method, capabilities, contracts, optimizers
from ccl_jax.graphs.topology import Topology
from ccl_jax.losses import needs
from ccl_jax.network import Faults, Network
from ccl_jax.network.compression import make as make_compressor
from ccl_jax.privacy import Mechanism, PrivateBatch
from ccl_jax.training import _private
from ccl_jax.training._model import FunctionalModel
from ccl_jax.training.objective import Objective
from ccl_jax.training.step import StepMetrics, TrainState, _start_state, make_step

PyTree = Any
StepFn = Callable[[TrainState, Batch | PrivateBatch], tuple[TrainState, StepMetrics]]


class InitFn(Protocol):
    """The signature of the `init` function that `make_train_step` returns."""

    def __call__(
        self,
        params: PyTree,
        inputs: PyTree,
        model_state: PyTree = None,
        *,
        key: jax.Array | None = None,
    ) -> TrainState: ...


def make_train_step(
    model: ApplyFn | FunctionalModel,
    topology: TopologyLike,
    algorithm: str | optax.GradientTransformation | Algorithm = "qg-dsgdm-n",
    *,
    learning_rate: optax.ScalarOrSchedule | None = None,
    gossip_rate: optax.ScalarOrSchedule | None = None,
    hyperparameters: Mapping[str, Any] | None = None,
    lambda_m: float = 0.0,
    lambda_d: float = 0.0,
    distance: str = "mse",
    feature_losses: Mapping[str, float] | None = None,
    loss_options: Mapping[str, Mapping[str, Any]] | None = None,
    lambda_warmup_steps: int = 0,
    measure_heterogeneity: bool = False,
    class_weights: Sequence[float] | None = None,
    label_smoothing: float = 0.0,
    clip_norm: float | None = None,
    sam_rho: float = 0.0,
    sam_adaptive: bool = False,
    compression: str | None = None,
    faults: Faults | None = None,
    message_noise: float = 0.0,
    local_steps: int = 1,
    gossip_steps: int = 1,
    gossip_batch_stats: bool = False,
    seed: int = 0,
    privacy: Mechanism | None = None,
) -> tuple[InitFn, StepFn]:
    """Builds the pure functions `init` and `step` that train a classifier on a graph of agents.

    Every agent minimizes `cross-entropy + lambda_m * L_mv + lambda_d * L_dv` on its own batch. The
    step is the one that `ccl_jax.train` runs.

    `init(params, inputs, model_state=None, *, key=None) -> state` gives all agents the same initial
    model. `params` and `model_state` belong to one agent. `inputs` is an example batch of one agent,
    such as `x[:1]`, of which only the shapes and dtypes are used. `key` seeds dropout.

    `step(state, batch) -> (state, metrics)` takes one step of all agents on a `Batch`, or on a tuple
    `(inputs, labels)`. It returns a `TrainState` and `StepMetrics`. Pass it to `jax.jit`,
    `jax.lax.scan` or `shard_step`.

    Args:
      model: `apply_fn(params, inputs) -> (features [batch, F], logits [batch, classes])` for one
        agent, or a `FunctionalModel` if the model has dropout or batch statistics.
      topology: A `Topology`, a mixing matrix or a networkx graph.
      algorithm: The name of a registered algorithm; or an Optax optimizer, which every agent applies
        locally after gossip; or an `Algorithm`. Only a name is checked for compatibility with the
        graph, compression and faults.
      learning_rate: A number or an Optax schedule. It is required, except with an Optax optimizer,
        which has its own.
      gossip_rate: γ in (0, 1], or a schedule. The default is the algorithm's, usually 1.
      hyperparameters: Hyperparameters of a registered algorithm, such as `{"momentum": 0.9}`. For
        "tree-all-reduce", `{"optimizer": ...}` is a name such as "muon", or an Optax optimizer.
      lambda_m: The weight of CCL's model-variant loss. A loss with weight 0 is not computed.
      lambda_d: The weight of CCL's data-variant loss.
      distance: The distance between features: "mse", "l1", "huber" or "cosine".
      feature_losses: The weights of other registered feature losses, such as `{"moon": 1.0}`.
      loss_options: Their options, such as `{"moon": {"temperature": 0.5}}`.
      lambda_warmup_steps: The number of steps over which the weights of all feature losses rise
        linearly from 0.
      measure_heterogeneity: Whether to report both CCL losses even if their weights are 0.
      class_weights: One weight per class for the cross-entropy.
      label_smoothing: The fraction of each label that is spread over all classes.
      clip_norm: The largest l2 norm of an agent's gradient.
      sam_rho: The radius of sharpness-aware minimization; 0 disables it.
      sam_adaptive: Whether to use its adaptive form, ASAM.
      compression: "sign", "int8" or "top-k:FRACTION". Strong compression needs a small `gossip_rate`.
      faults: Dropped messages, offline agents and stragglers. `Faults` has its own seed.
      message_noise: The standard deviation of Gaussian noise on messages.
      local_steps: The number of steps per exchange.
      gossip_steps: The number of gossip rounds per exchange.
      gossip_batch_stats: Whether `model_state` is also mixed. By default it stays local.
      seed: The seed of message noise and random exchanges, and of dropout if `init` gets no key.
      privacy: The result of `privacy.calibrate`, for differentially private training. The batches must
        then come from `private_batches`. The state is private, but the losses and counts in
        `StepMetrics` are not.

    Returns:
      The pair `(init, step)`.

    Raises:
      ValueError: If an argument is out of range, or if the algorithm does not support the graph,
        the compression or the faults.

    Example:
      >>> def apply_fn(params, inputs):
      ...     features = jnp.tanh(inputs @ params["hidden"])
      ...     return features, features @ params["head"]
      >>> params = {"hidden": jnp.ones((5, 16)), "head": jnp.zeros((16, 3))}
      >>> ring = ccl_jax.graphs.make("ring", 4)
      >>> init, step = ccl_jax.make_train_step(
      ...     apply_fn, ring, "qg-dsgdm-n", learning_rate=0.1, lambda_m=0.1, lambda_d=0.1
      ... )
      >>> state = init(params, jnp.ones((1, 5)))
      >>> batch = ccl_jax.Batch(jnp.ones((4, 8, 5)), jnp.zeros((4, 8), int))
      >>> state, metrics = jax.jit(step)(state, batch)
      >>> state.params["head"].shape, sorted(metrics.losses)
      ((4, 16, 3), ['data_variant', 'model_variant'])
    """
    functions = _as_checked_model(model)
    method = algorithms.get(algorithm) if isinstance(algorithm, str) else None
    options = dict(hyperparameters or {})
    if gossip_rate is not None:
        options["gossip_rate"] = gossip_rate
    built_algorithm = _build_algorithm(algorithm, options)
    schedule = _make_schedule(learning_rate, options.get("optimizer", algorithm))
    graph = _topology_for(method, topology)
    ranges.check_range("seed", seed, ranges.SEED)

    def make_network(devices: int) -> Network:
        random_exchanges = method and method.capabilities and method.capabilities.by_chance
        return Network(
            graph,
            devices=devices,
            coins=seed if random_exchanges else None,
            compressor=make_compressor(compression or "none"),
            faults=faults,
            noise_seed=seed,
            message_noise=message_noise,
            local_steps=local_steps,
            gossip_steps=gossip_steps,
        )

    network = make_network(devices=1)
    weights_by_class = () if class_weights is None else tuple(map(float, class_weights))
    objective = Objective(
        len(weights_by_class),  # A placeholder until the shape of the logits is known.
        lambda_m=lambda_m,
        lambda_d=lambda_d,
        distance=distance,
        feature_losses=tuple(dict(feature_losses or {}).items()),
        loss_options=loss_options or {},
        lambda_warmup_steps=lambda_warmup_steps,
        measure=measure_heterogeneity,
        class_weights=weights_by_class,
        label_smoothing=label_smoothing,
        clip_norm=clip_norm,
        sam_rho=sam_rho,
        sam_adaptive=sam_adaptive,
        privacy=privacy,
    ).on(network)
    if privacy is not None:
        _private.check_algorithm(built_algorithm)
    if method is not None:
        _check_support(method, options, network, objective, gossip_batch_stats)

    def objective_for(variables: tuple[PyTree, PyTree], inputs: PyTree) -> Objective:
        _, logits = jax.eval_shape(functions.forward, variables, inputs)
        return dataclasses.replace(objective, num_classes=logits.shape[-1])

    def init(
        params: PyTree, inputs: PyTree, model_state: PyTree = None, *, key: jax.Array | None = None
    ) -> TrainState:
        variables = _initial_variables(params, model_state)
        inputs = jax.eval_shape(lambda x: x, inputs)
        parts = (functions, built_algorithm, network, objective_for(variables, inputs))

        @jax.jit  # One compilation is much faster than one for each small operation.
        def start(variables: tuple[PyTree, PyTree], key: jax.Array) -> TrainState:
            return _start_state(*parts, variables, inputs, key, gossip_batch_stats)

        return start(variables, _typed_key(key, seed))

    def step(state: TrainState, batch: Batch | PrivateBatch) -> tuple[TrainState, StepMetrics]:
        stack = _stacked_batch if privacy is None else _stacked_private_batch
        stacked: Any = stack(batch, graph.agents)
        arguments.check_stacked(state.params, graph.agents)
        one_agent = jax.tree.map(
            lambda x: jax.ShapeDtypeStruct(x.shape[1:], x.dtype),
            ((state.params, state.model_state), stacked.images),
        )
        # The number of classes and of devices are known only now, when the step is traced.
        step_of_trainer = make_step(
            functions,
            built_algorithm,
            make_network(arguments.count_shards()),
            objective_for(*one_agent),
            schedule,
            gossip_batch_stats=gossip_batch_stats,
        )
        state, metrics = step_of_trainer(state, stacked)
        return state, metrics._replace(lr=None) if learning_rate is None else metrics

    return init, step


def _as_checked_model(model: ApplyFn | FunctionalModel) -> FunctionalModel:
    """Returns the model's two modes, with checked outputs and fast convolutions."""
    source = model if isinstance(model, FunctionalModel) else _stateless(model)

    def train(*args: PyTree) -> tuple[Outputs, PyTree]:
        outputs, model_state = source.train(*args)
        return arguments.checked_outputs(outputs), model_state

    def evaluate(*args: PyTree) -> Outputs:
        return arguments.checked_outputs(source.evaluate(*args))

    return FunctionalModel(
        with_fast_convolutions(train), with_fast_convolutions(evaluate), source.per_sample
    )


def _stateless(apply_fn: ApplyFn) -> FunctionalModel:
    """A model that is the same in training and evaluation."""
    is_nnx = any(base.__module__.startswith("flax.nnx") for base in type(apply_fn).__mro__)
    if is_nnx or isinstance(apply_fn, nn.Module) or not callable(apply_fn):
        raise ValueError(
            f"model is a {type(apply_fn).__name__}. Pass a function apply_fn(params, inputs), or the "
            "first result of ccl_jax.from_nnx(module) or ccl_jax.from_linen(module, variables)."
        )

    def train(
        params: PyTree, model_state: PyTree, inputs: PyTree, key: jax.Array
    ) -> tuple[Outputs, PyTree]:
        return apply_fn(params, inputs), model_state

    def evaluate(params: PyTree, model_state: PyTree, inputs: PyTree) -> Outputs:
        return apply_fn(params, inputs)

    return FunctionalModel(train, evaluate)


def _build_algorithm(algorithm: Any, options: Mapping[str, Any]) -> Algorithm:
    """Builds an `Algorithm` from a name or an Optax optimizer, with the given hyperparameters."""
    if isinstance(algorithm, str):
        return algorithms.get(algorithm).make(**options)
    is_optax = isinstance(algorithm, optax.GradientTransformation)
    if not is_optax and not isinstance(algorithm, Algorithm):
        raise ValueError(
            f"algorithm is a {type(algorithm).__name__}. Pass a name such as 'qg-dsgdm-n', an Optax "
            "optimizer such as optax.adam(1e-3), or an Algorithm."
        )
    if unused := [name for name in options if not (is_optax and name == "gossip_rate")]:
        raise ValueError(
            f"{', '.join(unused)} cannot be set, because the algorithm is already built. Pass "
            "hyperparameters to the function that builds the algorithm."
        )
    if not is_optax:
        contracts.check_functions("the algorithm", algorithm)
        return algorithm
    gossip_rate = options.get("gossip_rate", 1.0)
    contracts.check_value("the Optax optimizer", "gossip_rate", gossip_rate, 1.0)
    return optimizers._from_transformation(algorithm, gossip_rate)


def _make_schedule(learning_rate: optax.ScalarOrSchedule | None, algorithm: Any) -> optax.Schedule:
    """The factor of the algorithm's update direction, as a function of the step."""
    if isinstance(algorithm, optax.GradientTransformation):
        if learning_rate is not None:
            raise ValueError(
                "learning_rate cannot be combined with an Optax optimizer. Pass it to the optimizer, "
                "for example optax.adam(learning_rate)."
            )
        return optax.constant_schedule(1.0)
    if learning_rate is None:
        raise ValueError("learning_rate is required. Pass a number or an Optax schedule.")
    if callable(learning_rate):
        return learning_rate
    if not isinstance(learning_rate, jax.core.Tracer):
        ranges.check_range("learning_rate", learning_rate, ranges.NOT_NEGATIVE)
    return optax.constant_schedule(learning_rate)


def _topology_for(method: Method | None, topology: TopologyLike) -> Topology:
    """The topology, with row-stochastic weights, or column-stochastic ones for push-sum."""
    if method is None:
        return arguments.as_topology(topology)
    graph = arguments.as_topology(topology, method.stochastic)
    if graph.stochastic == method.stochastic:
        return graph
    if not graph.doubly_stochastic:
        raise ValueError(
            f"{method.name} requires a {method.stochastic}-stochastic mixing matrix. Build the "
            f"graph with stochastic={method.stochastic!r}."
        )
    return dataclasses.replace(graph, stochastic=method.stochastic)


def _check_support(
    method: Method,
    options: Mapping[str, Any],
    network: Network,
    objective: Objective,
    gossip_batch_stats: bool,
) -> None:
    """Raises a ValueError unless a registered algorithm supports the network and the losses."""
    method.check(network.topology, **options, gossip_steps=network.gossip_steps)
    capabilities.check_network(method, network, **options)
    if method.capabilities and method.capabilities.float64:  # Looking up the platform starts JAX.
        capabilities.check_platform(method, jax.default_backend())
    if gossip_batch_stats:
        capabilities.check_mixed_statistics(method)
    objective.check_method(method, options)


def _initial_variables(params: PyTree, model_state: PyTree) -> tuple[PyTree, PyTree]:
    """One agent's (params, model_state) as JAX arrays; the parameters must be differentiable."""
    params, model_state = jax.tree.map(_strongly_typed, (params, model_state))
    for path, leaf in jax.tree_util.tree_leaves_with_path(params):
        if not jnp.issubdtype(leaf.dtype, jnp.floating):
            raise ValueError(
                f"params{jax.tree_util.keystr(path)} has dtype {leaf.dtype}, but parameters must be "
                "floating-point. Remove it from params, and let apply_fn close over it. For a Flax "
                "module, use the params and model_state from ccl_jax.from_nnx or ccl_jax.from_linen."
            )
    return params, {} if model_state is None else model_state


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


def _stacked_batch(batch: Any, agents: int) -> needs.Batch:
    """Checks a batch, and converts it to the form that the trainer's step takes."""
    if isinstance(batch, PrivateBatch):
        raise ValueError(
            "batch is a PrivateBatch, but the step adds no noise. Pass the mechanism to "
            "make_train_step as `privacy`."
        )
    if not isinstance(batch, (tuple, list)) or len(batch) not in (2, 3):
        raise ValueError(
            f"batch is a {type(batch).__name__}. Pass a ccl_jax.Batch, or a tuple (inputs, labels)."
        )
    inputs, labels, mask = Batch(*batch)
    return needs.Batch(*arguments.stacked_batch(inputs, labels, mask, agents))


def _stacked_private_batch(batch: Any, agents: int) -> PrivateBatch:
    """Like `_stacked_batch`, for a private step."""
    if not isinstance(batch, PrivateBatch):
        raise ValueError(
            f"batch is a {type(batch).__name__}, but the privacy guarantee requires Poisson sampling "
            "and noise keys. Take the batches from ccl_jax.private_batches."
        )
    inputs, labels, mask = arguments.stacked_batch(*batch[:3], agents)
    return PrivateBatch(inputs, labels, mask, jnp.asarray(batch.noise_key))
