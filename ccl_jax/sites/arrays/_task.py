"""A user's program and data as a task for the driver, with its metrics and progress bar."""

import math
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np
from tqdm import tqdm

from ccl_jax import trees
from ccl_jax.privacy import Guarantee
from ccl_jax.runs.storage import signals
from ccl_jax.runs.storage.directory import RunDirectory, writing_to
from ccl_jax.sites._transport import labels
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
from ccl_jax.sites.driver import bottleneck, model_mean, recovery, reductions
from ccl_jax.sites.driver.checkpoints import SiteCheckpoints
from ccl_jax.sites.driver.run_identity import Entries
from ccl_jax.sites.driver.site_log import SiteLog
from ccl_jax.sites.driver.step import secure_sums, sweeps
from ccl_jax.sites.driver.step.exchange import Exchange
from ccl_jax.sites.driver.step.site_step import SiteStep
from ccl_jax.sites.driver.task import PyTree, Summary, Task, Train
from ccl_jax.training import delegation, divergence
from ccl_jax.training.divergence import Diverged
from ccl_jax.training.progress import Progress, Row
from ccl_jax.training.state import TrainState
from ccl_jax.training.step_metrics import StepMetrics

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


class ArrayTask(Task):
    """`Task` documents the methods. Creating the task compiles its step, and needs no other site.

    Attributes:
      final_state: The driver's state, once the run has ended.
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
        (self._site,) = exchange.here
        parts, network = program.parts, program.program.network
        self.steps, self.names, self.shared = options.steps, names, {"steps": options.steps}
        self.batch_size = data.example.mask.shape[1]
        self._compile()
        self.tolerates_loss = recovery.tolerates_loss(parts.method, parts.hyperparameters, network)
        self.may_delegate = delegation.is_possible(parts.method, network)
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
        self.scores, self.keeps_scores = {}, True
        self.ends_with_exchange = program.has_common_state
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
        self.final_state: TrainState | None = None
        self._check = DataCheck(program, data)
        self._last_batch: tuple[int, Any] | None = None
        self._has_explained_loss = False

    def for_sites(self, entries: Entries) -> "ArrayTask":
        """Learns the sizes of all sites, which determine the length of an epoch."""
        self._sizes = [entry["facts"]["examples"] for entry in entries]
        return self

    def initial_state(self) -> TrainState:
        return self._program.initial_state()

    def resize(self, site_batch_size: int) -> None:
        self._data.resize(site_batch_size)
        self._compile()

    def execute(self, train: Train) -> Summary:
        directory, saved = self._directory, _checkpoints(self._directory)
        description = _description.read(directory)
        assert description is not None
        changes = description["changes"]
        with writing_to(directory.path), saved:
            progress = saved.progress(saved.choose("last")) if saved.steps() else Progress()
            _step_logs.drop_rows_after(directory.path / "metrics.jsonl", progress.step)
            if self._validation is not None:
                self._start_validation(self._validation, progress.step)
            self._next_line = time.monotonic() + _PROGRESS_LINE_SECONDS
            hides = None if self._options.progress else True  # None shows a bar on a terminal.
            self._bar = tqdm(total=self.steps, initial=progress.step, unit="step", disable=hides)
            with self._bar, signals.stop_signals() as stop:
                # No variable here may keep the first state in memory.
                outcome = train(
                    self._first_state(saved, progress.step, changes), progress, saved, stop
                )
            self.final_state = outcome.state
            summary = {"steps": self.steps, **outcome.progress.rows[-1], **outcome.summary}
            summary["end_reason"] = self._end_reason(has_missed_end=bool(summary["result_from"]))
            summary |= self._further_entries(changes)
            # Programs that pass a whole state may load the file without having the frozen parameters.
            is_whole = isinstance(self._program.initial, TrainState)
            omitted = {} if is_whole else self._program.frozen_digests
            model = _consensus(self._program, saved, self.steps)
            _result.save_model(directory.path / _result.MODEL_FILE, *model, omitted)
            directory.write_json("summary.json", summary)
        return summary

    def items(self, step: int, epoch_offset: int) -> Iterator[PyTree]:
        offset = epoch_offset and epoch_offset * self._data.epoch_steps(self._sizes)
        steps = range(offset + step, offset + self._options.steps)
        batches = self._data.batches(self._sizes, self._site, steps)
        for number, batch in enumerate(batches, steps.start):
            self._last_batch = number, batch
            yield batch

    def after_step(
        self, state: TrainState, metrics: StepMetrics, progress: Progress, seconds: float
    ) -> Progress:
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
            model = self._consensus_of(state, is_last=False)
            self.wants_to_stop |= self._validate(self._validation, step, model, is_last=False)
        self._directory.log(row)
        self._show(step, row["loss"], bool(row["samples"]))
        return progress.after_sending(metrics.traffic)._replace(step=step, seconds_training=seconds)

    def notify(self, state: TrainState, metrics: StepMetrics) -> None:
        if self._options.on_step is None:
            return
        if self._program.program.donates:  # The callback may keep any array.
            state = _devices.surviving_donation(state)
        try:
            self._options.on_step(self._program.for_user(state), metrics)
        except _result.StopTraining as request:
            self._log.write(f"on_step has asked to stop the run. {request}".strip())
            self.wants_to_stop = True

    def needs_state(self, step: int) -> bool:
        return bool(self._validation and self._validation.is_due(step + 1))

    def report_on_data(self) -> str:
        return self._bad_value() or self._check.summary()

    def skips_non_finite(self) -> bool:
        return self._program.skips_non_finite

    def skip_to(self, step: int, progress: Progress) -> Progress:
        return progress._replace(step=step)

    def models(self, state: TrainState) -> PyTree:
        return jax.device_get(self._program.models(state))

    def finish(self, state: TrainState, progress: Progress) -> tuple[TrainState, Progress, PyTree]:
        consensus, mean_square = self._consensus_of(state, is_last=True), 0.0
        if not self._program.has_common_model:
            own = self.models(state)[0]
            with np.errstate(over="ignore"):
                squares = jax.tree.map(lambda x, mean: np.square(x - mean).sum(), own, consensus[0])
                squared = np.array([sum(jax.tree.leaves(squares))], np.float64)
            if not np.isfinite(squared).all():
                raise self._diverged("The distance between the sites' models is no longer finite.")
            exchange, values = self._exchange, {self._site: [squared]}
            means = sweeps.mean(exchange, "distance to consensus", values, exchange.of_steps)
            mean_square = float(means[0])
        if self._validation is not None:
            self._validate(self._validation, self.steps, consensus, is_last=True)
            self._validation.share_best(consensus)
        self._check_for_explosion()
        metrics = {"consensus_distance": math.sqrt(mean_square)}
        return state, _with_last_row(progress, metrics), consensus

    def adopt(
        self, consensus: PyTree, metrics: Row, state: TrainState, progress: Progress
    ) -> tuple[TrainState, Progress]:
        progress = _with_last_row(self.skip_to(self.steps, progress), metrics)
        return self._program.new_state(*consensus), progress

    def _compile(self) -> None:
        program, self.site_batch_size = self._program, self._data.site_batch_size
        own = program.program._replace(item=self._data.own_example)
        self.step = SiteStep(own, np.arange(len(self.names)), self._exchange, program.shapes)

    def _bad_value(self) -> str | None:
        """Describes a value in the last batch that the model or the loss cannot handle."""
        if self.is_private or self._last_batch is None:
            return None
        step, batch = self._last_batch
        rows = self._data.rows_of(self._sizes, self._site, step, batch)
        return self._check.bad_value_in(batch, rows)

    def _check_for_explosion(self) -> None:
        """Judges the mean loss of all sites, because a model may fit the others and fail on one."""
        exchange, path = self._exchange, self._directory.path / "metrics.jsonl"
        losses = divergence.first_and_last(_step_logs.finite_values(path, "loss"))
        # Privacy does not cover losses, and two masked totals could reveal those of an absent site.
        lacks_site = exchange.is_secure and len(exchange.members) < len(exchange.graph)
        is_pooled = not (self.is_private or lacks_site)
        if is_pooled:
            values = {self._site: [losses, np.ones(())]}
            total, sites = secure_sums.total_of_all_sites(exchange, "first and last loss", values)
            losses = total / sites
        is_classifier = self._program.parts.objective.loss_fn is None
        growth = divergence.describe_growth(losses[0], losses[1], is_classifier)
        if growth and is_pooled:
            raise self._diverged(growth)
        if growth:
            self._log.note(f"warning: Training may have diverged. {self._diverged(growth)}")

    def _diverged(self, problem: str) -> Diverged:
        cause = self._bad_value() or (
            f"{self._check.summary()} If the data of all sites are correct, lower the learning rate."
        )
        return Diverged(f"{problem} {cause} Then start all sites with a new workdir.")

    def _first_state(self, saved: SiteCheckpoints, step: int, changes: Changes) -> TrainState:
        """Returns the state of the checkpoint of a step, or the initial state if there is none."""
        program = self._program
        if not saved.steps():
            return program.initial_state()
        if any(x["step"] == step and _description.changes_optimizer(x) for x in changes):
            algorithm = _optimizers.carry_over(saved.arrays(step), program.initial_state())
            state = saved.read(step, program.shapes._replace(algorithm=None))
            state = program.placed(state._replace(algorithm=algorithm))
        else:
            state = saved.read(step, program.shapes)
        self._log.note(f"Resuming {self._directory.path} after step {step}.")
        return state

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

    def _consensus_of(self, state: TrainState, is_last: bool) -> tuple[PyTree, PyTree]:
        """Returns the mean of all sites' `models`, without an agents axis."""
        params, model_state = self.models(state)
        if self._program.has_common_model:
            return jax.tree.map(lambda x: x[0], params), self._mean(model_state, is_last)
        return self._mean((params, model_state), is_last)

    def _mean(self, tree: PyTree, is_last: bool) -> PyTree:
        leaves, structure = jax.tree.flatten(tree)
        if not leaves:
            return tree
        values = {self._site: leaves}
        means = model_mean.mean(self._exchange, "consensus model", values, repeats=is_last)
        return jax.tree.unflatten(structure, means)

    def _start_validation(self, validation: Validation, step: int) -> None:
        validation.restore(step)
        if validation.options.early_stopping and step < validation.earliest_stop:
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
        if time.monotonic() >= self._next_line:
            self._next_line = time.monotonic() + _PROGRESS_LINE_SECONDS
            is_shown = self._options.progress and self._bar.disable
            write = self._log.note if is_shown else self._log.write
            result = f"loss {loss:.4g}" if has_examples else "with an empty batch"
            write(f"Step {step:,} of {self.steps:,}, {result}.")


def read(
    program: UserProgram, directory: RunDirectory, summary: Summary, state: TrainState | None
) -> _result.SiteResult:
    """Returns the result of a finished run. Without its final `state`, the last checkpoint is read."""
    saved = _checkpoints(directory)
    step = saved.choose(summary["steps"])
    state = saved.read(step, program.shapes) if state is None else program.placed(state)
    params, model_state = _consensus(program, saved, step)
    return _result.SiteResult((params, model_state), program.for_user(state), summary)


def _consensus(program: UserProgram, saved: SiteCheckpoints, step: int) -> tuple[PyTree, PyTree]:
    structure = jax.tree.structure((program.shapes.params, program.shapes.model_state))
    return program.complete(*jax.tree.unflatten(structure, saved.consensus(step) or ()))


def _checkpoints(directory: RunDirectory) -> SiteCheckpoints:
    return SiteCheckpoints(directory.checkpoints, agents=np.arange(1))


def _row(step: int, metrics: StepMetrics) -> Row:
    """Returns the scalar metrics of a step. They are NaN if the site had no examples in it."""
    values = {trees.name_of(path) or "aux": x for path, x in jax.tree.leaves_with_path(metrics.aux)}
    values |= {f"{name}_loss": x for name, x in metrics.losses.items()}
    values["loss"] = metrics.cross_entropy
    samples = int(metrics.samples[0])
    scalars = {name: x.item() if samples else math.nan for name, x in values.items() if x.size == 1}
    return scalars | {"step": step, "samples": samples}


def _with_last_row(progress: Progress, metrics: Row) -> Progress:
    names = ("bytes_sent_per_agent", "communication_rounds", "seconds_training")
    return progress._replace(rows=({name: progress.row()[name] for name in names} | metrics,))
