"""Agents side by side in the channels: the same models, whatever platform is compiled for."""

import re

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from ccl_jax import lowering, models, trees
from ccl_jax._core import jaxprs
from ccl_jax.models.kernels import convolution
from ccl_jax.models.resnet import ResNet
from tests.support.tiny import spread

AGENTS, BATCH, IMAGE = 4, 3, (8, 8, 3)


def everything(model, params, state, images, foreign):
    """Features, gradients, and features of others' images in one larger batch."""

    def loss(params, state, images):
        features, logits = models.apply_eval(model, params, state, images)
        return jnp.sin(features).sum() + jnp.square(logits).mean()

    features = lambda *args: models.apply_eval(model, *args)[0]
    return (
        jax.vmap(features)(params, state, images),
        jax.vmap(jax.grad(loss))(params, state, images),
        jax.vmap(features)(params, state, foreign),
        jax.vmap(jax.vmap(jax.grad(loss), (None, None, 0)))(params, state, foreign[:, None]),
    )


def lowered(platform, *args):
    with lowering.compiled_for(platform):
        # A function of its own, so that JAX traces it anew.
        return jax.jit(lambda *arrays: everything(args[0], *arrays)).lower(*args[1:])


@pytest.mark.slow
@pytest.mark.parametrize("norm", ["evonorm", "batch", "none"])
def test_a_resnet_is_the_same_on_all_platforms(norm):
    model = ResNet(10, blocks=(1, 1, 1), width=16, norm=norm)
    params, state = models.init(model, jax.random.key(0), IMAGE)
    params = spread(trees.stack(params, AGENTS), scale=0.05)
    state = trees.stack(state, AGENTS)
    rng = np.random.default_rng(0)
    images = rng.normal(size=(AGENTS, BATCH, *IMAGE)).astype(np.float32)
    foreign = rng.normal(size=(AGENTS, 2 * BATCH, *IMAGE)).astype(np.float32)
    programs = {
        platform: lowered(platform, model, params, state, images, foreign)
        for platform in ("cpu", "gpu", "tpu")
    }
    # Four agents' stems, and blocks of 32 channels, as one block-diagonal kernel.
    wide = {"12x64", "128x128"}
    widths = lambda text: wide & set(re.findall(r"tensor<3x3x(\d+x\d+)xf32>", text))
    assert widths(programs["tpu"].as_text()) == wide
    assert not widths(programs["gpu"].as_text()) | widths(programs["cpu"].as_text())
    expected = programs["cpu"].compile()(params, state, images, foreign)
    for platform in ("gpu", "tpu"):
        found = programs[platform].compile()(params, state, images, foreign)
        jax.tree.map(
            lambda a, b: np.testing.assert_allclose(a, b, rtol=2e-4, atol=2e-4 * np.abs(b).max()),
            found,
            expected,
        )


@pytest.mark.parametrize(
    "platform, inputs, outputs, expected",
    [
        ("tpu", 16, 16, "folded"),
        ("tpu", 3, 16, "folded"),
        ("tpu", 1, 6, "batched"),  # sixes do not fit
        ("tpu", 6, 16, "batched"),
        ("gpu", 16, 16, "batched"),
        ("cpu", 16, 16, "in turn"),
    ],
)
def test_what_is_folded(platform, inputs, outputs, expected):
    with lowering.compiled_for(platform):
        assert lowering.way_of_convolution(inputs, outputs) == expected
        apart = lowering.way_of_convolution(inputs, outputs, side_by_side=False)
        assert apart == expected.replace("folded", "batched")


def test_agents_come_one_after_another_on_a_cpu():
    """There each agent's product is one of vectors, in a loop; elsewhere it is one of all agents."""
    x = jnp.arange(6.0).reshape(3, 2)
    dots = {}
    for platform in ("cpu", "gpu"):
        with lowering.compiled_for(platform):
            program = jax.jit(lambda a, b: lowering.over_agents(jnp.dot)(a, b)).lower(x, x + 1)
        np.testing.assert_array_equal(program.compile()(x, x + 1), [2, 18, 50])
        dots[platform] = re.findall(r"dot_general.*: \(tensor<(.*?)xf32>", program.as_text())
    assert dots == {"cpu": ["2"], "gpu": ["3x2"]}


@pytest.mark.parametrize(
    ("width", "rows", "convolves", "together"),
    [
        (2048, 2, False, 8),
        (2048, 400, False, 4),  # The products of five agents would be as large as the matrix.
        (2048, 2048, False, 1),
        (1024, 2, False, 1),
        (2048, 2, True, 1),
    ],
)
def test_on_a_cpu_agents_share_products_with_a_large_matrix(width, rows, convolves, together):
    def layer(x, matrix):
        return (jax.vmap(jnp.convolve, (0, None))(x, jnp.ones(1)) if convolves else x) @ matrix

    def of_all(x, matrix):
        return lowering.over_agents(lambda own: layer(own, matrix))(x)

    shapes = [jax.ShapeDtypeStruct(x, np.float32) for x in [(8, rows, width), (width, width)]]
    equations = jaxprs.walk(jax.make_jaxpr(of_all)(*shapes))
    (product,) = (x for x in equations if x.primitive.name == "dot_general")
    assert product.outvars[0].aval.size == together * rows * width
    if rows == 2:
        x = np.random.default_rng(0).normal(size=(8, rows, width)).astype(np.float32)
        np.testing.assert_array_equal(jax.jit(of_all)(x, 2 * np.eye(width, dtype=x.dtype)), 2 * x)


@pytest.mark.parametrize(
    ("agents", "width", "has_condition", "together"),
    [
        (64, 8, False, 64),
        (2048, 8, False, 1024),
        (32, 8, False, 1),
        (64, 512, False, 1),
        (64, 8, True, 1),
    ],
)
def test_on_a_cpu_many_small_agents_are_vmapped(agents, width, has_condition, together):
    def square(x):
        return jax.lax.cond(x[0, 0] > 0, lambda: x @ x, lambda: x) if has_condition else x @ x

    stack = jax.ShapeDtypeStruct((agents, width, width), np.float32)
    equations = jaxprs.walk(jax.make_jaxpr(lowering.over_agents(square))(stack))
    (product,) = (x for x in equations if x.primitive.name == "dot_general")
    assert product.outvars[0].aval.size == together * width**2
    if width == 8:
        x = np.random.default_rng(0).integers(1, 9, stack.shape).astype(np.float32)
        np.testing.assert_array_equal(jax.jit(lowering.over_agents(square))(x), x @ x)


def test_gradients_of_kernels_keep_the_kernels_window_on_a_gpu():
    """A batch of transposed convolutions would have windows as large as the images."""
    images, kernels = jnp.ones((4, 2, 9, 9, 8)), jnp.ones((4, 3, 3, 8, 8))
    loss = lambda kernel, x: jnp.sin(
        convolution.convolve(x, kernel, (1, 1), ((1, 1), (1, 1)))
    ).sum()
    with lowering.compiled_for("gpu"):
        text = jax.jit(jax.vmap(jax.grad(loss))).lower(kernels, images).as_text()
    assert "batch_group_count = 4" in text


def test_to_a_rule_the_agents_of_several_runs_are_as_many_more():
    """Two runs of three agents; the rule lays agents last, and values are in their places."""
    asked = []

    def rule(agents, axes, x, y):
        asked.append((agents, tuple(axes)))
        x, y = (lowering.stacked(agents, at, v) for at, v in zip(axes, (x, y), strict=True))
        return (jnp.moveaxis(x * y, 0, -1),), (x.ndim - 1,)

    op = jax.vmap(lowering.with_rule(lambda x, y: (x * y,), rule))
    x = jnp.arange(30.0).reshape(2, 3, 5)
    (found,) = jax.vmap(op)(x, x + 1)
    assert (found == x * (x + 1)).all() and asked == [(3, (0, 0)), (6, (0, 0))]
    asked.clear()
    # What all runs share is not copied for each: JAX's own way.
    (found,) = jax.vmap(op, (0, None))(x, x[1])
    assert (found == x * x[1:2]).all() and asked == [(3, (0, 0))]


def test_what_is_unfused_stays_a_call_on_cpus_alone(optimized):
    """Should XLA stop heeding that, results stay right, and convolutions take several times as long."""
    twice = lambda: jax.jit(lambda x: 2 * lowering.unfused(jnp.sin, x)).lower(jnp.ones((300, 300)))
    assert " call(" in twice().compile().as_text()
    with lowering.compiled_for("gpu"):
        assert "inlineable" not in twice().as_text()


@pytest.mark.parametrize("transform", [jax.jit, lambda fn: fn], ids=["jit", "eager"])
def test_what_is_unfused_has_its_derivatives(transform):
    cube = lambda x: lowering.unfused(lambda x, y: x * x * y, x, x)
    all_three = lambda x: (cube(x), jax.grad(cube)(x), jax.hessian(cube)(x))
    found = transform(jax.vmap(all_three))(jnp.array([1.0, 2.0]))
    np.testing.assert_array_equal(found, [[1, 8], [3, 12], [6, 12]])


def test_parts_of_equal_width_share_a_kernel_on_a_cpu(optimized):
    widths = [3, 5, 3, 3, 2, 3]
    x = np.arange(2 * sum(widths), dtype=np.float32).reshape(2, -1)
    compiled = jax.jit(lambda x: lowering.split_columns(x, widths)).lower(x).compile()
    expected = np.split(x, np.cumsum(widths)[:-1], axis=1)
    for found, part in zip(compiled(x), expected, strict=True):
        np.testing.assert_array_equal(found, part)
    # A slice with a constant offset would be a kernel of its own.
    assert re.search(r"f32\[2,3\]\S* dynamic-slice\(", compiled.as_text())
    assert not re.search(r"f32\[2,3\]\S* slice\(", compiled.as_text())


def test_nothing_is_compiled_apart_outside_of_jit():
    assert lowering.unfused(lambda x: x if x > 0 else -x, jnp.float32(-2)) == 2


@pytest.mark.parametrize("name", ["lenet5", "digits-cnn"])
def test_forms_for_cpus_do_not_reach_other_platforms(name):
    """Every run first traces its model as for a CPU, and JAX remembers what it has traced."""
    model, images = models.make(name, 10), jnp.zeros((4, 28, 28, 1))
    given = (*models.shapes(model, images.shape[1:]), images)
    text = lambda: jax.jit(lambda *x: models.apply_eval(model, *x)).lower(*given).as_text()
    assert "inlineable" in text()
    with lowering.compiled_for("gpu"):
        assert "inlineable" not in text()
