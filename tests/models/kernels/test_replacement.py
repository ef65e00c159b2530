"""Models with flax's own layers: their convolutions become the package's, and compute the same."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import linen as nn
from jax.sharding import PartitionSpec as P

from ccl_jax import lowering, models


class Own(nn.Module):
    """With what people use: strides, padding by name, groups, a transposed and a dilated convolution."""

    num_classes: int = 3

    @nn.compact
    def __call__(self, x, *, train=False):
        x = nn.relu(nn.Conv(8, (3, 3), strides=2)(x))
        x = jax.jit(nn.silu)(nn.Conv(8, (3, 3), feature_group_count=8, padding="VALID")(x))
        x = nn.BatchNorm(use_running_average=not train)(x)
        x = nn.ConvTranspose(4, (2, 2), strides=(2, 2))(nn.Conv(4, (3, 3), kernel_dilation=2)(x))
        features = x.mean(axis=(1, 2))
        return features, nn.Dense(self.num_classes)(features)


@pytest.fixture
def own():
    model, rng = Own(), np.random.default_rng(0)
    return model, models.init(model, jax.random.key(0), (9, 8, 3)), rng.normal(size=(4, 9, 8, 3))


def step(model, variables, images):
    """Result, new statistics and gradient."""

    def loss(params, state):
        (_, logits), state = models.apply_train(model, params, state, images.astype(np.float32))
        return jnp.sin(logits).sum(), (logits, state)

    return jax.jit(jax.grad(loss, has_aux=True))(*variables)


def test_computes_the_same(own):
    with lowering.compiled_for("gpu"):
        expected = step(*own)
    found = step(*own)
    assert "batch_stats" in found[1][1]
    jax.tree.map(
        lambda a, b: np.testing.assert_allclose(a, b, rtol=2e-5, atol=2e-5), found, expected
    )


def test_its_convolutions_are_those_of_the_package(own):
    """Three of four are; the dilated one is a matrix product."""
    model, variables, images = own
    forward = lambda images: models.apply_eval(model, *variables, images)
    program = str(jax.make_jaxpr(forward)(jnp.asarray(images, jnp.float32)))
    assert program.count("custom_vjp_call") == 3


class Rematerialized(nn.Module):
    @nn.compact
    def __call__(self, x):
        return nn.remat(Own)()(x)


@pytest.mark.slow
@pytest.mark.parametrize("plain", [False, True])
def test_convolutions_left_to_xla_have_equal_gradients_on_several_devices(plain, optimized):
    """With many agents a device, whose images differ, so that a buffer reused too early would show."""
    model = Own() if plain else Rematerialized()
    params, state = models.init(model, jax.random.key(0), (16, 16, 3))
    images = np.random.default_rng(0).normal(size=(90, 4, 16, 16, 3)).astype(np.float32)

    def loss(params, images):
        return jnp.sin(models.apply_eval(model, params, state, images)[1]).sum()

    def gradients(params, images):
        return jax.lax.map(lambda own: jax.grad(loss)(params, own), images)

    mesh = jax.sharding.Mesh(jax.devices()[:2], ("agents",))
    sharded = jax.shard_map(
        gradients, mesh=mesh, in_specs=(P(), P("agents")), out_specs=P("agents"), check_vma=False
    )
    with models.plain_layers(plain):
        expected = jax.jit(gradients)(params, images)
        for _ in range(10):
            found = jax.jit(sharded)(params, images)
            jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, atol=1e-5), found, expected)
