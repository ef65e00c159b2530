"""A user's program and data as a task for the driver, with its metrics and progress bar."""

import contextlib
import json
import math
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np
from tqdm import tqdm

from ccl_jax import trees
from ccl_jax.runs import signals
from ccl_jax.runs.directory import RunDirectory, writing_to
from ccl_jax.sites.arrays import _result
from ccl_jax.sites.arrays._data import SiteData
from ccl_jax.sites.arrays._program import UserProgram
from ccl_jax.sites.driver import recovery
from ccl_jax.sites.driver.checkpoints import SiteCheckpoints
from ccl_jax.sites.driver.run_identity import Entries
from ccl_jax.sites.driver.site_log import SiteLog
from ccl_jax.sites.driver.step.exchange import Exchange
from ccl_jax.sites.driver.step.site_step import SiteStep
from ccl_jax.sites.driver.task import PyTree, Summary, Task, Train
from ccl_jax.training.divergence import Diverged
from ccl_jax.training.progress import Progress, Row
from ccl_jax.training.step import StepMetrics, TrainState

_PROGRESS_LINE_SECONDS = 30


class Options(NamedTuple):
    """The arguments of `train_at_site` that control the loop."""

    steps: int
    checkpoint_every: int
    checkpoint_minutes: float
    on_step: Callable[[TrainState, StepMetrics], Any] | None
    progress: bool


class ArrayTask(Task):
    """`Task` documents the methods. Creating the task compiles its step, and needs no other site."""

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
        self.step = SiteStep(program.program, np.arange(len(names)), exchange, program.first_state)
        self.steps, self.names, self.shared = options.steps, names, {"steps": options.steps}
        self.tolerates_loss = recovery.tolerates_loss(parts.method, parts.hyperparameters, network)
        self.is_private = parts.objective.privacy is not None
        self.checkpoint_minutes = options.checkpoint_minutes
        self.scores, self.keeps_scores = {}, True

    def for_sites(self, entries: Entries) -> "ArrayTask":
        """Learns the sizes of all sites, which determine the length of an epoch."""
        self._sizes = [entry["facts"]["examples"] for entry in entries]
        return self

    def execute(self, train: Train) -> Summary:
        directory, state, progress = self._directory, self._program.first_state, Progress()
        saved = _checkpoints(directory)
        with writing_to(directory.path), saved:
            if saved.steps():
                step = saved.choose("last")
                state, progress = saved.read(step, state), saved.progress(step)
                self._log.note(f"Resuming {directory.path} after step {step}.")
            self._drop_metrics_after(progress.step)
            self._next_line = time.monotonic() + _PROGRESS_LINE_SECONDS
            hides = None if self._options.progress else True  # None shows a bar on a terminal.
            self._bar = tqdm(total=self.steps, initial=progress.step, unit="step", disable=hides)
            with self._bar, signals.stop_signals() as stop:
                _, progress, entries = train(state, progress, saved, stop)
            summary = {"steps": self.steps, **progress.rows[-1], **entries}
            if (privacy := self._program.parts.objective.privacy) is not None:
                spent = {"epsilon": privacy.epsilon(self.steps), "steps": self.steps}
                summary["privacy"] = privacy.summary() | spent
            _result.save_model(directory.path, *read(self._program, directory, summary).consensus)
            directory.write_json("summary.json", summary)
        return summary

    def items(self, step: int) -> Iterator[PyTree]:
        return self._data.batches(self._sizes, self._site, step)

    def without_data(self, item: PyTree) -> PyTree:
        return jax.tree.map(np.zeros_like, item)._replace(noise_key=item.noise_key)

    def after_step(
        self, state: TrainState, metrics: StepMetrics, progress: Progress, seconds: float
    ) -> Progress:
        step, seconds = progress.step + 1, progress.seconds_training + seconds
        row = _row(step, metrics)
        self._directory.log(row)
        # Unlike the loss, the parameters of a private run do not react to one example.
        if not all(np.isfinite(x).all() for x in jax.device_get(jax.tree.leaves(state.params))):
            raise Diverged(
                f"The parameters are no longer finite after step {step}. Check the data for missing "
                "values, or lower the learning rate. Then start all sites with a new workdir."
            )
        self._show(step, row["loss"])
        if self._options.on_step is not None:
            self._options.on_step(self._program.for_user(state), metrics)
        return progress.after_sending(metrics.traffic)._replace(step=step, seconds_training=seconds)

    def wants_checkpoint(self, progress: Progress) -> bool:
        every = self._options.checkpoint_every
        return every > 0 and progress.step % every == 0

    def skip_to(self, step: int, progress: Progress) -> Progress:
        return progress._replace(step=step)

    def models(self, state: TrainState) -> PyTree:
        return jax.device_get(self._program.models(state))

    def finish(self, state: TrainState, progress: Progress) -> tuple[TrainState, Progress, PyTree]:
        own = self.models(state)
        leaves, structure = jax.tree.flatten(own)
        # In float64, the mean of identical models is exactly that model.
        precise = [x.astype(np.promote_types(x.dtype, np.float64)) for x in leaves]
        means = self._exchange.mean("consensus model", {self._site: precise})
        consensus = jax.tree.map(
            lambda mean, x: mean.astype(x.dtype), jax.tree.unflatten(structure, means), own
        )
        squares = jax.tree.map(lambda x, mean: np.square(x - mean).sum(), own[0], consensus[0])
        squared = np.array([sum(jax.tree.leaves(squares))], np.float64)
        (mean_square,) = self._exchange.mean("distance to consensus", {self._site: [squared]})
        metrics = {"consensus_distance": math.sqrt(mean_square)}
        return state, _with_last_row(progress, metrics), consensus

    def adopt(
        self, consensus: PyTree, metrics: Row, state: TrainState, progress: Progress
    ) -> tuple[TrainState, Progress]:
        progress = _with_last_row(self.skip_to(self.steps, progress), metrics)
        return self._program.new_state(*consensus), progress

    def _show(self, step: int, loss: float) -> None:
        self._bar.set_postfix(loss=loss, refresh=False)
        self._bar.update(step - self._bar.n)
        if time.monotonic() >= self._next_line:
            self._next_line = time.monotonic() + _PROGRESS_LINE_SECONDS
            is_shown = self._options.progress and self._bar.disable
            write = self._log.note if is_shown else self._log.write
            write(f"Step {step:,} of {self.steps:,}, loss {loss:.4g}.")

    def _drop_metrics_after(self, step: int) -> None:
        """Removes the rows of the steps that will be repeated, and a row that a crash has cut off."""
        with (self._directory.path / "metrics.jsonl").open("a+b") as file:
            file.seek(0)
            size = 0
            with contextlib.suppress(ValueError):
                for line in file:
                    if not line.endswith(b"\n") or json.loads(line)["step"] > step:
                        break
                    size += len(line)
            file.truncate(size)


def read(program: UserProgram, directory: RunDirectory, summary: Summary) -> _result.SiteResult:
    """Returns the result in the last checkpoint of a finished run."""
    saved = _checkpoints(directory)
    step = saved.choose(summary["steps"])
    state = saved.read(step, program.first_state)
    structure = jax.tree.structure((state.params, state.model_state))
    consensus = program.complete(*jax.tree.unflatten(structure, saved.consensus(step) or ()))
    return _result.SiteResult(consensus, program.for_user(state), summary)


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
