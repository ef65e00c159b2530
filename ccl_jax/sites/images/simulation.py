"""Trains the sites in this process with the trainer, and with the step of real sites.

`Training` is a complete simulation. `task.ImageTask` extends it for one real site.
"""

import dataclasses
import functools
import time
from collections.abc import Callable
from typing import Any

import jax
import numpy as np

from ccl_jax.data.feeds import Feed
from ccl_jax.devices import hosts
from ccl_jax.network import Network, Traffic
from ccl_jax.network.traffic import all_reduce_bytes, all_reduce_rounds, message_bytes
from ccl_jax.runs import trainer
from ccl_jax.runs.checkpoints import Checkpoints
from ccl_jax.runs.fitting import Fitter
from ccl_jax.runs.preparation import Run
from ccl_jax.runs.reporting.console import Reporter
from ccl_jax.sites.driver.step.exchange import Exchange, InMemory
from ccl_jax.sites.driver.step.routing import graph_of_sites
from ccl_jax.sites.driver.step.site_step import Program, SiteStep
from ccl_jax.sites.images import balanced_weights, scoring, smaller_batches
from ccl_jax.sites.images.description import sites_of
from ccl_jax.training import gradient_noise, loop, merge, programs
from ccl_jax.training.divergence import skip_non_finite
from ccl_jax.training.objective import CLASS_WEIGHTS
from ccl_jax.training.progress import Progress
from ccl_jax.training.state import TrainState
from ccl_jax.training.step_metrics import StepMetrics


def simulate(run: Run) -> dict[str, Any]:
    """Trains a run whose sites are all in this process, and returns its summary."""
    if run.config.on_divergence == "skip":
        # A simulation skips a step at all agents at once, which only the stacked step can do.
        return trainer.add_personal_models(run, trainer.execute(run))
    graph = graph_of_sites(run.network.topology, sites_of(run).of_agents)
    return trainer.add_personal_models(
        run, trainer.execute_with(Training(run, InMemory(graph, run.config.secure_sums)))
    )


def make_program(run: Run, feed: Feed, rollbacks: int = 0) -> Program:
    """Returns the trainer's step for the agents of one site."""

    def step(
        network: Network, state: TrainState, constants: Any, item: Any
    ) -> tuple[TrainState, StepMetrics]:
        at_site = run.with_procedure(network=network)
        site_feed: Any = _FeedOfSite(feed, network.block().ids)
        data_step = _make_data_step(at_site, site_feed, rollbacks)
        if run.config.on_divergence == "skip":
            data_step = skip_non_finite(data_step)
        return data_step(state, constants, item)

    sizes = smaller_batches.sizes_of(run)
    return Program(
        step, run.network, feed.constants, feed.item, batch_sizes=sizes, privacy=run.privacy
    )


def _make_data_step(run: Run, feed: Feed, rollbacks: int) -> programs.Step:
    """Like `Fitter.make_data_step`, with the class weights of the state if it has any."""

    def data_step(state: TrainState, constants: Any, item: Any) -> tuple[TrainState, StepMetrics]:
        if (weights := state.kept.get(CLASS_WEIGHTS)) is None:
            return Fitter(run, feed).make_data_step(rollbacks)(state, constants, item)
        weighted = balanced_weights.weighted(run, weights[0])
        state, metrics = Fitter(weighted, feed).make_data_step(rollbacks)(state, constants, item)
        return state._replace(kept=state.kept | {CLASS_WEIGHTS: weights}), metrics

    return data_step


class _FeedOfSite:
    """A feed whose items have only the agents `ids`."""

    def __init__(self, feed: Feed, ids: Any) -> None:
        self._feed, self.ids = feed, ids

    def __getattr__(self, name: str) -> Any:
        return getattr(self._feed, name)


class Training(Fitter):
    """Computes the steps of the sites in this process. `Fitter` documents the methods.

    Args:
      run: The run, with the plan of `sites.make_plan`.
      exchange: Moves messages between the sites.
    """

    def __init__(self, run: Run, exchange: Exchange) -> None:
        super().__init__(run)
        self.sites = dataclasses.replace(sites_of(run), exchange=exchange)
        self.exchange = exchange
        if smaller_batches.sizes_of(run) and not smaller_batches.keeps_weights(run):
            hosts.note(f"warning: {gradient_noise.WARNING}")

    @functools.cached_property
    def feed(self) -> Feed:
        feed: Any = super().feed
        if smaller_batches.sizes_of(self.run):
            feed = smaller_batches.subsampled(feed, self.run)
        return feed

    @functools.cached_property
    def evaluation(self) -> scoring.SiteEvaluation:
        """Evaluates each model at its own site."""
        return self.sites.evaluation_with(self.run.evaluation.evaluator)

    @functools.cached_property
    def options(self) -> loop.Options:
        return dataclasses.replace(
            super().options,
            merge=self._merge if self.run.config.final_merge else None,
            begin_chunk=self._begin_chunk,
            chunk_steps=1,
        )

    def place(self, state: TrainState) -> TrainState:
        return state

    def fit(
        self,
        state: TrainState,
        progress: Progress,
        saved: Checkpoints,
        report: Reporter,
        stop: Callable[[], int],
    ) -> tuple[TrainState, loop.Timing]:
        with report.compiling("the training step"):
            self.compile(state, progress.rollbacks)
        if not saved.steps():
            self.step.copies = self.step.zero_copies()
            state = self.common_start() if self.run.start_bytes else state
        autosave = self.make_autosave(saved, stop)
        state, timing = loop.fit(
            state,
            self.step,
            self.feed,
            start=progress,
            on_epoch=report.epoch,
            on_step=report.step,
            due=autosave.due,
            on_progress=autosave,
            **vars(self.options),
        )
        return state, timing._replace(seconds_compile=self.seconds_compile)

    def compile(self, state: TrainState, rollbacks: int = 0) -> None:
        """Compiles the step for states with the shapes of `state`."""
        began = time.perf_counter()
        program = make_program(self.run, self.feed, rollbacks)
        self.step = SiteStep(program, self.sites.of_agents, self.exchange, state)
        self.seconds_compile = time.perf_counter() - began

    def common_start(self) -> TrainState:
        """Returns the first state, with the classifier or feature mean of all sites' images."""
        data = dataclasses.replace(self.run.data, sites=self.sites)
        return Fitter(dataclasses.replace(self.run, data=data)).first_state()

    def evaluate(self, state: TrainState) -> Any:
        """Evaluates the own models and the consensus model."""
        return self.evaluation(self.models_of(state))

    def _begin_chunk(
        self, state: TrainState, items: list[Any]
    ) -> tuple[TrainState, Callable[[], list[StepMetrics]]]:
        (item,) = items
        state, metrics = self.step(state, item)
        return state, lambda: [metrics]

    def _merge(self, state: TrainState) -> tuple[TrainState, Traffic]:
        """Replaces every model by the mean of all models, like `training.merge`."""

        def average(models: Any) -> Any:
            mean = self.evaluation.mean_model("final merge", models)
            return jax.tree.map(lambda m, x: np.broadcast_to(m, x.shape), mean, models)

        models = (state.params, state.model_state)
        size = all_reduce_bytes(message_bytes(models, lead=1), self.run.config.agents)
        each: Any = np.ones((len(self.sites.agents_here), 1), np.int64)
        rounds = all_reduce_rounds(self.run.config.agents) * each[:, 0]
        traffic = Traffic(size * each, each, rounds=rounds)
        return merge.with_mean_model(state, average), traffic
