"""A compressor that a user registers: its options, keys and bytes, and the messages for mistakes."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax.sharding import PartitionSpec

import ccl_jax
from ccl_jax import graphs
from ccl_jax.network import Layout, Network, Piecewise, compression
from tests.support import rounds
from tests.support.messages import assert_mentions

pytestmark = pytest.mark.usefixtures("registries")

RING = graphs.make("ring", 4)


def register(compress=lambda x, key: x, wire_bytes=lambda size: size):
    compression.register("mine", summary="a test")(lambda: (compress, wire_bytes))
    return compression.make("mine")


def draw(x, key):
    """Reveals the key, whatever the message is."""
    return jax.random.uniform(key, x.shape)


def draws_of(network, step):
    """Returns one draw for each agent, message, array and reply of a step, `[agents, 6]`."""
    comm = network.round(step)
    x = jnp.zeros(len(comm.ids))
    first, second = (comm.send(name, (x, x), alike=False).known for name in ("first", "second"))
    return jnp.column_stack([*first, *second, comm.reply("reply", jnp.stack([x, x], axis=1))])


def test_keys_differ_by_seed_step_agent_message_array_and_neighbour():
    compressor = register(draw)
    draws = []
    for seed in (0, 1):
        network = Network(RING, compressor=compressor, noise_seed=seed)
        draws += map(jax.jit(functools.partial(draws_of, network)), (0, 1))
    assert len(np.unique(draws)) == 4 * 4 * 6


def test_keys_differ_by_gossip_step():
    compressor = register(draw)

    def use(comm):
        message = comm.send("x", jnp.zeros(4), alike=False)
        comm.mix(message)
        return message.known, comm.memory().messages["x"][0]

    (first, total), _ = rounds.talk(Network(RING, compressor=compressor, gossip_steps=2), use)
    assert (np.abs((total - first) - first) > 1e-4).all()


def test_keys_do_not_depend_on_the_devices():
    compressor = register(draw)
    sharded = jax.shard_map(
        lambda: draws_of(Network(RING, compressor=compressor, devices=2), 5),
        mesh=jax.sharding.Mesh(jax.devices()[:2], "agents"),
        in_specs=(),
        out_specs=PartitionSpec("agents"),
    )
    alone = jax.jit(lambda: draws_of(Network(RING, compressor=compressor), 5))
    np.testing.assert_array_equal(jax.jit(sharded)(), alone())


def test_each_layer_of_a_stack_is_compressed_with_its_own_key():
    x = np.arange(2 * 3 * 4 * 5, dtype=np.float32).reshape(2, 3, 4, 5)
    layouts, keys = (Layout((3, 4, 5), (0,), (2,)),), jax.random.split(jax.random.key(0))
    largest = Piecewise(register(lambda x, key: jnp.full_like(x, x.max())), layouts)
    expected = np.broadcast_to(x.max(axis=(1, 3), keepdims=True), x.shape)
    np.testing.assert_array_equal(largest(x, 1, keys), expected)
    assert len(np.unique(Piecewise(register(draw), layouts)(x, 1, keys))) == x.size


@pytest.mark.parametrize("array", [float, jnp.float32])
def test_bytes_are_those_that_the_compressor_declares(array):
    network = Network(RING, compressor=register(wire_bytes=lambda size: array(size) / 8 + 4))
    tree = {"w": jnp.zeros((4, 10, 10)), "b": jnp.zeros((4, 3)), "empty": jnp.zeros((4, 0))}
    _, sent = rounds.talk(network, lambda comm: comm.send("x", tree).known)
    assert sent.tolist() == [2 * ((13 + 4) + (1 + 4))] * 4


def test_training_equals_that_with_the_same_built_in_compressor():
    def sign(x, key):
        # This is NaN for the first difference, which is zero.
        return jnp.sign(x) * jnp.abs(x).mean() * (jnp.abs(x).max() / jnp.abs(x).max())

    register(sign, lambda size: size / 8 + 4)
    x = np.random.default_rng(0).normal(size=(24, 5)).astype(np.float32)
    results = []
    for name in ("sign", "mine"):
        init, step = ccl_jax.make_train_step(
            lambda w, x: (x, x @ w), RING, "choco-sgd", learning_rate=0.1, compression=name
        )
        state, step = init(np.ones((5, 2), np.float32), x[:1]), jax.jit(step)
        shards = np.split(np.arange(24), 4)
        for batch in ccl_jax.batches(x, np.arange(24) % 2, shards, batch_size=2, epochs=1):
            state, metrics = step(state, batch)
        results.append((state.params, metrics.traffic.bytes_sent()))
    # The two programs may round differently.
    np.testing.assert_allclose(results[0][0], results[1][0], rtol=1e-6)
    np.testing.assert_array_equal(results[0][1], results[1][1])


def test_options_are_converted_by_their_annotation_or_default():
    seen = []

    @compression.register("mine", summary="a test")
    def mine(count, levels: "int" = 4, share=0.5, *, biased: bool = True, norm="l2"):
        seen.append((count, levels, share, biased, norm))
        return draw, abs

    compression.make("mine:3")
    compression.make("mine:0.5:16:1:false:2")
    assert str(seen) == str([(3, 4, 0.5, True, "l2"), (0.5, 16, 1.0, False, "2")])


@pytest.mark.parametrize(
    ("name", "facts"),
    [
        ("mine", ["lacks levels", "mine:LEVELS[:SHARE]"]),
        ("mine:2.5", ["levels", "'2.5'", "an integer"]),
        ("mine:2:nan", ["share", "'nan'", "a number"]),
        ("mine:2:1:1", ["too many options", "mine:LEVELS[:SHARE]"]),
        ("mien", ["did you mean 'mine'", "--extension"]),
    ],
)
def test_bad_options_are_refused(name, facts):
    @compression.register("mine", summary="a test")
    def mine(levels: int, share: float = 1.0):
        return draw, abs

    with pytest.raises(ValueError) as caught:
        compression.make(name)
    assert_mentions(caught.value, *facts)


@pytest.mark.parametrize(
    ("functions", "facts"),
    [
        (draw, ["type function", "two functions"]),
        ((draw, 4), ["two functions"]),
        ((lambda x: x, abs), ["compress", "(x, key)"]),
        ((draw, lambda: 4), ["wire_bytes", "(size)"]),
        ((lambda x, key: x[:2], abs), ["float32[2] for float32[6]"]),
        ((lambda x, key: (x, x), abs), ["type tuple", "one array"]),
        ((lambda x, key: x.astype(jnp.int8), abs), ["int8[6] for float32[6]"]),
        ((draw, lambda size: -size), ["returns -6 for 6 values"]),
        ((draw, lambda size: None), ["returns None for 6 values"]),
        ((draw, lambda size: "4"), ["type str"]),
    ],
)
def test_bad_functions_are_refused(functions, facts):
    compression.register("mine", summary="a test")(lambda: functions)
    with pytest.raises(ValueError) as caught:
        network = Network(RING, compressor=compression.make("mine"))
        network.start(lambda comm: comm.send("x", jnp.zeros((4, 2, 3))))
    assert_mentions(caught.value, "compressor mine", *facts)


@pytest.mark.parametrize(
    ("name", "fact"),
    [
        ("top-k", "already registered by ccl_jax"),
        ("none", "already registered by ccl_jax"),
        ("taken", "already registered by other"),
        ("rand-k:FRACTION", "without colons"),
    ],
)
def test_bad_names_are_refused(name, fact):
    def taken():
        return draw, abs

    taken.__module__ = "other"
    compression.register("taken", summary="a test")(taken)
    with pytest.raises(ValueError, match=fact):
        compression.register(name, summary="a test")(lambda: (draw, abs))


@pytest.mark.parametrize("algorithm", ["tree-all-reduce", "diloco"])
def test_algorithms_with_exact_sums_refuse_it(algorithm):
    register()
    with pytest.raises(ValueError) as caught:
        ccl_jax.make_train_step(
            lambda w, x: (x, x @ w), RING, algorithm, learning_rate=0.1, compression="mine"
        )
    assert_mentions(caught.value, "compressor mine", algorithm, "int8")


def test_a_sum_of_another_algorithm_refuses_it():
    network = Network(RING, compressor=register())
    with pytest.raises(ValueError, match=r"compressor mine .* Round\.tree_sum"):
        network.start(lambda comm: comm.tree_sum("x", jnp.zeros((4, 3)), compress=True))
