"""The benchmark of SOAP's cost times the kinds of step that it names."""

import jax
import numpy as np
import optax
import pytest

from experiments.benchmark import _soap_cost
from tests.test_examples import default_promotion  # noqa: F401 (a fixture)


@pytest.mark.slow
@pytest.mark.usefixtures("default_promotion")
def test_only_the_step_with_a_decomposition_changes_the_bases():
    size = _soap_cost.Size(layers=1, width=16, sequences=4, length=8)
    params = jax.jit(_soap_cost.GPT(size).init)(jax.random.key(0), np.zeros((1, 8), np.int32))
    training = _soap_cost._Training(size, params, _soap_cost._BLOCKS)

    def basis():
        return np.array(optax.tree.get(training._state.algorithm, "moments")[-1].bases[0])

    initial = basis()
    training.run_after(_soap_cost._AFTER_DECOMPOSITION)(1)
    np.testing.assert_array_equal(basis(), initial)
    training.run_after(_soap_cost._BEFORE_DECOMPOSITION)(1)
    assert not np.allclose(basis(), initial)
