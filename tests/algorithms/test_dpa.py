"""DPA and DPA-1G: the recursion, its schedules, and the graphs on which it is stable."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from ccl_jax import algorithms, graphs
from ccl_jax.algorithms import dpa
from ccl_jax.graphs import topology
from ccl_jax.network import Network
from ccl_jax.runs.config import Config
from experiments import settings
from tests.algorithms.quadratics import Quadratics, first_state, ring_weights
from tests.support import dpa as plain
from tests.support.recursions import Problem

LINEAR = {"a_schedule": "linear", "a_start": 1.0, "b_schedule": "linear", "b_end": 0.0}


@pytest.mark.parametrize(
    "agents, changes",
    [
        (5, {}),
        (6, LINEAR),
        (4, {"beta_1": 0.5, "beta_2": 1.0, "qa": 0.5, "qb": 2.0, "a_steps": 30}),
        (5, {"t_gossip_x": 2}),
        (6, {"t_gossip_x": 4} | LINEAR),
    ],
)
def test_the_recursion_step_by_step(agents, changes, float64):
    warmup, steps = 5, 20
    quadratics = Quadratics(agents, size=3, seed=agents)
    rates = 0.1 * np.minimum(1, np.arange(1, steps + 1) / warmup)
    problem = Problem(ring_weights(agents), rates, size=3, **plain.SETTINGS | changes)
    problem.a, problem.c = quadratics.curvature, quadratics.minimum
    problem.x0 = np.tile(quadratics.start, (agents, 1))
    c = problem.config
    hyper = {
        f"{name}_{part}": c[f"{name}_{part}"]
        for name in "ab"
        for part in ("schedule", "start", "end")
    }
    hyper |= {f"{name}_fraction": c[f"{name}_steps"] / steps for name in "ab"}
    hyper |= {"momentum": c["beta_1"], "ema_factor": c["beta_2"], "q_a": c["qa"], "q_b": c["qb"]}
    hyper |= {"warmup_fraction": warmup / steps, "schedule_steps": steps}
    one_exchange = c["t_gossip_x"] > 0
    if one_exchange:
        hyper["t_x"] = c["t_gossip_x"]
    algorithm = algorithms.create("dpa-1g" if one_exchange else "dpa", **hyper)
    found = quadratics.run(algorithm, [0.1] * steps)
    # The mix that ends a step of DPA opens the next one here.
    expected = plain.dpa(problem, mixed=one_exchange)
    np.testing.assert_allclose(found, expected, rtol=0, atol=1e-12)


@pytest.mark.parametrize(
    "schedule, power, steps, values",
    [
        ("exp", 1, 2, [0.4, 0.2, 0.2, 0.2]),  # 0.8 to 0.2 by halves
        ("exp", 2, 2, [0.8 / 2**0.5, 0.2, 0.2, 0.2]),
        ("linear", 2, 3, [0.6, 0.4, 0.2, 0.2]),  # which has no power
        ("linear", 1, 0, [0.2, 0.2, 0.2, 0.2]),
    ],
)
def test_schedules_by_hand(schedule, power, steps, values):
    at = dpa.coefficient("a", schedule, 0.8, 0.2, power, steps)
    np.testing.assert_allclose([at(jnp.int32(t)) for t in range(4)], values, rtol=1e-6)


def test_a_run_gives_the_number_of_its_steps():
    config = Config(algorithm="dpa", epochs=3)
    assert config.hyperparameters(epoch_steps=14)["schedule_steps"] == 42
    config = config.replace(hparam=("schedule_steps=100",))
    assert config.hyperparameters(epoch_steps=14)["schedule_steps"] == 100
    assert "schedule_steps" not in Config().hyperparameters(epoch_steps=14)


def test_defaults_are_the_published_values():
    (entry, *_) = settings.table()["dpa"]
    defaults = algorithms.get("dpa").hyperparameters
    assert {key: entry.values[key] for key in defaults if key in entry.values} == {
        key: value
        for key, value in defaults.items()
        if key not in ("gossip_rate", "schedule_steps")
    }
    assert algorithms.get("dpa-1g").hyperparameters == defaults | {"t_x": 5}


@pytest.mark.parametrize(
    "name, hyper, answer",
    [
        ("dpa", {"a_schedule": "cosine"}, "a_schedule is 'cosine'; it must be exp or linear"),
        ("dpa", {"b_end": 0.0}, "b_end is 0.0; it must be in (0, 1]"),
        ("dpa", {"b_start": 1.5, "b_schedule": "linear"}, "b_start is 1.5; it must be in [0, 1]"),
        ("dpa", {"q_a": 0.0}, "q_a is 0.0; it must be a number > 0"),
        ("dpa", {"schedule_steps": 0}, "schedule_steps is 0; it must be at least 1"),
        ("dpa", {"ema_factor": 0.0}, "ema_factor of dpa is 0.0; it must be in (0, 1]"),
        ("dpa", {"t_x": 5}, "dpa has no hyperparameter t_x"),
        ("dpa-1g", {"t_x": 1}, "t_x is 1; it must be at least 2"),
        ("dpa-1g", {"t_x": 0}, "t_x is 0; it must be at least 2"),
        ("dpa-1g", {"t_x": None}, "t_x of dpa-1g is None; it must be a whole number"),
    ],
)
def test_hyperparameters_out_of_range(name, hyper, answer):
    with pytest.raises(ValueError) as error:
        algorithms.create(name, **hyper)
    assert answer in str(error.value)
    assert "\n" not in str(error.value)


@pytest.mark.parametrize("momentum, ema_factor", [(0.95, 0.85), (0.9, 0.7), (0.5, 1.0)])
def test_the_bound_on_the_smallest_eigenvalue_is_sharp(momentum, ema_factor, float64):
    bound = -(2 - ema_factor) / (2 - ema_factor + 2 * ema_factor * momentum)
    hyper = {"momentum": momentum, "ema_factor": ema_factor, "gossip_rate": 1.0}

    def apart(eigenvalue):
        """How far two agents are from each other in the end, where nothing is learned."""
        own = (1 + eigenvalue) / 2
        pair = topology.from_matrix("pair", np.array([[own, 1 - own], [1 - own, own]]))
        algorithm = algorithms.create("dpa", **hyper, schedule_steps=1, a_end=0.1)
        network, params = Network(pair), jnp.array([[1.0], [-1.0]])
        if eigenvalue > bound:
            dpa.check_stable(pair, hyper)
        else:
            with pytest.raises(ValueError, match="the smallest eigenvalue"):
                dpa.check_stable(pair, hyper)

        @jax.jit
        def step(params, state, t):
            nothing = lambda x, _: (jnp.zeros_like(x), None)
            talk = network.round(t)
            new = algorithms.advance(algorithm, params, state, talk, jnp.array(0.1), nothing)
            return new.params, new.state

        state = first_state(algorithm, params, network)
        for t in range(500):
            params, state = step(params, state, jnp.int32(t))
        return abs(state.iterate[0, 0])

    assert apart(bound + 0.03) < 0.1
    assert apart(bound - 0.03) > 10


@pytest.mark.parametrize("times, converges", [(0.9, True), (3.0, False)])
def test_models_follow_as_fast_as_momentum_allows(times, converges, float64):
    beta, f, b = 0.9, 0.8, 0.1
    a = times * f * (1 - beta) * b / (1 - b)
    hyper = {"momentum": beta, "ema_factor": f, "a_end": a, "b_end": b, "schedule_steps": 1}
    quadratics = Quadratics(agents=3, size=3, seed=0)
    path = quadratics.run(algorithms.create("dpa", **hyper), [0.03] * 3000)
    errors = np.abs(path - quadratics.optimum).max(axis=(1, 2))
    assert (errors[-100:].max() < 0.1 * errors[0]) == converges


def test_published_graphs_are_accepted_with_their_settings():
    for graph, momentum, ema_factor in (("circulant-torus", 0.9, 0.7), ("dyck", 0.95, 0.65)):
        published = {"momentum": momentum, "ema_factor": ema_factor}
        algorithms.get("dpa").check(graphs.make(graph, 32), **published)
        with pytest.raises(ValueError, match=r"dpa: with momentum 0.95 and ema_factor 0.85"):
            algorithms.get("dpa").check(graphs.make(graph, 32))
        algorithms.get("dpa").check(graphs.make(graph, 32), gossip_rate=0.8)
        algorithms.get("dpa").check(graphs.make(graph, 32), gossip_steps=2)
