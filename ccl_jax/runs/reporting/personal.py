"""Describes the personal models of runs for a terminal."""

import collections
from collections.abc import Mapping, Sequence
from typing import Any

from ccl_jax.runs.summary import Column, number_format, text_table
from ccl_jax.training.metrics import of_summary

Summary = Mapping[str, Any]

ENTRY = "personalization"

_UNCHANGED = (
    "A model is unchanged if neither method reliably lowers the held-out loss, or if its agent has "
    "fewer than ten examples or groups."
)
"""The entry of a summary with the strengths that each agent has chosen."""

# The keys of the agents' own data before and after, for tasks, for sites and for other runs on images.
_OWN_DATA = (
    (
        "own_{}_pooled",
        "personal_{}_pooled",
        "Own data: each client's test examples with the model of its agent, pooled over all clients.",
    ),
    (
        "local_{}_mean",
        "personal_{}_mean",
        "Own data: the test images of the agent's site, as a mean over the agents.",
    ),
    (
        "local_{}_own_distribution",
        "personal_{}_own_distribution",
        "Own data: the test images, weighted by the agent's class frequencies, as a mean over the "
        "agents.",
    ),
)
_NO_OWN_DATA = (
    "No agent has test examples of its own. That requires a partition by client, and test examples of "
    "the same clients."
)


def describe(summaries: Sequence[Summary]) -> str:
    """Returns a table of the runs with personal models, with means over seeds; "" if there are none."""
    if not (runs := [summary for summary in summaries if ENTRY in summary]):
        return ""
    metric = of_summary(runs[0])[0]
    keys, legend = {}, [_NO_OWN_DATA]
    for *pair, meaning in _OWN_DATA:
        before, after = (key.format(metric.name) for key in pair)
        if before in runs[0] and after in runs[0]:
            keys = {"own data, before": before, "own data, personal": after}
            legend = [meaning]
            break
    if (others := f"personal_{metric.name}_others") in runs[0]:
        keys |= {"other data, before": f"own_{metric.name}_others", "other data, personal": others}
        legend.append(_describe_other_data(runs[0]))
    shown = (metric.scale, number_format(metric), "%" if metric.unit == "%" else "")
    columns = [Column(title, key, *shown) for title, key in keys.items()]
    rows = []
    for label in dict.fromkeys(run["label"] for run in runs):
        seeds = [run for run in runs if run["label"] == label]
        rows.append([label, *(x.cell([run[x.metric] for run in seeds]) for x in columns)])
    table = text_table([f"personal models, {metric.name}", *keys], rows)
    return "\n".join([table, *legend, describe_choices([run[ENTRY] for run in runs])])


def _describe_other_data(summary: Summary) -> str:
    if "task" in summary:
        data = "all test examples except those of the agent's clients"
    elif "personal_accuracy_mean" in summary:
        data = "the test images of the other sites"
    else:
        data = "the test images, weighted by the other agents' class frequencies"
    if "local_agents" not in summary:
        return f"Other data: {data}, as a mean over the agents."
    return (
        f"Other data: {data}, as a mean over a random sample of {len(summary['local_agents']):,} of the "
        f"{summary['agents']:,} agents. To test all, pass --eval_all_agents."
    )


def describe_choices(entries: Sequence[Mapping[str, Any]]) -> str:
    """Returns a sentence on the changes that were chosen, given the `ENTRY` of some runs."""
    chosen = [pair for x in entries for pair in zip(x["shift"], x["fine_tuning"], strict=True)]
    counts = collections.Counter((shift > 0, fine_tuning > 0) for shift, fine_tuning in chosen)
    sentence = (
        f"Of {len(chosen):,} models, class shift only: {counts[True, False]:,}; fine-tuning only: "
        f"{counts[False, True]:,}; both: {counts[True, True]:,}; unchanged: {counts[False, False]:,}."
    )
    return f"{sentence}\n{_UNCHANGED}" if counts[False, False] else sentence
