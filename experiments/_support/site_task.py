"""The part of experiments.site that trains a task: its flags, and the table of its scores."""

import math
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Any

from ccl_jax.devices import hosts
from ccl_jax.runs import summary, sweep
from ccl_jax.runs.adapters.tasks import table_report
from ccl_jax.runs.config import Config
from ccl_jax.runs.reporting import console
from ccl_jax.runs.reporting.comparison import Comparison
from ccl_jax.runs.reporting.statistics import CANNOT_TELL, Difference
from ccl_jax.runs.storage import site_task_file
from ccl_jax.runs.storage.directory import RunDirectory
from ccl_jax.sites import tasks as site_tasks
from ccl_jax.sites.driver.connection import Connection
from ccl_jax.sites.driver.rehearsal import Findings
from ccl_jax.training.progress import Row


def simulate(
    config: Config,
    given: Collection[str],
    names: Sequence[str] | None,
    connecting: Mapping[str, Any],
) -> None:
    """Trains the clients of a task as sites; `names` are those of a site file."""
    if "site_batch_size" in connecting:
        raise ValueError("The simulation of a task does not support --site_batch_size. Remove it.")
    chosen, dataset = site_tasks.simulated(config, given, connecting.get("min_sites"))
    if names is not None and list(dataset.client_names) != list(names):
        raise ValueError(
            f"The site file lists {', '.join(names)}, but the task has the clients "
            f"{', '.join(dataset.client_names)}. Name the sites in both places identically."
        )
    sweep.main(chosen, frozenset(given), dataset)


def check(config: Config, given: Collection[str], connection: Connection) -> Findings:
    """Tests a real site without training."""
    return site_tasks.check(config, given, connection)


def train(
    config: Config, given: Collection[str], connection: Connection, arguments: Mapping[str, Any]
) -> None:
    """Trains at a real site, with further `arguments` of `train_at_site`."""
    scores = site_tasks.train(config, given, connection, arguments)
    directory = Path(config.workdir or "")
    stored = site_task_file.read(RunDirectory(directory)).settings
    config = config.replace(**{name: stored.get(name) for name in ("regression", "time_column")})
    if "early_stopping" in arguments:
        config = config.replace(validation=0.0)
        hosts.tell(f"The validation has selected the model after epoch {scores['epoch']}.")
    reported = table_report.describe_scores(RunDirectory(directory))
    has_one_model = "personal_loss" not in scores and math.isclose(
        scores["own_loss"], scores["consensus_loss"], rel_tol=1e-5
    )
    if reported:
        hosts.tell(reported)
    if not (reported and has_one_model):
        hosts.tell(_table(config, arguments["name"], scores, has_consensus=not reported))
    if "comparison" in scores:
        hosts.tell(_comparison_table(config, scores, has_together=not reported))
    hosts.tell(f"run directory: {directory}")
    hosts.tell(console.what_next_with_model(directory, config))


def _table(config: Config, site: str, scores: Row, has_consensus: bool) -> str:
    models = ["own", *["consensus"] * has_consensus, *["personal"] * ("personal_loss" in scores)]
    rows = [
        [
            metric.heading,
            *(
                f"{metric.scale * scores[f'{whose}_{metric.name}']:{summary.number_format(metric)}}"
                for whose in models
            ),
        ]
        for metric in config.metrics()
    ]
    kind = "validation" if config.validation else "test"
    table = summary.text_table(["metric", *(f"{whose} model" for whose in models)], rows)
    return (
        f"{table}\nThe models are evaluated on the {scores['test_examples']:,} {kind} examples of "
        f"{site}. These scores are not sent to the other sites."
    )


def _comparison_table(config: Config, scores: Row, has_together: bool) -> str:
    comparisons = []
    for metric in (x for x in config.metrics() if x.name in scores["comparison"]):
        entry = scores["comparison"][metric.name]
        values = (math.nan if entry[x] is None else entry[x] for x in site_tasks.COMPARED)
        alone, together, mean, low, high = values
        comparisons.append(
            Comparison(alone, together, Difference(entry["size"], mean, low, high), metric)
        )
    header = ["metric", "alone", "together", "difference [95% CI]", "verdict"]
    lines = [[x.metric.heading, *x.cells()] for x in comparisons]
    if not has_together:
        header = ["this site", "alone", "together minus alone [95% CI]", "verdict"]
        lines = [line[:2] + line[3:] for line in lines]
    table = summary.text_table(header, lines)
    first, examples = comparisons[0], f"This site's {scores['test_examples']:,} held-out examples"
    if math.isnan(first.difference.mean):
        reason = f"The {first.metric.name} is undefined here, as it is for a test set of one class."
    elif first.verdict == CANNOT_TELL:
        reason = (
            f"{examples} are too few to tell whether the {first.metric.name} is better together."
        )
    else:
        reason = f"By the {first.metric.name} at this site: {first.verdict}."
    return f"\n{table}\n{reason} The intervals hold for these two models only."
