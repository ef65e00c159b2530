"""Applies the rule for diverged runs (`ccl_jax.runs.reporting.chance`) to the records of a study."""

from collections.abc import Iterable, Mapping, Sequence

from ccl_jax.runs.config import Config
from ccl_jax.runs.reporting import chance
from experiments.study import records
from experiments.study.records import Record

Runs = Mapping[int, Record]
"""The records of one method at one grid point, by seed."""

_LABEL_SETTINGS = ("dataset", "data_dir", "domain", "labels", "label_column", "skip")


def has_diverged(record: Record) -> bool:
    """Returns whether a run diverged."""
    return record["status"] == "diverged"


def count_diverged(runs: Iterable[Record]) -> int:
    """Returns the number of distinct runs that diverged."""
    return len({record["id"] for record in runs if has_diverged(record)})


def classes(record: Record) -> int | None:
    """Returns the number of classes of a run, or None if it is unknown."""
    if "classes" in record:
        return record["classes"]
    dataset = records.value(record, "dataset") if "settings" in record else ""
    return chance.infer_classes(dataset, record.get("samples_by_agent_and_class"))


def with_classes(record: Record, others: Sequence[Record]) -> Record:
    """Completes an old record of a diverged run from other runs on the same data."""
    if has_diverged(record) and classes(record) is None:
        for other in others:
            same_data = all(
                records.value(other, name) == records.value(record, name)
                for name in _LABEL_SETTINGS
            )
            if same_data and classes(other):
                return record | {"classes": classes(other)}
    return record


def includes_diverged(name: str) -> bool:
    """Returns whether diverged runs have a value of a metric or setting."""
    return name in chance.ACCURACIES or name in Config.__dataclass_fields__


def values(runs: Runs, name: str) -> dict[int, float]:
    """Returns a metric or a setting by seed."""
    measured, diverged = {}, {}
    for seed, record in runs.items():
        if has_diverged(record) and name not in Config.__dataclass_fields__:
            diverged[seed] = classes(record)
        else:
            measured[seed] = records.value(record, name)
    return chance.values(name, measured, diverged)


def score(record: Record, metric: str) -> float:
    """Returns the metric by which tuning ranks a run, or 0 if the run has no such value."""
    summary = chance.summary(classes(record)) if has_diverged(record) else record["summary"]
    return summary.get(metric, 0.0)


def treatment(metric: str) -> str:
    """Describes how a summary of a metric treats diverged runs."""
    return "counted as chance accuracy" if includes_diverged(metric) else "omitted"
