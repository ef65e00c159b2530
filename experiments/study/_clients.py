"""The results of a task's clients, each on its own test examples."""

from collections.abc import Mapping
from typing import Any

from ccl_jax import tasks
from ccl_jax.runs.config import BY_CLIENT, Config
from ccl_jax.runs.reporting import statistics
from ccl_jax.training import jackknife
from experiments.study import inputs, scores
from experiments.study._quantities import Quantity
from experiments.study.outcome import Outcome, Table, as_table, lost
from experiments.study.plan import Study

# Each client is a column of the table.
_MOST_CLIENTS = 12


def check(study: Study) -> None:
    """Raises ValueError if the deciding metric needs clients that the test examples do not have."""
    quantity = study.quantity(study.metrics[0])
    if quantity.metric is None or not quantity.needs_clients:
        return
    alternative = f"or put consensus_{quantity.metric.name} first in metrics."
    has_own_tests = False
    for pair in study.planned_pairs():
        config = study.config(*pair)
        dataset = inputs.dataset(config)
        assert isinstance(dataset, tasks.TaskDataset)
        if dataset.test.clients is None:
            raise ValueError(
                f"The study decides by {quantity.key}, but the test examples of the task "
                f"{dataset.name} have no clients. Return train_clients and test_clients in its "
                f"TaskData, {alternative}"
            )
        has_own_tests = has_own_tests or _has_own_tests(config, dataset)
    if quantity.key.startswith(("own_", "personal_")) and not has_own_tests:
        raise ValueError(
            f"The study decides by {quantity.key}, but no agent holds a client that also has test "
            f"examples. Divide the data by client and test on the same clients, {alternative}"
        )


def _has_own_tests(config: Config, dataset: tasks.TaskDataset) -> bool:
    """Whether some test examples belong to the client of an agent."""
    if config.partition not in BY_CLIENT:
        return False
    selected = dataset.select(config.split_rules())
    return bool(selected.train.by_client().keys() & selected.test.by_client().keys())


def table(outcome: Outcome) -> Table:
    """Returns a row per method and a column per client. It is empty if there are many clients."""
    quality = outcome.study.quality
    names = sorted({name for record in outcome.records for name in record.get("clients", ())})
    rows = []
    for pair in outcome.pairs if 0 < len(names) <= _MOST_CLIENTS else ():
        runs = outcome.runs(*pair).values()
        finished = [run.get("clients", {}) for run in runs if not scores.has_diverged(run)]
        row = outcome.study.place(*pair) | {"runs": f"{len(runs)}{lost(runs)}"}
        for name in names:
            values = [_value(clients.get(name, {}), quality) for clients in finished]
            spread = statistics.spread([value for value in values if value is not None])
            row[f"client {name}"] = quality.show_spread(spread)
        rows.append(row)
    return as_table(rows)


def _value(client: Mapping[str, Any], quality: Quantity) -> float | None:
    """A client without an agent has no personal model, and keeps the value of the consensus model."""
    assert quality.metric is not None
    if quality.is_personal and client.get("evaluated_with") != "consensus":
        return client.get(f"personal_{quality.metric.name}")
    return client.get(quality.metric.name)


def caption(outcome: Outcome) -> str:
    """Returns the caption of `table`."""
    quality = outcome.study.quality
    sizes: dict[str, set[int]] = {}
    for record in outcome.records:
        for name, client in record.get("clients", {}).items():
            sizes.setdefault(name, set()).add(client["test_examples"])
    listed = "; ".join(
        f"{name}: {' or '.join(f'{size:,}' for size in sorted(sizes[name]))}"
        for name in sorted(sizes)
    )
    shared = {
        name
        for record in outcome.records
        for name, client in record.get("clients", {}).items()
        if client.get("evaluated_with") == "consensus"
    }
    model = "the model of its agent"
    if quality.is_personal:
        model = "the personal model of its agent"
    elif any(record["settings"].get("personalize") for record in outcome.records):
        model += " before personalization"
    text = (
        f"The {quality.with_unit(quality.name)} on each client's test examples, with {model}: "
        "mean ± standard deviation over the seeds that did not diverge. A dash marks an "
        f"undefined value, or a client with fewer than {jackknife.SMALLEST_PART} test examples. "
        f"The numbers of test examples are {listed}."
    )
    if shared:
        names = ", ".join(sorted(shared))
        text += f" The consensus model is used for clients without an agent: {names}."
    return text
