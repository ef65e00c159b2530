"""Tables of accuracies, from the records of studies."""

from collections.abc import Sequence

from experiments._tables import sources
from experiments.paper import verdict
from experiments.study import beside_published, catalogue, effects, grid, records, reuse, tuning
from experiments.study.outcome import Outcome, Table, as_table, show_spread

_OWN = "local_accuracy_mean"
_METRICS = {"own models": _OWN, "consensus model": "consensus_accuracy"}


def accuracies(name: str, data: str, epochs: str = "0") -> Table:
    """Returns a study's first metric, by method and grid point."""
    outcome = sources.outcome(name, data, int(epochs))
    return grid.of(outcome, outcome.metric).table()


def differences(name: str, data: str, epochs: str = "0") -> Table:
    """Returns the paired differences between a study's methods and their baselines."""
    outcome = sources.outcome(name, data, int(epochs))
    return outcome.table_of(outcome.comparisons())


def candidates(name: str, data: str) -> Table:
    """Returns the validation accuracies of the settings that a study's tuning tried."""
    study = sources.outcome(name, data).study
    return tuning.table_of_tuning(study, reuse.check(study, sources.RESULTS).known)


def published(name: str, data: str) -> Table:
    """Returns a study's accuracies next to the published ones."""
    return beside_published.first(sources.outcome(name, data))


def first_look() -> Table:
    """Returns the results of `python3 run.py`, which uses seed 0."""
    outcome = sources.outcome("first_look", "digits")
    rows = []
    for cell, method in outcome.pairs:
        summary = outcome.runs(cell, method)[0]["summary"]
        row = {"method": method}
        row |= {heading: f"{summary[metric]:.1%}" for heading, metric in _METRICS.items()}
        rows.append(row | {"rounds": str(summary["communication_rounds"])})
    return as_table(rows)


def ccl_effect() -> Table:
    """Returns CCL's effect in each complete row of paper_reduced, and the mean over these rows."""
    rows, complete = [], []
    for data in catalogue.datasets("paper_reduced"):
        outcome = sources.outcome("paper_reduced", data)
        points = list(verdict.distinct_points([outcome]).values())
        if all(len(runs) == len(outcome.study.seeds) for point in points for runs in point):
            rows.append(_effect_row(_link(outcome), points))
            complete.append(outcome)
    if len(complete) > 1:
        pooled = verdict.with_most_seeds(complete)
        label = f"**all with {len(pooled[0].study.seeds)} seeds**"
        rows.append(_effect_row(label, list(verdict.distinct_points(pooled).values())))
    return as_table(rows)


def _link(outcome: Outcome) -> str:
    folder = records.study_folder(outcome.study, sources.RESULTS)
    return f"[{outcome.study.data}](../experiments/results/{folder.name}/results.md)"


def _effect_row(label: str, points: Sequence[effects.Point]) -> dict[str, str]:
    row = {"experiment": label, "grid points": str(len(points))}
    for heading, metric in reversed(_METRICS.items()):
        effect = effects.mean_effect(points, metric)
        row |= {"seeds": str(effect.difference.n), heading: effect.difference.text()}
    return row | {"diverged runs": str(sum(effect.diverged) or "")}


def situations() -> Table:
    """Returns the accuracy of exact averages with SOAP and of one rival in each situation."""
    outcome = sources.outcome("equal_budget", "cifar10-soap")
    rows = []
    for cell, rival in outcome.pairs:
        if soap := outcome.study.reference_of(rival):
            rows.append(
                {
                    "situation": cell[0],
                    soap: show_spread(outcome.spread(cell, soap, _OWN), _OWN),
                    "baseline": rival,
                    "baseline accuracy": show_spread(outcome.spread(cell, rival, _OWN), _OWN),
                    "baseline seeds": str(len(outcome.runs(cell, rival))),
                }
            )
    return as_table(rows)


def best_result() -> Table:
    """Returns the accuracy of every seed on the CCL paper's CIFAR-10 problem, and the costs."""
    rows = []
    for method, runs in sources.full_size_runs().items():
        row = {"method": method}
        for heading, metric in _METRICS.items():
            row[heading] = ", ".join(f"{100 * run['summary'][metric]:.2f}" for run in runs)
        row["epochs"] = str(runs[0]["rows"]["epoch"][-1])
        row["rounds"] = f"{records.communication_rounds(runs[0])[-1]:,}"
        row["GB sent per agent"] = f"{runs[0]['summary']['bytes_sent_per_agent'] / 1e9:.1f}"
        rows.append(row)
    return as_table(rows)
