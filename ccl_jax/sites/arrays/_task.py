"""A user's program and data at a real site, with its metrics, its progress bar and its results."""

import contextlib
import math
import sys
import time
from collections.abc import Callable, Generator, Iterator, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from tqdm import tqdm

from ccl_jax import trees
from ccl_jax.privacy import Guarantee
from ccl_jax.runs.storage.directory import RunDirectory
from ccl_jax.sites._transport import labels
from ccl_jax.sites._transport.protection import Protection
from ccl_jax.sites.arrays import (
    _description,
    _devices,
    _optimizers,
    _result,
    _step_logs,
)
from ccl_jax.sites.arrays._bad_values import DataCheck
from ccl_jax.sites.arrays._data import SiteData, ignores_labels
from ccl_jax.sites.arrays._program import UserProgram
from ccl_jax.sites.arrays._validation import Validation, ValidationOptions
from ccl_jax.sites.driver import bottleneck, recovery, reductions, replicas
from ccl_jax.sites.driver.checkpoints import SiteCheckpoints
from ccl_jax.sites.driver.run_identity import Entries
from ccl_jax.sites.driver.site_log import SiteLog
from ccl_jax.sites.driver.step import sums
from ccl_jax.sites.driver.step.exchange import Exchange
from ccl_jax.sites.driver.step.site_step import SiteStep
from ccl_jax.training import delegation, divergence, evaluated_weights
from ccl_jax.training.divergence import Diverged
from ccl_jax.training.progress import Progress, Row
from ccl_jax.training.state import TrainState
from ccl_jax.training.step_metrics import StepMetrics

PyTree = Any
Summary = dict[str, Any]

_PROGRESS_LINE_SECONDS = 30

Changes = list[dict[str, Any]]
"""The entry "changes" of program.json."""


class Options(NamedTuple):
    """The arguments of `train_at_site` that control the loop, and the statement of a private run."""

    steps: int
    checkpoint_every: int
    checkpoint_minutes: float
    on_step: Callable[[TrainState, StepMetrics], Any] | None
    progress: bool
    validation: ValidationOptions | None
    guarantee: Guarantee | None


class ArrayTask:
    """One site's compiled step, its data and its reports. Creating it needs no other site.

    After a failure, steps may be repeated or skipped, and `finish` may be called again.

    Attributes:
      step: The compiled step.
      shapes: The shapes of a state.
      model_specs: The shapes and dtypes of the leaves of the consensus model.
      planned_steps: The number of steps of the run.
      steps: That number, or a lower one if a site has asked to stop.
      batch_size: The length of a whole batch.
      site_batch_size: The length of the batches that this site computes.
      has_common_state: Whether all sites hold the same model after each exchange.
      round_steps: The number of steps between such exchanges; 1 without a common state.
      is_replaceable: Whether a site also loses nothing else if it continues with a neighbour's state.
      may_drop_sites: Whether the method can continue without a site, and give it a neighbour's state.
      may_follow: Whether slow sites may skip their updates.
      is_private: Whether a step spends a privacy budget, so that it must not be repeated with data.
      checkpoint_steps: The number of steps between checkpoints, or 0 to save by time only.
      checkpoint_minutes: The usual time between checkpoints.
      remedies: The options that could speed up a slow link or source.
      shows_progress: Whether progress lines are shown as well as logged.
      wants_to_stop: Set by the task to ask all sites to end the run soon.
    """

    def __init__(
        self,
        program: UserProgram,
        data: SiteData,
        options: Options,
        names: Sequence[str],
        exchange: Exchange,
        directory: RunDirectory,
        log: SiteLog,
    ) -> None:
        self._program, self._data, self._options = program, data, options
        self._exchange, self._directory, self._log = exchange, directory, log
        parts, network, shapes = program.parts, program.program.network, program.shapes
        self.shapes, self.planned_steps, self.steps = shapes, options.steps, options.steps
        self.model_specs = replicas.specs_of((shapes.params, shapes.model_state))
        self.batch_size = data.example.mask.shape[1]
        self._compile()
        self.has_common_state = program.has_common_state
        self.round_steps = network.local_steps if self.has_common_state else 1
        self.is_replaceable = (
            self.has_common_state
            and replicas.is_replaceable(shapes)
            and program.has_equal_model_states
        )
        averages = any(x.needs_all_sites for requests in self.step.requests for x in requests)
        tolerates_loss = recovery.tolerates_loss(parts.method, parts.hyperparameters, network)
        self.may_drop_sites = self.has_common_state or (tolerates_loss and not averages)
        # A schedule-free optimizer needs its state for evaluations.
        is_schedule_free = evaluated_weights.is_schedule_free(
            evaluated_weights.named(shapes.algorithm)
        )
        self.may_follow = delegation.is_possible(parts.method, network) and not is_schedule_free
        self.is_private = parts.objective.privacy is not None
        remedies = bottleneck.remedies_of(
            parts.method, parts.hyperparameters, network, parts.objective, parts.choices.compression
        )
        counts_all = not ignores_labels(data.scan, parts.objective)
        self.remedies = remedies._replace(
            read_threads=True, keeps_objective=lambda: counts_all and program.allows_smaller_batches
        )
        self.shows_progress = options.progress
        self.checkpoint_steps = options.checkpoint_every
        self.checkpoint_minutes = options.checkpoint_minutes
        self.wants_to_stop = False
        self._validation = None
        if options.validation is not None:
            self._validation = Validation(
                program,
                options.validation,
                names,
                exchange,
                directory,
                data.reader.lock,
                data.own_example.mask.shape[1],
            )
        self._check = DataCheck(program, data)
        self._last_batch: tuple[int, Any] | None = None
        self._has_explained_loss = False
        self._next_line: float | None = None

    def learn_sizes(self, entries: Entries) -> None:
        """Learns the sizes of all sites, which determine the length of an epoch."""
        self._sizes = [entry["facts"]["examples"] for entry in entries]

    def resize(self, site_batch_size: int) -> None:
        """Compiles the step for smaller batches."""
        self._data.resize(site_batch_size)
        self._compile()

    def initial_state(self) -> TrainState:
        """Returns the state before the first step."""
        return self._program.initial_state()

    def read_state(self, saved: SiteCheckpoints, step: int) -> TrainState:
        """Returns the state in a checkpoint, for the optimizer with which the run continues."""
        program = self._program
        if not any(
            x["step"] == step and _description.changes_optimizer(x) for x in self._changes()
        ):
            return saved.read(step, program.shapes)
        algorithm = _optimizers.carry_over(saved.arrays(step), program.initial_state())
        state = saved.read(step, program.shapes._replace(algorithm=None))
        return program.placed(state._replace(algorithm=algorithm))

    def state_of_consensus(self, leaves: list[np.ndarray], step: int) -> TrainState:
        """Returns the final state of a site that has missed the end, and has fetched the result."""
        structure = jax.tree.structure((self.shapes.params, self.shapes.model_state))
        state = self._program.new_state(*jax.tree.unflatten(structure, leaves))
        return state._replace(step=jnp.int32(step))

    @contextlib.contextmanager
    def showing_progress(self) -> Iterator[None]:
        """Closes the progress bar, which appears when training begins."""
        self._bar = tqdm(disable=True)
        try:
            yield
        finally:
            self._bar.close()

    def continue_after(self, step: int) -> None:
        """Discards the reports on later steps, which are going to be repeated."""
        _step_logs.drop_rows_after(self._directory.path / "metrics.jsonl", step)
        self.wants_to_stop, is_first = False, self._next_line is None
        if self._validation is not None:
            self._validation.restore(step)
        if is_first:
            self._next_line = time.monotonic() + _PROGRESS_LINE_SECONDS
            hides = None if self._options.progress else True  # None shows a bar on a terminal.
            self._bar = tqdm(total=self.steps, initial=step, unit="step", disable=hides)
            self._explain_earliest_stop(step)

    def write_results(
        self, saved: SiteCheckpoints, progress: Progress, entries: Summary
    ) -> Summary:
        """Writes model.npz and summary.json from the last checkpoint, and returns the summary."""
        directory, self.steps = self._directory, progress.step
        _step_logs.drop_rows_after(directory.path / "metrics.jsonl", self.steps)
        summary = {"steps": self.steps, **progress.rows[-1], **entries}
        summary["end_reason"] = self._end_reason(has_missed_end=bool(summary["result_from"]))
        summary |= self._further_entries(self._changes())
        # Programs that pass a whole state may load the file without having the frozen parameters.
        is_whole = isinstance(self._program.initial, TrainState)
        omitted = {} if is_whole else self._program.frozen_digests
        model = _consensus(self._program, saved, self.steps)
        _result.save_model(directory.path / _result.MODEL_FILE, *model, omitted)
        directory.write_json("summary.json", summary)
        return summary

    def items(self, step: int, epoch_offset: int) -> Generator[PyTree, None, None]:
        """Yields the batches of the steps after `step`, in the order of `epoch_offset` epochs later."""
        offset = epoch_offset and epoch_offset * self._data.epoch_steps(self._sizes)
        steps = range(offset + step, offset + self._options.steps)
        batches = self._data.batches(self._sizes, self._exchange.site, steps)
        for number, batch in enumerate(batches, steps.start):
            self._last_batch = number, batch
            yield batch

    def after_step(
        self, state: TrainState, metrics: StepMetrics, progress: Progress, seconds: float
    ) -> Progress:
        """Reports a step, validates its model if that is due, and returns the new progress."""
        step, seconds = progress.step + 1, progress.seconds_training + seconds
        row = _row(step, metrics)
        # Unlike the loss, the parameters of a private run do not react to one example.
        if not reductions.all_finite(jax.tree.leaves(state.params)):
            self._directory.log(row)
            raise self._diverged(f"The parameters are no longer finite after step {step}.")
        if row["samples"] and not math.isfinite(row["loss"]) and not self._has_explained_loss:
            self._has_explained_loss = True
            if (bad_value := self._bad_value()) is not None:
                self._log.note(f"warning: The loss of step {step} is not finite. {bad_value}")
        if self._validation and self._validation.is_due(step) and step < self._options.steps:
            model = self._consensus_of(state)
            self.wants_to_stop |= self._validate(self._validation, step, model, is_last=False)
        self._directory.log(row)
        self._show(step, row["loss"], bool(row["samples"]))
        return progress.after_sending(metrics.traffic)._replace(step=step, seconds_training=seconds)

    def notify(self, state: TrainState, metrics: StepMetrics) -> None:
        """Calls the user's code for a completed step."""
        if self._options.on_step is None:
            return
        if self._program.program.donates:  # The callback may keep any array.
            state = _devices.surviving_donation(state)
        try:
            self._options.on_step(self._program.for_user(state), metrics)
        except _result.StopTraining as request:
            self._log.write(f"on_step has asked to stop the run. {request}".strip())
            self.wants_to_stop = True

    def report_on_data(self) -> str:
        """After a non-finite value has ended the run, tells whether this site's data are the cause."""
        return self._bad_value() or self._check.summary()

    def skips_non_finite(self) -> bool:
        """Whether the optimizer copes with a mean gradient that is not finite."""
        return self._program.skips_non_finite

    def models(self, state: TrainState) -> PyTree:
        """Returns the variables whose mean is the consensus model, with leaves `[1, ...]`."""
        return jax.device_get(self._program.models(state))

    def finish(self, state: TrainState) -> tuple[PyTree, float]:
        """Computes the consensus model with the other sites, and the mean distance from it."""
        exchange, consensus, distance = self._exchange, self._consensus_of(state), 0.0
        if not self._program.has_common_model:
            own = self.models(state)[0]
            with np.errstate(over="ignore"):
                squares = jax.tree.map(lambda x, mean: np.square(x - mean).sum(), own, consensus[0])
                squared = np.array(sum(jax.tree.leaves(squares)), np.float64)
            if not np.isfinite(squared):
                raise self._diverged("The distance between the sites' models is no longer finite.")
            (total,) = sums.total(exchange, "distance to consensus", [squared], exchange.of_steps)
            distance = math.sqrt(total / len(exchange.members))
        if self._validation is not None:
            self._validate(self._validation, self.steps, consensus, is_last=True)
            self._validation.share_best(consensus)
        if not self.is_private:  # Privacy does not cover losses; see `check_private_loss`.
            self._check_for_explosion()
        return consensus, distance

    def with_last_row(self, progress: Progress, distance: float | None) -> Progress:
        """Adds the row of the final metrics."""
        names = ("bytes_sent_per_agent", "communication_rounds", "seconds_training")
        row = {name: progress.row()[name] for name in names} | {"consensus_distance": distance}
        return progress._replace(rows=(row,))

    def _compile(self) -> None:
        program, self.site_batch_size = self._program, self._data.site_batch_size
        own = program.program._replace(item=self._data.own_example)
        self.step = SiteStep(own, self._exchange, program.shapes)

    def _changes(self) -> Changes:
        description = _description.read(self._directory)
        assert description is not None
        return description["changes"]

    def _bad_value(self) -> str | None:
        """Describes a value in the last batch that the model or the loss cannot handle."""
        if self.is_private or self._last_batch is None:
            return None
        step, batch = self._last_batch
        rows = self._data.rows_of(self._sizes, self._exchange.site, step, batch)
        return self._check.bad_value_in(batch, rows)

    def _check_for_explosion(self) -> None:
        """Judges the mean loss of all sites, because a model may fit the others and fail on one."""
        exchange, name = self._exchange, "first and last loss"
        losses, members = _first_and_last_loss(self._directory), len(exchange.members)
        if exchange.has_all_sites or not exchange.is_secure:
            (total,) = sums.total(exchange, name, [losses], Protection.NONE)
            growth = _describe_growth(self._program, total / members)
        else:  # Two masked totals could reveal the losses of an absent site, so the others vote.
            vote = np.array(bool(_describe_growth(self._program, losses)), np.int64)
            (votes,) = sums.total(exchange, name, [vote], Protection.NONE)
            growth = (
                f"The loss has exploded at {votes} of {members} sites."
                if 2 * votes > members
                else None
            )
        if growth:
            raise self._diverged(growth)

    def _diverged(self, problem: str) -> Diverged:
        cause = self._bad_value() or (
            f"{self._check.summary()} If the data of all sites are correct, lower the learning rate."
        )
        return Diverged(f"{problem} {cause} Then start all sites with a new workdir.")

    def _further_entries(self, changes: Changes) -> Summary:
        """Returns the entries of summary.json that only some runs have."""
        planned = self._options.steps
        entries: Summary = self._validation.summary(self.steps) if self._validation else {}
        if self.steps < planned:
            entries["planned_steps"] = planned
        if changes:
            entries["changes"] = [
                x | {"changed": list(map(labels.of, x["changed"]))} for x in changes
            ]
        privacy, stated = self._program.parts.objective.privacy, self._options.guarantee
        if privacy is not None and stated is not None:
            # A stop can depend on the data, so it does not lower the guarantee's epsilon.
            entries["privacy"] = privacy.summary() | {"steps": planned} | stated._asdict()
        return entries

    def _consensus_of(self, state: TrainState) -> tuple[PyTree, PyTree]:
        """Returns the mean of all sites' `models`, without an agents axis."""
        params, model_state = jax.tree.map(lambda x: x[0, ...], self.models(state))
        if self._program.has_common_model:
            return params, self._mean(model_state)
        return self._mean((params, model_state))

    def _mean(self, tree: PyTree) -> PyTree:
        leaves, structure = jax.tree.flatten(tree)
        if not leaves:
            return tree
        return jax.tree.unflatten(
            structure, sums.mean_model(self._exchange, "consensus model", leaves)
        )

    def _explain_earliest_stop(self, step: int) -> None:
        validation = self._validation
        if validation and validation.options.early_stopping and step < validation.earliest_stop:
            self._log.note(
                f"early_stopping does not end the run before step {validation.earliest_stop:,}, "
                "because the recommended schedule depends on its final decay."
            )

    def _validate(
        self, validation: Validation, step: int, model: tuple[PyTree, PyTree], is_last: bool
    ) -> bool:
        """Validates a model, shows the result, and returns whether the run should end."""
        verdict = validation.run(step, *model, is_last)
        write = self._log.note if self._options.progress else self._log.write
        with self._bar.external_write_mode(file=sys.stderr):
            write(verdict.message)
            for warning in verdict.warnings:
                self._log.note(f"warning: {warning}")
        return verdict.stops

    def _end_reason(self, has_missed_end: bool) -> str:
        if self.steps == self._options.steps:
            return "steps"
        if self._validation is not None and self._validation.options.early_stopping:
            if self._validation.has_stopped(self.steps):
                return "early_stopping"
            if has_missed_end:
                return "unknown"
        return "StopTraining"

    def _show(self, step: int, loss: float, has_examples: bool) -> None:
        self._bar.set_postfix(loss=loss, refresh=False)
        self._bar.update(step - self._bar.n)
        if self._next_line and time.monotonic() >= self._next_line:
            self._next_line = time.monotonic() + _PROGRESS_LINE_SECONDS
            is_shown = self._options.progress and self._bar.disable
            write = self._log.note if is_shown else self._log.write
            result = f"loss {loss:.4g}" if has_examples else "with an empty batch"
            write(f"Step {step:,} of {self.steps:,}, {result}.")


def read(
    program: UserProgram, directory: RunDirectory, summary: Summary, state: TrainState | None
) -> _result.SiteResult:
    """Returns the result of a finished run. Without its final `state`, the last checkpoint is read."""
    saved = SiteCheckpoints(directory.checkpoints)
    step = saved.choose(summary["steps"])
    state = saved.read(step, program.shapes) if state is None else program.placed(state)
    params, model_state = _consensus(program, saved, step)
    return _result.SiteResult((params, model_state), program.for_user(state), summary)


def _consensus(program: UserProgram, saved: SiteCheckpoints, step: int) -> tuple[PyTree, PyTree]:
    structure = jax.tree.structure((program.shapes.params, program.shapes.model_state))
    return program.complete(*jax.tree.unflatten(structure, saved.consensus(step) or ()))


def check_private_loss(program: UserProgram, directory: RunDirectory) -> None:
    """Raises Diverged if this site's loss has exploded in a finished run. No other site learns of it."""
    if growth := _describe_growth(program, _first_and_last_loss(directory)):
        raise Diverged(
            f"{growth} A private run compares no losses between sites, so it has ended as usual, and "
            f"its model is in {directory.path}. Lower the learning rate, and start all sites with a new "
            "workdir."
        )


def _first_and_last_loss(directory: RunDirectory) -> np.ndarray:
    return divergence.first_and_last(
        _step_logs.finite_values(directory.path / "metrics.jsonl", "loss")
    )


def _describe_growth(program: UserProgram, losses: np.ndarray) -> str | None:
    is_classifier = program.parts.objective.loss_fn is None
    return divergence.describe_growth(losses[0], losses[1], is_classifier)


def _row(step: int, metrics: StepMetrics) -> Row:
    """Returns the scalar metrics of a step. They are NaN if the site had no examples in it."""
    values = {trees.name_of(path) or "aux": x for path, x in jax.tree.leaves_with_path(metrics.aux)}
    values |= {f"{name}_loss": x for name, x in metrics.losses.items()}
    values["loss"] = metrics.cross_entropy
    samples = int(metrics.samples[0])
    scalars = {name: x.item() if samples else math.nan for name, x in values.items() if x.size == 1}
    return scalars | {"step": step, "samples": samples}
