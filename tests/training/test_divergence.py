"""A run whose loss explodes has diverged, although the loss is finite, and the advice names a cause."""

import types

import numpy as np
import pytest
from flax import linen as nn

import ccl_jax
from ccl_jax import tasks
from ccl_jax.training import divergence
from ccl_jax.training.progress import Progress


@pytest.mark.parametrize("scale", [1e-4, 1e3])
def test_an_explosion_is_recognised_in_any_unit(registries, scale):
    """Each step multiplies the error by 1 - 2 lr, so 10 steps at 1.5 multiply the loss by 4^10."""
    x, y = np.ones((8, 1)), np.full(8, scale)
    model = nn.Dense(1, use_bias=False, kernel_init=nn.initializers.zeros)
    register = tasks.register("line", model=model, loss_fn=lambda out, y: (out[:, 0] - y) ** 2)
    register(lambda _: tasks.TaskData((x, y), (-x, -y)))  # Other examples with the same loss.
    config = ccl_jax.Config(
        task="line", agents=2, algorithm="dsgd", weight_decay=0, schedule="constant", devices=1
    ).replace(lr=1.5, epochs=10, quiet=True)
    with pytest.raises(divergence.Diverged) as raised:
        ccl_jax.train(config, save=False)
    assert f"grown from {scale**2:.3g} to {4**10 * scale**2:.3g}" in str(raised.value)


@pytest.mark.parametrize(
    ("training", "test_loss", "untrained_loss", "has_diverged"),
    [
        ({"train_loss": 50.0}, 3e3, 2.0, True),
        ({"train_loss": 50.0}, 1e3, 2.0, False),
        ({"train_loss": 0.1}, 1e9, 2.0, False),  # It fails only on the data of other agents.
        ({"train_loss": 50.0}, 3e3, -2.0, True),
        ({"train_loss": 0.5}, 0.5, 0.0, False),
        ({"cross_entropy": 900.0, "train_accuracy": 0.9}, 5e3, 2.3, False),
        ({"cross_entropy": 1e8, "train_accuracy": 0.1}, 1e9, 2.3, True),
    ],
)
def test_the_rule(training, test_loss, untrained_loss, has_diverged):
    row = {"step": 9, "local_loss_mean": test_loss} | training
    assert (divergence.explain_last(row, untrained_loss) is not None) == has_diverged


@pytest.mark.parametrize(
    "loss, advice",
    [(2.3, "derivative is undefined"), (1e11, "derivative is undefined"), (1e20, "too high")],
)
def test_a_huge_loss_is_blamed_on_the_learning_rate(loss, advice):
    metrics = types.SimpleNamespace(
        cross_entropy=np.float32([loss]), gradient_norm=np.float32([np.nan]), losses={}, correct=0
    )
    assert advice in divergence.explain(metrics, None, Progress(), {})
