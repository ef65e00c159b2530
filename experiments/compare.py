"""Compares runs: prints a table, draws their learning curves, and writes all metrics to a CSV file.

    python -m experiments.compare runs/a runs/b runs/c --output=comparison.csv

A directory that holds several runs, such as a comparison by experiments.digits, stands for all of them.
Runs may be unfinished. The CSV file has one row per run and epoch, with every metric and with the
settings that differ, in columns such as config.lr. The figure is written next to it and shows the
epochs at which all runs were evaluated, against modelled seconds if all runs have them.

Runs that differ only in their seed share a row and a curve, and their averages are written to
comparison-mean.csv. Averages omit seeds that are still training, unless none has finished. Diverged runs
count as chance accuracy, and other metrics omit them. Differences between such groups are paired by seed
and have 95% intervals. Runs that were tested on different examples have no such difference.

Runs of tasks are compared by their first metric, which must be the same in all of them. Their extension
files and data are not needed.
"""

import contextlib
import csv
import dataclasses
import itertools
import json
import os
import re
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from absl import flags

from ccl_jax import plots
from ccl_jax._core import csv_rows
from ccl_jax._core.names import shortest_ends
from ccl_jax._core.settings import OUTPUT
from ccl_jax.runs import inputs, summary
from ccl_jax.runs.config import OWN, Config
from ccl_jax.runs.inputs import code
from ccl_jax.runs.reporting import chance, curves, over_seeds, statistics
from ccl_jax.runs.storage import saved_settings, site_task_file, task_file
from ccl_jax.runs.storage.directory import RunDirectory, plain
from ccl_jax.runs.summary import Column
from ccl_jax.training import jackknife
from ccl_jax.training.metrics import ACCURACY, LOSS, Metric
from experiments._support import commands
from experiments._support.commands import FlagValues

# Settings that say where a run's files are and what it shows, and not what it computes or how fast.
_FIELDS = dataclasses.fields(Config)
_ASIDE = {f.name for f in _FIELDS if f.metadata["group"] == OUTPUT and f.metadata["may_differ"]}
_ASIDE |= {"data_dir", "download", "mirror", "verify_checksums", "compile_cache"}
_ASIDE |= {"coordinator", "process_id"}
# What differs between seeds of one setting.
_OF_SEEDS = {"seed", "seeds"}

_LEGEND = 36  # Characters of a legend's line beside which the curves are still seen.

# What not every evaluation measures, nor any of an older version.
_NOT_ALWAYS = (
    Column("last 5 epochs", "local_accuracy_last5"),
    Column("after gossip", "local_accuracy_after_gossip"),
    Column("own distribution", "local_accuracy_own_distribution"),
)
_ACCURACIES = (*summary.ACCURACIES[:3], *_NOT_ALWAYS, *summary.ACCURACIES[3:])
_TRAINING_TIME = Column("seconds", "seconds_training", 1, ".1f", "")
_COSTS = (summary.DISAGREEMENT, summary.MEGABYTES, summary.SECONDS, _TRAINING_TIME)


class Compared(NamedTuple):
    """A run as far as its directory tells; `status` is "done", "diverged", or how far it has come.

    `summary` is its entry in the table of results. `metrics` is empty for a run of a task that has not
    stored them yet. `inputs` has the checksums of its data and code.
    """

    name: str
    settings: dict[str, Any]
    rows: list[dict[str, Any]]
    status: str
    summary: dict[str, Any]
    tested_on: str = "all test images"
    metrics: tuple[Metric, ...] = (ACCURACY, LOSS)
    inputs: Mapping[str, Any] = {}


def read(paths: Sequence[str | os.PathLike]) -> list[Compared]:
    """Reads run directories; of one that holds several runs, all of them."""
    found: dict[Path, Path] = {}
    for given in map(Path, paths):
        # One run, or those of a comparison, of seeds, or of both.
        places = [".", "baseline"] if (given / "config.json").exists() else ["*", "*/*"]
        below = [file.parent for place in places for file in given.glob(f"{place}/config.json")]
        for path in _in_order(given, below) or [given]:
            if path.resolve() in found:
                raise ValueError(f"{path} is listed twice; pass each run once")
            found[path.resolve()] = path
    runs = []
    for (whole, path), name in zip(found.items(), shortest_ends(list(found)), strict=True):
        # seed-0 alone would not say of what.
        above = f"{whole.parent.name}/" if re.fullmatch(r"seed-\d+", name) else ""
        runs.append(_read(RunDirectory(path), above + name))
    return [
        _with_levels(run, RunDirectory(path), runs) if run.status == "diverged" else run
        for run, path in zip(runs, found.values(), strict=True)
    ]


def _with_levels(run: Compared, directory: RunDirectory, runs: Sequence[Compared]) -> Compared:
    """Gives a diverged run the values with which it counts next to the other runs of its task."""
    task, dataset, reason = run.settings["task"], run.settings["dataset"], run.rows[-1]["diverged"]
    finished = [x.summary for x in runs if x.status == "done" and x.settings["task"] == task]
    return run._replace(summary=over_seeds.of_diverged(directory, dataset, reason, finished))


def deciding_metric(runs: Sequence[Compared]) -> Metric:
    """Returns the first metric of the runs, or raises ValueError if it is not the same in all."""
    by_metric: dict[str, Compared] = {}
    for run in runs:
        for metric in run.metrics[:1]:
            direction = "higher" if metric.higher_is_better else "lower"
            by_metric.setdefault(f"{metric.heading}, where {direction} is better", run)
    if len(by_metric) > 1:
        listed = "; ".join(f"{run.name} has {text}" for text, run in by_metric.items())
        raise ValueError(
            f"The runs have different metrics: {listed}. Compare the runs of each metric separately."
        )
    return next((run.metrics[0] for run in by_metric.values()), ACCURACY)


def _in_order(workdir: Path, runs: Sequence[Path]) -> list[Path]:
    """Sorts the runs in a directory as the command that trained them did, otherwise by name."""
    folders = saved_settings.read_sweep(workdir).get("methods", [])

    def position(run: Path) -> int:
        known = (k for k, folder in enumerate(folders) if run.is_relative_to(workdir / folder))
        return next(known, len(folders))

    return sorted(sorted(runs), key=position)


def _read(directory: RunDirectory, name: str) -> Compared:
    if site_task_file.exists(directory):
        raise ValueError(
            f"{directory.path} is the run of a real site, which has no learning curve. Its results are "
            "in scores.json. Omit it, or compare runs of --simulate."
        )
    # Of before there was a setting: its default.
    defaults = plain({field.name: field.default for field in _FIELDS})
    settings = defaults | directory.settings()
    settings.pop("made_with", None)
    tested_on = _tested_on(directory, settings)
    if settings["dataset"] in OWN and settings["data_dir"]:  # As --domain has it.
        settings["dataset"] += f":{Path(settings['data_dir']).absolute().name}"
    try:
        rows, ended = directory.read_metrics(), directory.summary() or {}
    except FileNotFoundError:
        rows, ended = [], {}
    except ValueError as error:
        raise ValueError(f"{directory.path} is damaged ({error}); omit it") from error
    status = f"{rows[-1]['epoch'] if rows else 0} of {settings['epochs']} epochs"
    latest = _latest(rows, "local_loss_mean" if settings["task"] else "local_accuracy_mean")
    latest[statistics.TEST_SIZE] = ended.get(statistics.TEST_SIZE)
    # A run that trains for more epochs still has the summary of its earlier models.
    if ended.get("epochs") == settings["epochs"]:
        status = "done" if ended.get("complete", True) else "sites absent"
        latest[jackknife.KEY] = ended.get(jackknife.KEY, {})
    if curves.has_diverged(rows):
        status = "diverged"
    run = Compared(name, settings, rows, status, latest, tested_on, inputs=directory.inputs())
    if settings["task"] is None:
        return run
    stored = task_file.read(directory)
    return run._replace(metrics=stored.metrics if stored else ())


def _latest(rows: Sequence[dict[str, Any]], evaluated: str) -> dict[str, Any]:
    """Returns the last row with the key `evaluated`, updated with the costs of later epochs."""
    latest = next((dict(row) for row in reversed(rows) if row.get(evaluated) is not None), {})
    for row in rows:
        latest |= {x.metric: row[x.metric] for x in _COSTS if row.get(x.metric) is not None}
    return latest


def _tested_on(directory: RunDirectory, settings: dict[str, Any]) -> str:
    """Which images each agent's model of a run is evaluated on."""
    with contextlib.suppress(ValueError):  # The file that tells may be damaged.
        if directory.own_agents() is not None:
            return "the test images of its own site"
    names = ("dataset", "task", "data_dir", "partition", "domain", "validation", "test_samples")
    return summary.describe_test_set(Config(**{name: settings[name] for name in names}))


def by_seed(runs: Sequence[Compared]) -> list[list[Compared]]:
    """Runs that differ in their seed alone, together; one that is there again begins a new group."""
    groups: dict[str, list[Compared]] = {}
    for run in runs:
        others = {k: v for k, v in run.settings.items() if k not in _ASIDE | _OF_SEEDS}
        key = json.dumps(others, sort_keys=True)
        while run.settings["seed"] in [other.settings["seed"] for other in groups.get(key, ())]:
            key += " again"
        groups.setdefault(key, []).append(run)
    return list(groups.values())


def averages(groups: Sequence[Sequence[Compared]]) -> list[Compared]:
    """A run for each group: of several the mean of each metric, and as METRIC_std its deviation."""
    found = [_average(group) for group in groups]
    if len({run.name for run in found}) < len(found):
        found = [run._replace(name=own[0].name) for run, own in zip(found, groups, strict=True)]
    return found


def _average(group: Sequence[Compared]) -> Compared:
    if len(group) == 1:
        return group[0]._replace(rows=_curves(group)[0])
    # Without their seeds: "ccl" for ccl/seed-0 and ccl/seed-1.
    seed = r"[-_./ ]*(seed)?[-_./= ]*\d+$"
    first, *others = dict.fromkeys(re.sub(seed, "", run.name) or run.name for run in group)
    states = [run.status for run in group]
    return Compared(
        f"{first} and {len(others)} more" if others else first,
        group[0].settings | {"seed": [run.settings["seed"] for run in group]},
        curves.average(_curves(group)),
        ", ".join(f"{states.count(state)} {state}" for state in dict.fromkeys(states)),
        summary={},
    )


def _counted(group: Sequence[Compared]) -> Sequence[Compared]:
    """Returns the runs that have ended, or all runs if none is done."""
    if any(run.status == "done" for run in group):
        return [run for run in group if run.status in ("done", "diverged")]
    return group


def _curves(group: Sequence[Compared]) -> list[list[dict[str, Any]]]:
    runs, metric = _counted(group), deciding_metric(group)
    return over_seeds.continued([x.rows for x in runs], [x.summary for x in runs], metric)


def differing(runs: Sequence[Compared]) -> list[str]:
    """Names of the settings that are not the same in all runs."""
    names = dict.fromkeys(name for run in runs for name in run.settings if name not in _ASIDE)
    value = lambda run, name: run.settings.get(name)
    return [name for name in names if any(value(r, name) != value(runs[0], name) for r in runs)]


def table(runs: Sequence[Compared]) -> str:
    """The settings that differ, metrics and costs, below each other; and differences over seeds."""
    metric, has_tasks = deciding_metric(runs), any(run.settings.get("task") for run in runs)
    groups = by_seed(runs)
    shown = averages(groups)
    methods = {
        mean.name: {run.settings["seed"]: run.summary for run in _counted(group)}
        for mean, group in zip(shown, groups, strict=True)
    }
    of_task = summary.metric_columns([run.summary for run in runs], metric)
    parts = []
    for columns in (
        [[s, *(_text(run.settings.get(s)) for run in shown)] for s in differing(shown)],
        _results(methods, of_task if has_tasks else _ACCURACIES),
        [*_results(methods, _COSTS), ["status", *(run.status for run in shown)]],
    ):
        head, *rows = zip(["run", *methods], *columns, strict=True)
        parts += [summary.text_table(head, rows)] if columns else []
    comparable: dict[str, dict[str, over_seeds.Runs]] = {}
    for (name, seeds), group in zip(methods.items(), groups, strict=True):
        comparable.setdefault(group[0].tested_on, {})[name] = seeds
    parts += filter(None, (summary.differences_table(x, metric) for x in comparable.values()))
    if files := _edited_files(runs):
        parts += [f"The runs were trained with different versions of {', '.join(files)}."]
    if len(groups) < len(runs):
        parts += ["±: standard deviation over seeds. Differences are paired by seed."]
    diverged = [run for run in runs if run.status == "diverged"]
    parts += dict.fromkeys(chance.rule(run.settings["task"]) for run in diverged)
    return "\n\n".join([*parts, _legend(runs, metric)])


def _edited_files(runs: Sequence[Compared]) -> list[str]:
    """Returns the source files of algorithms, losses, models and tasks that differ between runs."""
    pairs = itertools.combinations([run.inputs for run in runs], 2)
    changes = (x for pair in pairs for x in inputs.changes(*pair, code.EQUIVALENTS))
    return sorted({change.part for change in changes if change.part.endswith(".py")})


def _legend(runs: Sequence[Compared], metric: Metric) -> str:
    """States the metric and whose examples it is measured on, for each run if they differ."""
    has_tasks = any(run.settings.get("task") for run in runs)
    tested = f"is tested on {runs[0].tested_on}."
    is_shared = len({run.tested_on for run in runs}) == 1
    if is_shared:
        text = f"Each agent's model {tested}"
    else:
        examples = "examples" if has_tasks else "images"
        text = f"The runs use different test {examples}. Each agent's model is tested on:"
        text += "".join(f"\n  {run.name}: {run.tested_on}" for run in runs)
    if not has_tasks:
        return f"Accuracy: each agent's model {tested}" if is_shared else text
    direction = "higher" if metric.higher_is_better else "lower"
    return (
        f"Metric: {metric.heading}; {direction} is better. Columns named own use only the test examples "
        f"of an agent's clients.\n{text}"
    )


def _results(methods: Mapping[str, over_seeds.Runs], columns: Sequence[Column]) -> list[list[str]]:
    """Columns of metrics, each led by its title."""
    healthy = [run for runs in methods.values() for run in runs.values() if "diverged" not in run]
    found = []
    for column in columns:
        measured = any(run.get(column.metric) is not None for run in healthy)
        if measured or column not in (*_NOT_ALWAYS, summary.SECONDS):
            found.append([column.title, *map(column.mean, methods.values())])
    return found


def write_csv(runs: Sequence[Compared], path: Path) -> None:
    """A line for each run and epoch: run, status, differing settings as config.NAME, all metrics."""
    settings = differing(runs)
    metrics = dict.fromkeys(name for run in runs for row in run.rows for name in row)
    rows = [["run", "status", *(f"config.{name}" for name in settings), *metrics]]
    for run in runs:
        known = [run.name, run.status, *(_text(run.settings.get(name)) for name in settings)]
        rows += [[*known, *(_text(row.get(name)) for name in metrics)] for row in run.rows]
    with commands.new_text(path) as file:
        csv_rows.write(file, rows)


def draw(runs: Sequence[Compared], path: Path) -> str:
    """Draws the first metric, with one curve per group; returns the unit of the horizontal axis."""
    groups = by_seed(runs)
    shown, rows = averages(groups), list(map(_curves, groups))
    settings = differing(shown)
    known = lambda run: [f"{s} {v}" for s in settings if (v := _text(run.settings.get(s)))]
    names = [": ".join(filter(None, [run.name, ", ".join(known(run))])) for run in shown]
    if max(map(len, names)) > _LEGEND:  # The table has the settings.
        names = [run.name for run in shown]
    curves.draw(dict(zip(names, rows, strict=True)), path, "", deciding_metric(runs))
    is_timed = all("modelled_seconds" in row for run in runs for row in run.rows)
    return "modelled seconds" if is_timed else "epochs"


def _text(value: object) -> str:
    """A value as a table has it; "" for none."""
    if isinstance(value, (list, tuple)):
        return " ".join(map(str, value))
    return "" if value is None else str(value)


def _keep_other_comparison(runs: Sequence[Compared], table: Path, files: Sequence[Path]) -> None:
    """Renames the files of an earlier comparison of other runs, so that they are not overwritten."""
    if not table.exists():
        return
    with table.open(encoding="utf-8", errors="replace", newline="") as file:
        earlier = {row["run"] for row in csv.DictReader(file)}
    if earlier <= {run.name for run in runs}:
        return
    for number in itertools.count(1):
        renamed = {file: file.with_stem(f"{file.stem}-{number}") for file in files}
        if not any(target.exists() for target in renamed.values()):
            break
    for source, target in renamed.items():
        if source.exists():
            source.rename(target)
    print(f"note: The previous comparison was renamed to {renamed[table]}.", file=sys.stderr)


def main(argv: Sequence[str] | None = None) -> int:
    """Compares what the command line names; returns the exit code."""

    def body() -> None:
        values = FlagValues()
        flags.DEFINE_string("output", "comparison.csv", "CSV file to write", flag_values=values)
        given = commands.parse(values, argv, others=True)
        if values.help:
            print(commands.page(__doc__, values))
            return
        if not given:
            raise ValueError(
                "no runs were passed; list their directories, for example runs/a runs/b"
            )
        output = commands.output(values.output)
        means, figure = output.with_stem(f"{output.stem}-mean"), output.with_suffix(".png")
        if figure == output:
            raise ValueError(
                f"--output={output} would be overwritten by the figure. Pass a name that ends in "
                ".csv."
            )
        runs = read(given)
        name = deciding_metric(runs).name
        for file, table_there in ((output, output), (means, means), (figure, output)):
            ours = table_there.exists() and table_there.read_bytes().startswith(b"run,status,")
            if file.exists() and not ours:
                raise ValueError(
                    f"{file} exists and is not from a comparison; choose another --output=FILE.csv"
                )
        if not values["output"].present:
            _keep_other_comparison(runs, output, (output, means, figure))
        write_csv(runs, output)
        print(table(runs))
        if any(row.get(f"local_{name}_mean") is not None for run in runs for row in run.rows):
            with plots.attempt(figure):
                print(f"{name} against {draw(runs, figure)}: {figure}")
        else:
            figure.unlink(missing_ok=True)  # Of an earlier comparison.
            print("note: No run has been evaluated yet, so there is no figure.", file=sys.stderr)
        print(f"all metrics: {output}")
        groups = by_seed(runs)
        if len(groups) < len(runs):
            write_csv(averages(groups), means)
            print(f"averages over seeds: {means}")
        else:
            means.unlink(missing_ok=True)  # Of an earlier comparison.

    return commands.guard(body)


if __name__ == "__main__":
    sys.exit(main())
