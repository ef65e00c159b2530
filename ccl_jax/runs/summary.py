"""The tables that a terminal shows of several runs."""

import itertools
import math
import textwrap
from collections.abc import Collection, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from ccl_jax import tasks
from ccl_jax.runs.config import OWN, Config
from ccl_jax.runs.reporting import over_seeds, statistics
from ccl_jax.training.metrics import ACCURACY, Metric, of_summary

# Methods of which each is compared with each; of more of them, each with the first.
_MOST_PAIRED = 4


def describe_test_images(config: Config) -> str:
    """Which images a run is evaluated on, for example "test images of cifar10"."""
    kind = "held-out validation" if config.validation else "test"
    kind += " images" if config.task is None else " examples"
    if config.domain:
        return f"{kind} of all domains"
    if config.partition == "sites":
        return f"{kind} of all sites in {config.data_name}"
    return f"{kind} of {config.data_name}"


def describe_test_set(config: Config) -> str:
    """Like `describe_test_images`, but also says whether a run uses all of them."""
    subset = f"the same {config.test_samples:,}" if config.test_samples else "all"
    return f"{subset} {describe_test_images(config)}"


def accuracy_legend(config: Config) -> str:
    """States whose images the accuracies in a table of runs are measured on."""
    if config.task is None:
        return f"Accuracy: each agent's model is tested on {describe_test_set(config)}."
    metric = config.metrics()[0]
    direction = "higher" if metric.higher_is_better else "lower"
    return (
        f"Metric: {metric.heading} ({direction} is better) on {describe_test_set(config)}; "
        "own: on each agent's own clients."
    )


class Column(NamedTuple):
    """A column of a table of runs, and how its numbers are shown."""

    title: str
    metric: str
    scale: float = 100.0
    form: str = ".2f"
    unit: str = "%"

    def cell(self, values: Sequence[float | None]) -> str:
        """The mean over seeds, with the deviation of different values."""
        found = statistics.spread([value for value in values if value is not None])
        found = found._replace(std=found.std or math.nan)
        return found.text(self.scale, self.form, self.unit)

    def mean(self, runs: over_seeds.Runs) -> str:
        """Like `cell`, for the values that count among the runs of a method."""
        return self.cell(list(over_seeds.values(runs, self.metric).values()))


ACCURACIES = (
    Column("local mean", "local_accuracy_mean"),
    Column("min", "local_accuracy_min"),
    Column("max", "local_accuracy_max"),
    Column("consensus", "consensus_accuracy"),
)
BALANCED = Column("local balanced", "local_balanced_accuracy_mean")
DISAGREEMENT = Column("disagreement", "consensus_distance", 1, ".4f", "")
MEGABYTES = Column("MB sent", "bytes_sent_per_agent", 1e-6, ".2f", "")
ROUNDS = Column("rounds", "communication_rounds", 1, ".0f", "")
SECONDS = Column("modelled s", "modelled_seconds", 1, ".5g", "")


def _cost_columns(summaries: Sequence[Mapping[str, Any]]) -> list[Column]:
    is_timed = any(SECONDS.metric in each for each in summaries)
    return [MEGABYTES, ROUNDS, SECONDS] if is_timed else [MEGABYTES, ROUNDS]


def number_format(metric: Metric) -> str:
    """Returns the format of a metric's values in tables, after they are multiplied by its scale."""
    return ".2f" if metric.unit == "%" else "#.4g"


def has_one_model(summary: Mapping[str, Any], metric: Metric) -> bool:
    """Whether all agents of a run on a table have the scores of the consensus model."""
    keys = f"local_{metric.name}_min", f"local_{metric.name}_max", f"consensus_{metric.name}"
    return summary.get("task") == tasks.TABULAR and len({summary.get(key) for key in keys}) == 1


def metric_columns(summaries: Sequence[Mapping[str, Any]], metric: Metric | None) -> list[Column]:
    """Returns the columns of a metric; by default, of the one that decides in these runs."""
    metric = metric or (of_summary(summaries[0])[0] if summaries else ACCURACY)
    keys = {x.title: x.metric.replace("accuracy", metric.name) for x in ACCURACIES}
    if any(f"own_{metric.name}_mean" in each and "diverged" not in each for each in summaries):
        keys |= {f"own {x}": f"own_{metric.name}_{x}" for x in ("mean", "worst", "pooled")}
    if summaries and all(has_one_model(each, metric) for each in summaries):
        keys = {"all rows": keys["consensus"]} | {
            f"site {x}": keys[f"own {x}"] for x in ("mean", "worst") if f"own {x}" in keys
        }
    shown = (metric.scale, number_format(metric), "%" if metric.unit == "%" else "")
    columns = [Column(title, key, *shown) for title, key in keys.items()]
    # In a user's own images, classes are often rare.
    own_data = all(each.get("dataset") in OWN and BALANCED.metric in each for each in summaries)
    return [*columns, BALANCED] if own_data else columns


def results_table(
    summaries: list[dict[str, Any]], metric: Metric | None = None, omitted: Collection[str] = ()
) -> str:
    """A table of summaries for a terminal; accuracies in percent, traffic in megabytes an agent."""
    columns = (*metric_columns(summaries, metric), DISAGREEMENT, *_cost_columns(summaries))
    columns = tuple(column for column in columns if column.title not in omitted)
    rows = [[s["label"], *(c.cell([s.get(c.metric)]) for c in columns)] for s in summaries]
    return text_table(["method", *(column.title for column in columns)], rows)


def seeds_table(methods: Sequence[Sequence[Mapping[str, Any]]]) -> str:
    """A table of means and standard deviations over seeds, of which each method has its summaries."""
    summaries = [each for own in methods for each in own]
    columns = (*metric_columns(summaries, None), *_cost_columns(summaries))
    rows = []
    for runs in methods:
        diverged = sum("diverged" in run for run in runs)
        seeds = f"{len(runs)}, {diverged} diverged" if diverged else str(len(runs))
        cells = [column.mean(dict(enumerate(runs))) for column in columns]
        rows.append([runs[0]["label"], seeds, *cells])
    return text_table(["mean ± standard deviation", "seeds", *(c.title for c in columns)], rows)


def differences_table(methods: Mapping[str, over_seeds.Runs], metric: Metric) -> str:
    """A table of differences between methods, with its legend; "" if none has an interval."""
    pairs = list(itertools.combinations(methods, 2))
    if len(methods) > _MOST_PAIRED:
        pairs = pairs[: len(methods) - 1]  # Those of the first.

    def difference(method: str, reference: str) -> statistics.Difference:
        runs, others = methods[method], methods[reference]
        if len(runs) == len(others) == 1:  # Two models can be compared whatever their seeds.
            others = dict(zip(runs, others.values(), strict=True))
        return over_seeds.difference(runs, others, metric)

    found = {f"{method} against {other}": difference(method, other) for other, method in pairs}
    if all(each.n < 2 and math.isnan(each.low) for each in found.values()):
        return ""
    form, has_points = number_format(metric), metric.unit == "%"
    rows = [
        [name, each.text(metric.scale, form), each.verdict_on(metric), str(each.n)]
        for name, each in found.items()
    ]
    unit = "points" if has_points else metric.heading
    header = ["difference in local mean", f"{unit} [95% interval]", "verdict", "seeds"]
    needed = [each.seeds_needed_text() for each in found.values()]
    legend = statistics.explain(found.values())
    if has_points and any(each.seeds_needed for each in found.values()):
        header.append("needed")
        rows = [[*row, seeds] for row, seeds in zip(rows, needed, strict=True)]
        legend = f"needed: {statistics.SEEDS_NEEDED}. {legend}"
    return f"{text_table(header, rows)}\n{textwrap.fill(legend, width=100)}".rstrip()


def text_table(header: Sequence[str], rows: Sequence[Sequence[str]], texts: int = 1) -> str:
    """A table for a terminal: so many columns of `texts` to the left, the others to the right."""
    widths = np.max([[len(cell) for cell in row] for row in (header, *rows)], axis=0)

    def line(cells: Sequence[str]) -> str:
        pairs = enumerate(zip(cells, widths, strict=True))
        aligned = (cell.ljust(w) if k < texts else cell.rjust(w) for k, (cell, w) in pairs)
        return "  ".join(aligned).rstrip()

    return "\n".join([line(header), "  ".join("-" * w for w in widths), *map(line, rows)])
