"""The table of the study of personal models."""

from ccl_jax.runs.reporting import statistics
from ccl_jax.training import jackknife
from experiments._tables import sources
from experiments.study import sample_sizes
from experiments.study.outcome import Table, as_table
from experiments.study.scores import Runs

_ALONE = "alone"


def table(data: str) -> Table:
    """Returns the accuracies before and after personalization, on own data and on other data."""
    outcome = sources.outcome("personal", data)
    before, after, others_before, others_after = outcome.study.metrics[:4]
    columns = {
        "own data": before,
        "own data, personal": after,
        "other data": others_before,
        "other data, personal": others_after,
    }
    rows = []
    for cell, method in outcome.pairs:
        row = {"setting": ", ".join(cell), "training": method}
        for title, name in columns.items():
            row[title] = outcome.spread(cell, method, name).text(form=".1f")
        personal, alone = outcome.values(cell, method, after), outcome.values(cell, _ALONE, before)
        runs = outcome.runs(cell, method)
        examples = sample_sizes.effective(list(runs.values()), outcome.study.quantity(after))
        parts = _on_test_parts(runs, after), _on_test_parts(outcome.runs(cell, _ALONE), before)
        difference = statistics.paired_on_test_set(personal, alone, examples, parts)
        rows.append(row | {"personal minus alone": difference.text()})
    return as_table(rows)


def _on_test_parts(runs: Runs, metric: str) -> statistics.Parts:
    """Returns a metric on the parts of the test set, for the seeds that have recorded it."""
    recorded = {seed: run.get(jackknife.KEY, {}) for seed, run in runs.items()}
    return {seed: parts[metric] for seed, parts in recorded.items() if metric in parts}
