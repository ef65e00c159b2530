"""The training of an image classifier at a real site, as a task for the driver.

During training a site evaluates only its own models. The consensus model and the results of the other
sites are exchanged once, after the last step.
"""

import contextlib
import dataclasses
import functools
import math
from collections.abc import Callable, Iterator, Mapping
from typing import Any, NoReturn

import jax
import numpy as np

from ccl_jax import algorithms, privacy, training, trees
from ccl_jax._core.batch import Batch
from ccl_jax.devices import hosts
from ccl_jax.models.finetuning import FineTuned
from ccl_jax.network import OutlineNetwork
from ccl_jax.runs import trainer
from ccl_jax.runs.adapters.images import seen_of
from ccl_jax.runs.checkpoints import Checkpoints
from ccl_jax.runs.fitting import Fitter
from ccl_jax.runs.preparation import Run, precision
from ccl_jax.runs.reporting import console
from ccl_jax.sites.driver import bottleneck, fingerprints, recovery, replicas
from ccl_jax.sites.driver.checkpoints import SiteCheckpoints
from ccl_jax.sites.driver.step.exchange import Exchange
from ccl_jax.sites.driver.task import PyTree, Summary, Task, Train
from ccl_jax.sites.images import balanced_weights, scoring, smaller_batches
from ccl_jax.sites.images.description import sites_of
from ccl_jax.sites.images.simulation import Training
from ccl_jax.training import delegation, divergence, loop
from ccl_jax.training.objective import CLASS_WEIGHTS
from ccl_jax.training.progress import Progress, Row, Totals
from ccl_jax.training.state import TrainState
from ccl_jax.training.step_metrics import StepMetrics


def tolerates_loss(run: Run) -> bool:
    """Whether a run stays correct if messages are lost."""
    method = algorithms.get(run.config.algorithm)
    return recovery.tolerates_loss(method, run.config.hyperparameters(), run.network)


def _remedies(run: Run) -> bottleneck.Remedies:
    config, method = run.config, algorithms.get(run.config.algorithm)
    remedies = bottleneck.remedies_of(
        method, config.hyperparameters(), run.network, run.objective, config.compression
    )
    keeps_objective = functools.cache(functools.partial(smaller_batches.keeps_weights, run))
    remedies = remedies._replace(keeps_objective=keeps_objective)
    # Centring requires uncompressed messages.
    return remedies._replace(compressions={}) if config.dp_centring else remedies


class ImageTask(Training, Task):
    """Connects the trainer, which writes the run directory, to the driver, which takes the steps.

    `Fitter` and `Task` document the methods. Creating the task compiles its step.

    Args:
      run: The run, with this site's images only.
      exchange: The links of this site.
    """

    def __init__(self, run: Run, exchange: Exchange) -> None:
        super().__init__(run, exchange)
        config = run.config
        (self._site,) = exchange.here
        self.steps, self.names = run.steps, [site.name for site in self.sites.all]
        self.tolerates_loss, self.is_private = tolerates_loss(run), run.privacy is not None
        self.may_delegate = delegation.is_possible(algorithms.get(config.algorithm), run.network)
        self.batch_size = run.data.padded_batch_size
        self.site_batch_size = smaller_batches.sizes_of(run).get(self._site, self.batch_size)
        self.checkpoint_steps = config.checkpoint_every * self.feed.steps
        self.checkpoint_minutes = config.checkpoint_minutes
        self.scores, self.keeps_scores = {}, self.sites.keeps_scores
        self._last_metrics: StepMetrics | None = None
        self._class_weights = list(run.objective.class_weights)
        self.remedies = _remedies(run)
        self.shows_progress = config.progress and not config.quiet
        waiting = console.waiting if self.shows_progress else contextlib.nullcontext
        with jax.enable_x64(False), precision(config):
            state = balanced_weights.with_placeholder(self._state_before_start(), run)
            with waiting("compiling the training step"):
                self.compile(self.place(state))
                self.shared = {
                    "epochs": config.epochs,
                    "batch_size": config.batch_size,
                    "the checksum of the graph": run.checksums["data"]["graph"],
                    **self._fingerprints(state),
                }
        if not config.quiet:
            hosts.note(run.describe_exchange() or "")

    # For the trainer.

    def open_checkpoints(self) -> SiteCheckpoints:
        run = self.run
        return SiteCheckpoints(
            run.directory.checkpoints, run.config.keep, agents=self.sites.agents_here
        )

    def first_state(self) -> TrainState:
        return balanced_weights.with_placeholder(super().first_state(), self.run)

    def place(self, state: TrainState) -> TrainState:
        return trees.map_stacked(lambda x: np.asarray(x)[self.sites.agents_here], state)

    def fit(
        self,
        state: TrainState,
        progress: Progress,
        saved: Checkpoints,
        report: console.Reporter,
        stop: Callable[[], int],
    ) -> tuple[TrainState, loop.Timing]:
        assert isinstance(saved, SiteCheckpoints)
        if len(progress.bytes_sent) == self.run.config.agents:
            # The trainer counts the bytes of all agents.
            own = [progress.bytes_sent[agent] for agent in self.sites.agents_here]
            progress = progress._replace(bytes_sent=tuple(own))
        self._report = report
        report.skip_to(progress)
        state, progress, self._summary = self._train(state, progress, saved, stop)
        if CLASS_WEIGHTS in state.kept:  # The summary states the weights that training has used.
            self._class_weights = np.asarray(state.kept[CLASS_WEIGHTS])[0].tolist()
        seconds = (self.seconds_compile, progress.seconds_training, progress.seconds_evaluation)
        return state, loop.Timing(*seconds, self.steps)

    def last_entries(self) -> Summary:
        return self._summary

    def summary_entries(self) -> Summary:
        return {"class_weights": self._class_weights}

    # For the driver.

    def execute(self, train: Train) -> Summary:
        self._train = train
        return trainer.execute_with(self)

    def initial_state(self) -> TrainState:
        with jax.enable_x64(False), precision(self.run.config):
            state = self._state_before_start()
            return self.place(balanced_weights.with_placeholder(state, self.run))

    def resize(self, site_batch_size: int) -> None:
        sizes = {self._site: site_batch_size}
        sites = dataclasses.replace(sites_of(self.run), batch_sizes=sizes)
        self.sites = dataclasses.replace(self.sites, batch_sizes=sizes)
        data = dataclasses.replace(self.run.data, sites=sites)
        self.run = dataclasses.replace(self.run, data=data)
        self.site_batch_size = site_batch_size
        del self.feed
        with jax.enable_x64(False), precision(self.run.config):
            self.compile(self.initial_state())

    def start(self, state: TrainState, is_repeated: bool) -> TrainState:
        self.sites = dataclasses.replace(self.sites, repeats_start=is_repeated)
        state = balanced_weights.with_shared_weights(state, self.run, self.exchange, is_repeated)
        if not self.run.start_bytes:
            return state
        fitted = self.place(self.common_start())
        return fitted._replace(kept=state.kept | fitted.kept)

    def items(self, step: int, epoch_offset: int) -> Iterator[PyTree]:
        done, position = divmod(step, self.feed.steps)
        for epoch in range(done + 1, self.run.config.epochs + 1):
            yield from self.feed.epoch(epoch + epoch_offset, position)
            position = 0

    def after_step(
        self, state: TrainState, metrics: StepMetrics, progress: Progress, seconds: float
    ) -> Progress:
        options = self.options
        problem = divergence.explain(metrics, self._last_metrics, progress, options.loss_weights)
        self._last_metrics, progress = metrics, progress.after_step(metrics, seconds)
        if problem and (not options.skip_divergence or progress.totals.skipped == self.feed.steps):
            self._diverge(progress.row(), problem)
        self._report.step(progress.step)
        if progress.position < self.feed.steps or progress.step == self.steps:
            return progress
        row, clock = progress.row(), loop.Clock()
        if options.evaluates(progress.epoch):
            _, _, row = loop.evaluate_and_merge(state, progress, self._evaluate_locally, merge=None)
        self._report.epoch(row)
        return progress.next_epoch(row, clock.lap())

    def skip_to(self, step: int, progress: Progress) -> Progress:
        # `finish` ends the last epoch.
        epoch = min(step // self.feed.steps + 1, self.run.config.epochs)
        totals = progress.totals if epoch == progress.epoch else Totals()
        position = step - (epoch - 1) * self.feed.steps
        progress = progress._replace(step=step, epoch=epoch, position=position, totals=totals)
        self._report.skip_to(progress)
        return progress

    def models(self, state: TrainState) -> PyTree:
        params, model_state = self.models_of(state)
        return {"params": params, **model_state}

    def finish(self, state: TrainState, progress: Progress) -> tuple[TrainState, Progress, PyTree]:
        clock, merge = loop.Clock(), self.options.merge
        state, progress, row = loop.evaluate_and_merge(state, progress, self.evaluate, merge)
        if not progress.totals.steps:  # The site has rejoined after the last step.
            row |= dict.fromkeys(Totals().means(), math.nan)
        if problem := divergence.explain_last(row, self.options.untrained_loss):
            self._diverge(row, problem)
        self._report.epoch(row)
        return state, progress.next_epoch(row, clock.lap()), self.evaluation.consensus

    def adopt(
        self, consensus: PyTree, metrics: Row, state: TrainState, progress: Progress
    ) -> tuple[TrainState, Progress]:
        model_state = dict(consensus)
        new = self.place(self._new_state(model_state.pop("params")))
        stacked = trees.stack(model_state, len(self.sites.agents_here))
        state = new._replace(model_state=stacked, kept=new.kept | replicas.common_entries(state))

        scores = self.evaluation.own_scores(self.models_of(state))
        measured = scoring.evaluate_scores(scores)
        own = {name: x for name, x in measured.items() if name.endswith(f"_site_{self._site}")}
        own[f"consensus_accuracy_site_{self._site}"] = own[f"local_accuracy_site_{self._site}"]
        if self.keeps_scores:
            own |= measured | self.evaluation.withheld_scores()
            own["consensus_accuracy"] = measured["local_accuracy_mean"]
            own["consensus_loss"] = measured["local_loss_mean"]
        # The site has not completed the last epoch, so the row has no training metrics.
        progress = self.skip_to(self.steps, progress)._replace(totals=Totals())
        row = {name: x for name, x in progress.row().items() if name not in Totals().means()}
        return state, self._write_rows(progress.next_epoch(row | metrics | own, 0.0))

    def is_valid_scores(self, value: Any) -> bool:
        return scoring.is_valid_scores(value)

    def with_scores(self, progress: Progress, scores: Mapping[int, Mapping[str, Any]]) -> Progress:
        rows: tuple[Row, ...] = ()
        for row in progress.rows:
            step = str(row["step"])
            by_site = {site: by_step[step] for site, by_step in scores.items() if step in by_step}
            if self._site in by_site:
                row = row | scoring.evaluate_scores(by_site)
            accuracy = row.get("local_accuracy_mean_before_merge", row.get("local_accuracy_mean"))
            rows += (row | Progress(rows=rows).last_epochs({"local_accuracy_mean": accuracy}),)
        return self._write_rows(progress._replace(rows=rows))

    def _evaluate_locally(self, state: TrainState) -> Any:
        scores = self.evaluation.own_scores(self.models_of(state))
        self.scores[str(int(state.step))] = scores[self._site]
        return scoring.evaluate_scores(scores)

    def _diverge(self, row: Row, problem: str) -> NoReturn:
        self._report.epoch(row | {"diverged": problem})
        raise divergence.Diverged(problem)

    def _write_rows(self, progress: Progress) -> Progress:
        """Replaces the metrics of all epochs."""
        self._report.rows = list(progress.rows)
        self.run.directory.replace_metrics(progress.rows)
        return progress

    def _state_before_start(self) -> TrainState:
        """Returns the state of all agents, with parameters that do not depend on this site's images."""
        run, model = self.run, seen_of(self.run).model
        fits_classifier = run.start_bytes and not run.config.dp_centring
        if fits_classifier and isinstance(model, FineTuned):
            return self._new_state(model.start)
        return Fitter(run).first_state()

    def _new_state(self, params: PyTree) -> TrainState:
        run, (model, dataset) = self.run, seen_of(self.run)
        return training.init_state(
            *(model, run.algorithm, run.network, run.objective, dataset.image_shape),
            jax.random.key(run.config.seed),
            params=params,
            gossip_batch_stats=run.config.gossip_batch_stats,
        )

    def _fingerprints(self, state: TrainState) -> dict[str, Any]:
        """Checksums of an extension's file would miss the modules that it imports."""
        run, shape = self.run, seen_of(self.run).dataset.image_shape
        rows = (run.config.agents, run.data.padded_batch_size)
        forms = (((*rows, *shape), np.float32), (rows, np.int32), (rows, bool))
        arrays: list[Any] = [jax.ShapeDtypeStruct(*form) for form in forms]
        batch = privacy.with_noise_key(Batch(*arrays), self.feed.item)
        outline = Fitter(run.with_procedure(network=OutlineNetwork(run.network)))
        step = fingerprints.of_function(outline.make_step(), state, batch, self.feed.constants[-1])
        # A site with too many images to cache a backbone's outputs has other inputs and another step.
        name = f"the computation of a step on inputs {list(shape)}"
        return fingerprints.of_state(trees.map_stacked(lambda x: x[:1], state)) | {name: step}
