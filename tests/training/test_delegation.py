"""Each agent gets the updated model in the quickest way."""

from ccl_jax.training import delegation


def chain(agents, seconds):
    return [(a, b, seconds) for k in range(agents - 1) for a, b in ((k, k + 1), (k + 1, k))]


def test_the_model_passes_through_slow_agents_while_that_saves_time():
    plan = delegation.plan({0: 1, 1: 6, 2: 6, 3: 6}, chain(4, seconds=2))
    assert plan.sources == {1: 0, 2: 1}
    assert plan.depths == {0: 0, 1: 1, 2: 2, 3: 0}
    assert plan.seconds == {0: 1, 1: 3, 2: 5, 3: 6}


def test_equal_agents_compute_their_own_updates():
    assert delegation.plan(dict.fromkeys(range(3), 1), chain(3, seconds=0)).sources == {}


def test_the_order_of_the_arguments_does_not_decide_a_tie():
    links = chain(3, seconds=1)
    first = delegation.plan({0: 1, 1: 9, 2: 1}, links)
    assert first == delegation.plan({2: 1, 1: 9, 0: 1}, links[::-1])
