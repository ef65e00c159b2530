"""The unrolled Threefry generator equals JAX's, bit for bit."""

import jax
import numpy as np
import pytest

from ccl_jax import lowering
from ccl_jax.privacy import _threefry


@pytest.mark.parametrize("platform", ["cpu", "gpu"])
def test_the_bits_are_those_of_jax(platform):
    keys = np.array([[0, 0], [2**32 - 1, 2**32 - 1], [0x13198A2E, 0x03707344]], np.uint32)
    with lowering.compiled_for(platform):
        actual = jax.jit(jax.vmap(lambda key: _threefry.bits(key, 1001)))(keys)
    expected = [jax.random.bits(jax.random.wrap_key_data(key), (1001,), np.uint32) for key in keys]
    np.testing.assert_array_equal(actual, np.stack(expected), strict=True)
