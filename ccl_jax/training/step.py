"""Training: the state of a run, and one step of all agents.

The step keeps the authors' order (arXiv:2310.15890): exchange the models and mix; what the losses need,
from the *pre-mix* models, without gradient; loss and gradient at the mixed point on the own batch; local
step. Everything is stacked over agents, and the whole step is one jitted function.
"""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from ccl_jax import algorithms, losses, lowering, models, randomness, trees
from ccl_jax._deprecation import accepts_old_form
from ccl_jax.algorithms import Algorithm, base, contracts
from ccl_jax.losses import Batch, needs
from ccl_jax.models.finetuning import Model
from ccl_jax.network import Memory, Network, Round, Traffic
from ccl_jax.training import sam
from ccl_jax.training.feature_exchange import KnownModels, exchange_for_losses
from ccl_jax.training.gradient import Seen, make_gradient_fn
from ccl_jax.training.objective import Objective

PyTree = Any


class TrainState(NamedTuple):
    """Everything that a step reads and changes.

    Attributes:
      step: Scalar int32, steps done.
      params: What agents send at the next step, leaves `[agents, ...]`.
      model_state: Other model collections (batch statistics), leaves `[agents, ...]`; {} without.
      algorithm: State of the algorithm.
      kept: What feature losses keep for the next exchange; {} without.
      memory: What the network remembers.
      key: The run's random key; `randomness.step_key` derives the key of a purpose and step.
    """

    step: jax.Array
    params: PyTree
    model_state: PyTree
    algorithm: PyTree
    kept: dict[str, PyTree]
    memory: Memory
    key: jax.Array


class StepMetrics(NamedTuple):
    """What a step reports; every leaf leads with the agents axis.

    Attributes:
      cross_entropy: `[agents]` mean over the batch, before the update.
      losses: By name, `[agents]` each, the feature losses that were computed, without their weights.
      samples: `[agents]` int32, samples in the batch without padding.
      correct: `[agents]` int32, of which were classified rightly.
      online: `[agents]` bool; all True in a network without faults.
      taken: `[agents]` bool, alike for all: False in a step that was skipped.
      gradient_norm: `[agents]` l2 norm of the gradient that the method uses, before clipping.
      lr: `[agents]` learning rate.
      traffic: What was sent.
      exchanged: `[agents]` bool, alike for all: False in a step in which agents work alone; None where
        they never do.
    """

    cross_entropy: jax.Array
    losses: dict[str, jax.Array]
    samples: jax.Array
    correct: jax.Array
    online: jax.Array
    taken: jax.Array
    gradient_norm: jax.Array
    lr: jax.Array
    traffic: Traffic
    exchanged: jax.Array | None = None


Step = Callable[[TrainState, Batch], tuple[TrainState, StepMetrics]]


@accepts_old_form("without_objective")
def init_state(
    model: Model,
    algorithm: Algorithm,
    network: Network,
    objective: Objective,
    image_shape: tuple[int, ...],
    key: jax.Array,
    *,
    params: PyTree | None = None,
    gossip_batch_stats: bool = False,
) -> TrainState:
    """The state before the first step: all agents start from the same model.

    Args:
      model: Returns (features, logits).
      algorithm: The method.
      network: What it talks through.
      objective: The loss.
      image_shape: `(H, W, C)`.
      key: `jax.random.key` of the run.
      params: Parameters of one agent from which all start; default: drawn with the key.
      gossip_batch_stats: As for `make_step`.
    """
    agents, whole = network.topology.agents, network.whole()
    objective = objective.on(network)

    def build(variables, run_key):
        params, model_state = trees.stack(variables, agents)
        algorithm_state = algorithm.init(params, Round(whole, 0))
        contracts.check_start(algorithm_state, agents)
        one = jax.tree.map(lambda x: x[0], (params, model_state))
        forward = lambda variables, images: models.apply_eval(model, *variables, images)
        features, logits = jax.eval_shape(forward, one, jnp.zeros((1, *image_shape)))
        apart = (params, model_state) if network.local_steps > 1 else None
        kept = needs.start(objective.needs, agents, objective.num_classes, features, apart)
        label, there = (jax.ShapeDtypeStruct((1,), kind) for kind in (jnp.int32, bool))
        if memories := objective.memories(losses.Own(features, logits, label, there)):
            kept["memory"] = trees.stack(memories, agents)
        zero = jnp.int32(0)
        return TrainState(zero, params, model_state, algorithm_state, kept, Memory(), run_key)

    draw = _make_draw(model, image_shape)
    state = _for_one_call(build)(*draw(key, params))
    if not network.remembers:
        return state._replace(memory=Memory.before(Memory()))
    # What the network will remember, from a step that is traced and not run.
    step = make_step(
        model,
        algorithm,
        whole,
        objective,
        optax.constant_schedule(0.0),
        gossip_batch_stats=gossip_batch_stats,
    )
    shape = lambda dtype, *rest: jax.ShapeDtypeStruct((agents, 1, *rest), dtype)
    batch = Batch(shape(jnp.float32, *image_shape), shape(jnp.int32), shape(bool))
    memory = jax.eval_shape(step, state, batch)[0].memory
    return state._replace(memory=Memory.before(memory))


@models.shared_by_runs
def _make_draw(model: Model, image_shape: tuple[int, ...]) -> Callable[..., Any]:
    """`draw(key, params or None) -> ((params, model_state), the run's key)`, for runs of any method."""

    def draw(key: jax.Array, given: PyTree) -> tuple[PyTree, jax.Array]:
        init_key, run_key = jax.random.split(key)
        drawn, model_state = models.init(model, init_key, image_shape)
        return (drawn if given is None else given, model_state), run_key

    return _for_one_call(draw)


def _for_one_call(fn: Callable[..., Any]) -> Callable[..., Any]:
    """One compilation instead of one for every small operation; on a CPU not worth optimising."""
    cpu = jax.default_backend() == "cpu"
    return jax.jit(fn, compiler_options={"xla_backend_optimization_level": 0} if cpu else None)


def make_step(
    model: Model,
    algorithm: Algorithm,
    network: Network,
    objective: Objective,
    schedule: optax.Schedule,
    *,
    gossip_batch_stats: bool = False,
) -> Step:
    """Builds one training step of all agents, a pure function to be jitted.

    Args:
      model: Returns (features, logits) for one agent.
      algorithm: The method.
      network: What it talks through.
      objective: The loss.
      schedule: Learning rate by step.
      gossip_batch_stats: Mix the running statistics of batch norm by the graph's weights, whatever the
        gossip rate, and count them as traffic; otherwise each agent keeps its own.

    Returns:
      `step(state, batch) -> (state, metrics)`.

    Raises:
      ValueError: Statistics cannot be mixed because the weights do not average (push-sum).
    """
    if gossip_batch_stats and network.topology.stochastic != "row":
        raise ValueError(
            "gossip_batch_stats needs weights whose rows sum to 1; with a push-sum method leave it out"
        )
    objective = objective.on(network)
    method = algorithm
    if objective.clip_norm is not None:
        method = base.clip(algorithm, objective.clip_norm)
    ascent = objective.sam_rho, objective.sam_adaptive
    gradient_fn = make_gradient_fn(model, objective)
    gradient_of_agent = sam.sharpness_aware(gradient_fn, *ascent)
    # Methods that use gradients of neighbours' models take those of the cross-entropy alone.
    plain = Objective(
        objective.num_classes,
        label_smoothing=objective.label_smoothing,
        class_weights=objective.class_weights,
    )
    plain_fn = make_gradient_fn(model, plain)
    plain_fn = sam.sharpness_aware(plain_fn, *ascent)
    plain_gradient = lambda variables, own: plain_fn(*variables, own[0], {}, 1.0, own[1])[0]
    forward = lambda variables, images: models.apply_eval(model, *variables, images)

    def step(state: TrainState, batch: Batch) -> tuple[TrainState, StepMetrics]:
        lr = jnp.asarray(schedule(state.step), trees.sum_type(state.params))
        talk = Round(network, state.step, state.memory)
        key = randomness.step_key(state.key, randomness.Stream.DROPOUT, state.step)
        keys = jax.vmap(jax.random.fold_in, (None, 0))(key, talk.ids)
        known = KnownModels(talk, state.params, state.model_state, gossip_batch_stats)

        def gradient(eval_params, sent):
            received, exchanged = exchange_for_losses(
                objective, talk, known, sent, eval_params, batch, state.kept, forward
            )
            rise = objective.rise(state.step)
            gradients = lowering.over_agents(lambda key, *own: gradient_of_agent(*own, rise, key))
            grads, seen = gradients(keys, eval_params, known.own_stats, batch, received)
            return grads, (seen, exchanged)

        def cross_gradient(sent):
            return talk.cross(plain_gradient, known.message(sent, talk), (batch, keys))

        new = algorithms.advance(
            method, state.params, state.algorithm, talk, lr, gradient, cross_gradient
        )
        seen, exchanged = new.aux
        metrics = _report(new, seen, batch, talk, lr)
        # Nothing seen, nothing learned: an empty batch leaves statistics and what is kept of it alone.
        learned = (seen.model_state, seen.kept)
        before = (known.own_stats, {name: state.kept[name] for name in seen.kept})
        model_state, kept = trees.where_agent(metrics.samples > 0, learned, before)
        return TrainState(
            state.step + 1,
            new.params,
            model_state,
            new.state,
            kept | exchanged,
            talk.memory(),
            state.key,
        ), metrics

    return freeze_offline(step) if network.faults.offline else step


def _report(
    new: algorithms.Advance, seen: Seen, batch: Batch, talk: Round, lr: jax.Array
) -> StepMetrics:
    samples, online = batch.mask.sum(axis=1, dtype=jnp.int32), talk.conditions.online
    return StepMetrics(
        cross_entropy=seen.cross_entropy,
        losses=seen.losses,
        samples=samples,
        correct=seen.correct,
        online=online,
        taken=jnp.ones_like(online),
        gradient_norm=jax.vmap(optax.tree.norm)(new.grads),
        lr=jnp.full(samples.shape, lr),
        traffic=talk.traffic(),
        exchanged=jnp.full(samples.shape, talk.active) if talk.local_steps > 1 else None,
    )


def freeze_offline(step: Step) -> Step:
    """A step in which who is offline does not train: what it has stays, its batch is not seen."""

    def freezing(state: TrainState, batch: Batch) -> tuple[TrainState, StepMetrics]:
        new, metrics = step(state, batch)
        online = metrics.online
        frozen = {
            name: trees.where_agent(online, getattr(new, name), getattr(state, name))
            for name in ("params", "model_state", "algorithm", "kept")
        }
        seen = lambda count: jnp.where(online, count, 0)
        return new._replace(**frozen), metrics._replace(
            samples=seen(metrics.samples), correct=seen(metrics.correct)
        )

    return freezing


def skip_non_finite(step: Callable[..., tuple[TrainState, StepMetrics]]) -> Callable[..., Any]:
    """A step that is not taken where a loss, gradient or new parameter is not finite.

    Everything but the number of steps then stays as it was. What was sent was sent.
    """

    def skipping(state: TrainState, *batch: Any) -> tuple[TrainState, StepMetrics]:
        new, metrics = step(state, *batch)
        numbers = (metrics.cross_entropy, metrics.gradient_norm, new.params)
        finite = jnp.stack([jnp.isfinite(x).all() for x in jax.tree.leaves(numbers)]).all()
        kept = trees.where(finite, new._replace(key=()), state._replace(key=()))
        # The next batch and its randomness go on.
        kept = kept._replace(step=new.step, key=state.key)
        return kept, metrics._replace(taken=metrics.taken & finite)

    return skipping


def make_features_fn(model: Model) -> Callable[[PyTree, jax.Array], jax.Array]:
    """`features_fn((params, model_state), images) -> [batch, F]`, in evaluation mode."""
    return lambda variables, images: models.apply_eval(model, *variables, images)[0]
