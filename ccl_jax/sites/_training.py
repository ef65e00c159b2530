"""Trains the sites in this process with the trainer's loop and the staged step of `_step`.

`Training` is a complete simulation. A real site adds the handling of failures in `_real_site`.
"""

import contextlib
import dataclasses
import time
from collections.abc import Callable
from typing import Any

import jax
import numpy as np

from ccl_jax.devices import hosts
from ccl_jax.network import Traffic
from ccl_jax.network.traffic import all_reduce_bytes, all_reduce_rounds, message_bytes
from ccl_jax.runs import console, signals, summary, trainer
from ccl_jax.runs.checkpoints import Autosave, Checkpoints
from ccl_jax.runs.preparation import Run, precision
from ccl_jax.runs.trackers import Trackers
from ccl_jax.sites import Sites, _evaluation
from ccl_jax.sites._exchange import Exchange, InMemory
from ccl_jax.sites._routing import graph_of_sites
from ccl_jax.sites._step import SiteStep
from ccl_jax.training import loop
from ccl_jax.training.progress import Progress
from ccl_jax.training.step import StepMetrics, TrainState


def simulate(run: Run) -> dict[str, Any]:
    """Trains a run whose sites are all in this process, and returns its summary."""
    sites = run.data.sites
    assert isinstance(sites, Sites)
    graph = graph_of_sites(run.network.topology, sites.of_agents)
    return Training(run, InMemory(graph)).execute()


class Training:
    """One run, from its start or last checkpoint to its summary.

    Args:
      run: The run, with the plan of `sites.make_plan`.
      exchange: Moves messages between the sites.
    """

    def __init__(self, run: Run, exchange: Exchange) -> None:
        assert isinstance(run.data.sites, Sites)
        self.sites = dataclasses.replace(run.data.sites, exchange=exchange)
        self.run, self.exchange = run, exchange
        self.stop: Callable[[], int] = lambda: 0

    def execute(self) -> dict[str, Any]:
        """Writes the run directory as `trainer.execute` does, and returns the summary."""
        run, config = self.run, self.run.config
        with contextlib.ExitStack() as stack:
            stack.enter_context(jax.enable_x64(False))
            trainer.open_directory(run, stack)
            self.stop = stack.enter_context(signals.stop_signals())
            if (finished := trainer.go_on(run)) is not None:
                return finished
            stack.enter_context(precision(config))
            stack.enter_context(trainer.writing_to(run.directory.path))
            for note in trainer.notes(run):
                hosts.note(f"note: {note}")
            summary.write_data(run)
            trackers = Trackers(run.directory, dataclasses.asdict(config), config.label)
            stack.enter_context(trackers)
            with self.open_checkpoints() as self.saved:
                trained = self._train(trackers)
            results = summary.write_results(run, trained, self.saved.best())
            trackers.finish(results)
            return results

    def open_checkpoints(self) -> Checkpoints:
        """Returns the checkpoints of the agents in this process."""
        return Checkpoints(self.run.directory.checkpoints, self.run.config.keep)

    def restore(self) -> tuple[TrainState, Progress]:
        """Returns the state and progress of the last checkpoint, or a state of the right shapes."""
        state, progress = trainer.restore_or_init(self.run, self.saved)
        self.is_restored = bool(self.saved.steps())
        return state, progress

    def fit(self, state: TrainState, progress: Progress) -> loop.Timing:
        """Trains to the end, once the step is compiled."""
        if not self.is_restored:
            state = self.start(state)
        return self.run_loop(state, progress, self.autosave.due, self.autosave)

    def start(self, state: TrainState) -> TrainState:
        """Returns the state before the first step, for which the sites may fit a classifier together."""
        self.step.copies = self.step.zero_copies()
        if not self.run.start_bytes:
            return state
        data = dataclasses.replace(self.run.data, sites=self.sites)
        return trainer.first_state(
            dataclasses.replace(self.run.with_seen(self.run.seen), data=data)
        )

    def run_loop(
        self, state: TrainState, progress: Progress, due: Any, on_progress: Any
    ) -> loop.Timing:
        """Runs `loop.fit` from `progress` on."""
        self.steps_done = progress.step
        options: Any = self.options
        _, timing = loop.fit(
            state,
            self.step,
            self.feed,
            start=progress,
            on_epoch=self.reporter.epoch,
            on_step=self.reporter.step,
            due=due,
            on_progress=on_progress,
            **vars(options),
        )
        return timing

    def take_step(self, state: TrainState, item: Any) -> tuple[TrainState, StepMetrics]:
        """Runs the step after `steps_done`."""
        self.exchange.begin_step(self.steps_done)
        return self.step(state, item)

    def evaluate(self, state: TrainState) -> Any:
        """Evaluates the own models and the consensus model."""
        return self.evaluator(*self.models_of(state))

    def summary_entries(self) -> dict[str, Any]:
        """Returns further entries of summary.json."""
        return {}

    def _train(self, trackers: Trackers) -> summary.Trained:
        run, config = self.run, self.run.config
        self.feed, self.models_of = trainer.make_feed(run), trainer.make_models_of(run)
        self.evaluator = self.sites.make_evaluator(config, *run.seen, run.plan)
        self.options = dataclasses.replace(
            trainer.loop_options(run, self.feed, self.models_of),
            evaluate=self.evaluate,
            merge=self._merge if config.final_merge else None,
            begin_chunk=self._begin_chunk,
            chunk_steps=1,
        )
        with signals.nothing_to_save(self.stop):
            state, progress = self.restore()
        parameters = trainer.count_parameters(state)
        trackers.start(progress.rows)
        run.directory.replace_metrics(progress.rows)
        self.autosave = Autosave(
            self.saved, config.epochs, config.checkpoint_every, config.checkpoint_minutes, self.stop
        )
        self.reporter = console.Reporter(
            run, self.feed, progress, self.stop, trackers.log, parameters, options=self.options
        )
        with contextlib.closing(self.reporter):
            began = time.perf_counter()
            with self.reporter.compiling("the training step"):
                self.step = SiteStep(run, self.feed, self.sites.of_agents, self.exchange, state)
            seconds_compile = time.perf_counter() - began
            timing = self.fit(state, progress)._replace(seconds_compile=seconds_compile)
        *rows, last = self.reporter.rows
        return summary.Trained([*rows, last | self.summary_entries()], timing, parameters, {})

    def _begin_chunk(
        self, state: TrainState, items: list[Any]
    ) -> tuple[TrainState, Callable[[], list[StepMetrics]]]:
        (item,) = items
        state, metrics = self.take_step(state, item)
        self.steps_done += 1
        return state, lambda: [metrics]

    def _merge(self, state: TrainState) -> tuple[TrainState, Traffic]:
        """Replaces every model by the mean of all models, like `training.merge`."""
        models = (state.params, state.model_state)
        by_site = self.sites.by_site(models)
        mean = _evaluation.mean_model(self.exchange, "final merge", by_site)
        params, model_state = jax.tree.map(lambda m, x: np.broadcast_to(m, x.shape), mean, models)
        size = all_reduce_bytes(message_bytes(models, lead=1), self.run.config.agents)
        each: Any = np.ones((len(self.sites.agents_here), 1), np.int64)
        rounds = all_reduce_rounds(self.run.config.agents) * each[:, 0]
        traffic = Traffic(size * each, each, rounds=rounds)
        return state._replace(params=params, model_state=model_state), traffic
