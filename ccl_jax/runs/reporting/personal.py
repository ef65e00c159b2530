"""Describes the personal models of runs for a terminal."""

from collections.abc import Mapping, Sequence
from typing import Any

from ccl_jax.runs.summary import Column, number_format, text_table
from ccl_jax.training.metrics import of_summary

Summary = Mapping[str, Any]

ENTRY = "personalization"
"""The entry of a summary with the strengths that each agent has chosen."""

# The keys of the agents' own data before and after, for tasks, for sites and for other runs on images.
_OWN_DATA = (
    ("own_{}_pooled", "personal_{}_pooled", "the test examples of each agent's clients"),
    ("local_{}_mean", "personal_{}_mean", "each site's test images"),
    (
        "local_{}_own_distribution",
        "personal_{}_own_distribution",
        "the test images, weighted by each agent's class frequencies",
    ),
)


def describe(summaries: Sequence[Summary]) -> str:
    """Returns a table of the runs with personal models, with means over seeds; "" if there are none."""
    if not (runs := [summary for summary in summaries if ENTRY in summary]):
        return ""
    metric = of_summary(runs[0])[0]
    keys, legend = {}, "The test examples have no clients, so none of them are an agent's own."
    for *pair, meaning in _OWN_DATA:
        before, after = (key.format(metric.name) for key in pair)
        if before in runs[0] and after in runs[0]:
            keys = {"own data, before": before, "own data, personal": after}
            legend = f"Own data are {meaning}."
            break
    if (others := f"personal_{metric.name}_others") in runs[0]:
        keys |= {"other data, before": f"own_{metric.name}_others", "other data, personal": others}
    shown = (metric.scale, number_format(metric), "%" if metric.unit == "%" else "")
    columns = [Column(title, key, *shown) for title, key in keys.items()]
    rows = []
    for label in dict.fromkeys(run["label"] for run in runs):
        seeds = [run for run in runs if run["label"] == label]
        rows.append([label, *(x.cell([run[x.metric] for run in seeds]) for x in columns)])
    table = text_table([f"personal models, {metric.name}", *keys], rows)
    return f"{table}\n{legend} {describe_choices([run[ENTRY] for run in runs])}"


def describe_choices(entries: Sequence[Mapping[str, Any]]) -> str:
    """Returns a sentence on the changes that were chosen, given the `ENTRY` of some runs."""
    chosen = [pair for x in entries for pair in zip(x["shift"], x["fine_tuning"], strict=True)]
    shifted, tuned = (sum(strength > 0 for strength in each) for each in zip(*chosen, strict=True))
    unchanged = sum(not any(pair) for pair in chosen)
    return (
        f"Models with a class shift: {shifted:,}; fine-tuned: {tuned:,}; unchanged: {unchanged:,} of "
        f"{len(chosen):,}."
    )
