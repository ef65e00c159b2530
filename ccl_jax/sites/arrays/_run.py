"""The life of a run at a real site: it begins, trains, stores its result, and hands that on."""

import contextlib
import functools
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from ccl_jax.runs.checkpoints import Stopped
from ccl_jax.runs.storage import formats, permissions, signals
from ccl_jax.runs.storage.directory import RunDirectory, writing_to
from ccl_jax.sites._transport import failures, frames, identity
from ccl_jax.sites._transport.protection import Protection
from ccl_jax.sites.arrays._states import States
from ccl_jax.sites.arrays._task import ArrayTask, Summary
from ccl_jax.sites.arrays._training import Training, check_states
from ccl_jax.sites.driver import (
    absences,
    balancing,
    earlier_results,
    handover,
    outcomes,
    points,
    run_identity,
    step_times,
)
from ccl_jax.sites.driver.call import Call
from ccl_jax.sites.driver.checkpoints import SiteCheckpoints
from ccl_jax.sites.driver.meeting import Group
from ccl_jax.sites.driver.outcomes import Result
from ccl_jax.sites.driver.points import Offer, Point
from ccl_jax.sites.driver.run_identity import SiteRecord
from ccl_jax.sites.driver.step import collectives
from ccl_jax.training.state import TrainState
from ccl_jax.version import __version__

# Entries of summary.json, which are added when the site leaves.
_UNCONFIRMED, _OTHER_CONSENSUS = "unconfirmed_neighbors", "sites_with_other_consensus"


class Run:
    """A call of `train_at_site`. Nothing is written or sent until one of its methods is called.

    Args:
      call: The call.
      directory: The run directory.
      steps: The planned number of steps.
      record: The content of site.json, if the run has begun.

    Attributes:
      group: The exchange that the step must use.
      final_state: The site's state at the end, if this process has computed it.
    """

    def __init__(
        self, call: Call, directory: RunDirectory, steps: int, record: SiteRecord | None
    ) -> None:
        self._call, self._record, self._log = call, record, call.log
        self._read = functools.partial(_read_result, directory, steps)
        self._directory = earlier_results.directory_of(directory, steps)
        self.group = Group(call)
        self.final_state: TrainState | None = None
        self._training: Training | None = None
        # The ledger may already have the cost of the run, even if this site has lost its directory.
        self._refusal = call.recording.refusal(call.disclosure._replace(spending=None))

    def train(self, task: ArrayTask, on_agreement: Callable[[], None]) -> Summary:
        """Trains to the end, waits until the neighbours have the result, and returns the summary.

        Args:
          task: The compiled step and its data.
          on_agreement: Is called after the first meeting, at which the sites have compared everything.
        """
        call, self._task, self._on_agreement = self._call, task, on_agreement
        self.group.may_drop = task.may_drop_sites
        if call.connection.min_sites is not None and not task.may_drop_sites:
            raise ValueError(
                "This method cannot continue without a site, because a dropped message would bias its "
                "result. Remove --min_sites, or use exact averages or gossip without compression."
            )
        if call.connection.balances and not task.is_private:
            call.own.entry["balances"] = True
        permissions.protect(self._directory.path)
        self._log_start()
        refusal = call.recording.refusal(call.disclosure) if self._record else self._refusal
        with signals.stop_signals() as call.stop, call.connected(refusal):
            saved = SiteCheckpoints(self._directory.checkpoints)
            with writing_to(self._directory.path), saved, task.showing_progress():
                summary = self._train(saved)
            self._log.write("Saved the result.")
            self._succeed(summary, absent=summary["sites_without_result"])
            return self._with_unconfirmed(
                summary, handover.stay(call, call.connection.patience_seconds)
            )

    def finish_again(self, summary: Summary) -> Summary:
        """Completes the wait of a finished site if it was cut short; otherwise it stays offline."""
        call = self._call
        self._succeed(summary)
        if _UNCONFIRMED in summary or self._refusal is not None:
            return summary
        self._log_start()
        with signals.stop_signals() as call.stop, call.connected():
            unconfirmed = handover.stay(call, call.farewell_seconds)
        return self._with_unconfirmed(summary, unconfirmed)

    def serve(self, summary: Summary | None) -> Summary:
        """Offers the result of a finished site until a neighbour has saved it."""
        call = self._call
        if summary is None or self._record is None:
            raise ValueError(
                f"{self._directory.path} holds no finished run, so there is no result to serve. Pass "
                "the --workdir of a finished run, or remove --serve to continue training."
            )
        if self._refusal is not None:
            raise self._refusal.at_this_site()
        self._succeed(summary)
        self._log_start()
        with signals.stop_signals() as call.stop, call.connected():
            self._log.note(
                f"Serving the result of the run {call.board.own.run} until a neighbour has saved it. "
                "Repeat the training command at that neighbour."
            )
            lacking = handover.stay(call, 0, serves=True)
        names = [name for name in summary.get(_UNCONFIRMED, ()) if name in lacking]
        return self._with_unconfirmed(summary, names)

    def _train(self, saved: SiteCheckpoints) -> Summary:
        call, task = self._call, self._task
        last = max(saved.intact_steps(), default=0)
        has_ended = saved.has_result(last) and task.planned_steps in (
            last,
            saved.read_notes(last).planned_steps,
        )
        self._states = states = States(task, self.group, saved)
        if has_ended:  # The last process was stopped before it had written its summary.
            self._begin()
        else:
            self._reach_end()
        entries = {
            "run_id": call.board.own.run,
            "measured_bytes": states.traffic(),
            "result_from": states.notes.result_from,
            **(self._training.times.summary() if self._training else {}),
        }
        self._log.write(step_times.describe(entries))
        entries |= call.recording.summary
        return task.write_results(saved, states.progress, states.notes.report | entries)

    def _reach_end(self) -> None:
        task, states = self._task, self._states
        try:
            result, source = self.group.complete(states.offer, self._work, task.model_specs)
        except Stopped as stopped:
            states.save()
            raise Stopped(stopped.signal, states.last_saved_step()) from None
        except (Exception, KeyboardInterrupt, SystemExit) as error:
            with contextlib.suppress(OSError):  # A full disk must not hide the error.
                states.save()
            if isinstance(error, ConnectionError) and failures.NON_FINITE in str(error):
                error.args = (f"{error} {task.report_on_data()}".strip(),)
            raise
        if not _is_valid_facts(result.facts):
            self._call.leave(failures.of_invalid_message(source or "", "an invalid result"))
        if self._training is None:
            self._begin()
        point = Point(*result.facts["point"])
        has_own_state = states.has(point)
        if has_own_state:
            state, progress = states.read(point)
        else:
            self._log.note(
                f"{source} has finished the run without this site, and has sent the result."
            )
            state = task.state_of_consensus(result.arrays, point.step)
            progress = states.progress._replace(step=point.step)
        states.advance(
            point, state, task.with_last_row(progress, result.facts["consensus_distance"])
        )
        states.notes.report = result.facts["report"]
        states.notes.result_from = None if has_own_state else source
        states.save_result(result.arrays, has_own_state)
        self.final_state = state

    def _work(self, offers: Mapping[int, Offer]) -> Result:
        call = self._call
        check_states(self._task, call, offers)
        if self._training is None:
            if not call.roster:
                call.begin(self._new_roster())
            self._begin()
            self._training = Training(self._task, self.group, self._states, call.stop)
        return self._training.work(offers)

    def _new_roster(self) -> list[dict[str, Any]]:
        """Returns the entries of all sites, with their speeds if any site has asked for them."""
        entries, task = self.group.entries(), self._task
        if not run_identity.has_facts(entries):
            raise failures.Refusal(
                "A site has sent an invalid size. Use the same version everywhere."
            )
        if not any(entry.get("balances") for entry in entries):
            return entries
        own = balancing.measure(
            task.step, task.initial_state(), task.site_batch_size, task.may_follow
        )
        speeds = collectives.gather(
            self.group, "speeds", own._asdict(), balancing.is_valid_speed, Protection.PUBLIC
        )
        return [entry | {"speed": speeds[site]} for site, entry in enumerate(entries)]

    def _begin(self) -> None:
        """Ties this site's ledger and directory to the run, before it sends or stores anything else."""
        call, task = self._call, self._task
        run_id = outcomes.run_id(call.roster)
        call.recording.begin(run_id, call.disclosure)
        task.learn_sizes(call.roster)
        self._choose_batch_size()
        record = SiteRecord(
            call.connection.flags, call.roster, call.own.digest, task.site_batch_size
        )
        if record != self._record:
            self._directory.write_json(run_identity.SITE_FILE, record._asdict())
        self._on_agreement()
        if call.roster[call.connection.site]["salt"] == call.own.entry["salt"]:
            self._log.note(f"All sites are ready. The run {run_id} begins.")
        elif self._record is None:
            self._log.note(f"Joining the run {run_id}, which the other sites have already begun.")
        else:
            self._log.note(f"Resuming the run {run_id} in {self._directory.path}.")

    def _choose_batch_size(self) -> None:
        """Applies --site_batch_size=auto, or reports a change of the size since the last start."""
        call, task = self._call, self._task
        stored = self._record and (self._record.site_batch_size or task.batch_size)
        if call.connection.balances and task.is_private:
            self._log.note(
                "This site keeps whole batches, because differential privacy fixes the sampling."
            )
        elif call.connection.balances:
            size, note = balancing.choose(
                call.roster,
                call.graph,
                call.connection.site,
                task.batch_size,
                stored,
                task.remedies.keeps_objective,
            )
            self._log.note(note)
            if size != task.site_batch_size:
                task.resize(size)
        elif stored and stored != task.site_batch_size:
            self._log.note(
                f"This site's batch size changes from {stored} to {task.site_batch_size}."
            )

    def _succeed(self, summary: Summary, absent: Sequence[str] = ()) -> None:
        members = [summary[key] for key in ("steps", "absent_sites", "sites_without_result")]
        self._call.succeed(self._read, absent, frames.checksum(members))

    def _with_unconfirmed(self, summary: Summary, names: list[str]) -> Summary:
        others = sorted(
            {*summary.get(_OTHER_CONSENSUS, ()), *handover.sites_with_other_result(self._call)}
        )
        is_complete = summary["complete"] and not others
        summary = summary | {_UNCONFIRMED: names, _OTHER_CONSENSUS: others, "complete": is_complete}
        self._log.write(absences.describe(summary))
        with writing_to(self._directory.path):
            self._directory.write_json("summary.json", summary)
        return summary

    def _log_start(self) -> None:
        connection = self._call.connection
        own = connection.entries[connection.site]
        self._log.write(
            f"Starting {own.name} with ccl_jax {__version__}, at {own.address or 'no address'}, "
            f"fingerprint {identity.fingerprint(own.certificate)}."
        )
        for warning in connection.certificate_warnings():
            self._log.note(warning)


def _read_result(directory: RunDirectory, steps: int) -> Result:
    """Returns the stored result of the run with so many planned steps."""
    directory = earlier_results.directory_of(directory, steps)
    summary = directory.read_json("summary.json")
    record = SiteRecord(**formats.site_record(directory.read_json(run_identity.SITE_FILE)))
    saved = SiteCheckpoints(directory.checkpoints)
    step = saved.choose(summary["steps"])
    model, notes = saved.consensus(step), saved.read_notes(step)
    if model is None or steps not in (step, earlier_results.planned_steps(summary)):
        raise ValueError(f"{directory.path} no longer holds the result of that run.")
    facts = {
        # No site has the point of a state that was itself fetched.
        "point": notes.point or list(Point(step)),
        "report": notes.report,
        "consensus_distance": summary.get("consensus_distance"),
    }
    return Result(record.roster, facts, model)


def _is_valid_facts(facts: dict[str, Any]) -> bool:
    distance = type(None) if facts.get("consensus_distance") is None else float
    return (
        frames.has_fields(facts, {"point": list, "report": dict, "consensus_distance": distance})
        and points.is_valid_point(facts["point"])
        and absences.is_valid_report(facts["report"])
    )
