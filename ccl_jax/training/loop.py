"""The training loop: epochs of steps of one run.

The loop owns time (compilation, training and evaluation are measured apart), the metrics of an
epoch, and what happens at a loss that is no longer finite. It starts wherever a `Progress` says, and
writes nothing itself: rows, states and progress go to callbacks.

One chunk of steps is under way while the metrics of the one before are read, so that neither the device
nor the host waits for the other. Where a state is handed out (to be saved or evaluated) all is read
first: state and progress are always of the same step.
"""

import contextlib
import dataclasses
import functools
import time
from collections.abc import Callable, Collection, Mapping
from contextlib import AbstractContextManager
from typing import Any, NamedTuple, NoReturn

from ccl_jax.data.feeds import Feed
from ccl_jax.devices import hosts
from ccl_jax.devices.parallel import Plan
from ccl_jax.training import divergence
from ccl_jax.training.divergence import Diverged, skip_non_finite
from ccl_jax.training.merge import Merge
from ccl_jax.training.programs import Step, chunk_lengths, compile_chunks, in_chunks
from ccl_jax.training.progress import Progress, Row
from ccl_jax.training.state import TrainState
from ccl_jax.training.step_metrics import StepMetrics

Evaluate = Callable[[TrainState], dict[str, float]]
Answer = Callable[[], bool]

# The metrics that a row also reports from before the final merge.
_MERGED = (
    "local_accuracy_mean",
    "local_accuracy_min",
    "local_accuracy_max",
    "local_accuracy_own_distribution",
    "consensus_distance",
)


class Timing(NamedTuple):
    """Where the time of a run went.

    Attributes:
      seconds_compile: Spent compiling the step.
      seconds_training: Spent in steps, without compilation and evaluation.
      seconds_evaluation: Spent evaluating.
      steps: Steps done.
    """

    seconds_compile: float
    seconds_training: float
    seconds_evaluation: float
    steps: int


@dataclasses.dataclass(frozen=True)
class Options:
    """How a run trains, whatever its method, data and seed.

    Attributes:
      epochs: Passes over the data.
      evaluate: Evaluates a state; called after every `eval_every`-th epoch and the last.
      prepare_evaluation: Compiles the programs of `evaluate` for a state, while the step compiles.
      eval_every: Epochs between evaluations.
      eval_first: Whether the first epoch is evaluated, too.
      eval_last: Number of epochs at the end that are all evaluated.
      evaluate_gossiped: Evaluates a state after further gossip without gradients; called after the last
        epoch, before the merge.
      merge: Made by `make_merge`, for the end of the last epoch. Its row then says what the merged
        models are worth, and with `_before_merge` what they were before.
      plan: Where the agents are; default: all on one device.
      skip_divergence: Do not take a step in which a number is not finite, instead of ending the run.
      chunk_steps: Steps that are scanned in one program. Metrics come to the host once a chunk, while
        the next one runs, so a divergence is noticed one chunk late. Chunks save the time between
        short steps.
      loss_weights: Weights of the feature losses, by name. Only for the message of `Diverged`.
      untrained_loss: The test loss of the untrained model, with which an explosion is recognised.
    """

    epochs: int
    evaluate: Evaluate
    eval_every: int = 1
    eval_first: bool = False
    eval_last: int = 1
    evaluate_gossiped: Evaluate | None = None
    merge: Merge | None = None
    plan: Plan | None = None
    skip_divergence: bool = False
    chunk_steps: int = 1
    loss_weights: Mapping[str, float] = dataclasses.field(default_factory=dict)
    untrained_loss: float | None = None
    prepare_evaluation: Callable[[TrainState], None] = lambda state: None

    def evaluates(self, epoch: int) -> bool:
        """Whether an epoch ends with an evaluation."""
        last = epoch > self.epochs - max(1, self.eval_last)
        return last or epoch % self.eval_every == 0 or (self.eval_first and epoch == 1)


def fit(
    state: TrainState,
    data_step: Step,
    feed: Feed,
    *,
    start: Progress = Progress(),  # noqa: B008 (immutable)
    on_epoch: Callable[[Row], None] = lambda row: None,
    on_step: Callable[[int], None] = lambda step: None,
    compiling: Callable[[str], AbstractContextManager] = contextlib.nullcontext,
    due: Callable[[], Answer] = lambda: lambda: True,
    on_progress: Callable[[TrainState, Progress], None] | None = None,
    **options: Any,
) -> tuple[TrainState, Timing]:
    """Trains one run.

    Args:
      state: The first state, or that of a checkpoint; its buffers are given away.
      data_step: `step(state, constants, item)` for the items of the feed; compiled here, once.
      feed: Where batches come from.
      start: Where the run is.
      on_epoch: Is given the row of metrics of each epoch; with `diverged` in it, the last one.
      on_step: Is told the number of steps done.
      compiling: Makes a context in which programs are compiled, given what they are.
      due: Whether `on_progress` is to be called between two chunks, which then do not overlap. Called
        before a chunk; what it returns is called before the next one, and answers. So several
        processes have the time of a chunk to agree.
      on_progress: Is given state and progress between chunks, where that is due, and after epochs: a
        point from which the run can go on. The state's buffers are only valid during the call.
      **options: `Options`.

    Returns:
      The last state, and where the time went.

    Raises:
      Diverged: A loss is not finite, or the final one has exploded. The row of the unfinished epoch
        has been given to `on_epoch`. With `skip_divergence`, if that was so in every step of an epoch,
        or after the last one.
    """
    how, clock, done = Options(**options), Clock(), start
    plan = how.plan or Plan()
    if on_progress is None:
        due, on_progress = (lambda: lambda: False), (lambda state, progress: None)
    if how.skip_divergence:
        data_step = skip_non_finite(data_step)
    size = min(how.chunk_steps, feed.steps)
    lengths = chunk_lengths(feed, size, start.position)
    with compiling(describe_programs(lengths)):
        state, constants = plan.put(state), plan.replicate(feed.constants)
        meanwhile = functools.partial(how.prepare_evaluation, state)
        begin_chunk = compile_chunks(
            data_step, lengths, state, constants, feed.item, plan, meanwhile
        )
    seconds_compile = clock.lap()
    feed.unreadable.update(start.unreadable)
    last: StepMetrics | None = None

    def enter(read: Callable[[], list[StepMetrics]]) -> None:
        """Waits for the metrics of a chunk, and adds them to those of the epoch."""
        nonlocal done, last
        steps, seconds = read(), clock.lap()
        for metrics in steps:
            problem = divergence.explain(metrics, last, done, how.loss_weights)
            last, done = metrics, done.after_step(metrics, seconds / len(steps))
            if problem and (not how.skip_divergence or done.totals.skipped == feed.steps):
                diverge(done.row(), problem)
            on_step(done.step)
        done = done.knowing(feed.unreadable)

    def diverge(row: Row, problem: str) -> NoReturn:
        on_epoch(row | {"diverged": problem})
        raise Diverged(problem)

    def train_epoch(state: TrainState) -> TrainState:
        """Takes the remaining steps of the epoch, one chunk ahead of their metrics."""
        clock.lap()
        read = pause = None  # Of the chunk under way: its metrics, and whether to stop after it.
        for items in in_chunks(feed.epoch(done.epoch, done.position), size):
            if read and pause():
                enter(read)
                on_progress(state, done)
                clock.lap()
                read = None
            pause = due()
            state, read_next = begin_chunk(state, items)
            if read:
                enter(read)
            read = read_next
        enter(read)
        return state

    for epoch in range(start.epoch, how.epochs + 1):
        state = train_epoch(state)
        feed.unreadable.update(hosts.union(feed.unreadable))
        done = done.knowing(feed.unreadable)
        row, seconds_evaluation, is_last = done.row(), 0.0, epoch == how.epochs
        if how.evaluates(epoch):
            clock.lap()
            state, done, row = evaluate_and_merge(
                state,
                done,
                how.evaluate,
                how.merge if is_last else None,
                how.evaluate_gossiped if is_last else None,
            )
            seconds_evaluation = clock.lap()
        if is_last and (problem := divergence.explain_last(row, how.untrained_loss)):
            diverge(row, problem)
        on_epoch(row)
        done = done.next_epoch(row, seconds_evaluation)
        on_progress(state, done)
    times = (seconds_compile, done.seconds_training, done.seconds_evaluation)
    return state, Timing(*times, done.step)


def describe_programs(lengths: Collection[int]) -> str:
    """What programs of so many steps are called."""
    if lengths == {1}:
        return "the training step"
    return f"the training step ({' and '.join(map(str, sorted(lengths)))} steps per call)"


def evaluate_and_merge(
    state: TrainState,
    done: Progress,
    evaluate: Evaluate,
    merge: Merge | None,
    evaluate_gossiped: Evaluate | None = None,
) -> tuple[TrainState, Progress, Row]:
    """The end of an epoch that is evaluated: with its row, and after the merge if there is one."""
    evaluated = evaluate(state)
    without_merge = done.last_epochs(evaluated)
    if evaluate_gossiped is not None:
        gossiped = evaluate_gossiped(state)
        without_merge["local_accuracy_after_gossip"] = gossiped["local_accuracy_mean"]
    if merge is not None:
        merged = [key for key in evaluated if key in _MERGED or key.startswith("own_")]
        without_merge |= {f"{key}_before_merge": evaluated[key] for key in merged}
        state, traffic = merge(state)
        done = done.after_sending(traffic)
        evaluated = evaluate(state)
    return state, done, done.row() | evaluated | without_merge


class Clock:
    """Tells how much time has passed since it was last asked."""

    def __init__(self) -> None:
        self._last = time.perf_counter()

    def lap(self) -> float:
        """Seconds since the last lap."""
        before, self._last = self._last, time.perf_counter()
        return self._last - before
