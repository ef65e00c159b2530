"""Checks the invariants of docs/site_reference.md, given a schedule and the same one without faults."""

import collections
import itertools
import math

import jax
import numpy as np

from tests.sites.schedules import regression, secrecy
from tests.sites.schedules.plan import DAMAGES, EXACT, SAME_STATE, Call
from tests.sites.schedules.schedule import Schedule, Step, summand


def check(schedule: Schedule, reference: Schedule) -> None:
    """Raises AssertionError if a site has a wrong result, has revealed too much, or reports wrongly."""
    plan = schedule.plan
    if plan.is_masked:
        secrecy.check(schedule.masked, schedule.folder)
    if plan.is_private:
        uses = collections.Counter((x.site, x.step) for x in schedule.steps if x.has_data)
        assert max(uses.values()) == 1, "A budget was spent twice."
    _check_repetitions(schedule)
    for number, call in enumerate(plan.calls):
        results = {x: y for x, y in schedule.results[number].items() if x not in schedule.lost}
        assert results.keys() == set(plan.names) - schedule.lost
        if call.label:
            assert set(results.values()) == {sum(summand(name, call) for name in plan.names)}
            continue
        steps = [x for x in schedule.steps if plan.calls[x.call].fold == call.fold]
        changed = {x.site for x in steps if x.is_changed and call.fold == 0}
        assert all(x.is_changed for x in steps if x.site in changed), (
            "Different data were combined."
        )
        assert len({x.summary["run_id"] for x in results.values()}) == 1
        for name, result in results.items():
            _check_report(schedule, call, result.summary, steps)
            _check_model(schedule, call, result, changed)
            _check_best_model(schedule, name, result.summary, name in changed)
        if all(x.summary["complete"] for x in results.values()):
            _check_agreement(results)
            if not changed:
                _check_against_reference(schedule, results, reference.results[number])


def _check_repetitions(schedule: Schedule) -> None:
    """A restart repeats at most one checkpoint interval, besides the steps that were under way."""
    plan = schedule.plan
    if schedule.has(*DAMAGES) or not plan.checkpoint_every:
        return
    round_steps = {"diloco": 5, "fedavg": 3}.get(plan.method, 1)
    interval = math.ceil(plan.checkpoint_every / round_steps) * round_steps
    under_way = round_steps if round_steps > 1 else 2 * len(plan.names)
    for name in plan.names:
        steps = [x for x in schedule.steps if x.site == name]
        for before, after in itertools.pairwise(steps):
            if before.call == after.call:
                assert before.step - after.step <= interval + under_way, (before, after)


def _check_report(schedule: Schedule, call: Call, summary: dict, steps: list[Step]) -> None:
    """Each step was taken by the sites that the report lists, and those were enough."""
    plan = schedule.plan
    assert summary["steps"] == call.steps or plan.feature
    assert summary["complete"] or plan.min_sites, summary
    taken = {(x.step, x.absent) for x in steps}
    for step in range(summary["steps"]):
        absent = frozenset(
            name
            for name, ranges in summary["absent_sites"].items()
            if any(first <= step + 1 <= last for first, last in ranges)
        )
        assert (step, absent) in taken, f"No group without {set(absent)} has taken step {step}."
    assert all(len(plan.names) - len(x.absent) >= plan.fewest_sites for x in steps)


def _check_model(schedule: Schedule, call: Call, result, changed: set[str]) -> None:
    """With exact averages, the model follows from the sites that the report lists as present."""
    plan, summary, (_, algorithm) = schedule.plan, result.summary, result.state
    if not summary["result_from"]:
        counters = [x.item() for x in jax.tree.leaves(algorithm) if x.dtype == np.int32]
        assert counters == [summary["steps"]] or plan.method not in (*EXACT, "gossip")
    if plan.method not in EXACT or plan.method in ("private", "diloco", "followers"):
        return
    data = {name: regression.data_of(name, call.fold, name in changed) for name in plan.names}
    expected = regression.expected(data, summary["absent_sites"], summary["steps"], plan.is_masked)
    weights = np.ravel(result.consensus[0])
    weights = weights @ regression.PROJECTION if plan.method == "int2" else weights
    # The tolerances are for the compression, and for float32.
    np.testing.assert_allclose(
        weights, expected, atol={"int8": 0.01, "int2": 0.05}.get(plan.method, 1e-5)
    )


def _check_best_model(schedule: Schedule, name: str, summary: dict, is_changed: bool) -> None:
    if schedule.plan.feature != "validates" or summary["result_from"]:
        return
    assert summary["validation"]["step"] == summary["steps"]
    best = summary["best_validation"]
    assert best or (schedule.plan.is_masked and not summary["complete"])
    if best and best["local"]:
        x, y = regression.data_of(name, 0, is_changed)
        with np.load(schedule.directory(name) / "0" / "best.npz") as file:
            (weights,) = (file[key] for key in file if key.startswith("params"))
        np.testing.assert_allclose(
            best["local"]["loss"], np.mean((x @ weights - y / 3) ** 2), rtol=1e-4
        )


def _check_agreement(results: dict) -> None:
    first, *others = results.values()
    for other in others:
        assert other.summary["steps"] == first.summary["steps"]
        np.testing.assert_array_equal(other.consensus[0], first.consensus[0])


def _check_against_reference(schedule: Schedule, results: dict, wanted: dict) -> None:
    """Failures do not change the result, bit for bit."""
    plan = schedule.plan
    has_copied_state = schedule.has(*DAMAGES) and plan.method not in SAME_STATE
    if plan.is_private or plan.method == "rounding" or has_copied_state:
        return
    for name, result in results.items():
        if plan.feature == "stops" and plan.method in SAME_STATE:
            # A site that copies a state skips the callback for that step.
            assert result.summary["steps"] > regression.STOP_STEP
            if result.summary["steps"] != wanted[name].summary["steps"]:
                continue
        np.testing.assert_array_equal(result.consensus[0], wanted[name].consensus[0])
        if not result.summary["result_from"]:
            jax.tree.map(np.testing.assert_array_equal, result.state, wanted[name].state)
            for key in ("steps", "validation", "best_validation"):
                assert result.summary.get(key) == wanted[name].summary.get(key)
