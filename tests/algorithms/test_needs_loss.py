"""Finding out whether an optimizer needs the loss."""

import jax.numpy as jnp
import optax
import pytest

from ccl_jax import algorithms


def test_only_an_optimizer_with_extra_arguments_is_traced():
    params = {"w": jnp.ones((2, 3))}
    plain = optax.GradientTransformation(lambda _: (), lambda *_: pytest.fail("It was traced."))
    assert not algorithms.needs_loss(plain, params)
    assert not algorithms.needs_loss(optax.adam(0.1), params)
    assert algorithms.needs_loss(optax.contrib.reduce_on_plateau(), params)
