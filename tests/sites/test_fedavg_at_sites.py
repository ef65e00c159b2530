"""`fedavg` with a server model at real sites. tests/algorithms/test_fedavg.py checks the simulation."""

import jax
import pytest

import ccl_jax
from tests.support import array_sites
from tests.support.array_sites import SHARDS, Crash, X, Y, assert_close, crash_at, train


def make_program(**hyperparameters):
    init, step = ccl_jax.make_train_step(
        array_sites.mlp,
        ccl_jax.graphs.make("star", len(SHARDS)),
        "fedavg",
        learning_rate=0.05,
        local_steps=5,
        hyperparameters=hyperparameters,
    )
    return step, init(array_sites.mlp_params(), X[:1]), (X, Y)


def test_sites_return_the_servers_model_despite_a_crash(folder):
    program = make_program(weighting="samples", client_sizes=tuple(map(len, SHARDS)))

    def run(site):
        if site == "b":
            with pytest.raises(Crash):
                train(program, folder, site, steps=12, checkpoint_every=4, on_step=crash_at(7))
        return train(program, folder, site, steps=12, checkpoint_every=4)

    # The last complete round ends after ten steps.
    server = jax.tree.map(lambda x: x[0], array_sites.simulate(program, steps=10).params)
    for result in array_sites.at_all_sites(run):
        assert_close(result.consensus[0], server)


def test_sites_refuse_to_sample_clients(folder):
    with pytest.raises(ValueError, match="Sites cannot sample clients"):
        train(make_program(clients_per_round=2), folder, "a")
