"""Checks the arguments of `make_train_step`, and builds the `StepParts` that implement it."""

from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Protocol

import jax
import optax

from ccl_jax import algorithms
from ccl_jax._core import messages, ranges
from ccl_jax._core.batch import Batch
from ccl_jax.algorithms import Algorithm, capabilities
from ccl_jax.graphs import without_default_weights
from ccl_jax.network import Faults, Speeds
from ccl_jax.privacy import PrivateBatch
from ccl_jax.training import FunctionalModel, procedure
from ccl_jax.training.custom_loss import LossFn
from ccl_jax.training.library import arguments, loss_checks, model_checks, step_warnings
from ccl_jax.training.library.arguments import ApplyFn, TopologyLike
from ccl_jax.training.library.step_parts import StepParts
from ccl_jax.training.objective import Objective
from ccl_jax.training.state import TrainState
from ccl_jax.training.step_metrics import StepMetrics

if TYPE_CHECKING:
    from ccl_jax.privacy import Mechanism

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


@messages.python_names(messages.LIBRARY_SPELLINGS)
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
    cross_neighbors: int | None = None,
    distance: str = "mse",
    feature_losses: Mapping[str, float] | None = None,
    loss_options: Mapping[str, Mapping[str, Any]] | None = None,
    lambda_warmup_steps: int = 0,
    measure_heterogeneity: bool = False,
    class_weights: Sequence[float] | None = None,
    label_smoothing: float = 0.0,
    logit_adjustment: float = 0.0,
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
    privacy: "Mechanism | None" = None,
    loss_fn: LossFn | None = None,
    num_classes: int | None = None,
    trainable: Any = None,
    microbatch_size: int | None = None,
    agents_at_once: int | None = None,
    speeds: Speeds | None = None,
    secure_sums: bool | None = None,
) -> tuple[InitFn, StepFn]:
    """Builds the pure functions `init` and `step` that train a model on a graph of agents.

    Every agent minimizes `loss + lambda_m * L_mv + lambda_d * L_dv` on its own batch. The loss is the
    cross-entropy, unless you pass a `loss_fn`. The step is the one that `ccl_jax.train` runs, and
    settings that are known to train badly cause the same warnings.

    `init(params, inputs, model_state=None, *, key=None) -> state` gives all agents the same initial
    model. `params` and `model_state` belong to one agent. `inputs` is an example batch of one agent,
    such as `x[:1]`. Only the check of a PyTorch model reads its values. `key` seeds dropout.

    `step(state, batch) -> (state, metrics)` takes one step of all agents on a `Batch`, or on a tuple
    `(inputs, labels)`. It returns a `TrainState` and `StepMetrics`. Pass it to `jax.jit`,
    `jax.lax.scan`, `shard_step` or `train_at_site`. The cross-entropy ignores samples with a negative
    label. A label that is not below the number of logits makes the agent's loss and parameters NaN.

    Most registered algorithms apply a weight decay of 1e-4 by default. Parameters in bfloat16 or float16
    keep their dtype, but are updated and sent in float32.

    Batch norm uses the statistics of each agent's own batch. `init` cannot see the partition, so it
    warns about batch norm even if the agents' data are similar. These rules apply:

    - In a module from `from_linen`, `from_nnx` or `from_equinox`, a batch norm layer whose parameters
      are all frozen runs in evaluation mode, and keeps its statistics. A layer without parameters is
      frozen if its parent is.
    - A layer that you have put into evaluation mode, such as
      `nnx.BatchNorm(..., use_running_average=True)`, stays in that mode. For a Linen module with an
      attribute such as `train`, pass the module in training mode; evaluation switches it.
    - "tree-all-reduce", "diloco" and "all-reduce" average the running statistics without further rounds.
      With gossip, the statistics stay local unless you pass `gossip_batch_stats=True`.

    Args:
      model: `apply_fn(params, inputs) -> (features [batch, F], logits [batch, classes])` for one
        agent, or a `FunctionalModel` if the model has dropout or batch statistics. With a `loss_fn`,
        the model can return any pytree.
      topology: A `Topology`, a mixing matrix or a networkx graph.
      algorithm: The name of a registered algorithm; or an Optax optimizer, which every agent applies
        locally after gossip; or an `Algorithm`. An Optax optimizer
        may be an `optax.MultiSteps`, or may need the value of the loss, like
        `optax.contrib.reduce_on_plateau`. Line searches are not supported.
      learning_rate: A number or an Optax schedule. It is required, except with an Optax optimizer,
        which has its own.
      gossip_rate: γ in (0, 1], or a schedule. The default is the algorithm's, usually 1, or less if
        that would diverge with the compression, or on a graph whose weights you have not named.
      hyperparameters: Hyperparameters of a registered algorithm, such as `{"momentum": 0.9}`. For
        "tree-all-reduce", `{"optimizer": ...}` is a name such as "muon", or an Optax optimizer.
      lambda_m: The weight of CCL's model-variant loss. A loss with weight 0 is not computed.
      lambda_d: The weight of CCL's data-variant loss.
      cross_neighbors: The number of neighbours whose models an agent evaluates in each step, in turn.
        The model-variant loss is rescaled, so that its mean over a cycle is the full loss. By default,
        all neighbours are used, as in the CCL paper.
      distance: The distance between features: "mse", "l1", "huber" or "cosine".
      feature_losses: The weights of other registered feature losses, such as `{"moon": 1.0}`.
      loss_options: Their options, such as `{"moon": {"temperature": 0.5}}`.
      lambda_warmup_steps: The number of steps over which the weights of all feature losses rise
        linearly from 0.
      measure_heterogeneity: Whether to report both CCL losses even if their weights are 0.
      class_weights: One weight per class for the cross-entropy.
      label_smoothing: The fraction of each label that is spread over all classes.
      logit_adjustment: The strength τ of logit adjustment for skewed labels; 0 disables it. In the
        cross-entropy, each agent adds τ times the logarithm of its own class frequencies to its
        logits. Metrics and evaluation use the plain logits. It cannot be combined with `loss_fn` or
        `privacy`.
      clip_norm: The largest l2 norm of the gradient. "tree-all-reduce" and "all-reduce" clip the mean
        gradient; other algorithms clip each agent's gradient.
      sam_rho: The radius of sharpness-aware minimization; 0 disables it.
      sam_adaptive: Whether to use its adaptive form, ASAM.
      compression: "sign", "int8", "top-k:FRACTION" or the name of a registered compressor.
        "tree-all-reduce" and "diloco" accept "int8", "int4" and "int2".
      faults: Dropped messages, offline agents and stragglers. `Faults` has its own seed.
      message_noise: The standard deviation of Gaussian noise on messages.
      local_steps: The number of steps per exchange.
      gossip_steps: The number of gossip rounds per exchange.
      gossip_batch_stats: Whether `model_state` is also mixed. By default it stays local, except that
        exact averages always include it.
      seed: The seed of message noise, of random exchanges and peers, and of an algorithm's own random
        keys. It also seeds dropout if `init` gets no key.
      privacy: The result of `privacy.calibrate`, for differentially private training. The batches must
        then come from `private_batches`. The state is private, but the losses and counts in
        `StepMetrics` are not. After `privacy.steps` steps, the step warns and leaves the state
        unchanged.
      loss_fn: `loss_fn(outputs, targets)` for one agent, which returns `[batch]` losses, or the pair of
        these and a pytree of metrics. `outputs` is everything that the model returns, and `targets` is
        the second entry of the batch. For feature losses, the model must return `(features,
        predictions)` or a dictionary with the entry "features". The data-variant loss needs integer
        labels, one per example or per token, as `targets` or `targets["labels"]`.
        The function sees the agent's whole batch, including its padding. If it has a third argument
        `mask` without a default, it also receives the batch's mask. With a mask per token, it returns
        one loss per token. With `privacy`, it sees one example at a time.
      num_classes: The number of classes for the data-variant loss with a `loss_fn`. The default is the
        size of the last axis of the predictions, or of the output "logits".
      trainable: A pytree of booleans that is a prefix of the parameters, or a function that maps the
        parameters to one, like a mask in Optax. Parameters with False are equal at all agents, and are
        never changed or sent, but the state holds a copy for each agent. To hold large frozen weights
        once, let the model close over them, and use `shard_step`. By default all parameters are trained.
      microbatch_size: Saves memory by passing at most this many examples at a time to the model and to
        `loss_fn`. Use it only if the loss treats examples independently. By default, a batch is split
        only if the traced `loss_fn` shows this.
      agents_at_once: Saves memory on a GPU or TPU by computing gradients and cross-features in equal
        groups of at most this many agents. Results agree up to rounding. By default, all agents of a
        device form one group. A CPU always computes one agent at a time.
      speeds: The `Speeds` of the agents and links. A `Clock` can then model the time from the step's
        metrics, and an asynchronous algorithm follows them. Real sites do not use them.
      secure_sums: Whether real sites mask their gradients and validation scores, so that the others
        learn only the totals. By default, they do so if they can, which requires "tree-all-reduce"
        without compression, and at least three sites. A simulation computes plain sums,
        and with True counts the bytes of masked ones. See docs/secure_sums.md.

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
    source = model_checks.as_functional(model)
    algorithm = algorithms.unwrap_optimizer(algorithm)
    options = {
        name: algorithms.unwrap_optimizer(value) for name, value in (hyperparameters or {}).items()
    }
    if gossip_rate is not None:
        options["gossip_rate"] = gossip_rate
    method, optimizer = procedure.method_of(algorithm), options.get("optimizer", algorithm)
    graph = arguments.topology_for(method, topology)
    if method and not method.gossips:  # Stored runs at sites have a fingerprint of the weights.
        graph = without_default_weights(graph)
    ranges.check_range("seed", seed, ranges.SEED)
    ranges.check_range("agents_at_once", agents_at_once, ranges.WHOLE_COUNT)
    loss_checks.check_task(loss_fn, num_classes)

    weights_by_class = () if class_weights is None else tuple(map(float, class_weights))
    built = procedure.build(
        algorithm,
        options,
        graph,
        Objective(
            len(weights_by_class),  # A placeholder until the shape of the logits is known.
            lambda_m=lambda_m,
            lambda_d=lambda_d,
            cross_neighbors=cross_neighbors,
            distance=distance,
            feature_losses=tuple(dict(feature_losses or {}).items()),
            loss_options=loss_options or {},
            lambda_warmup_steps=lambda_warmup_steps,
            measure=measure_heterogeneity,
            class_weights=weights_by_class,
            label_smoothing=label_smoothing,
            logit_adjustment=logit_adjustment,
            clip_norm=clip_norm,
            sam_rho=sam_rho,
            sam_adaptive=sam_adaptive,
            privacy=privacy,
            loss_fn=loss_fn,
            microbatch_size=microbatch_size,
        ),
        _make_schedule(learning_rate, optimizer),
        learning_rate=learning_rate if isinstance(learning_rate, (int, float)) else None,
        unnormalized_model=model_checks.unnormalized_name(source),
        compression=compression or "none",
        faults=faults,
        seed=seed,
        gossip_batch_stats=gossip_batch_stats,
        message_noise=message_noise,
        local_steps=local_steps,
        gossip_steps=gossip_steps,
        speeds=speeds,
        secure_sums=bool(secure_sums),
    )
    if method and method.capabilities and method.capabilities.float64:
        capabilities.check_platform(method, jax.default_backend())  # The lookup starts JAX.

    choices = built.choices
    if "schedule_steps" in choices.settings.keys() - choices.hyperparameters.keys():
        raise ValueError(
            f"{choices.algorithm} has schedules of its own, which need the length of the run. Pass "
            'hyperparameters={"schedule_steps": STEPS}.'
        )
    step_warnings.of_arguments(choices, built.algorithm, graph, built.objective)

    parts = StepParts(
        **vars(built),
        model=source,
        trainable=source.trainable if trainable is None else trainable,
        optimizer=optimizer if isinstance(optimizer, optax.GradientTransformation) else None,
        num_classes=num_classes,
        agents_at_once=agents_at_once,
        wants_masks=None if secure_sums is None else bool(secure_sums),
    )
    return parts.init, parts.step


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
