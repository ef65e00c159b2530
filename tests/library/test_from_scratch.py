"""examples/ccl_from_scratch.py computes the same steps as the library."""

import runpy
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import ccl_jax

EXAMPLE = Path(__file__).parents[2] / "examples/ccl_from_scratch.py"
# The rate changes, because quasi-global momentum divides by that of the previous step.
RATES = (0.1, 0.1, 0.1, 0.03, 0.03, 0.01)


@pytest.mark.parametrize("devices", [1, 4])
def test_the_example_equals_make_train_step(devices):
    example = runpy.run_path(str(EXAMPLE))
    rng = np.random.default_rng(0)
    params = {
        "hidden": rng.standard_normal((5, 64), np.float32) / 2,
        "head": rng.standard_normal((64, 10), np.float32) / 8,
    }

    def apply_fn(params, images):
        features = example["phi"](params, images)
        return features, features @ params["head"]

    init, step = ccl_jax.make_train_step(
        apply_fn,
        ccl_jax.graphs.make("ring", 8),
        "qg-dsgdm-n",
        learning_rate=lambda t: jnp.array(RATES)[t],
        lambda_m=0.1,
        lambda_d=0.1,
    )
    step = jax.jit(step)
    state = init(params, np.zeros((1, 5), np.float32))
    x, m = example["init"](params, devices)

    for t, rate in enumerate(RATES):
        images = rng.standard_normal((8, 6, 5), np.float32)
        labels = rng.integers(0, 10, (8, 6), np.int32)
        state, _ = step(state, (images, labels))
        blocks = (each.reshape(devices, -1, *each.shape[1:]) for each in (images, labels))
        x, m = example["step"](x, m, *blocks, rate, RATES[max(t - 1, 0)])
        for name, expected in state.params.items():
            assert len(x[name].devices()) == devices
            # Parameters are below 2, so this allows about 20 rounding errors in float32.
            actual = np.asarray(x[name]).reshape(expected.shape)
            np.testing.assert_allclose(actual, expected, rtol=0, atol=3e-6)
