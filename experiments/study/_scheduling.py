"""Trains the missing runs of a study, alone or together with other processes."""

import contextlib
import functools
import math
import multiprocessing
import os
import shlex
import signal
import sys
import threading
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path

from ccl_jax._core import launcher
from ccl_jax.runs import pool
from ccl_jax.runs.checkpoints import Stopped
from ccl_jax.runs.inputs import describe
from ccl_jax.runs.storage.directory import RunDirectory
from ccl_jax.runs.storage.signals import stop_signals
from experiments import extensions
from experiments._support import commands
from experiments.study import (
    _clients,
    _plan_changes,
    _reuse_notes,
    claims,
    findings,
    inputs,
    records,
    reuse,
    search,
    tuning,
)
from experiments.study._flags import results_flag
from experiments.study._jobs import all_jobs, called_for, collect, folder, lean
from experiments.study._remaining import Remaining
from experiments.study.plan import Job, Study
from experiments.study.records import Record

# How often to look whether other processes have ended their runs.
_RETRY_SECONDS = 3

TUNING_ADVICE = "Add lower rates to [tune] in the plan."


class TuningError(ValueError):
    """Tuning rejected all candidates of a method."""


def run(
    study: Study,
    results: Path,
    workers: int = 1,
    tune_only: bool = False,
) -> None:
    """Runs what is missing of a study: tuning, what it chose, and runners-up that are as good.

    Every record is added to the study's runs.jsonl when it is there, also if a signal ends this by
    `checkpoints.Stopped`.
    """
    pool.check_workers(workers)
    if study.tune is not None and study.tune.trials:
        search.check_installed()
    _begin(study, results)
    try:
        while any(missing := _missing(study, results, tune_only)):
            free, others = missing
            if free:
                _run_all(study, free, results, workers)
            else:
                _wait(others, results)
        known = reuse.current(study, results)
        if failures := tuning.failures(study, known):
            if tuning.lacks_metric(study, known):
                raise ValueError(" ".join(failures))
            raise TuningError(f"{' '.join(failures)} {TUNING_ADVICE}")
    except Stopped as stopped:
        stopped.args = (f"Stopped by signal {stopped.signal}. Run the same command to continue.",)
        raise
    finally:
        _store_kept_runs(study, results)
        found = collect(study, results)
        tell(f"{len(found)} of {study.total} runs are in {folder(study, results) / 'runs.jsonl'}")
        for job, _ in found if study.keep_models else ():
            place = records.folder(job.identity, results)
            is_kept = RunDirectory(place).checkpoints.exists()
            tell(
                f"{job}: {place if is_kept else 'no model was kept; to train it again, pass --rerun'}"
            )
        if found:
            flags = f"{study.options}{results_flag(results)}"
            tell(f"To write the report: {shlex.join(launcher.words('report'))} {flags}")


def _missing(study: Study, results: Path, tune_only: bool) -> tuple[list[Job], list[Job]]:
    """Missing runs of one kind that can be made now; without any, those that others are at work on."""
    known = reuse.current(study, results)
    others: list[Job] = []
    for part in study.stages():
        tuning.propose(part, known, folder(study, results))
        # First what needs no tuning, or no more.
        for kind, jobs in reversed(called_for(part, results, known).items()):
            if tune_only and kind != "tuning":
                continue
            missing = {job.identity: job for job in jobs if job.identity not in known}
            taken = {x for x in missing if claims.is_taken(records.folder(x, results))}
            if free := [job for name, job in missing.items() if name not in taken]:
                return free, []
            others += missing.values()
    return [], others


def _run_all(study: Study, jobs: Sequence[Job], results: Path, workers: int) -> None:
    _clients.check(study)
    began, remaining = time.monotonic(), Remaining(jobs)
    make = functools.partial(
        _make, results=results, keys=study.metrics, keep_models=study.keep_models
    )
    load = functools.partial(_load, tuple(extensions.LOADED))
    for job, record in pool.run_all(jobs, make, workers, load):
        remaining.finish(job, record)
        if record is None:  # Another process was quicker.
            continue
        records.append(folder(study, results) / "runs.jsonl", lean(study, record))
        if record.get("is_rerun"):
            records.share(record, results)
        records.replaced(job.identity, results)
        _check_inputs(study, results, record)
        count, left = remaining.finished, duration(remaining.seconds(time.monotonic() - began))
        key, summary = study.metrics[0], record["summary"]
        number = math.nan if summary.get(key) is None else summary[key]
        tell(f"{count}/{len(jobs)} {job}: {record['status']}, {key} {number:.4g}; {left} left")
        # An undefined value is recorded as None. A missing key would be missing for every candidate.
        if job.candidate and record["status"] == "done" and key not in summary:
            raise ValueError(
                f"Tuning decides by {key}, but the validation runs of {job.method} do not measure it. "
                "Put another metric first in metrics, or omit this method from tune.methods."
            )


def _wait(jobs: Sequence[Job], results: Path) -> None:
    """Waits until another process has ended one of these runs, or has left it."""
    tell(f"Waiting for other processes to finish their runs ({len(jobs)} left)")
    folders = [records.folder(job.identity, results) for job in jobs]
    with stop_signals() as stop:
        while all(map(claims.is_taken, folders)) and not stop():
            time.sleep(_RETRY_SECONDS)
        if number := stop():
            raise Stopped(number)


def _make(job: Job, results: Path, keys: Sequence[str], keep_models: bool) -> Record | None:
    """The record of a run; None if another process is at work on it. An error names the run.

    `keys` are the metrics that the study needs.
    """
    try:
        with claims.take(records.folder(job.identity, results)) as mine:
            if not mine:
                return None
            records.set_aside_incomplete(job.config, results, keys)
            return records.run(job.config, results, keep_models and not job.candidate)
    except Stopped:
        raise
    except Exception as error:
        line = extensions.blame(error) or commands.lacking(error)
        if line is None and not isinstance(error, (OSError, ValueError)):
            raise
        if multiprocessing.parent_process() and commands.lacking(error) and "memory" in str(line):
            line = f"{str(line).rstrip('.')}. Reduce --workers to leave more memory for each run."
        kind = OSError if isinstance(error, OSError) else ValueError
        raise kind(f"{job}: {line or error}") from error


def _load(files: Iterable[str]) -> None:
    """Runs the user's own files in a worker."""
    for file in files:
        extensions.load(file)


def rerun(study: Study, results: Path, methods: Sequence[str]) -> None:
    """Has `run` make the runs of some methods again; their records stay until new ones are there.

    After an interruption only those are left that have not been made since.
    """
    mark_for_rerun([study], results, methods)


def mark_for_rerun(studies: Sequence[Study], results: Path, methods: Sequence[str]) -> None:
    """Marks the runs of all studies at once, so that a run that they share is repeated only once."""
    # Of several processes that begin with it, the first one names the runs.
    with records.changing(folder(studies[0], results) / "runs.jsonl"):
        finished = set()
        for study in studies:
            known = reuse.check(study, results).known
            jobs = all_jobs(study, results, known)
            finished |= {job.identity for job in jobs if job.method in methods} & known.keys()
        if not finished & records.to_replace(results):
            records.make_again(finished, results)


def _begin(study: Study, results: Path) -> None:
    """Stores the plan with its current inputs, and reports which runs can be reused."""
    where = folder(study, results)
    measured, unreadable = inputs.measure(study)
    with reuse.updating(study, results) as selector:
        findings.bind(selector, where)
        searches = tuning.spaces(study, where)
        for note in _plan_changes.on_defaults(selector):
            tell(f"note: {note}")
        selector.resolved = _plan_changes.describe(study)
        selector.adopt(measured)
    check = selector.check()
    tuning.carry_over(study, where, searches, check)
    _store_kept_runs(study, results)
    known = reuse.current(study, results)
    jobs = all_jobs(study, results, known)
    _check_shared_code(study, results, [x for x in jobs if x.identity in known], known)
    notes = _reuse_notes.on_inputs(selector, check, jobs)
    notes += _reuse_notes.on_upgrade(check, [job for job in jobs if job.identity in known])
    if used := [known[job.identity] for job in jobs if job.identity in known]:
        tell(f"{len(used)} of {len(jobs)} runs are already finished")
        notes += _reuse_notes.on_age(used)
        notes += [f"The {name} cannot be read, so changes are not detected." for name in unreadable]
    for note in notes:
        tell(f"note: {note}")


def _check_shared_code(
    study: Study, results: Path, finished: Sequence[Job], known: Mapping[str, Record]
) -> None:
    """Only the user knows whether an edit outside the components has changed the results."""
    methods = {known[job.identity]["id"]: job.method for job in finished}
    with reuse.updating(study, results) as selector:
        edits = selector.edits_of_shared_code(known[job.identity] for job in finished)
        if edits and not study.keep_runs:
            outdated = {record["id"]: methods[record["id"]] for record, _ in edits}
            flags = shlex.join(f"--rerun={method}" for method in dict.fromkeys(outdated.values()))
            raise ValueError(
                f"The code of ccl_jax has changed since {len(outdated)} of the runs were made. To "
                f"repeat them, add {flags}. If the change cannot affect results, add --keep_runs."
            )
        for record, change in edits:
            selector.keep(record, [change])


def _store_kept_runs(study: Study, results: Path) -> None:
    """Stores the effect of `--keep_runs`, so that later commands and reports do not need the flag."""
    if study.keep_runs:
        check = reuse.check(study, results)
        kept = check.differing(all_jobs(study, results, check.known), reuse.Fit.KEPT)
        with reuse.updating(study, results) as selector:
            for identity, match in kept.items():
                selector.keep(check.known[identity], match.changes)


def _check_inputs(study: Study, results: Path, record: Record) -> None:
    """Stops if a new record does not fit the study's inputs, which would repeat it forever."""
    recorded = record.get("inputs", {})
    with reuse.updating(study, results) as selector:
        if changed := selector.changes(recorded, selector.expected):
            raise ValueError(
                f"These inputs changed while the study was running: {describe(changed)}. Run the "
                "same command again to continue with the current inputs."
            )
        if recorded.keys() - selector.expected.keys():  # The run may have downloaded its dataset.
            selector.adopt(recorded)


@contextlib.contextmanager
def time_limit(hours: float | None) -> Iterator[None]:
    """Sends this process SIGTERM after some hours, so that it saves what it is at and leaves."""
    timer = threading.Timer(3600 * (hours or 0), os.kill, (os.getpid(), signal.SIGTERM))
    if hours is not None:
        timer.start()
    try:
        yield
    finally:
        timer.cancel()


def duration(seconds: float) -> str:
    """A time for people: `40 s`, `12 min`, `3.5 h`."""
    if seconds < 90:
        return f"{seconds:.0f} s"
    return f"{seconds / 60:.0f} min" if seconds < 5400 else f"{seconds / 3600:.1f} h"


def tell(text: str) -> None:
    print(text, file=sys.stderr, flush=True)
