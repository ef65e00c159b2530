"""The advice that follows a gradient that is not finite."""

import types

import numpy as np
import pytest

from ccl_jax.training import divergence
from ccl_jax.training.progress import Progress


@pytest.mark.parametrize(
    "loss, advice",
    [(2.3, "derivative is undefined"), (1e11, "derivative is undefined"), (1e20, "too high")],
)
def test_a_huge_loss_is_blamed_on_the_learning_rate(loss, advice):
    metrics = types.SimpleNamespace(
        cross_entropy=np.float32([loss]), gradient_norm=np.float32([np.nan]), losses={}, correct=0
    )
    assert advice in divergence.explain(metrics, None, Progress(), {})
