"""Weights compress equally well whether they are stored stacked, fused or separately."""

import jax
import jax.numpy as jnp
import networkx as nx
import numpy as np
import optax
import pytest

import ccl_jax
from ccl_jax import graphs, models, trees
from ccl_jax.network import Network, _piecewise, _tree_sums, compression
from ccl_jax.sites._transport.formats import Arrays, Spec
from ccl_jax.sites.driver.step.compressed_sums import TileCompression
from ccl_jax.sites.driver.step.sums import Sums
from ccl_jax.training import as_functional
from tests.support import array_sites, real_sites, site_queues

SIDE = 48
COMPRESSORS = ("int2", "int8", "int4", "sign", "top-k:0.1")


def scanned(w, x):
    return jax.lax.scan(lambda x, layer: (jnp.tanh(x @ layer), None), x, w)[0]


def routed(w, x):
    return jnp.einsum("bi,bio->bo", x, w[x.argmax(axis=1) % len(w)])


def ragged(w, x):
    return jax.lax.ragged_dot(x, w, jnp.ones(len(w), jnp.int32))


def reshaped_and_indexed(w, x):
    parts = (x @ w).reshape(len(x), -1, 4, SIDE // 4).transpose(1, 0, 2, 3)
    return parts[0] * parts[-1]


def side_by_side(matrices):
    return np.concatenate(matrices, axis=1)


# How the matrices [SIDE, SIDE] are stored in one array, and a model that uses that array.
STORAGES = {
    "scanned layers": (np.stack, scanned),
    "indexed layers": (np.stack, lambda w, x: x @ w[0] @ w[-1]),
    "vmapped heads": (np.stack, lambda w, x: jax.vmap(lambda head: x @ head)(w)),
    "heads in the middle": (
        lambda matrices: np.stack(matrices, 1),
        lambda w, x: jnp.einsum("bi,ino->bno", x, w),
    ),
    "heads at the end": (
        lambda matrices: np.stack(matrices, 2),
        lambda w, x: jnp.einsum("bi,ion->bno", x, w),
    ),
    "summed heads": (
        np.stack,
        lambda w, x: jnp.einsum("bni,nio->bo", jnp.stack([x] * len(w), 1), w),
    ),
    "split results": (side_by_side, lambda w, x: sum(jnp.split(x @ w, w.shape[1] // SIDE, 1))),
    "sliced results": (side_by_side, lambda w, x: jax.nn.relu(x @ w + 1)[:, SIDE : 2 * SIDE]),
    "reshaped results": (side_by_side, reshaped_and_indexed),
    "split transposed weights": (
        lambda matrices: side_by_side(matrices).T,
        lambda w, x: sum(x @ part.T for part in jnp.split(w, len(w) // SIDE)),
    ),
    "routed experts": (np.stack, routed),
    "ragged experts": (np.stack, ragged),
    "tables": (np.stack, lambda w, x: w[jnp.arange(len(w)), x.argmax(axis=1)[:, None]]),
    "no product": (np.stack, lambda w, x: (w[None] * x[:, None, None]).sum(axis=(1, 3))),
}


def fitted(name, model, params, inputs=None):
    inputs = np.ones((8, SIDE), np.float32) if inputs is None else inputs
    layouts = ccl_jax.matrix_axes(model, params, inputs).layouts
    return _piecewise.fit(compression.make(name), params, 0, layouts)


def gradients(random, count, shape=(SIDE, SIDE)):
    """Each has a strong direction of its own, and their sizes differ by orders of magnitude."""
    result = []
    for size in random.permutation(np.logspace(-3, 3, count)):
        strong = np.outer(random.normal(size=shape[:-1]), random.normal(size=shape[-1]))
        result.append(np.float32(size * (5 * strong.reshape(shape) + random.normal(size=shape))))
    return result


def assert_like_separate(name, store, piecewise, parts):
    compressor = compression.make(name)
    assert piecewise.message_bytes(store(parts), 0) == compressor.message_bytes(parts, 0)
    separate = np.asarray(compressor(parts, lead=0))
    sizes = store([np.full_like(part, np.abs(part).max()) for part in parts])
    difference = (piecewise(store(parts), 0) - store(list(separate))) / sizes
    error = (store(list(separate)) - store(parts)) / sizes
    # Batched products round differently, which can move a few entries to the next level.
    assert np.sum(difference**2) < 0.05 * np.sum(error**2)


@pytest.mark.parametrize("storage", STORAGES)
@pytest.mark.parametrize(
    "name", ["int2", "int8", *(pytest.param(x, marks=pytest.mark.slow) for x in COMPRESSORS[2:])]
)
def test_stacked_and_fused_matrices_compress_like_separate_ones(name, storage):
    store, model = STORAGES[storage]
    parts = gradients(np.random.default_rng(0), count=3)
    assert_like_separate(name, store, fitted(name, model, store(parts)), parts)


@pytest.mark.slow_except("0")
@pytest.mark.parametrize("seed", range(6))
def test_any_number_of_matrices_compresses_like_separate_ones(seed):
    random = np.random.default_rng(seed)
    store, model = STORAGES[random.choice(list(STORAGES))]
    name, parts = random.choice(COMPRESSORS), gradients(random, count=random.integers(2, 9))
    assert_like_separate(name, store, fitted(name, model, store(parts)), parts)


def test_the_biases_of_stacked_and_fused_layers_keep_8_bits_and_their_own_scales():
    def model(params, x):
        def layer(x, weights):
            gate, value = jnp.split(x @ weights["kernel"] + weights["bias"][None], 2, axis=1)
            return gate * value, None

        return jax.lax.scan(layer, x, params)[0]

    params = {"bias": np.ones((20, 2 * SIDE), "float32"), "kernel": np.ones((20, SIDE, 2 * SIDE))}
    bias, kernel = fitted("int2", model, params).layouts
    assert (bias.pieces, bias.piece_shape) == (40, (SIDE,))
    assert (kernel.pieces, kernel.piece_shape) == (40, (SIDE, SIDE))


def test_a_partly_used_table_of_positions_stays_a_matrix():
    (layout,) = fitted("int2", lambda w, x: x[:7] + w[:7], np.ones((128, SIDE), "float32")).layouts
    assert layout.piece_shape == (128, SIDE)


def test_narrow_heads_stay_one_matrix_instead_of_taking_8_bits():
    w = np.ones((SIDE, 12, 4), np.float32)
    piecewise = fitted("int2", lambda w, x: jnp.einsum("bi,ihd->bhd", x, w), w)
    assert piecewise.message_bytes(w, 0) == compression.make("int2").message_bytes(
        w.reshape(SIDE, SIDE), 0
    )


def convolve(kernel, images, axes="HWIO"):
    numbers = ("NHWC", axes, "NHWC")
    return jax.lax.conv_general_dilated(images, kernel, (1, 1), "SAME", dimension_numbers=numbers)


@pytest.mark.parametrize(
    ("shape", "model", "taps", "pieces"),
    [
        ((3, 3, 16, 16), convolve, (0, 1), 1),
        ((4, 2, 16, 7), convolve, (0, 1), 1),
        ((5, 16, 3, 3), lambda w, x: convolve(w, x, "OIHW"), (2, 3), 1),
        ((3, 3, 3, 16, 16), lambda w, x: convolve(w[0], convolve(w[1], x)), (1, 2), 3),
        ((3, 3, 16, 16), lambda w, x: jnp.einsum("bhwi,mnio->bhwmno", x, w), (), 9),
    ],
)
def test_only_the_window_of_a_convolution_has_taps(shape, model, taps, pieces):
    images = np.ones((1, 8, 8, 16), np.float32)
    (layout,) = fitted("int2", model, np.ones(shape, np.float32), images).layouts
    assert (layout.taps, layout.pieces) == (taps, pieces)


@pytest.mark.slow_except("resnet8-25410")
@pytest.mark.parametrize(
    ("name", "size"), [("resnet8", 25_410), ("vgg11", 160_004), ("mobilenetv2", 674_860)]
)
def test_the_built_in_models_keep_the_sizes_of_their_messages(name, size):
    model = models.make(name, num_classes=10)
    params, state = models.shapes(model, (32, 32, 3))
    images = jax.ShapeDtypeStruct((1, 32, 32, 3), jnp.float32)
    axes = ccl_jax.algorithms.trace_matrix_axes(as_functional(model).train, params, state, images)
    piecewise = _piecewise.fit(compression.make("int2"), params, 0, axes.layouts)
    assert set(piecewise.pieces) == {1}
    assert piecewise.message_bytes(params, 0) == size


def heads(w, x):
    return jnp.einsum("bi,ino->bno", x, w["heads"]).sum(axis=1) + w["empty"].sum()


HEADS = {"heads": np.zeros((10, 3, 128), np.float32), "empty": np.zeros((0, 4), np.float32)}


@pytest.mark.slow_except("int8")
@pytest.mark.parametrize("name", ["int2", "int8", "sign", "top-k:0.1"])
def test_a_round_finds_the_parameters_in_its_messages(name):
    random = np.random.default_rng(0)
    parts = [np.stack(gradients(random, 3, (10, 128))) for _ in range(2)]  # [agents, heads, ...]
    axes = ccl_jax.matrix_axes(heads, HEADS, np.ones((1, 10), np.float32))

    @jax.jit
    def total(values):
        network = Network(graphs.make("chain", 2), compressor=compression.make(name))
        comm = network.round(0)
        comm.matrix_axes = lambda: axes
        return comm.tree_sum("x", (values, jnp.ones(2)), compress=(True, False))[0]

    values = {"heads": np.stack(parts).swapaxes(1, 2), "empty": np.zeros((2, 0, 4), np.float32)}
    found = jax.device_get(total(values))
    assert found["empty"].shape == (2, 0, 4)
    separate = jax.device_get(total(list(np.stack(parts, axis=1))))
    for head, wanted in enumerate(separate):
        error = np.linalg.norm(wanted - (parts[0][head] + parts[1][head]))
        assert np.linalg.norm(found["heads"][:, :, head] - wanted) < 0.25 * error


@pytest.mark.parametrize("name", ["int8", "int2"])
def test_sites_send_the_counted_bytes_of_a_sum(name):
    x = np.stack(gradients(np.random.default_rng(0), 3, (10, 128)), axis=1)
    leaves = [HEADS["empty"], x]
    piecewise = fitted(name, heads, HEADS, np.ones((1, 10), np.float32))
    stacked = dict(enumerate(trees.stack(leaves, 1)))
    graph = nx.path_graph(2)
    division = _tree_sums.divide(graphs.centre_trees(graph), {}, stacked, piecewise)
    tiles = jax.device_get(list(division.split(stacked).values()))
    specs = tuple(Spec(tile.shape[2:], tile.dtype) for tile in tiles)
    values = [[x[0] for x in tiles], [np.zeros_like(x[0]) for x in tiles]]
    sites, lossy = site_queues.Sites(graph), TileCompression(division.compressor, specs)
    results = sites.run(lambda exchange: Sums(exchange).sum("x", values[exchange.site], lossy))
    sent = [len(message.payload) for message in sites.messages]
    # The only difference is one byte for the encoding of each packed piece.
    assert 0 <= max(sent) - piecewise.message_bytes(leaves, 0) <= 4
    total, error = (division.tilings[1].join(y[None], (1, *x.shape))[0] for y in results[0][1::2])
    sizes = np.abs(x).max(axis=(0, 2), keepdims=True)
    np.testing.assert_allclose((total + error) / sizes, x / sizes, atol=1e-6)  # A few roundings.
    assert np.linalg.norm(error[:, 0]) < 0.3 * np.linalg.norm(x[:, 0])


def test_each_piece_is_packed_with_its_own_scale():
    x = np.float32([[1, -1] * 8, [-3, 3] * 8])
    format = Arrays((Spec.of(x),), is_compressed=True, pieces=(2,))
    payload = format.encode([x])
    assert len(payload) == 2 * (1 + 4 + 2)  # An encoding, a magnitude and 16 signs.
    np.testing.assert_array_equal(format.decode(payload)[0], x)


def replying():
    """An algorithm in which each agent descends along the gradients that its neighbours reply."""

    def update(grads, params, state, comm, lr):
        replies = comm.reply("gradients", jax.tree.map(lambda x: jnp.stack([x, 2 * x], 1), grads))
        return jax.tree.map(lambda x, g: x - lr * g.sum(axis=1), params, replies), state

    dsgd = ccl_jax.algorithms.create("dsgd")
    return dsgd._replace(update=update)


@pytest.mark.filterwarnings("ignore:With top-k")
@pytest.mark.slow_except("tree-all-reduce-int8")
@pytest.mark.parametrize(
    ("algorithm", "name"),
    [
        ("tree-all-reduce", "int2"),
        ("tree-all-reduce", "int8"),
        ("diloco", "int4"),
        pytest.param(replying(), "int8", id="replies-int8"),
        ("dsgd", "sign"),
        ("dsgd", "top-k:0.1"),
    ],
)
def test_real_sites_equal_the_simulation_with_stacked_and_empty_leaves(algorithm, name, tmp_path):
    def model(w, x):
        features = jnp.tanh(heads(w, x))
        return features, features @ w["classes"]

    random = np.random.default_rng(0)
    shapes = {"heads": (10, 3, 128), "empty": (0, 4), "classes": (128, 2)}
    params = {key: np.float32(random.normal(0, 0.1, shape)) for key, shape in shapes.items()}
    init, step = ccl_jax.make_train_step(
        model, array_sites.RING, algorithm, learning_rate=0.01, compression=name
    )
    program = step, init(params, array_sites.X[:1]), (array_sites.X, array_sites.Y)
    real_sites.write_site_file(tmp_path, array_sites.NAMES)
    results = array_sites.at_all_sites(array_sites.train, program, tmp_path, steps=3)
    wanted = array_sites.simulate(program, steps=3).params
    for agent, result in enumerate(results):
        own = jax.tree.map(lambda x, agent=agent: x[agent], wanted)
        found = jax.tree.map(lambda x: x[0], result.state.params)
        # Rounding can move single entries to the next level, so the norms are compared.
        difference = optax.tree.norm(optax.tree.sub(found, own))
        assert difference < 0.02 * optax.tree.norm(optax.tree.sub(own, params))
