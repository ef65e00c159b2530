"""Runs a study: a comparison of methods over a grid of settings and several seeds.

    python -m experiments.study --list
    python -m experiments.study --study=first_three
    python -m experiments.study --study=first_three --data=cifar10 --data_dir=DIR --workers=2
    python -m experiments.study --study=first_three --data=digits,fmnist --epochs=5
    python -m experiments.study --study=main_table --only="ring 16" --only="alpha 0.01" --hours=12
    python -m experiments.study --study=main_table --slurm="--gpus=1 --time=4:00:00" --jobs=20
    python -m experiments.study --study=which_method --data=cifar10 --extension=mine.py --add=mine

Results are written to RESULTS/STUDY-DATA/runs.jsonl (with --epochs=5, to RESULTS/STUDY-DATA-5-epochs).
RESULTS is set by --results; it defaults to experiments/results in the root of a checkout and to results
elsewhere. Finished runs are reused, also between studies, so the same command resumes an interrupted
study. Several processes, on one host or many, can run the same study at once and divide its runs.
`python -m experiments.report` writes the report.
"""

import contextlib
import dataclasses
import functools
import itertools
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
from typing import Any

from absl import flags

from ccl_jax import launcher
from ccl_jax.names import check_distinct, look_up
from ccl_jax.runs import pool, trackers
from ccl_jax.runs.checkpoints import Stopped
from ccl_jax.runs.signals import stop_signals
from ccl_jax.runs.summary import text_table
from ccl_jax.settings import literal
from experiments import extensions
from experiments._support import commands, slurm, text_flags
from experiments._support.commands import FlagValues
from experiments.study import (
    catalogue,
    claims,
    explanation,
    findings,
    grid,
    inputs,
    ranking,
    records,
    reuse,
    search,
    stored_plan,
    table_formats,
    tuning,
)
from experiments.study.outcome import Outcome
from experiments.study.plan import Job, Study
from experiments.study.records import Record

# How often to look whether other processes have ended their runs.
_RETRY_SECONDS = 3

_TUNING_ADVICE = "Add lower rates to [tune] in the plan."


class _TuningError(ValueError):
    """Tuning rejected all candidates of a method."""


def default_results() -> str:
    """The results of the checkout in whose root we are, or else `results` in the present folder."""
    of_checkout = "experiments/results"
    return of_checkout if Path(of_checkout).is_dir() else "results"


def results_flag(results: Path) -> str:
    """What a command that is shown needs to find these results; nothing for the default ones."""
    usual = results.absolute() == Path(default_results()).absolute()
    return "" if usual else f" --results={shlex.quote(str(results))}"


def folder(study: Study, results: Path) -> Path:
    """Where a study's results lie."""
    return records.study_folder(study, results)


def called_for(study: Study, results: Path, known: tuning.Known) -> dict[str, list[Job]]:
    """The runs that a study calls for so far, made or not: those of tuning, runners-up, and its own."""
    if study.tune is None:
        return {"": study.jobs()}
    tuning.recall(study, folder(study, results))
    tuning.extend_grids(study, known)
    return {
        "tuning": tuning.wanted(study, known),
        "runner-up": tuning.runner_up_jobs(study, known),
        "": study.jobs(tuning.choices(study, known)),
    }


def all_jobs(study: Study, results: Path, known: tuning.Known) -> list[Job]:
    """Returns the runs of `called_for` as one list."""
    return list(itertools.chain(*called_for(study, results, known).values()))


def run(
    study: Study,
    results: Path,
    workers: int = 1,
    tune_only: bool = False,
    pack_seeds: bool = False,
) -> None:
    """Runs what is missing of a study: tuning, what it chose, and runners-up that are as good.

    Every record is added to the study's runs.jsonl when it is there, also if a signal ends this by
    `checkpoints.Stopped`. `pack_seeds` is deprecated and has no effect.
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
        if failures := tuning.failures(study, reuse.current(study, results)):
            raise _TuningError(f"{' '.join(failures)} {_TUNING_ADVICE}")
    except Stopped as stopped:
        stopped.args = (f"Stopped by signal {stopped.signal}. Run the same command to continue.",)
        raise
    finally:
        found = collect(study, results)
        _tell(f"{len(found)} of {study.total} runs are in {folder(study, results) / 'runs.jsonl'}")
        if found:
            flags = f"{study.options}{results_flag(results)}"
            _tell(f"To write the report: {shlex.join(launcher.words('report'))} {flags}")


def _missing(study: Study, results: Path, tune_only: bool) -> tuple[list[Job], list[Job]]:
    """Missing runs of one kind that can be made now; without any, those that others are at work on."""
    known, others = reuse.current(study, results), []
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
    began, count = time.monotonic(), 0
    make = functools.partial(_make, results=results)
    load = functools.partial(_load, tuple(extensions.LOADED))
    for job, record in pool.run_all(jobs, make, workers, load):
        if record is None:  # Another process was quicker.
            continue
        records.append(folder(study, results) / "runs.jsonl", _lean(study, record))
        records.replaced(job.identity, results)
        _check_inputs(study, results, record)
        count += 1
        left = duration((time.monotonic() - began) / count * (len(jobs) - count))
        number = record["summary"].get(study.metrics[0], math.nan)
        status = f"{record['status']}, {study.metrics[0]} {number:.4g}"
        _tell(f"{count}/{len(jobs)} {job}: {status}; {left} left")


def _wait(jobs: Sequence[Job], results: Path) -> None:
    """Waits until another process has ended one of these runs, or has left it."""
    _tell(f"Waiting for other processes to finish their runs ({len(jobs)} left)")
    folders = [records.folder(job.identity, results) for job in jobs]
    with stop_signals() as stop:
        while all(map(claims.is_taken, folders)) and not stop():
            time.sleep(_RETRY_SECONDS)
        if number := stop():
            raise Stopped(number)


def _make(job: Job, results: Path) -> Record | None:
    """The record of a run; None if another process is at work on it. An error names the run."""
    try:
        with claims.take(records.folder(job.identity, results)) as mine:
            if not mine:
                return None
            records.set_aside_unverified(job.config, results)
            return records.run(job.config, results)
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
    _rerun([study], results, methods)


def _rerun(studies: Sequence[Study], results: Path, methods: Sequence[str]) -> None:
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
    measured, unreadable = stored_plan.measure(study)
    findings.bind(study, stored_plan.read(study, where), where)
    stored_plan.update(study, where, measured)
    known = reuse.current(study, results)
    jobs = all_jobs(study, results, known)
    notes = reuse.check(study, results).notes(jobs)
    if used := [known[job.identity] for job in jobs if job.identity in known]:
        _tell(f"{len(used)} of {len(jobs)} runs are already finished")
        notes += reuse.notes_on_age(used)
        notes += [f"The {name} cannot be read, so changes are not detected." for name in unreadable]
    for note in notes:
        _tell(f"note: {note}")


def _check_inputs(study: Study, results: Path, record: Record) -> None:
    """Stops if a new record does not belong to the stored plan, which would repeat it forever."""
    where, recorded = folder(study, results), record.get("inputs", {})
    expected = stored_plan.read(study, where).expected(study)
    if changed := inputs.differences(recorded, expected):
        raise ValueError(
            f"These inputs changed while the study was running: {'; '.join(changed)}. Run the same "
            "command again to continue with the current inputs."
        )
    if recorded.keys() - expected.keys():  # For example, the run has downloaded its dataset.
        stored_plan.update(study, where, recorded)


def _lean(study: Study, record: Record) -> Record:
    """The record without its split, but of the first seed: one split is enough to look at."""
    if record["seed"] == study.seeds[0]:
        return record
    return {k: v for k, v in record.items() if k != "samples_by_agent_and_class"}


def collect(study: Study, results: Path) -> list[tuple[Job, Record]]:
    """Writes all records of a study to its runs.jsonl, and returns the study's own runs with theirs.

    Records that are there already and not asked for now, as those of other seeds, stay.
    """
    known, file = reuse.check(study, results).known, folder(study, results) / "runs.jsonl"
    asked = called_for(study, results, known)
    found = [known[x.identity] for x in itertools.chain(*asked.values()) if x.identity in known]
    if found or file.exists():
        with records.changing(file):
            unique = {records.version_key(record): _lean(study, record) for record in found}
            stored = {records.version_key(record): record for record in records.read(file)}
            others = [record for key, record in stored.items() if key not in unique]
            records.write(file, [*unique.values(), *others])
    return [(job, known[job.identity]) for job in asked[""] if job.identity in known]


def listing(study: Study, results: Path) -> str:
    """What a study's runs are, and which of them have been made."""
    known = reuse.preview(study, results)
    asked = called_for(study, results, known)
    lines = [f"{study.name} on {study.label}: {study.title}"]
    for kind, job in ((kind, job) for kind, jobs in asked.items() for job in jobs):
        taken = claims.is_taken(records.folder(job.identity, results))
        record = known.get(job.identity, {"status": "running" if taken else "missing"})
        lines.append(f"  {record['status']:8}  {job}{f' ({kind})' if kind else ''}")
    if later := study.total - len(asked[""]):
        lines.append(f"  followed by {later} runs with the tuned settings")
    return "\n".join(lines)


def overview(names: Iterable[str]) -> str:
    """All studies with their titles and the datasets they are ready for."""
    tables = {name: catalogue.read(name) for name in names}
    return "\n".join(
        f"{name:24} {table.get('title', '')} ({', '.join(table['data'])})"
        for name, table in tables.items()
    )


def duration(seconds: float) -> str:
    """A time for people: `40 s`, `12 min`, `3.5 h`."""
    if seconds < 90:
        return f"{seconds:.0f} s"
    return f"{seconds / 60:.0f} min" if seconds < 5400 else f"{seconds / 3600:.1f} h"


def define() -> flags.FlagValues:
    """The flags that study and report share."""
    data = "dataset of the study, or a comma-separated list that is processed in order; repeatable"
    seeds = "comma-separated seeds, such as 0,1,2; default: as in the plan"
    epochs = "number of epochs of every run; default: as in the plan"
    only = (
        'keep only the grid points or methods whose label contains this text, such as "ring 16"; '
        "repeatable: a grid point must match all of its filters, a method any one"
    )
    add = (
        "add an algorithm to the methods of the study, as NAME or NAME,SETTING=VALUE,...; it is tuned "
        "like the others, starting from its lr; repeatable"
    )
    return _add(
        FlagValues(),
        (flags.DEFINE_string, "study", None, "name of a built-in study, or path to a .toml plan"),
        (text_flags.define, "data", "digits", data),
        (flags.DEFINE_string, "data_dir", None, "dataset directory; a report does not read it"),
        (flags.DEFINE_list, "seeds", [], seeds),
        (flags.DEFINE_integer, "epochs", None, epochs, 1),
        (flags.DEFINE_multi_string, "only", [], only),
        (flags.DEFINE_multi_string, "add", [], add),
        (flags.DEFINE_string, "results", default_results(), "results directory"),
    )


def _add(values: flags.FlagValues, *defined: tuple[Any, ...]) -> flags.FlagValues:
    """Adds flags: what defines each, its name, default, help, and the lowest number."""
    for define, *about in defined:
        define(*about, flag_values=values)
    return values


def requested(values: flags.FlagValues, **changes: object) -> Study:
    """The study that the flags ask for, if `--data` names one dataset."""
    return _requested(values, values["data"].value, changes)


def requested_studies(values: flags.FlagValues, **changes: object) -> list[Study]:
    """The study that the flags ask for, once for each dataset in `--data`, in that order."""
    text = values["data"].value
    tables = catalogue.read(_study_name(values)).get("data")
    # The name of a table in a user's plan may itself contain a comma.
    is_one_name = isinstance(tables, dict) and text in tables
    datasets = [text] if is_one_name else [name.strip() for name in text.split(",")]
    check_distinct("--data", datasets)
    return [_requested(values, data, changes) for data in datasets]


def _study_name(values: flags.FlagValues) -> str:
    name = values["study"].value
    if name is None:
        raise ValueError(
            f"--study is required. Pass a .toml plan or one of: {', '.join(catalogue.names())}."
        )
    return name


def _requested(values: flags.FlagValues, data: str, changes: Mapping[str, Any]) -> Study:
    seeds = tuple(map(literal, values["seeds"].value))
    if (data_dir := values["data_dir"].value) is not None:
        changes = {"data_dir": data_dir, **changes}
    study = catalogue.load(_study_name(values), data, seeds, **changes)
    study = catalogue.add_methods(study, values["add"].value)
    epochs = values["epochs"].value
    study = study if epochs is None else study.of_length(epochs)
    study = dataclasses.replace(
        study, extensions=tuple(values["extension"].value), data_dir=data_dir
    )
    return study.part(values["only"].value)


def main(argv: Sequence[str] | None = None) -> int:
    """Runs or lists studies; returns the exit code."""
    again = "repeat the runs of the method with this label, e.g. after an upgrade; repeatable"
    track = f"log to an experiment tracker: {', '.join(trackers.REGISTRY)}; repeatable"
    options = 'submit the study to Slurm with these sbatch options, e.g. "--gpus=1 --time=4:00:00"'
    hours = "save and stop after this many hours; run the same command to continue"
    values = _add(
        define(),
        (flags.DEFINE_bool, "list", False, "list all studies, or the runs of --study"),
        (flags.DEFINE_bool, "explain", False, "print each setting with its source; train nothing"),
        (flags.DEFINE_integer, "workers", 1, "number of parallel runs", 1),
        (flags.DEFINE_float, "hours", None, hours, 1e-6),
        (flags.DEFINE_bool, "pack_seeds", False, "deprecated; has no effect"),
        (flags.DEFINE_bool, "tune_only", False, "stop after hyperparameter tuning"),
        (flags.DEFINE_multi_string, "rerun", [], again),
        (flags.DEFINE_integer, "devices", None, "devices per run; default: as in the plan"),
        (flags.DEFINE_multi_string, "track", [], track),
        (flags.DEFINE_string, "slurm", None, options),
        (flags.DEFINE_integer, "jobs", 1, "number of Slurm jobs; requires --slurm", 1),
    )

    def body() -> None:
        given = {name: values[name].value for name in values}
        if given["list"] and given["study"] is None:
            print(overview(catalogue.names()))
            return
        results, workers = Path(given["results"]), given["workers"]
        changes = {} if given["devices"] is None else {"devices": given["devices"]}
        # Bars of several runs at a time, or in a log, would be a mess.
        progress = workers == 1 and sys.stderr.isatty()
        track = tuple(given["track"])
        studies = requested_studies(values, progress=progress, track=track, **changes)
        # A mistake in the last dataset must not surface only after the others have run.
        for study in studies:
            catalogue.check(study)
            trackers.check_installed(study.defaults.track)
            # The included plans replace some of their own values on purpose.
            if study.file or study.added or given["explain"]:
                for note in explanation.notes(study.whole):
                    _tell(f"note: {note}")
        if given["explain"]:
            print("\n\n".join(_explain(study, results) for study in studies))
            return
        if given["list"]:
            print("\n".join(listing(study, results) for study in studies))
            return
        for study in studies:
            if given["tune_only"] and study.tune is None:
                raise ValueError(
                    f"Study {study.name} has nothing to tune on {study.data}. Remove --tune_only."
                )
        if values["jobs"].present and given["slurm"] is None:
            raise ValueError("--jobs requires --slurm. For parallel local runs, use --workers.")
        methods = {method: None for study in studies for method in study.methods}
        for method in given["rerun"]:
            look_up("method", method, methods)
        if given["rerun"]:
            _rerun(studies, results, given["rerun"])
        if given["slurm"] is not None:
            # Every job runs the whole command; the first dataset only names the job array.
            submit(studies[0], results, values)
            return
        with time_limit(given["hours"]):
            _run_datasets(studies, results, workers, given["tune_only"])

    return commands.run(body, values, argv, __doc__)


def _run_datasets(studies: Sequence[Study], results: Path, workers: int, tune_only: bool) -> None:
    """Runs and summarizes the study on each dataset. Tuning failures are raised after the last one."""
    failures = []
    for study in studies:
        try:
            run(study, results, workers, tune_only)
        except _TuningError as error:
            prefix = f"Dataset {study.data}: " if len(studies) > 1 else ""
            failures.append(prefix + str(error).removesuffix(_TUNING_ADVICE))
            continue
        if found := collect(study, results):
            print(_summary(Outcome(study, found)))
    if failures:
        raise _TuningError("".join(failures) + _TUNING_ADVICE)


def _explain(study: Study, results: Path) -> str:
    known = reuse.current(study, results)
    called_for(study, results, known)  # This restores the trials and the extended grids.
    return explanation.explain(study, tuning.choices(study, known) if study.tune else None)


def _summary(outcome: Outcome) -> str:
    """The table that a finished study prints."""
    if not outcome.study.ranking:
        return table_formats.terminal(grid.of(outcome, outcome.metric))
    header, rows = ranking.table(outcome)
    return text_table(header, rows, texts=header.index("method") + 1)


def submit(study: Study, results: Path, values: flags.FlagValues) -> None:
    """Submits the command to Slurm, and says where to look."""
    # Runs are marked for --rerun now, and not again by every job.
    given = slurm.given_flags(values, without=("slurm", "jobs", "rerun"))
    logs, jobs, name = results / "runs" / "slurm", values["jobs"].value, folder(study, results).name
    arguments = [*launcher.words("study")[1:], *given]
    number = slurm.submit(arguments, name, values["slurm"].value, jobs, logs)
    print(f"Submitted job array {number} of size {jobs}. Logs are in {logs}")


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


def _tell(text: str) -> None:
    print(text, file=sys.stderr, flush=True)
