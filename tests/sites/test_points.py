"""The state from which a group continues, given the offers of its members."""

import pytest

from ccl_jax.sites.driver import points
from ccl_jax.sites.driver.points import START, Offer, Point


def offer(*steps, meeting=1, **fields):
    """Returns an offer of states of one group, whose view is ten times the number of its meeting."""
    return Offer(points=[[step, 10 * meeting] for step in steps], **fields)


def at(step, meeting=1):
    return Point(step, 10 * meeting)


COMMON = {"has_common": True}
WITHOUT_2 = {"history": [{"step": 4, "sites": [2], "links": []}], **COMMON}
# The offers, and the point and the lacking sites for a method in which each site has its own state.
CASES = {
    "first meeting": ([offer(), offer(), offer()], START, []),
    "same state in memory": ([offer(4, 7), offer(4, 7), offer(4, 7)], at(7), []),
    "one has restarted": ([offer(4, 8, 9), offer(4, 8), offer(4, 8, 10)], at(8), []),
    "one has missed a checkpoint": ([offer(4, 8), offer(4), offer(4, 8)], at(4), []),
    "before a common checkpoint": ([offer(4, 5), offer(), offer(4, 6)], START, []),
    "a lost directory": ([offer(4, 5, **COMMON), offer(), offer(4, 6)], at(4), [1]),
    "the same step of another group": (
        [Offer(points=[list(at(4)), list(at(8, 2))]), offer(4, 8), offer(4, 8)],
        at(4),
        [],
    ),
    "a dropped site returns": (
        [Offer(points=[list(at(4)), list(at(9, 2))], **WITHOUT_2)] * 2 + [offer(4, 5)],
        at(9, 2),
        [2],
    ),
    "no step was taken without it": ([offer(2, 4, **WITHOUT_2)] * 2 + [offer(2)], at(2), []),
}


@pytest.mark.parametrize(("offers", "point", "lacking"), CASES.values(), ids=CASES)
def test_sites_with_their_own_states_return_to_the_newest_common_one(offers, point, lacking):
    by_site = dict(enumerate(offers))
    choice = points.choose(by_site, is_replaceable=False)
    assert (choice.point, choice.lacking) == (point, lacking)
    assert by_site[choice.leader].has(point)
    assert points.choose(dict(reversed(by_site.items())), is_replaceable=False) == choice


def test_sites_with_one_state_continue_from_the_newest():
    offers = {0: offer(4), 2: offer(4, 9), 3: offer(9), 5: offer()}
    assert points.choose(offers, is_replaceable=True) == (at(9), 2, [0, 5])


def without(site, step):
    return {"history": [{"step": step, "sites": [site], "links": []}], **COMMON}


def test_a_group_does_not_copy_a_site_that_had_run_further_before_it_was_dropped():
    group = offer(22, 25, meeting=2, **without(0, 20))
    offers = {0: offer(20, 30, **COMMON), 1: group, 2: group}
    assert points.choose(offers, is_replaceable=False) == (at(25, 2), 1, [0])


@pytest.mark.parametrize("is_replaceable", [False, True])
@pytest.mark.parametrize("second", [offer(900, 1000, **without(0, 10)), offer(10), offer()])
def test_outdated_sites_never_undo_the_work_of_another(second, is_replaceable):
    outdated = Offer(points=[list(at(10)), list(at(20, 3))], **COMMON)
    offers = {0: outdated, 1: second, 2: offer(900, 1000, **without(0, 10))}
    assert points.choose(offers, is_replaceable).point == at(1000)


@pytest.mark.parametrize(
    "change",
    [
        {"points": [[1]]},
        {"points": [[-2, 3]]},
        {"points": [[2.0, 3]]},
        {"history": [{"step": 1, "sites": ["a"], "links": []}]},
        {"history": [{"step": 1, "sites": [], "links": [[1]]}]},
        {"released": 2**31},
        {"counts": 1},
        {"unknown": 1},
    ],
    ids=str,
)
def test_an_invalid_offer_is_recognised(change):
    valid = offer(4, **WITHOUT_2)._asdict()
    assert points.is_valid_offer(valid) and not points.is_valid_offer(valid | change)
