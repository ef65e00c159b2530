"""The section of a report that lists the settings and the environment of its runs."""

from collections.abc import Sequence
from typing import Any

from experiments.study import _reuse_notes, command, records
from experiments.study.outcome import Outcome
from experiments.study.records import Record
from experiments.study.table_formats import escape_markdown as escape

_SETTINGS = (
    *("dataset", "model", "epochs", "eval_every", "batch_size", "lr", "schedule", "agents"),
    *("topology", "alpha", "seed"),
)
_TASK_SETTINGS = (
    *("task", "epochs", "eval_every", "batch_size", "lr", "schedule", "agents", "topology"),
    *("partition", "seed"),
)
_VERSIONS = (
    "ccl_jax",
    "python",
    "jax",
    "flax",
    "optax",
    "numpy",
    "device",
    "cpu",
    "git_commit",
    "date",
)


def how_made(outcome: Outcome, tuning_runs: Sequence[Record]) -> list[str]:
    """Lists the settings, versions, hardware, dates and run time, with every value that a run has."""
    made = [run["made_with"] for run in (*outcome.records, *tuning_runs)]
    names = _SETTINGS if outcome.study.defaults.task is None else _TASK_SETTINGS
    facts = {name: [records.value(run, name) for run in outcome.records] for name in names}
    facts |= _other_settings(outcome, omitted={*_SETTINGS, *names})
    facts |= {name: [each[name] for each in made if name in each] for name in _VERSIONS}
    facts |= {"run time": [total_time(outcome.records)], "tuning time": [total_time(tuning_runs)]}
    runs = [*outcome.records, *tuning_runs]
    facts |= {f"checksum of {name}": sums for name, sums in _reuse_notes.checksums_of(runs).items()}
    if unverified := _reuse_notes.count_unverified(runs):
        facts["runs without checksums of their data"] = [unverified]
    text = lambda values: ", ".join(dict.fromkeys(map(str, values)))
    return [f"{escape(name)}: {escape(text(own))}" for name, own in facts.items() if text(own)]


def _other_settings(outcome: Outcome, omitted: set[str]) -> dict[str, list[str]]:
    """Returns the settings that differ from their defaults: the shared ones, and each method's own."""
    by_method: dict[str, list[dict[str, Any]]] = {}
    for cell, method in outcome.pairs:
        for run in outcome.runs(cell, method).values():
            by_method.setdefault(method, []).append(run["settings"])
    names = dict.fromkeys(name for run in outcome.records for name in run["settings"])
    shared: dict[str, list[str]] = {}
    own: dict[str, list[str]] = {f"settings of {method}": [] for method in by_method}
    for name in (name for name in names if name not in omitted):
        values = {
            method: sorted({_setting_text(settings.get(name, "default")) for settings in runs})
            for method, runs in by_method.items()
        }
        first, *others = values.values()
        if all(other == first for other in others):
            shared[name] = first
            continue
        for method, texts in values.items():
            if texts != ["default"]:
                own[f"settings of {method}"].append(f"{name}={' or '.join(texts)}")
    return shared | own


def _setting_text(value: Any) -> str:
    text = ",".join(map(str, value)) if isinstance(value, list | tuple) else str(value)
    return f"[{text}]" if "," in text else text


def total_time(found: Sequence[Record]) -> str:
    """Returns the number of runs and their total time. A run that several cells share counts once."""
    unique = {record["id"]: record for record in found}.values()
    seconds = sum(map(records.measured_seconds, unique))
    many = "s" if len(unique) > 1 else ""
    return f"{len(unique)} run{many} in {command.duration(seconds)}" if unique else ""
