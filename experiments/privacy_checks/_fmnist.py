"""Central DP-SGD on Fashion-MNIST, with the model and the settings of a published result.

Tramèr & Boneh, "Differentially Private Learning Needs Better Features (or Much More Data)", report 86.0%
for a small CNN (github.com/ftramer/Handcrafted-DP).
"""

import jax
import jax.numpy as jnp
from flax import linen as nn

import ccl_jax
from ccl_jax.models.layers import conv, dense, head

_PUBLISHED_ACCURACY = 0.860

_CONFIG = ccl_jax.Config(
    dataset="fmnist",
    agents=1,
    partition="iid",
    algorithm="dsgdm",  # With one agent, this is SGD with momentum.
    momentum=0.9,
    weight_decay=0.0,
    lr=4.0,
    schedule="constant",
    batch_size=2048,
    epochs=39,  # 1,170 steps; the published 40 epochs have 1,171.
    dp_epsilon=2.39,  # The PLD accountant's value for the published noise multiplier, 2.15.
    dp_clip=0.1,
    dp_secret=False,
    eval_every=5,
)


class TanhCNN(nn.Module):
    """Two convolutions with tanh and overlapping pooling, and a hidden layer of 32 units."""

    @nn.compact
    def __call__(self, images: jax.Array) -> tuple[jax.Array, jax.Array]:
        x = (images + 1) / 2  # The published model reads pixels from 0 to 1.
        for number, (channels, size, padding) in enumerate([(16, 8, 2), (32, 4, 0)], start=1):
            name = f"conv{number}"
            x = conv(
                x,
                channels,
                size,
                stride=2,
                padding=padding,
                use_bias=True,
                dtype=x.dtype,
                name=name,
            )
            x = _max_pool(jnp.tanh(x))
        x = dense(x.reshape(len(x), -1), 32, dtype=x.dtype, name="hidden")
        return head(jnp.tanh(x), 10)


def _max_pool(x: jax.Array) -> jax.Array:
    """Returns the maximum over 2 x 2 squares at stride 1."""
    rows = jnp.maximum(x[:, :-1], x[:, 1:])
    return jnp.maximum(rows[:, :, :-1], rows[:, :, 1:])


def report(data_dir: str | None, seed: int) -> str:
    """Trains the model, and compares the accuracy after the last step with the published one."""
    result = ccl_jax.train(_CONFIG.replace(data_dir=data_dir, seed=seed), model=TanhCNN())
    privacy = result["privacy"]
    return (
        f"Test accuracy: {result['consensus_accuracy']:.1%} (published: {_PUBLISHED_ACCURACY:.1%}), at "
        f"epsilon {privacy['epsilon']:.2f} with noise multiplier {privacy['noise_multiplier']:g} and "
        f"{privacy['steps']:,} steps."
    )
