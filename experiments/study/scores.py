"""Applies the rule for diverged runs (`ccl_jax.runs.reporting.chance`) to the records of a study.

An accuracy on images counts as chance. Other metrics can end far worse than chance, or have no chance
level. A diverged run therefore counts as the worse of that level and the worst finished run at its grid
point, so that diverging never improves the rank of a method.
"""

import math
from collections.abc import Iterable, Mapping, Sequence

from ccl_jax.runs.config import Config
from ccl_jax.runs.reporting import chance, over_seeds, statistics
from ccl_jax.training import jackknife
from experiments.study import plan, records
from experiments.study._quantities import BY_SPEED, Quantity
from experiments.study.plan import Job, Study
from experiments.study.records import Record

Runs = Mapping[int, Record]
"""The records of one method at one grid point, by seed."""

_RULE = (
    "A diverged run counts as the chance level or as the worst finished run at its grid point, "
    "whichever is worse. Costs and other values without a direction omit it."
)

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


def rule(quantities: Iterable[Quantity]) -> str:
    """Returns the sentences that explain how diverged runs count in a table of these quantities."""
    return _RULE if any(x.follows_metric or x.is_of_task for x in quantities) else chance.RULE


def chance_level(record: Record, quantity: Quantity) -> float | None:
    """Returns the value of a model that has learned nothing, or None if it is unknown."""
    level = chance.summary(_levels(record)).get(quantity.key)
    if level is not None or quantity.metric is None or quantity.is_of_task:
        return level
    if quantity.metric.name == "loss" and (count := classes(record)):
        return math.log(count)
    return quantity.metric.chance


def with_levels(study: Study, found: Sequence[tuple[Job, Record]]) -> list[tuple[Job, Record]]:
    """Stores in each diverged record the values with which it counts among these runs."""
    stored = [record for _, record in found]
    if not count_diverged(stored):
        return list(found)
    quantities = [
        x for x in map(study.quantity, plan.comparable(study.defaults)) if x.follows_metric
    ]

    def completed(job: Job, record: Record) -> Record:
        record = with_classes(record, stored)
        levels = chance.summary(_levels(record))
        if job.config.task is None and plan.has_slow_agents(job.config):
            levels |= dict.fromkeys(BY_SPEED, chance.accuracy(classes(record)))
        levels |= {x.key: y for x in quantities if (y := chance_level(record, x)) is not None}
        finished = [x["summary"] for at, x in found if at.cell == job.cell and not has_diverged(x)]
        signs = {x.key: x.sign for x in quantities}
        return record | {"chance": over_seeds.at_most_worst(levels, finished, signs)}

    return [(job, completed(job, x) if has_diverged(x) else x) for job, x in found]


def _levels(record: Record) -> chance.Chance:
    return record["chance"] if "chance" in record else classes(record)


def values(runs: Runs, name: str) -> dict[int, float]:
    """Returns a metric or a setting by seed."""
    return over_seeds.values({seed: _entry(run, name) for seed, run in runs.items()}, name)


def parts(runs: Runs, metric: str) -> statistics.Parts:
    """Returns a metric on the parts of the test set, by seed."""
    return over_seeds.parts({seed: _entry(run, metric) for seed, run in runs.items()}, metric)


def _entry(record: Record, name: str) -> over_seeds.Summary:
    """Returns the entry of a run in the table of one metric or setting."""
    if has_diverged(record) and name not in Config.__dataclass_fields__:
        return {**chance.summary(_levels(record)), "diverged": record.get("reason")}
    return {name: records.value(record, name), jackknife.KEY: record.get(jackknife.KEY, {})}


def merit(record: Record, quantity: Quantity) -> float:
    """Returns the number that tuning maximizes. It is lowest for a run without a final value."""
    if has_diverged(record) and not quantity.is_image_accuracy:
        return -math.inf
    if has_diverged(record):
        return values({0: record}, quantity.key).get(0, 0.0)
    value = record["summary"].get(quantity.key)
    return -math.inf if value is None else quantity.sign * value
