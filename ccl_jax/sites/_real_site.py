"""Training at a real site: its own checkpoints, rejoining, and the final report.

During training a site talks only to its neighbours, and evaluates only its own models. The consensus
model and the results of the other sites are exchanged once, after the last step.
"""

import contextlib
import dataclasses
import time
from collections.abc import Callable, Mapping
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from ccl_jax import algorithms, privacy, training, trees
from ccl_jax.algorithms import capabilities
from ccl_jax.devices import hosts
from ccl_jax.models.finetuning import FineTuned
from ccl_jax.network import Faults, Network
from ccl_jax.privacy._centring import CENTRE
from ccl_jax.runs import console, trainer
from ccl_jax.runs.checkpoints import Autosave, Checkpoints, Stopped
from ccl_jax.runs.preparation import Run, precision
from ccl_jax.sites import _absences, _ending, _evaluation, _final_report
from ccl_jax.sites._checkpoint_timer import CheckpointTimer
from ccl_jax.sites._checkpoints import LinkState, Log, Notes, SiteCheckpoints, shorten
from ccl_jax.sites._neighbors import START, Behind, MissedEnd, Neighbors, Rejoining
from ccl_jax.sites._site_log import SiteLog
from ccl_jax.sites._training import Training
from ccl_jax.sites._transport.frames import Key
from ccl_jax.sites._transport.link import REJOIN
from ccl_jax.training import loop
from ccl_jax.training.progress import Progress, Row, Totals
from ccl_jax.training.step import StepMetrics, TrainState

PyTree = Any


def tolerates_loss(run: Run) -> bool:
    """Whether the method stays correct if messages are lost in one direction, as in a real failure."""
    config, network = run.config, run.network
    method = algorithms.get(config.algorithm)
    declared = method.capabilities
    if declared is None or declared.keeps_sums or declared.how == "average":
        return False
    # A push-sum sender would need to know which of its messages have arrived.
    if network.compressor or network.average_from is not None or method.stochastic != "row":
        return False
    lossy = Network(network.topology, faults=Faults(drop=0.5, one_way=True))
    try:
        capabilities.check_network(method, lossy, **config.hyperparameters())
    except ValueError:
        return False
    return True


class RealSite(Training):
    """The training of one site, whose neighbours are other processes.

    Args:
      run: The run, with this site's images only.
      neighbors: The open links.
      log: The site's log.

    Attributes:
      shared: Values that must be equal at all sites, besides those that the handshake compares.
      run_id: The identifier of the run, which must be set before it is trained.
      has_rejoined: Whether the site joins a run that began with an earlier process of this site.
    """

    saved: SiteCheckpoints
    run_id: str | None
    has_rejoined = False

    def __init__(self, run: Run, neighbors: Neighbors, log: SiteLog) -> None:
        super().__init__(run, neighbors)
        self._neighbors, self._log = neighbors, log
        (self._site,) = neighbors.here
        self.shared = {
            "epochs": run.config.epochs,
            "batch_size": run.config.batch_size,
            "the checksum of the graph": run.checksums["data"]["graph"],
        }
        self._notes = Notes()
        self._last_released_step = -1
        self._is_leaving = False
        # The last completed step: state, progress and copies.
        self._latest: tuple[TrainState, Progress, Any] | None = None

    def prepare(self) -> None:
        """Compiles the step. This comes before the start, so that a failure here stops no run."""
        run, config = self.run, self.run.config
        is_shown = config.progress and not config.quiet
        with jax.enable_x64(False), precision(config):
            model = run.seen.model
            state = self._new_state(model.start if isinstance(model, FineTuned) else None)
            if config.dp_centring:
                state = self._own_part(trainer.first_state(run))
            with (
                console.waiting("compiling the training step")
                if is_shown
                else contextlib.nullcontext()
            ):
                self.compile(state)
        if not config.quiet:
            hosts.note(run.describe_exchange() or "")

    def open_checkpoints(self) -> SiteCheckpoints:
        run = self.run
        saved = _AnnouncingCheckpoints(
            run.directory.checkpoints, run.config.keep, agents=self.sites.agents_here
        )
        saved.site, self.saved = self, saved
        return saved

    def place(self, state: TrainState) -> TrainState:
        return self._own_part(state)

    def start(self, state: TrainState) -> TrainState:
        self._neighbors.begin_step(START)
        repeats_start = self.run.config.resume or self.has_rejoined
        self.sites = dataclasses.replace(self.sites, repeats_start=repeats_start)
        together = super().start(state)
        return state if together is state else self._own_part(together)

    def fit(
        self,
        state: TrainState,
        progress: Progress,
        saved: Checkpoints,
        report: console.Reporter,
        stop: Callable[[], int],
    ) -> tuple[TrainState, loop.Timing]:
        config, is_restored = self.run.config, bool(saved.steps())
        if not is_restored or len(progress.bytes_sent) == config.agents:
            # The trainer counts the bytes of all agents, and so did earlier releases at a site.
            own = [progress.bytes_sent[k] for k in self.sites.agents_here if progress.bytes_sent]
            progress = progress._replace(bytes_sent=tuple(own))
        self._report, self._neighbors.stop = report, stop
        self._autosave = Autosave(saved, config.epochs, config.checkpoint_every, stop=stop)
        # A checkpoint has the state and, as a first estimate, logs of the same size.
        size = 2 * sum(x.nbytes for x in jax.tree.leaves((state.params, state.algorithm)))
        self._timer = CheckpointTimer(config.checkpoint_minutes, size)
        self._connect(progress.step, is_restored)
        self._latest = (state, progress, self.step.copies) if is_restored else None
        report.skip_to(progress)
        try:
            try:
                return self._train(state, progress)
            except MissedEnd as missed:
                state, progress, _ = self._latest or (state, progress, None)
                return self._adopt_result(missed.neighbor, state, progress)
        except (Stopped, ConnectionError, ValueError) as error:
            self._is_leaving = True
            step = self._save_latest()
            if isinstance(error, Stopped):
                raise Stopped(error.signal, step) from None
            raise

    def take_step(self, state: TrainState, item: Any) -> tuple[TrainState, StepMetrics]:
        if self.steps_done <= self._last_released_step:
            item = privacy.without_data(item)
        return super().take_step(state, item)

    def evaluate(self, state: TrainState) -> Any:
        if self.steps_done == self.run.steps:
            return super().evaluate(state)
        scores = self.evaluator.own_scores(*self.models_of(state))
        self._notes.scores[str(self.steps_done)] = scores[self._site]
        return _evaluation.evaluate_scores(scores)

    def summary_entries(self) -> dict[str, Any]:
        entries = {"run_id": self.run_id, "measured_bytes": self._measured_bytes()}
        return self._notes.report | entries | {"result_from": self._notes.result_from}

    def link_state(self, step: int) -> LinkState:
        """Returns the state of the links for the checkpoint of the last completed step."""
        assert self._latest is not None
        notes = dataclasses.replace(
            self._notes,
            absences=dataclasses.asdict(self._neighbors.record),
            traffic=self._measured_bytes(),
            run_id=self.run_id,
            keeps_scores=self.sites.keeps_scores,
        )
        logs = {
            neighbor: link.logged()
            for neighbor, link in self._neighbors.links.items()
            if not link.is_dropped and step < self.run.steps
        }
        is_leaving = self._is_leaving or self._neighbors.stop()
        if self._may_rejoin and not is_leaving:
            logs = {neighbor: shorten(log, step) for neighbor, log in logs.items()}
        copies = self._latest[2]
        consensus = self.evaluator.consensus if step == self.run.steps else None
        return LinkState(notes, copies and copies[self._site], logs, consensus)

    def announce_checkpoint(self, step: int, seconds: float) -> None:
        """Lets the neighbours discard the messages that this site will not need again."""
        self._neighbors.announce_checkpoint(step)
        self._timer.record(seconds, self._bytes_received())
        self._log.write(f"Saved the checkpoint of step {step} in {seconds:.2f} s.")

    def _train(self, state: TrainState, progress: Progress) -> tuple[TrainState, loop.Timing]:
        if self.run.privacy is not None and progress.step < self.run.steps:
            self._last_released_step = self._find_last_released_step(progress)
        always = lambda: lambda: True
        while True:
            try:
                if self._latest is None:
                    state = self.start(state)
                self._latest = (state, progress, self.step.copies)
                return self.run_loop(state, progress, self._report, always, self._on_progress)
            except Behind as behind:
                state, progress, _ = self._latest or (state, progress, None)
                state, progress = self._skip_to(behind, state, progress)
                self._latest = (state, progress, self.step.copies)

    def _connect(self, step: int, is_restored: bool) -> None:
        """Restores the links, and tells the neighbours that this site is ready."""
        neighbors = self._neighbors
        logs: Mapping[int, Log] = {}
        if is_restored:
            like = self.step.zero_copies()[self._site]
            self._notes, copies, logs, _ = self.saved.read_link_state(step, like)
            self.step.copies = None if copies is None else {self._site: copies}
            neighbors.record = _absences.Record(**self._notes.absences)
        first = step if is_restored else START
        for neighbor, link in neighbors.links.items():
            link.start(first, *logs.get(neighbor, (Key(first, REJOIN), [])))
        averages = any(x.needs_all_sites for requests in self.step.requests for x in requests)
        self._may_continue = tolerates_loss(self.run) and not averages
        # Connected sites are at most one exchange apart per edge. Random exchanges need the margin.
        catch_up_steps = 4 * len(self.sites.all) * self.run.network.local_steps
        rejoining = Rejoining(self.run.steps, catch_up_steps, self._latest_model)
        if self._notes.result_from and step < self.run.steps and not self._may_continue:
            raise ValueError(
                "This site missed the end of the run and has only its consensus model, from which this "
                "method cannot continue. Remove --epochs, or start a new run."
            )
        self._may_rejoin = self._may_continue and not neighbors.stops_together
        neighbors.start(self.shared, rejoining if self._may_rejoin else None)
        if is_restored:
            neighbors.announce_checkpoint(step)

    def _on_progress(self, state: TrainState, progress: Progress) -> None:
        if progress.step == self.run.steps:
            progress = self._exchange_reports(progress)
        self._latest = (state, progress, self.step.copies)
        self._autosave.due()()
        self._autosave(state, progress)
        if self._timer.is_due(self._bytes_received()) or self.run.privacy is not None:
            self._save_latest()

    def _find_last_released_step(self, progress: Progress) -> int:
        """Returns the last step whose private gradient an earlier process may have revealed, or -1.

        Repeating such a step with new noise would spend its privacy budget twice, so it is repeated
        without data. A private run saves after every step, so normally only one step is affected. The
        neighbours know the step even if the checkpoint is lost.
        """
        if self.run.config.resume and not self._may_continue:
            self._log.note(
                "warning: A private step cannot be repeated exactly. If this site was interrupted in "
                "the middle of one, it and its neighbours now disagree about one message, which this "
                "method does not correct. The privacy guarantee is not affected."
            )
        interrupted = progress.step if self.run.config.resume else -1
        return max(interrupted, self._neighbors.last_step_heard())

    def _save_latest(self) -> int:
        """Saves the last completed step unless it is saved, and returns that step."""
        if self._latest is None:
            return 0
        state, progress, _ = self._latest
        if progress.step not in self.saved.steps():
            self.saved.save(state, progress)
        return progress.step

    def _skip_to(
        self, behind: Behind, state: TrainState, progress: Progress
    ) -> tuple[TrainState, Progress]:
        """Continues at a neighbour's step with its model, and a new state of the algorithm."""
        leaves, structure = self._first_model(state)
        step, leaves = self._neighbors.skip_ahead(behind.neighbor, leaves)
        params, model_state, centre = jax.tree.unflatten(structure, leaves)
        state, progress = self._continue_at(step, params, model_state, state, progress)
        centres = trees.stack(centre, len(self.sites.agents_here))
        return state._replace(kept=state.kept | centres), progress

    def _adopt_result(
        self, neighbor: int, state: TrainState, progress: Progress
    ) -> tuple[TrainState, loop.Timing]:
        """Ends the run with the consensus model and the report of a neighbour that has finished."""
        run, (params, model_state) = self.run, self.models_of(state)
        like, structure = jax.tree.flatten({"params": params, **model_state})
        result = _ending.fetch_result(self._neighbors, neighbor, [np.asarray(x)[0] for x in like])
        self.evaluator.consensus = jax.tree.unflatten(structure, result.model)
        model_state = dict(self.evaluator.consensus)
        params = model_state.pop("params")
        self._neighbors.record.skipped.append([progress.step + 1, run.steps])
        state, progress = self._continue_at(run.steps, params, model_state, state, progress)

        scores = self.evaluator.own_scores(*self.models_of(state))
        measured = _evaluation.evaluate_scores(scores).summary()
        own = {name: x for name, x in measured.items() if name.endswith(f"_site_{self._site}")}
        own[f"consensus_accuracy_site_{self._site}"] = own[f"local_accuracy_site_{self._site}"]
        if self.sites.keeps_scores:
            own |= measured | self.evaluator.withheld_scores()
            own["consensus_accuracy"] = measured["local_accuracy_mean"]
            own["consensus_loss"] = measured["local_loss_mean"]
        # The site has not trained in the last epoch, so the row has no training metrics.
        untrained = Totals().means()
        row = {name: x for name, x in progress.row().items() if name not in untrained}
        row |= {"epoch": run.config.epochs, **result.metrics, **own}
        progress = self._with_rows(progress, (*progress.rows, row))

        self._notes.report = result.report
        self._notes.result_from = self._neighbors.links[neighbor].name
        self._latest = (state, progress, self.step.copies)
        self._save_latest()
        seconds = (self.seconds_compile, progress.seconds_training, progress.seconds_evaluation)
        return state, loop.Timing(*seconds, run.steps)

    def _new_state(self, params: PyTree | None) -> TrainState:
        """This site's part of a state in which all agents have these parameters, or the seed's."""
        run, (model, dataset) = self.run, self.run.seen
        state = training.step.init_state(
            *(model, run.algorithm, run.network, run.objective, dataset.image_shape),
            jax.random.key(run.config.seed),
            params=params,
            gossip_batch_stats=run.config.gossip_batch_stats,
        )
        return self._own_part(state)

    def _continue_at(
        self, step: int, params: PyTree, model_state: PyTree, state: TrainState, progress: Progress
    ) -> tuple[TrainState, Progress]:
        """Returns the state and progress at a later step, in which every agent has the given model."""
        stacked = jax.tree.map(
            lambda x, like: np.broadcast_to(x, like.shape), model_state, state.model_state
        )
        new = self._new_state(params)
        kept = new.kept | _centre_of(state)
        state = new._replace(step=jnp.int32(step), model_state=stacked, kept=kept)
        epochs, position = divmod(step, self.feed.steps)
        progress = progress._replace(
            step=step, epoch=epochs + 1, position=position, totals=Totals()
        )
        self._report.skip_to(progress)
        return state, progress

    def _exchange_reports(self, progress: Progress) -> Progress:
        """Learns who was absent, and adds the other sites' accuracies to the rows of metrics."""
        names = [site.name for site in self.sites.all]
        self._notes.report, rows = _final_report.exchange(
            self._neighbors,
            names,
            progress,
            self._notes.scores,
            self.evaluator.consensus,
            self.sites.keeps_scores,
        )
        self._notes.result_from = None
        return self._with_rows(progress, rows)

    def _with_rows(self, progress: Progress, rows: tuple[Row, ...]) -> Progress:
        """Replaces the metrics of all epochs."""
        self._report.rows = list(rows)
        self.run.directory.replace_metrics(rows)
        return progress._replace(rows=rows)

    def _latest_model(self) -> list[np.ndarray]:
        assert self._latest is not None
        return self._first_model(self._latest[0])[0]

    def _first_model(self, state: TrainState) -> tuple[list[np.ndarray], Any]:
        """The leaves and structure of the first agent's parameters, statistics and feature centre."""
        leaves, structure = jax.tree.flatten((*self.models_of(state), _centre_of(state)))
        return [np.asarray(x)[0] for x in leaves], structure

    def _own_part(self, state: TrainState) -> TrainState:
        agents = self.sites.agents_here
        return trees.map_stacked(lambda x: np.asarray(x)[agents], state)

    def _bytes_received(self) -> int:
        return sum(link.bytes_received for link in self._neighbors.links.values())

    def _measured_bytes(self) -> dict[str, dict[str, int]]:
        """The bytes of all frames by neighbour, including those before the last restart."""
        measured = {}
        for link in self._neighbors.links.values():
            before = self._notes.traffic.get(link.name, {})
            measured[link.name] = {
                "sent": before.get("sent", 0) + link.bytes_sent,
                "received": before.get("received", 0) + link.bytes_received,
            }
        return measured


def _centre_of(state: TrainState) -> dict[str, Any]:
    """The entry of `state.kept` with the centre of the features; {} without private centring."""
    return {name: value for name, value in state.kept.items() if name == CENTRE}


class _AnnouncingCheckpoints(SiteCheckpoints):
    """Checkpoints that include a site's links, and are announced once they are on disk."""

    site: RealSite

    def save(self, state: TrainState, progress: Progress) -> None:
        began = time.monotonic()
        self.link_state = self.site.link_state(progress.step)
        super().save(state, progress)
        if progress.step in self.steps():  # This waits for the disk. A diverged state is not saved.
            self.site.announce_checkpoint(progress.step, time.monotonic() - began)
