"""Runs the CCL paper's experiments and prints their tables, at a reduced or at the full size.

    python -m experiments.paper --tables                     # the finished runs; trains nothing
    python -m experiments.paper --row=cifar10 --recompute    # repeats one run and compares the result
    python -m experiments.paper --results=DIR                # trains everything again, for a CPU
    python -m experiments.paper --size=full --row=cifar10    # the paper's size, for accelerators

The command first estimates its time from a few training steps on this device. Finished runs are reused,
including those that a checkout contains, so the same command resumes after an interruption.

Each row is a dataset of the study paper_reduced or paper. Its report, and its table as LaTeX, Markdown
and CSV, are written to RESULTS/STUDY-ROW. The rows are:

    reduced   cifar10, cifar100, imagenette, imagenette-mobilenet, pacs, cifar10-rings
    full      cifar10, fmnist, cifar100, imagenette, cifar10-rings, imagenet

ImageNet and PACS are not downloaded. Put them in --data_dir, as imagenet/{train,val}/<class>/ and
PACS/<domain>/<class>/.
"""

import dataclasses
import multiprocessing
import sys
import tempfile
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Any

from absl import flags

from ccl_jax._core.names import check_distinct, look_up
from ccl_jax._core.settings import literal
from ccl_jax.runs.inputs import changes, describe
from ccl_jax.runs.summary import text_table
from experiments._support import commands
from experiments.paper import _estimate, forest, verdict
from experiments.study import catalogue, command, grid, inputs, records, report, table_formats
from experiments.study.outcome import Outcome, heading, scale
from experiments.study.plan import Cell, Job, Study

PLANS = {"reduced": "paper_reduced", "full": "paper"}


def define() -> flags.FlagValues:
    """Returns the flags of the command."""
    values = commands.FlagValues()
    flags.DEFINE_enum("size", "reduced", list(PLANS), "size of the experiments", flag_values=values)
    for name, text in {
        "row": "comma-separated rows to run; default: all",
        "seeds": "comma-separated seeds; default: those of the plan",
    }.items():
        flags.DEFINE_list(name, [], text, flag_values=values)
    only = 'keep only the grid points or methods with this label, such as "ring 16"; repeatable'
    flags.DEFINE_multi_string("only", [], only, flag_values=values)
    for name, text in {
        "tables": "print the tables of the finished runs, and train nothing",
        "estimate": "print the estimated time, and train nothing",
        "keep_runs": command.KEEP_RUNS_HELP,
        "recompute": "print the tables, then repeat one finished run and compare it with its record",
    }.items():
        flags.DEFINE_bool(name, False, text, flag_values=values)
    flags.DEFINE_string(
        "results", command.default_results(), "results directory", flag_values=values
    )
    values.define_texts(data_dir="directory that contains the datasets, also for downloads")
    flags.DEFINE_integer("workers", 1, "number of parallel runs", 1, flag_values=values)
    flags.DEFINE_integer("devices", None, "devices per run; default: all", 1, flag_values=values)
    figure = "write a forest plot of CCL's effect at every grid point to this PNG, PDF or SVG file"
    flags.DEFINE_string("figure", None, figure, flag_values=values)
    hours = "save and stop after this many hours; run the same command to continue"
    flags.DEFINE_float("hours", None, hours, 1e-6, flag_values=values)
    return values


def requested(values: flags.FlagValues) -> list[Study]:
    """Returns the study of each selected row."""
    plan = PLANS[values.size]
    rows = values.row or catalogue.datasets(plan)
    check_distinct("--row", rows)
    changes: dict[str, Any] = {"progress": values.workers == 1 and sys.stderr.isatty()}
    if values.devices is not None:
        changes["devices"] = values.devices
    studies, skipped = [], []
    for row in rows:
        look_up("row", row, dict.fromkeys(catalogue.datasets(plan)))
        study = catalogue.load(plan, row, tuple(map(literal, values.seeds)), **changes)
        study = dataclasses.replace(study, keep_runs=values.keep_runs)
        try:
            studies.append(_with_data_dir(study, values.data_dir).part(values.only))
        except ValueError as error:
            if values.row:
                raise
            skipped.append((row, error))
    if not studies:
        raise skipped[0][1]
    if skipped:
        names = ", ".join(row for row, _ in skipped)
        print(f"note: --only matches nothing in these rows: {names}", file=sys.stderr)
    return studies


def _with_data_dir(study: Study, data_dir: str | None) -> Study:
    """A folder that the plan names is either --data_dir itself or one of its subfolders."""
    if data_dir is None:
        return study
    subfolder = study.defaults.data_dir
    if subfolder and Path(data_dir).absolute().name != subfolder:
        data_dir = str(Path(data_dir, subfolder))
    return dataclasses.replace(study, defaults=study.defaults.replace(data_dir=data_dir))


def estimate(studies: Sequence[Study], results: Path, workers: int) -> None:
    """Prints the number of missing runs and their time, by row."""
    missing: dict[str, list[Job]] = {}
    counted: set[str] = set()
    for study in studies:
        jobs = [x for x in _estimate.missing_jobs(study, results) if x.identity not in counted]
        counted.update(job.identity for job in jobs)
        if jobs:
            missing[study.data] = jobs
    if not missing:
        print("All runs are finished.\n")
        return
    _check_data(missing, [study.data for study in studies])
    seconds = {}
    for row, jobs in missing.items():
        print(f"Timing a few steps of {row}", file=sys.stderr, flush=True)
        if workers == 1:
            seconds[row] = _estimate.seconds(jobs)
        else:
            # This process would otherwise keep the GPU memory that the workers need.
            with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as process:
                seconds[row] = process.submit(_estimate.seconds, jobs).result()
    rows = [[row, str(len(missing[row])), command.duration(seconds[row])] for row in missing]
    rows.append(["total", str(len(counted)), command.duration(sum(seconds.values()))])
    print(text_table(["row", "missing runs", "estimated time"], rows))
    print("The estimate is for one run at a time. Tuning can add runs.\n", flush=True)


def _check_data(missing: dict[str, list[Job]], rows: Sequence[str]) -> None:
    """A dataset that is missing must not stop the command only after hours."""
    for row, jobs in missing.items():
        try:
            inputs.dataset(jobs[0].config)
        except ValueError as error:
            others = ",".join(other for other in rows if other != row)
            remedy = f" To skip this row, pass --row={others}." if others else ""
            raise ValueError(f"Row {row}: {str(error).rstrip('.')}.{remedy}") from error


def show(studies: Sequence[Study], results: Path, update_reports: bool) -> list[Outcome]:
    """Prints and writes the table of each row that has runs, and then the effect of CCL.

    Without `update_reports`, existing reports and figures, which a checkout tracks, are left unchanged.
    """
    outcomes = [Outcome(study, command.collect(study, results)) for study in studies]
    for outcome in outcomes:
        study, finished = outcome.study, len(outcome.records)
        print(f"{study.title}\n")
        if finished:
            print(table_formats.terminal(grid.of(outcome, outcome.metric)))
            folder = report.folder_of(study, results)
            is_partial = folder != command.folder(study, results)
            if update_reports or is_partial or not (folder / report.PAGE).exists():
                report.write(outcome, results, study.total)
            else:
                table_formats.write(outcome, folder)
            print(f"LaTeX, Markdown and CSV: {folder / 'table.*'}")
        if finished < study.total:
            print(f"Unfinished: {finished} of {study.total} results are available.")
        print()
    if text := verdict.text(outcomes):
        print(text, flush=True)
    return outcomes


def recompute(outcomes: Sequence[Outcome]) -> None:
    """Repeats one run in a temporary directory, and prints its results next to the recorded ones."""
    finished = [outcome for outcome in outcomes if outcome.records]
    if not finished:
        raise ValueError(
            "No selected run is finished, so none can be repeated. Remove --recompute."
        )
    outcome = finished[0]
    study = outcome.study
    # Near divergence, rounding decides the result, so a stable grid point is preferred.
    cell = min((cell for cell, _ in outcome.pairs), key=lambda cell: _has_diverged(outcome, cell))
    # --only keeps the baseline of a selected method, so the baseline is the last choice.
    methods = [method for method in study.methods if outcome.runs(cell, method)]
    method = max(reversed(methods), key=lambda each: each != study.reference)
    seed, recorded = min(outcome.runs(cell, method).items())
    job = Job(method, cell, study.config(method, cell, seed=seed, lr=records.value(recorded, "lr")))
    print(f"\nRepeating {job}", flush=True)
    with tempfile.TemporaryDirectory() as directory:
        repeated = records.run(job.config, Path(directory))
    rows = [
        [name, *(_accuracy(record, metric) for metric in study.metrics)]
        for name, record in (("recorded", recorded), ("repeated", repeated))
    ]
    print(text_table(["", *map(heading, study.metrics)], rows))
    if changed := changes(recorded.get("inputs", {}), repeated.get("inputs", {})):
        print(f"These inputs differ from those of the record: {describe(changed)}.")
    print("Rounding differs between devices, and can change the accuracy by a few points.")


def _has_diverged(outcome: Outcome, cell: Cell) -> bool:
    runs = (run for method in outcome.study.methods for run in outcome.runs(cell, method).values())
    return any(run["status"] == "diverged" for run in runs)


def _accuracy(record: records.Record, metric: str) -> str:
    if record["status"] == "diverged":
        return "diverged"
    return f"{scale(metric) * record['summary'][metric]:.2f}"


def main(argv: Sequence[str] | None = None) -> int:
    """Runs the command; returns the exit code."""
    values = define()

    def body() -> None:
        studies, results = requested(values), Path(values.results)
        if values.estimate and (values.tables or values.recompute):
            raise ValueError(
                "--estimate cannot be combined with --tables or --recompute. Pass one."
            )
        figure = values.figure and Path(values.figure).expanduser()
        if figure and figure.suffix.lower() not in (".png", ".pdf", ".svg"):
            raise ValueError(
                f"--figure is {figure}. Pass a file that ends with .png, .pdf or .svg."
            )
        if values.keep_runs and (values.tables or values.recompute):
            raise ValueError(
                "--keep_runs has no effect with --tables or --recompute, which show the runs of the "
                "last training command. Remove --keep_runs."
            )
        if values.estimate:
            estimate(studies, results, values.workers)
            return
        trains = not (values.tables or values.recompute)
        if trains:
            with command.time_limit(values.hours):
                estimate(studies, results, values.workers)
                for study in studies:
                    command.run(study, results, values.workers)
        outcomes = show(studies, results, update_reports=trains)
        if values.tables and not any(outcome.records for outcome in outcomes):
            print(
                f"{results} has no runs of these rows. Our runs are not part of the installed package. "
                "To see them, pass the folder experiments/results of a checkout as --results."
            )
        if figure:
            forest.write(outcomes, figure)
            print(f"Forest plot: {figure}")
        if values.recompute:
            recompute(outcomes)

    return commands.run(body, values, argv, __doc__)
