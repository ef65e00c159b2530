"""Shared noise in simulations, its statement, and its refusals."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import ccl_jax
from ccl_jax import privacy
from ccl_jax.training import private_step

dp_accounting = pytest.importorskip("dp_accounting")


def shared(agents=5, **options):
    usual = {"steps": 1, "dataset_size": 10, "noise": "shared", "agents": agents}
    return privacy.calibrate(3.0, **usual | options)


def first_step(mechanism, algorithm="tree-all-reduce", **options):
    init, step = ccl_jax.make_train_step(
        lambda w, x: x * w[None, :2],
        ccl_jax.graphs.make("ring", 5),
        algorithm,
        learning_rate=1.0,
        hyperparameters={"momentum": 0.0, "weight_decay": 0.0},
        privacy=mechanism,
        **options,
    )
    x, shards = np.zeros((14, 2), np.float32), np.split(np.arange(14), [1, 2, 3, 4])
    batch = next(ccl_jax.private_batches(x, np.zeros(14, int), shards, mechanism))
    return jax.jit(step)(init(jnp.zeros(40_000), x[:1]), batch)[0].params[0]


@pytest.mark.parametrize("colluders, variance", [(0, 1), (1, 5 / 4), (3, 5 / 2)])
def test_the_noise_of_a_simulated_total(colluders, variance):
    # One Gaussian mechanism has epsilon 3 and delta 1e-5 with the noise multiplier 1.391.
    total = 5 * 10 * np.asarray(first_step(shared(colluders=colluders)))
    assert total.var() == pytest.approx(variance * 1.391**2, rel=0.05)


@pytest.mark.parametrize("rate", [1.0, 0.1])
def test_the_statement_has_the_epsilon_of_one_share(rate):
    mechanism = shared(steps=40, dataset_size=1000, sampling_rate=rate, colluders=2)
    own = dp_accounting.GaussianDpEvent(mechanism.noise_multiplier / 3**0.5)
    accountant = dp_accounting.pld.PLDAccountant(value_discretization_interval=1e-3)
    exact = accountant.compose(dp_accounting.PoissonSampledDpEvent(rate, own), 40).get_epsilon(1e-5)
    terms = privacy.Terms.of_task(protects_groups=False)
    stated = privacy.guarantee(mechanism, 3.0, terms)
    assert stated.epsilon == 3 and exact <= stated.epsilon_if_all_collude < exact + 0.2
    for text in (stated.statement, mechanism.describe()):
        assert "any 2 other sites together" in text and str(stated.epsilon_if_all_collude) in text

    full = privacy.guarantee(shared(noise="full"), 3.0, terms)
    later = privacy.after(stated, full)
    assert later.epsilon == 6 and "relies on its shared noise" in later.statement
    assert later.epsilon_if_all_collude == pytest.approx(stated.epsilon_if_all_collude + 3)


@pytest.mark.slow
@pytest.mark.parametrize("agents", [100, 10_000])
def test_a_tiny_share_still_has_a_finite_bound(agents):
    mechanism = shared(agents, steps=100, dataset_size=1000, sampling_rate=0.05)
    assert 100 < privacy.epsilon_if_all_collude(mechanism) < np.inf


@pytest.mark.parametrize(
    "make, message",
    [
        (lambda: shared(agents=2), "at least 3 sites"),
        (lambda: shared(colluders=4), "at least 6 sites"),
        (lambda: shared(agents=None), "requires `agents`"),
        (lambda: shared(noise="full", colluders=2), "no effect on full noise"),
        (lambda: shared(noise="half"), "Use full or shared"),
        (lambda: first_step(shared(agents=8)), "the graph has 5"),
        (lambda: first_step(shared(), "dsgdm"), "impossible with the algorithm dsgdm"),
        (lambda: first_step(shared(), compression="int8"), "impossible with .*compression"),
        (
            lambda: private_step._check_precision(jnp.zeros(1, jnp.bfloat16)),
            "Store them in float32",
        ),
    ],
)
def test_refusals(make, message):
    with pytest.raises(ValueError, match=message):
        make()


def test_a_run_refuses_gossip_and_patients_at_several_agents():
    config = ccl_jax.Config(dataset="digits", agents=4, dp_epsilon=3, dp_noise="shared", epochs=1)
    with pytest.raises(ValueError, match="Shared noise is impossible with the algorithm"):
        ccl_jax.prepare(config.replace(dp_sample_rate=1.0))
    with pytest.raises(ValueError, match="belongs to one agent"):
        privacy.for_run(config, np.full(4, 100), by_group=True, holders=2)
