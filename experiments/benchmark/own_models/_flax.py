"""Four classifiers, written with Flax's own layers. `_torch` has the same architectures."""

from typing import Any

import jax
from flax import linen as nn

CLASSES, FEATURES, PIXELS, TOKENS, VOCABULARY = 10, 100, 32, 64, 256
BLOCKS, HEADS = 2, 4


class Perceptron(nn.Module):
    """Two hidden layers."""

    width: int

    @nn.compact
    def __call__(self, x: jax.Array) -> jax.Array:
        for _ in range(2):
            x = nn.relu(nn.Dense(self.width)(x))
        return nn.Dense(CLASSES)(x)


class Convolutional(nn.Module):
    """Two convolutions, each followed by max pooling."""

    width: int

    @nn.compact
    def __call__(self, x: jax.Array) -> jax.Array:
        for factor in (1, 2):
            x = nn.relu(nn.Conv(factor * self.width, kernel_size=(3, 3))(x))
            x = nn.max_pool(x, window_shape=(2, 2), strides=(2, 2))
        return nn.Dense(CLASSES)(jax.lax.collapse(x, 1))


class Transformer(nn.Module):
    """Blocks that normalize their inputs, and the mean over the tokens."""

    width: int

    @nn.compact
    def __call__(self, tokens: jax.Array) -> jax.Array:
        x = nn.Embed(VOCABULARY, self.width)(tokens)
        for _ in range(BLOCKS):
            x += nn.MultiHeadDotProductAttention(HEADS)(nn.LayerNorm()(x))
            hidden = nn.relu(nn.Dense(4 * self.width)(nn.LayerNorm()(x)))
            x += nn.Dense(self.width)(hidden)
        return nn.Dense(CLASSES)(x.mean(axis=1))


class LSTM(nn.Module):
    """One layer, whose last output is classified."""

    width: int

    @nn.compact
    def __call__(self, tokens: jax.Array) -> jax.Array:
        embedded = nn.Embed(VOCABULARY, self.width)(tokens)
        outputs: Any = nn.RNN(nn.OptimizedLSTMCell(self.width))(embedded)
        return nn.Dense(CLASSES)(outputs[:, -1])


MODELS = {
    "perceptron": Perceptron,
    "convolutional": Convolutional,
    "transformer": Transformer,
    "LSTM": LSTM,
}
