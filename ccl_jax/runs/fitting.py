"""Trains a run from its newest checkpoint to its end.

`Fitter` connects a `Run` to `training.loop`. `trainer` does everything before and after: the run
directory, signals, trackers and the summary.
"""

import contextlib
import dataclasses
import functools
import math
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from ccl_jax import trees
from ccl_jax._core.batch import Batch
from ccl_jax.data.feeds import Feed
from ccl_jax.devices import hosts
from ccl_jax.network.traffic import all_reduce_rounds
from ccl_jax.runs.checkpoints import Autosave, Checkpoints
from ccl_jax.runs.config import AUTO
from ccl_jax.runs.preparation import Run, feeding, known_problems, untrained
from ccl_jax.runs.reporting.console import Reporter
from ccl_jax.runs.results import Trained
from ccl_jax.runs.storage.signals import nothing_to_save
from ccl_jax.runs.trackers import Trackers
from ccl_jax.training import TrainState, evaluation, initial_state, loop, programs, stacks
from ccl_jax.training.divergence import Diverged
from ccl_jax.training.final_gossip import MOST_ROUNDS, make_gossip
from ccl_jax.training.library.parameters import weights_in_use
from ccl_jax.training.merge import Merge, make_merge
from ccl_jax.training.progress import LAST_EPOCHS, Progress, Row
from ccl_jax.training.scorer import Variables
from ccl_jax.training.step_metrics import StepMetrics

Stop = Callable[[], int]
"""Returns the number of a signal that asks the run to stop, or 0."""

# How often --on_divergence=rollback goes back, each time with a tenth of the learning rate.
ROLLBACKS = 3

# Steps per compiled program when dispatching a program takes longer than one training step.
CHUNK_STEPS = 50

# On a CPU, steps are chunked only if the forward passes of all agents produce fewer bytes than this.
# Chunking saves a third of the time per step on digits, and nothing with LeNet-5.
SMALL_STEP = 1 << 24


def train(fitter: "Fitter", saved: Checkpoints, trackers: Trackers, stop: Stop) -> Trained:
    """Trains to the end. After a divergence it returns to a checkpoint, if the settings say so."""
    run, rollbacks = fitter.run, None
    feed, options = fitter.feed, fitter.options
    while True:
        with nothing_to_save(stop):
            state, progress = _restore(run, saved, fitter.first_state())
        if rollbacks is None:
            for note in known_problems.of_state(run, state):
                hosts.note(f"note: {note}")
        else:
            progress = progress._replace(rollbacks=rollbacks)
        parameters = sum(math.prod(x.shape[1:]) for x in jax.tree.leaves(state.params))
        state = fitter.place(state)  # The first one is not kept beside that on the devices.
        trackers.start(progress.rows)
        run.directory.replace_metrics(progress.rows)
        report = Reporter(run, feed, progress, stop, trackers.log, parameters, options)
        try:
            with contextlib.closing(report):
                state, timing = fitter.fit(state, progress, saved, report, stop)
                return Trained(list(report.rows), timing, parameters, fitter.fetch_models(state))
        except Diverged as diverged:
            error = _blaming_example(run, report.rows) or diverged
            rollbacks = progress.rollbacks + 1
            if run.config.on_divergence != "rollback" or rollbacks > ROLLBACKS:
                raise error from None
            with hosts.together():
                steps = saved.steps()
            if progress.rollbacks and steps[-1:] == [progress.step]:
                # It diverged from this checkpoint with less learning rate, too: take the one before.
                saved.drop(steps.pop())
            hosts.note(
                f"{error}; rolling back to the last checkpoint (saved steps: {steps}) or the "
                f"start, with the learning rate divided by {10**rollbacks}"
            )


def _blaming_example(run: Run, rows: list[Row]) -> Diverged | None:
    """The advice to lower the learning rate is wrong if an example of the last steps is the cause."""
    if (
        run.privacy is not None or not rows or "diverged" not in rows[-1]
    ):  # The batches may be secret.
        return None
    order, last, drawn = feeding.make_sampler(run), rows[-1], []
    for step in range(max(0, last["step"] - 2), last["step"]):  # A bad gradient shows a step later.
        passes, position = divmod(step, order.steps)
        positions, mask = order.rows_and_mask(passes + 1)
        drawn.append(positions[position][mask[position]])
    if (cause := untrained.explain_divergence(run, np.unique(np.concatenate(drawn)))) is None:
        return None
    last["diverged"] = f"Training stopped at step {last['step']}. {cause}"
    run.directory.replace_metrics(rows)
    return Diverged(last["diverged"])


def _restore(run: Run, saved: Checkpoints, state: TrainState) -> tuple[TrainState, Progress]:
    """The newest checkpoint that is whole, or the initial `state` where there is none yet."""
    with hosts.together():
        saved.wait()
    progress = Progress()
    # Agents may have fitted the first classifier together.
    if sent := run.start_bytes:
        agents = run.config.agents
        progress = Progress(
            bytes_sent=(sent,) * agents, communication_rounds=all_reduce_rounds(agents)
        )
    if (restored := saved.restore(state)) is not None:
        state, progress = restored
        hosts.note(f"Resuming {run.directory.path} after step {progress.step}.")
    elif run.config.resume:
        hosts.note(
            f"{run.directory.path} has no checkpoint yet, so training starts from the beginning."
        )
    # A shared file system may show a new checkpoint to some of the processes later than to others.
    hosts.agree({"the step of the newest checkpoint": progress.step})
    return state, progress


class Fitter:
    """The parts with which `loop.fit` trains a run.

    Args:
      run: The run.
      feed: Replaces the feed that the run's data would give.
    """

    def __init__(self, run: Run, feed: Feed | None = None) -> None:
        self.run = run
        here = run.plan.agents_here(run.config.agents)
        self.agents_here = None if here is None else here.tolist()
        if feed is not None:
            self.feed = feed

    def fit(
        self,
        state: TrainState,
        progress: Progress,
        saved: Checkpoints,
        report: Reporter,
        stop: Stop,
    ) -> tuple[TrainState, loop.Timing]:
        """Trains a state from its `progress` to the end, and returns the last state and the times."""
        config = self.run.config
        every, minutes = config.checkpoint_every, config.checkpoint_minutes
        autosave = Autosave(saved, config.epochs, every, minutes, stop)
        return loop.fit(
            state,
            self.make_data_step(progress.rollbacks),
            self.feed,
            start=progress,
            on_epoch=report.epoch,
            on_step=report.step,
            compiling=report.compiling,
            due=autosave.due,
            on_progress=autosave,
            **vars(self.options),
        )

    def open_checkpoints(self) -> Checkpoints:
        """Returns the checkpoints of the agents in this process."""
        config = self.run.config
        return Checkpoints(self.run.directory.checkpoints, config.keep, metric=config.metrics()[0])

    def place(self, state: TrainState) -> TrainState:
        """Returns a state of all agents in the form that the step takes."""
        return self.run.plan.put(state)

    def schedule(self, rollbacks: int) -> optax.Schedule:
        """Returns the learning rate of the run, divided by 10 for each rollback."""
        usual = self.run.schedule
        return (lambda step: usual(step) * 0.1**rollbacks) if rollbacks else usual

    @functools.cached_property
    def feed(self) -> Feed:
        """The batches of the agents in this process. Its constants end with the frozen arrays."""
        return feeding.make_feed(self.run, self.agents_here)

    def first_state(self) -> TrainState:
        """Returns the state of all agents before the first step."""
        run, parts, inputs = self.run, self.run.parts, self.run.problem.learner.inputs
        variables, key, kept = run.problem.start(run)
        start = initial_state.for_one_call(
            lambda variables, key: parts.start(variables, inputs, key)
        )
        state = start(variables, key)
        return state._replace(kept=state.kept | trees.stack(dict(kept), run.config.agents))

    def make_step(self, rollbacks: int = 0) -> programs.Step:
        """Returns `step(state, batch, frozen)`, which computes all agents on their devices."""
        run, schedule = self.run, self.schedule(rollbacks)
        parts = dataclasses.replace(run.parts, schedule=schedule, agents_at_once=run.agents_at_once)

        def step(state: TrainState, batch: Batch, frozen: Any) -> tuple[TrainState, StepMetrics]:
            model = run.problem.learner.bind(frozen)
            state, metrics = dataclasses.replace(parts, model=model).step_of_run(state, batch)
            correct: Any = metrics.correct if parts.objective.loss_fn is None else None
            return state, metrics._replace(correct=correct)

        return run.plan.wrap(step)

    def make_data_step(self, rollbacks: int = 0) -> programs.Step:
        """Returns `step(state, constants, item)`, which takes the items of the feed."""
        step, feed, prepare = self.make_step(rollbacks), self.feed, self.run.problem.learner.prepare

        def data_step(state: TrainState, constants: Any, item: Any) -> Any:
            batch = feed.fetch(constants, item)
            if prepare is not None:
                batch = programs.prepared(batch, prepare, state, jnp.arange(feed.agents))
            return step(state, batch, constants[-1])

        return data_step

    @functools.cached_property
    def models_of(self) -> Callable[[TrainState], Variables]:
        """Returns the parameters and statistics that are in use in a state."""
        in_use = jax.jit(functools.partial(weights_in_use, self.run.algorithm, None))
        return lambda state: (in_use(state), state.model_state)

    def evaluate(self, state: TrainState) -> dict[str, float]:
        """Returns the recorded keys of a state."""
        return self.run.evaluation(self.models_of(state), int(state.step) == self.run.steps)

    @functools.cached_property
    def options(self) -> loop.Options:
        """The options of the training loop."""
        run, config, has_ending = self.run, self.run.config, self.run.problem.testing.has_ending
        return loop.Options(
            epochs=config.epochs,
            evaluate=self.evaluate,
            prepare_evaluation=self._prepare_evaluation,
            eval_every=self._epochs_between_evaluations(),
            eval_first=config.eval_every == AUTO,
            # In a shorter run these evaluations would cost more than a tenth of it.
            eval_last=LAST_EPOCHS if has_ending and config.epochs >= 10 * LAST_EPOCHS else 1,
            evaluate_gossiped=self._evaluate_after_gossip if self._final_gossip else None,
            merge=self.make_merge(),
            plan=run.plan,
            skip_divergence=config.on_divergence == "skip",
            chunk_steps=self.chunk_steps(),
            loss_weights=run.objective.weights,
            untrained_loss=run.untrained_loss,
        )

    def _prepare_evaluation(self, state: TrainState) -> None:
        run, models = self.run, self.models_of(state)
        # An evaluation of the untrained model has compiled the same programs, and sites have their own.
        if run.untrained is None and run.data.location.shares_models:
            run.evaluation.evaluator.prepare(models)
        if self._final_gossip is not None:
            self._final_gossip.lower(models, state.step).compile()

    @functools.cached_property
    def _final_gossip(self) -> jax.stages.Wrapped | None:
        """The further rounds after training, if the run reports their result."""
        run, method = self.run, self.run.procedure.method
        capabilities = method and method.capabilities
        is_gossip = not capabilities or capabilities.how == "gossip"
        if not (is_gossip and run.problem.testing.has_ending and run.data.location.shares_models):
            return None
        return make_gossip(run.network.topology, run.plan, min(self.feed.steps, MOST_ROUNDS))

    def _evaluate_after_gossip(self, state: TrainState) -> dict[str, float]:
        assert self._final_gossip is not None
        models = self._final_gossip(self.models_of(state), state.step)
        return {"local_accuracy_mean": self.run.evaluation.mean_accuracy(models)}

    def _epochs_between_evaluations(self) -> int:
        """By default, evaluation costs under 10% of training, at the same epochs for all methods."""
        run, config = self.run, self.run.config
        if config.eval_every != AUTO:
            return int(config.eval_every)
        trained = self.feed.steps * config.agents * run.data.padded_batch_size
        # A gradient is worth three forward passes.
        return evaluation.interval(3 * trained, run.examples_per_evaluation)

    def make_merge(self) -> Merge | None:
        """Returns the merge at the end of the run, if it has one."""
        run, network = self.run, self.run.network
        return (
            make_merge(network.topology, run.plan, network.speeds)
            if run.config.final_merge
            else None
        )

    def chunk_steps(self) -> int:
        """Returns the number of steps per compiled program."""
        config = self.run.config
        if config.chunk_steps or not self._has_small_steps():
            return config.chunk_steps or 1
        # The rest of an epoch would be a program of its own, for which a TPU's compiler takes minutes.
        steps, candidates = (
            self.run.steps // config.epochs,
            range(CHUNK_STEPS, CHUNK_STEPS // 2, -1),
        )
        return next((size for size in candidates if steps % size == 0), CHUNK_STEPS)

    def _has_small_steps(self) -> bool:
        """Returns whether several steps should be compiled into one program."""
        run, train = self.run, self.run.problem.learner.train
        # A chunk holds the batches of all its steps, unless they are parts of arrays.
        are_batches_large = CHUNK_STEPS * stacks.bytes_of(self.feed.item) >= SMALL_STEP
        if train.unreadable is not None or (are_batches_large and train.arrays is None):
            return False
        if jax.default_backend() != "cpu":
            return True
        of_agent = run.problem.activation_bytes(run.data.padded_batch_size)
        return run.config.agents * of_agent < SMALL_STEP

    def fetch_models(self, state: TrainState) -> Variables:
        """Copies the agents' models to host memory."""
        return self.run.plan.fetch(self.models_of(state))
