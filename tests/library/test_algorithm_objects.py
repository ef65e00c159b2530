"""An algorithm gets the same checks as an object, or under another name, as under its own name."""

import re

import jax
import jax.numpy as jnp
import pytest

import ccl_jax
from ccl_jax import Faults, algorithms, graphs
from ccl_jax.network import Network
from ccl_jax.training import known_problems

RING = graphs.make("ring", 4)


def trace(algorithm, topology=RING, **options):
    init, step = ccl_jax.make_train_step(
        lambda p, x: (x, x @ p[0]), topology, algorithm, learning_rate=0.1, **options
    )
    batch = jnp.ones((topology.agents, 1, 2)), jnp.zeros((topology.agents, 1), int)
    jax.eval_shape(lambda: step(init([jnp.eye(2)], batch[0][0]), batch))


@pytest.mark.parametrize(
    ("name", "options"),
    [
        ("tree-all-reduce", {"faults": Faults(offline=0.5)}),
        ("all-reduce", {"faults": Faults(drop=0.9)}),
        ("tree-all-reduce", {"local_steps": 2}),
        ("dsgt", {"message_noise": 0.1}),
        ("relaysgd", {}),
        ("sgp", {"topology": graphs.make("star", 4, weights="uniform")}),
        ("dpa", {}),
        ("gut", {"topology": graphs.make("torus", 16)}),
    ],
)
def test_an_error_for_the_name_is_also_an_error_for_the_object(name, options):
    with pytest.raises(ValueError) as refusal:
        trace(name, **options)
    algorithm = algorithms.create(name)
    assert algorithm._replace().capabilities is algorithms.get(name).capabilities
    with pytest.raises(ValueError, match=re.escape(str(refusal.value))):
        trace(algorithm, **options)


@pytest.mark.parametrize(
    ("name", "options", "message"),
    [
        ("decentlam", {"compression": "top-k:0.1"}, 'compression="int8"'),
        ("ed", {"compression": "top-k:0.1"}, "likely to diverge"),
        ("tree-all-reduce", {"sam_rho": 0.1}, "With SAM"),
    ],
)
def test_warnings_follow_objects_and_other_names(name, options, message, registries):
    capabilities = algorithms.get(name).capabilities
    register = algorithms.register("mine", summary="", reference="", capabilities=capabilities)
    register(lambda: algorithms.create(name))
    for algorithm in (name, algorithms.create(name), "mine"):
        with pytest.warns(UserWarning, match=re.escape(message)):
            trace(algorithm, **options)


def test_an_object_cannot_take_the_default_rate_and_is_refused():
    with pytest.raises(ValueError, match=r"Build it with gossip_rate=0\.1"):
        trace(algorithms.create("adam"), compression="top-k:0.1")
    trace(algorithms.create("adam", gossip_rate=1.0), compression="top-k:0.1")


def test_algorithms_without_a_registry_entry_are_judged_by_their_behaviour():
    with pytest.warns(UserWarning, match="Round.average is exact"):
        trace(algorithms.Algorithm(*algorithms.create("all-reduce")), faults=Faults(drop=0.5))
    with pytest.warns(UserWarning, match="drives agents apart"):
        trace(algorithms.Algorithm(*algorithms.create("gut")), graphs.make("torus", 16))


def test_all_reduce_warns_that_it_does_not_weight_the_batches():
    init, step = ccl_jax.make_train_step(
        lambda w, x: (x, x @ w), RING, "all-reduce", learning_rate=0.1
    )
    batch = jnp.ones((4, 4, 2)), jnp.zeros((4, 4), int), jnp.tri(4, dtype=bool)
    with pytest.warns(UserWarning, match="weights all agents equally"):
        jax.eval_shape(lambda: step(init(jnp.eye(2), batch[0][0]), batch))


def test_a_wrapped_update_cannot_be_clipped_after_the_average():
    exact = algorithms.create("tree-all-reduce")
    with pytest.warns(UserWarning, match="before the average"):
        trace(exact._replace(update=lambda *arguments: exact.update(*arguments)), clip_norm=1.0)


@pytest.mark.slow
@pytest.mark.parametrize("name", sorted({*algorithms.REGISTRY} - {*known_problems.MOVED_BY_GOSSIP}))
def test_algorithms_that_skip_the_trial_do_not_drift(name):
    method = algorithms.get(name)
    drifts = []
    for graph in ("torus", "one-peer-exponential", "chain", "star", "full"):
        topology = graphs.make(graph, 16, stochastic=method.stochastic)
        try:
            method.check(topology)
        except ValueError:
            continue
        algorithm = method.make()._replace(combine=None)
        drifts.append(known_problems._drives_apart(algorithm, Network(topology)))
        if len(drifts) == 2:
            break
    assert drifts and not any(drifts)
