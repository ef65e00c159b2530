"""Compares the results and reports of the sites with what really happened."""

import itertools
from pathlib import Path

import networkx as nx
import numpy as np

from ccl_jax.runs.checkpoints import Checkpoints
from ccl_jax.runs.directory import RunDirectory
from experiments import site
from tests.sites.schedules import schedule as schedules
from tests.sites.schedules.plan import STEPS
from tests.sites.schedules.schedule import Schedule, Truth

_simulations: dict[tuple, dict[str, np.ndarray]] = {}


def check(schedule: Schedule) -> None:
    """Raises AssertionError if a site has a wrong model, or reports more than happened."""
    names = schedule.plan.names
    for number, name in enumerate(names):
        summary = RunDirectory(schedule.directory(name)).summary()
        saved = Checkpoints(schedule.directory(name) / "checkpoints")
        truth = schedule.truths[summary["run_id"]]
        assert truth.data_versions[name] <= {schedule.versions[name]}, (
            "Different data were combined."
        )
        assert all(len(versions) <= 1 for versions in truth.data_versions.values())
        _check_report(schedule, summary, truth)
        consensus = saved.consensus(saved.choose(STEPS))
        if not summary["sites_with_other_consensus"]:
            _check_consensus(names, summary, consensus, truth)
        if schedule.plan.method == "waits" or not truth.has_gaps:
            assert summary["complete"] or summary["unrecorded_links"], summary
            _check_against_simulation(schedule, number, summary, saved, truth)


def _label(names: str, number: int) -> str:
    return f"site {number} ({names[number]})"


def _check_report(schedule: Schedule, summary: dict, truth: Truth) -> None:
    """Every step in which a link carried nothing must be disclosed."""
    names = schedule.plan.names
    make_graph = nx.cycle_graph if schedule.plan.topology == "ring" else nx.path_graph
    for one, other in map(sorted, make_graph(len(names)).edges):
        ends = [_label(names, one), _label(names, other)]
        ranges = [x for end in ends for x in summary["absent_sites"].get(end, [])]
        for key in ("broken_links", "unrecorded_links"):
            ranges += summary[key].get(" - ".join(ends), [])
        for step in range(STEPS):
            if not {(one, other, step), (other, one, step)} <= truth.heard:
                is_listed = any(first <= step + 1 <= last for first, last in ranges)
                assert is_listed or set(ends) & set(summary["sites_without_result"]), (ends, step)
                assert not summary["complete"]


def _check_consensus(names: str, summary: dict, consensus: list, truth: Truth) -> None:
    """The consensus model is a mean that includes the final model of every site with a result."""
    candidates = []
    for number, name in enumerate(names):
        may_be_omitted = _label(names, number) in summary["sites_without_result"]
        candidates.append([*map(_flat, truth.final_models[name]), *[None] * may_be_omitted])
    chosen = ([x for x in models if x is not None] for models in itertools.product(*candidates))
    # The order of a float32 sum of up to four values below 10 changes it by less than this.
    assert any(np.allclose(np.mean(x, 0), _flat(consensus), rtol=0, atol=2e-6) for x in chosen if x)


def _flat(leaves: list) -> np.ndarray:
    return np.concatenate([np.ravel(x) for x in leaves])


def _check_against_simulation(
    schedule: Schedule, number: int, summary: dict, saved: Checkpoints, truth: Truth
) -> None:
    versions = [min(truth.data_versions[name]) for name in schedule.plan.names]
    simulated = _simulate(schedule, versions)
    params = [name for name in simulated if name.startswith(".params")]
    mean = _flat([simulated[name].mean(axis=0) for name in params])
    np.testing.assert_allclose(_flat(saved.consensus(STEPS)), mean, rtol=0, atol=2e-6)
    own = _flat([saved.arrays(STEPS)[name] for name in params])
    if summary["result_from"]:
        np.testing.assert_array_equal(own, _flat(saved.consensus(STEPS)))
    else:
        np.testing.assert_array_equal(own, _flat([simulated[name][number] for name in params]))


def _simulate(schedule: Schedule, versions: list[int]) -> dict[str, np.ndarray]:
    plan = schedule.plan
    key = (plan.names, plan.topology, plan.method, plan.final_merge, *versions)
    if key not in _simulations:
        data: Path = schedule.folder / "all data"
        data.mkdir(exist_ok=True)
        for name, version in zip(plan.names, versions, strict=True):
            schedules.write_data(data / f"{name}.npz", name, version)
        workdir = schedule.folder / f"simulation {len(_simulations)}"
        site._run(schedules.settings_of(plan) | {"workdir": str(workdir)}, {}, str(data))
        _simulations[key] = Checkpoints(workdir / "checkpoints").arrays(STEPS)
    return _simulations[key]
