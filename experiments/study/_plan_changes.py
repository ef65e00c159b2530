"""Notices that a plan differs from the one that last ran, which plan.json describes."""

import dataclasses
from typing import Any

from ccl_jax.runs.storage import formats
from ccl_jax.runs.storage.directory import plain
from experiments.study import _paths, run_identity
from experiments.study.plan import Study
from experiments.study.reuse import Selector


def describe(study: Study) -> dict[str, Any]:
    """Returns the parts of a plan that determine its results, without the methods of `--add`."""
    study = study.whole
    methods = [method for method in study.methods if method not in study.added]
    settings = {
        ", ".join([method, *cell]): run_identity.settings_of(study.config(method, cell))
        for method, cell in study.planned_pairs()
        if method in methods
    }
    tuning = {}
    if study.tune is not None:
        tuned = [method for method in methods if study.tuned(method)]
        rules = dataclasses.replace(study.tune, proposed={}, added={}, methods=tuple(tuned))
        tuning = _paths.as_written({name: value for name, value in vars(rules).items() if value})
    return plain(
        {
            "seeds": sorted({*study.own_seeds, *study.seeds}),
            "metrics": study.metrics,
            "methods": {method: study.reference_of(method) for method in methods},
            "tuning": tuning,
            "settings": settings,
        }
    )


def on_edits(stored: Selector) -> list[str]:
    """Returns a sentence about the fields of the plan that were edited since it last ran."""
    now = describe(stored.study)
    # A report may select other seeds with a flag.
    if not (edits := [x for x in stored.resolved if x != "seeds" and stored.resolved[x] != now[x]]):
        return []
    return [
        f"These plan fields changed since the last run: {', '.join(edits)}. The report shows "
        "only runs that match the current plan."
    ]


def on_defaults(stored: Selector) -> list[str]:
    """Explains why runs of an earlier release no longer match a plan that has not been edited."""
    if not formats.had_uniform_weights(stored.format):
        return []
    before = stored.resolved.get("settings", {})
    for name, settings in describe(stored.study)["settings"].items():
        earlier = before.get(name, settings)
        changed = {key for key in settings | earlier if settings.get(key) != earlier.get(key)}
        if changed and changed <= {"weights", "gossip_rate"} - earlier.keys():
            return [
                f"The stored runs of {name} have the mixing weights and gossip rate that were the "
                "defaults of an earlier release, so they are not used. To use them, set "
                'weights = "uniform" in the plan, and gossip_rate = 1 for compressed gossip.'
            ]
    return []
