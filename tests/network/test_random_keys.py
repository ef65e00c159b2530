"""The random keys that a round offers to algorithms."""

import jax
import numpy as np
from jax.sharding import PartitionSpec

import ccl_jax
from ccl_jax import algorithms, graphs
from ccl_jax.network import Network

RING = graphs.make("ring", 4)


def keys_of(network, step, name="mask"):
    """Returns the key data `[agents, 2]` of the shared key and of the agents' own keys."""
    comm = network.round(step)
    shared = jax.vmap(lambda _: comm.random_key(name))(comm.ids)
    return jax.random.key_data(shared), jax.random.key_data(comm.agent_keys(name))


def test_keys_differ_by_seed_step_name_and_agent():
    cases = [(0, 0, "mask"), (1, 0, "mask"), (0, 1, "mask"), (0, 0, "peer")]
    keys = []
    for seed, step, name in cases:
        shared, own = keys_of(Network(RING, noise_seed=seed), step, name)
        keys += [shared[0], *own]
    assert len(np.unique(keys, axis=0)) == len(cases) * (1 + 4)


def test_keys_do_not_depend_on_the_devices_or_on_other_randomness():
    network = Network(RING, devices=2, message_noise=0.1, faults=ccl_jax.Faults(drop=0.1))
    sharded = jax.shard_map(
        lambda: keys_of(network, 3),
        mesh=jax.sharding.Mesh(jax.devices()[:2], "agents"),
        in_specs=(),
        out_specs=PartitionSpec("agents"),
    )
    np.testing.assert_array_equal(jax.jit(sharded)(), keys_of(Network(RING), 3))


def test_keys_follow_the_seed_of_the_training_step():
    def update(grads, params, state, comm, lr):
        draws = jax.vmap(jax.random.uniform)(comm.agent_keys("draw"))
        return params * 0 + draws[:, None, None], state

    def communicate(params, state, comm, lr):
        return params, state, None

    algorithm = algorithms.Algorithm(lambda params, comm: (), communicate, update)
    x, y = np.ones((4, 3), np.float32), np.arange(4) % 2
    batch = next(iter(ccl_jax.batches(x, y, list(np.arange(4)[:, None]), batch_size=1, epochs=1)))
    init, step = ccl_jax.make_train_step(
        lambda w, x: (x, x @ w), RING, algorithm, learning_rate=0.1, seed=7
    )
    state, _ = jax.jit(step)(init(np.zeros((3, 2), np.float32), x[:1]), batch)
    keys = Network(RING, noise_seed=7).round(0).agent_keys("draw")
    np.testing.assert_array_equal(state.params[:, 0, 0], jax.vmap(jax.random.uniform)(keys))
