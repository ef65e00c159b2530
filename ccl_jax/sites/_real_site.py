"""Training at a real site: its own checkpoints, rejoining, and the final report.

During training a site talks only to its neighbours, and evaluates only its own models. The consensus
model and the results of the other sites are exchanged once, after the last step.
"""

import dataclasses
from collections.abc import Callable, Mapping
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from ccl_jax import algorithms, privacy, training
from ccl_jax.algorithms import capabilities
from ccl_jax.network import Faults, Network
from ccl_jax.runs.checkpoints import Stopped
from ccl_jax.runs.preparation import Run
from ccl_jax.sites import _absences, _evaluation
from ccl_jax.sites._checkpoints import LinkState, Log, Notes, SiteCheckpoints
from ccl_jax.sites._neighbors import START, Behind, Neighbors, Rejoining
from ccl_jax.sites._training import Training
from ccl_jax.sites._transport.frames import Key
from ccl_jax.sites._transport.link import REJOIN
from ccl_jax.training import loop
from ccl_jax.training.progress import Progress, Row, Totals
from ccl_jax.training.step import StepMetrics, TrainState

# A neighbour keeps its messages in memory until this site saves, which it does after this many bytes.
_MAX_UNSAVED_BYTES = 128 << 20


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
      shared: Values that must be equal at all sites, besides those that the handshake has compared.
      note: Shows a line to the user.
      on_open: Called when the run directory exists.
    """

    saved: SiteCheckpoints

    def __init__(
        self,
        run: Run,
        neighbors: Neighbors,
        shared: dict[str, Any],
        note: Callable[[str], None],
        on_open: Callable[[SiteCheckpoints], None],
    ) -> None:
        super().__init__(run, neighbors)
        self._neighbors, self._shared, self._note, self._on_open = neighbors, shared, note, on_open
        (self._site,) = neighbors.here
        self._notes = Notes()
        self._saved_at_bytes = 0
        self._last_released_step = -1
        # The last completed step: state, progress and copies.
        self._latest: tuple[TrainState, Progress, Any] | None = None

    def open_checkpoints(self) -> SiteCheckpoints:
        run = self.run
        saved = _AnnouncingCheckpoints(
            run.directory.checkpoints, run.config.keep, agents=self.sites.agents_here
        )
        saved.site = self
        self._on_open(saved)
        return saved

    def restore(self) -> tuple[TrainState, Progress]:
        state, progress = super().restore()
        if not self.is_restored or len(progress.bytes_sent) == self.run.config.agents:
            # The trainer counts the bytes of all agents, and so did earlier releases at a site.
            own = [progress.bytes_sent[k] for k in self.sites.agents_here if progress.bytes_sent]
            progress = progress._replace(bytes_sent=tuple(own))
        return self._own_part(state), progress

    def start(self, state: TrainState) -> TrainState:
        self._neighbors.begin_step(START)
        together = super().start(state)
        return state if together is state else self._own_part(together)

    def fit(self, state: TrainState, progress: Progress) -> loop.Timing:
        self._connect(progress.step)
        is_started = self.is_restored
        self._latest = (state, progress, self.step.copies) if is_started else None
        try:
            if self.run.privacy is not None:
                self._last_released_step = self._find_last_released_step(progress)
            while True:
                try:
                    if not is_started:
                        is_started, state = True, self.start(state)
                    self._latest = (state, progress, self.step.copies)
                    timing = self.run_loop(state, progress, lambda: lambda: True, self._on_progress)
                    break
                except Behind as behind:
                    state, progress, _ = self._latest or (state, progress, None)
                    state, progress = self._skip_to(behind, state, progress)
        except (Stopped, ConnectionError, ValueError) as error:
            step = self._save_latest()
            if isinstance(error, Stopped):
                raise Stopped(error.signal, step) from None
            raise
        self._neighbors.wait_until_saved(self.run.steps)
        return timing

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
        return self._notes.report | {"measured_bytes": self._measured_bytes()}

    def link_state(self, step: int) -> LinkState:
        """Returns the state of the links for the checkpoint of the last completed step."""
        assert self._latest is not None
        notes = dataclasses.replace(
            self._notes,
            absences=dataclasses.asdict(self._neighbors.record),
            traffic=self._measured_bytes(),
        )
        logs = {
            neighbor: link.logged()
            for neighbor, link in self._neighbors.links.items()
            if not link.is_dropped and step < self.run.steps
        }
        copies = self._latest[2]
        return LinkState(notes, copies and copies[self._site], logs)

    def announce_checkpoint(self, step: int) -> None:
        """Lets the neighbours discard the messages that this site will not need again."""
        self._neighbors.announce_checkpoint(step)
        self._saved_at_bytes = self._bytes_received()

    def _connect(self, step: int) -> None:
        """Restores the links, and tells the neighbours that this site is ready."""
        neighbors = self._neighbors
        logs: Mapping[int, Log] = {}
        if self.is_restored:
            like = self.step.zero_copies()[self._site]
            self._notes, copies, logs = self.saved.read_link_state(step, like)
            self.step.copies = None if copies is None else {self._site: copies}
            neighbors.record = _absences.Record(**self._notes.absences)
        first = step if self.is_restored else START
        for neighbor, link in neighbors.links.items():
            link.start(first, *logs.get(neighbor, (Key(first, REJOIN), [])))
        averages = any(x.needs_all_sites for requests in self.step.requests for x in requests)
        self._may_continue = tolerates_loss(self.run) and not averages
        # Connected sites are at most one exchange apart per edge. Random exchanges need the margin.
        catch_up_steps = 4 * len(self.sites.all) * self.run.network.local_steps
        rejoining = Rejoining(self.run.steps, catch_up_steps, self._latest_model)
        neighbors.stop = self.stop
        neighbors.start(
            self._shared, rejoining if self._may_continue and not neighbors.stops_together else None
        )
        if self.is_restored:
            neighbors.announce_checkpoint(step)

    def _on_progress(self, state: TrainState, progress: Progress) -> None:
        if progress.step == self.run.steps:
            progress = self._exchange_reports(progress)
        self._latest = (state, progress, self.step.copies)
        self.autosave.due()()
        self.autosave(state, progress)
        has_long_logs = self._bytes_received() - self._saved_at_bytes > _MAX_UNSAVED_BYTES
        if has_long_logs or self.run.privacy is not None:
            self._save_latest()

    def _find_last_released_step(self, progress: Progress) -> int:
        """Returns the last step whose private gradient an earlier process may have revealed, or -1.

        Repeating such a step with new noise would spend its privacy budget twice, so it is repeated
        without data. A private run saves after every step, so normally only one step is affected. The
        neighbours know the step even if the checkpoint is lost.
        """
        if self.run.config.resume and not self._may_continue:
            self._note(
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
        run, (model, dataset) = self.run, self.run.seen
        leaves, structure = self._first_model(state)
        step, leaves = self._neighbors.skip_ahead(behind.neighbor, leaves)
        params, model_state = jax.tree.unflatten(structure, leaves)
        new = training.step.init_state(
            *(model, run.algorithm, run.network, run.objective, dataset.image_shape),
            jax.random.key(run.config.seed),
            params=params,
            gossip_batch_stats=run.config.gossip_batch_stats,
        )
        stacked = jax.tree.map(
            lambda x, like: np.broadcast_to(x, like.shape), model_state, state.model_state
        )
        state = self._own_part(new)._replace(step=jnp.int32(step), model_state=stacked)
        epochs, position = divmod(step, self.feed.steps)
        progress = progress._replace(
            step=step, epoch=epochs + 1, position=position, totals=Totals()
        )
        self.reporter.skip_to(progress)
        return state, progress

    def _exchange_reports(self, progress: Progress) -> Progress:
        """Learns who was absent, and adds the other sites' accuracies to the rows of metrics."""
        own = {"absences": dataclasses.asdict(self._neighbors.record), "scores": self._notes.scores}
        reports = self._neighbors.all_gather("final report", {self._site: own}, _is_valid_report)
        records = {site: _absences.Record(**report["absences"]) for site, report in reports.items()}
        records[self._site] = self._neighbors.record  # Includes failures during this exchange.
        names = [site.name for site in self.sites.all]
        self._notes.report = _absences.report(records, self._neighbors.graph, names, self.run.steps)

        rows: tuple[Row, ...] = ()
        for row in progress.rows:
            step = str(row["step"])
            scores = {k: x["scores"][step] for k, x in reports.items() if step in x["scores"]}
            if self._site in scores:
                row = row | _evaluation.evaluate_scores(scores).summary()
            accuracy = row.get("local_accuracy_mean_before_merge", row.get("local_accuracy_mean"))
            rows += (row | Progress(rows=rows).last_epochs({"local_accuracy_mean": accuracy}),)
        self.reporter.rows = list(rows)
        self.run.directory.replace_metrics(rows)
        return progress._replace(rows=rows)

    def _latest_model(self) -> list[np.ndarray]:
        assert self._latest is not None
        return self._first_model(self._latest[0])[0]

    def _first_model(self, state: TrainState) -> tuple[list[np.ndarray], Any]:
        """The leaves and structure of the first agent's parameters and statistics."""
        leaves, structure = jax.tree.flatten(self.models_of(state))
        return [np.asarray(x)[0] for x in leaves], structure

    def _own_part(self, state: TrainState) -> TrainState:
        agents = self.sites.agents_here
        return jax.tree.map(lambda x: np.asarray(x)[agents] if x.ndim else x, state)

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


class _AnnouncingCheckpoints(SiteCheckpoints):
    """Checkpoints that include a site's links, and are announced once they are on disk."""

    site: RealSite

    def save(self, state: TrainState, progress: Progress) -> None:
        self.link_state = self.site.link_state(progress.step)
        super().save(state, progress)
        if progress.step in self.steps():  # This waits for the disk. A diverged state is not saved.
            self.site.announce_checkpoint(progress.step)


def _is_valid_report(value: Any) -> bool:
    return (
        isinstance(value, dict)
        and value.keys() == {"absences", "scores"}
        and _absences.is_valid_record(value["absences"])
        and isinstance(value["scores"], dict)
        and all(map(_evaluation.is_valid_scores, value["scores"].values()))
    )
