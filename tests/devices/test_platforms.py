"""Every method with CCL is lowered for TPUs and GPUs, where there are none.

Nothing without a lowering there slips in, and no float64 where it is not declared: TPUs have none.
A step computes the same, however it is lowered.
"""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import linen as nn
from jax import export

import ccl_jax
from ccl_jax import algorithms, graphs, lowering, models, training
from ccl_jax.devices.parallel import Plan
from ccl_jax.models import layers, norm
from ccl_jax.models.resnet import ResNet
from ccl_jax.network import Network
from ccl_jax.training import Objective
from ccl_jax.training.initial_state import start_state
from tests.devices.test_parallel import SUITABLE
from tests.support.methods import ASYNCHRONOUS
from tests.support.tiny import CLASSES, IMAGE, batch, drawn, spread

AGENTS = 4
# What JAX calls the backend that programs for a platform are made on.
BACKENDS = {"tpu": "tpu", "cuda": "gpu"}


class Small(nn.Module):
    """One layer of each kind."""

    @nn.compact
    def __call__(self, images):
        x = layers.conv(images, 8, 3, dtype=jnp.float32, name="conv")
        x = norm.norm("evonorm", train=True, dtype=jnp.float32, name="norm")(x)
        features = x.mean(axis=(1, 2))
        return features, layers.dense(features, CLASSES, dtype=jnp.float32, name="head")


@pytest.mark.slow_except(
    "qg-dsgdm-n", "tree-all-reduce", "ad-psgd", "choco-sgd", "muon", "ngc", "relaysgd", "sgp"
)
@pytest.mark.parametrize("name", sorted(algorithms.REGISTRY))
def test_every_method_with_ccl_is_lowered(name):
    method = algorithms.get(name)
    graph = graphs.make(SUITABLE.get(name, "ring"), AGENTS, stochastic=method.stochastic)
    weights = () if name in ASYNCHRONOUS else (0.1, 0.1)
    parts = (algorithms.create(name), Network(graph), Objective(CLASSES, *weights))
    model, image = training.as_functional(Small()), jax.ShapeDtypeStruct((1, *IMAGE), jnp.float32)
    state = jax.eval_shape(
        lambda variables: start_state(model, *parts, variables, image, jax.random.key(0), False),
        models.shapes(Small(), IMAGE),
    )
    for platform, backend in BACKENDS.items():
        step = training.make_step(Small(), *parts, lambda t: jnp.float32(0.1))
        with lowering.compiled_for(backend):
            exported = export.export(jax.jit(step), platforms=[platform])(state, batch(AGENTS, 2))
        text = exported.mlir_module()
        assert exported.platforms == (platform,)
        assert "stablehlo.convolution" in text
        declared = method.capabilities is not None and method.capabilities.float64
        assert ("xf64>" in text) == declared


VARIANTS = {
    "private": {
        "privacy": ccl_jax.privacy.Mechanism(noise_multiplier=1.0, steps=1, dataset_size=2)
    },
    "soap": {"algorithm": "tree-all-reduce", "hyperparameters": {"optimizer": "soap"}},
    "polar": {"algorithm": "demuon", "hyperparameters": {"step": "polar"}},
}


@pytest.mark.parametrize("platform", BACKENDS)
@pytest.mark.parametrize("variant", VARIANTS)
def test_private_steps_and_decompositions_are_lowered(variant, platform):
    options, data = VARIANTS[variant], batch(AGENTS, 2)[:2]
    if "privacy" in options:
        shards = np.arange(2 * AGENTS).reshape(AGENTS, 2)
        (data,) = ccl_jax.private_batches(*map(np.concatenate, data), shards, options["privacy"])
    with lowering.compiled_for(BACKENDS[platform]):
        init, step = ccl_jax.make_train_step(
            lambda params, x: Small().apply({"params": params}, x),
            graphs.make("ring", AGENTS),
            learning_rate=0.01,
            **options,
        )
        state = jax.eval_shape(init, drawn(Small()), data[0][0])
        text = jax.jit(step).trace(state, data).lower(lowering_platforms=(platform,)).as_text()
    assert "stablehlo.convolution" in text
    assert "callback" not in text and "@lapack" not in text and "xf64>" not in text


@pytest.mark.slow
@pytest.mark.parametrize("name", ["tree-all-reduce", "optax"])
def test_soap_is_lowered_for_tpus_without_lapack_or_float64(name):
    model = ResNet(CLASSES, blocks=(1, 1, 1), width=16)  # Its largest factor has 576 rows.
    network = Network(graphs.make("ring", AGENTS))
    parts = (algorithms.create(name, optimizer="soap"), network, Objective(CLASSES))
    state = training.init_state(model, *parts, IMAGE, jax.random.key(0))
    step = training.make_step(model, *parts, lambda t: jnp.float32(0.1))
    with lowering.compiled_for("tpu"):
        exported = export.export(jax.jit(step), platforms=["tpu"])(state, batch(AGENTS, 2))
    text = exported.mlir_module()
    assert "@Eigh" in text and "@lapack" not in text and "xf64>" not in text


@pytest.mark.slow
@pytest.mark.parametrize("devices", [1, 4])
def test_two_steps_of_ccl_end_in_the_same_models_on_all_platforms(devices):
    agents, image = 8, (8, 8, 3)
    model = ResNet(CLASSES, blocks=(1, 1, 1), width=16)
    network = Network(graphs.make("ring", agents), devices=devices)
    parts = (algorithms.create("qg-dsgdm-n"), network, Objective(CLASSES, 0.1, 0.1))
    plan = Plan(devices)
    start = training.init_state(model, *parts, image, jax.random.key(0))
    start = plan.put(start._replace(params=spread(start.params, 0.05)))
    batches = plan.put(batch(agents, 2, image=image))
    programs, ends = {}, {}
    for platform in ("cpu", "gpu", "tpu"):
        step = plan.wrap(training.make_step(model, *parts, lambda t: jnp.float32(0.05)))
        with lowering.compiled_for(platform):
            lowered = jax.jit(step).lower(start, batches)
        programs[platform], compiled = lowered.as_text(), lowered.compile()
        middle, _ = compiled(start, batches)
        ends[platform] = plan.fetch(compiled(middle, batches)[0].params)

    # The agents' stems as one block-diagonal kernel; their kernels' gradients as one convolution.
    here = agents // devices
    found = lambda words: [name for name, text in programs.items() if words in text]
    assert found(f"tensor<3x3x{3 * here}x{16 * here}xf32>") == ["tpu"]
    assert found(f"batch_group_count = {here} :") == ["gpu"]

    def close(end, expected, before):
        """To a part of how far it has moved, of which the last bit of a parameter of 1 is 2e-6."""
        bound = 1e-4 * np.abs(expected - before).max()
        np.testing.assert_allclose(end, expected, rtol=0, atol=bound)

    for platform in ("gpu", "tpu"):
        jax.tree.map(close, ends[platform], ends["cpu"], plan.fetch(start.params))
