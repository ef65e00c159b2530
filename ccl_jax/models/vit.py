"""Vision transformers (Dosovitskiy et al., arXiv 2010.11929), as ViT and as DINOv2 (arXiv 2304.07193).

The features of a ViT are the class token after the last normalisation. Those of a DINOv2 are the class
token beside the mean of the patches' tokens, which its linear classifiers read.

Parts of a network: what passes between two layers is `[batch, 1, tokens, width]`, and the features
before `head` are `[batch, 1, 1, F]`.
"""

import math
from collections.abc import Mapping
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from flax import linen as nn

from ccl_jax.models.layers import conv, dense, head, uniform_bias, uniform_fan_in


def lora_a(block: int, width: int, rank: int) -> np.ndarray:
    """The fixed factor of a block's low-rank updates of query and value, [2, width, rank].

    It is the same for all agents and runs, so agents can average the other factor: the mean of their
    products is then the product of their means (Sun et al., arXiv 2403.12313).
    """
    # Uniform as a linear layer's weights. Of NumPy's generators only this one never changes its numbers.
    bound = width**-0.5
    draws = np.random.RandomState(block).uniform(-bound, bound, (2, width, rank))
    return draws.astype(np.float32)


def merge_lora(params: Mapping[str, Any]) -> dict[str, Any]:
    """The parameters of the same network without low-rank updates: they are added to the weights."""
    merged = {}
    for name, layer in params.items():
        merged[name] = dict(layer)
        if "lora_a" not in layer:
            continue
        updates = merged[name].pop("lora_a") @ merged[name].pop("lora_b")
        for changed, update in zip(("query", "value"), updates, strict=True):
            kernel = layer[changed]["kernel"] + update
            merged[name][changed] = {**layer[changed], "kernel": kernel}
    return merged


def resize_positions(positions: np.ndarray, tokens: int) -> np.ndarray:
    """Position embeddings for images of another size, interpolated as the published models' are.

    Args:
        positions: [1, 1 + side^2, width], the class token's first.
        tokens: 1 + side'^2.

    Returns:
        [1, tokens, width].
    """
    if positions.shape[1] == tokens:
        return positions
    old, new = (math.isqrt(count - 1) for count in (positions.shape[1], tokens))
    weights = _bicubic(old, new)
    square = positions[0, 1:].reshape(old, old, -1)
    square = np.einsum("yi,xj,ijc->yxc", weights, weights, square, optimize=True)
    resized = np.concatenate([positions[0, :1], square.reshape(new * new, -1)])
    return resized[None].astype(np.float32)


def _bicubic(old: int, new: int) -> np.ndarray:
    """PyTorch's bicubic interpolation along one axis, [new, old]: a = -0.75, the border repeated."""
    places = (np.arange(new) + 0.5) * old / new - 0.5
    nearest = np.floor(places).astype(int)
    weights = np.zeros((new, old))
    for step in (-1, 0, 1, 2):
        x = np.abs(places - nearest - step)
        near = (1.25 * x - 2.25) * x * x + 1
        far = -0.75 * (((x - 5) * x + 8) * x - 4)
        column = np.clip(nearest + step, 0, old - 1)
        np.add.at(weights, (np.arange(new), column), np.where(x <= 1, near, far))
    return weights


class Embedding(nn.Module):
    """Tokens of patches, the class token before them, and their positions.

    Attributes:
        patch_size: side of a patch in pixels.
        width: numbers of a token.
        dtype: compute type.
    """

    patch_size: int
    width: int
    dtype: jnp.dtype

    @nn.compact
    def __call__(self, images: jax.Array) -> jax.Array:
        """[batch, H, W, C] -> [batch, tokens, width]."""
        side, (batch, height, width, _) = self.patch_size, images.shape
        if height % side or width % side or not height or not width:
            raise ValueError(
                f"images of {height} x {width} pixels do not divide into patches of {side} x {side}; "
                f"set --image_size to a multiple of {side}, e.g. {max(round(height / side), 1) * side}"
            )
        make = partial(conv, stride=side, padding=0, use_bias=True, dtype=self.dtype)
        patches = make(images, self.width, side, name="projection").reshape(batch, -1, self.width)
        start = nn.initializers.normal(0.02)
        first = self.param("cls_token", start, (1, 1, self.width)).astype(self.dtype)
        x = jnp.concatenate([jnp.broadcast_to(first, (batch, 1, self.width)), patches], axis=1)
        if self.has_variable("params", "position_embeddings"):
            tokens: int = self.get_variable("params", "position_embeddings").shape[1]
            if tokens != x.shape[1]:
                own = side * math.isqrt(tokens - 1)
                raise ValueError(
                    f"images have {height} x {width} pixels, but the model was loaded for {own} x "
                    f"{own}; pass their size as image_size when loading it"
                )
        positions = self.param("position_embeddings", start, (1, *x.shape[1:]))
        return x + positions.astype(self.dtype)


class LayerScale(nn.Module):
    """A factor for each channel (Touvron et al., arXiv 2103.17239)."""

    @nn.compact
    def __call__(self, x: jax.Array) -> jax.Array:
        """[batch, tokens, width] -> the same."""
        factor = self.param("lambda1", nn.initializers.ones, x.shape[-1:])
        return x * factor.astype(x.dtype)[None, None]


class Weights(nn.Module):
    """Kernel and bias of a linear layer, drawn as `dense` draws them.

    Attributes:
        features: number of outputs.
    """

    features: int

    @nn.compact
    def __call__(self, inputs: int) -> tuple[jax.Array, jax.Array]:
        """[inputs, features] and [features]."""
        kernel = self.param("kernel", uniform_fan_in, (inputs, self.features), jnp.float32)
        return kernel, self.param("bias", uniform_bias(inputs), (self.features,), jnp.float32)


class Block(nn.Module):
    """Attention and a perceptron of two layers, each added to its input.

    Attributes:
        heads: heads of the attention.
        hidden: width between the perceptron's layers.
        epsilon: of the normalisations.
        layer_scale: whether a factor for each channel scales what is added.
        lora: rank of the update of the query and value projections; 0 for none.
        number: of the block, which chooses the fixed factor of that update.
        class_only: compute the class token only, where nothing reads the others.
        dtype: compute type.
    """

    heads: int
    hidden: int
    epsilon: float
    layer_scale: bool
    lora: int
    number: int
    class_only: bool
    dtype: jnp.dtype

    @nn.compact
    def __call__(self, x: jax.Array) -> jax.Array:
        """[batch, tokens, width] -> the same, or [batch, 1, width]."""
        width = x.shape[-1]
        make_norm = partial(layer_norm, epsilon=self.epsilon, dtype=self.dtype)
        linear = partial(dense, dtype=self.dtype)

        y = make_norm(x, name="norm1")
        if self.lora:
            a = self.param("lora_a", lambda _: jnp.asarray(lora_a(self.number, width, self.lora)))
            b = self.param("lora_b", nn.initializers.zeros, (2, self.lora, width))
            a, b = a.astype(self.dtype), b.astype(self.dtype)
        if self.class_only:
            x = x[:, :1]
            query = linear(y[:, :1], width, name="query")
            (key, _), (value, bias) = (
                Weights(width, name=name)(width) for name in ("key", "value")
            )
            if self.lora:
                query, value = query + y[:, :1] @ a[0] @ b[0], value + a[1] @ b[1]
            key, value, bias = (each.astype(self.dtype) for each in (key, value, bias))
            y = class_attention(query, y, key, value, bias, self.heads)
        else:
            query, key, value = (linear(y, width, name=name) for name in ("query", "key", "value"))
            if self.lora:
                query, value = query + y @ a[0] @ b[0], value + y @ a[1] @ b[1]
            y = attention(query, key, value, self.heads)
        y = linear(y, width, name="out")
        x = x + (LayerScale(name="scale1")(y) if self.layer_scale else y)

        y = linear(make_norm(x, name="norm2"), self.hidden, name="fc1")
        y = linear(gelu(y), width, name="fc2")
        return x + (LayerScale(name="scale2")(y) if self.layer_scale else y)


def attention(query: jax.Array, key: jax.Array, value: jax.Array, heads: int) -> jax.Array:
    """Attention of every token to all tokens: three times [batch, tokens, width] -> the same."""
    split = lambda x: x.reshape(*x.shape[:-1], heads, -1)
    query, key, value = split(query), split(key), split(value)
    scores = jnp.einsum("bqhd,bkhd->bhqk", query, key) / query.shape[-1] ** 0.5
    weights = nn.softmax(scores.astype(jnp.float32)).astype(value.dtype)
    return jnp.einsum("bhqk,bkhd->bqhd", weights, value).reshape(*query.shape[:2], -1)


def class_attention(
    query: jax.Array,
    tokens: jax.Array,
    key: jax.Array,
    value: jax.Array,
    bias: jax.Array,
    heads: int,
) -> jax.Array:
    """Attention of one token to all, without the keys and values of each: q (K x) = (q K) x.

    Args:
        query: [batch, 1, width].
        tokens: [batch, tokens, width].
        key: Kernel [width, width]. A bias would change all scores alike, and so no weight.
        value: The same.
        bias: Of the values, [width].
        heads: Number of heads.

    Returns:
        [batch, 1, width].
    """
    split = lambda x: x.reshape(*x.shape[:-1], heads, -1)
    query = jnp.einsum("bhd,chd->bhc", split(query[:, 0]), split(key))
    scores = jnp.einsum("bhc,btc->bht", query, tokens) / (key.shape[-1] // heads) ** 0.5
    weights = nn.softmax(scores.astype(jnp.float32)).astype(tokens.dtype)
    mean = jnp.einsum("bht,btc->bhc", weights, tokens)
    values = jnp.einsum("bhc,chd->bhd", mean, split(value)) + split(bias)[None]
    return values.reshape(query.shape[0], 1, -1)


def gelu(x: jax.Array) -> jax.Array:
    """The exact GELU; on CPUs JAX's own, which computes erfc, takes twice the time."""
    return x * (0.5 + 0.5 * jax.lax.erf(x * 0.5**0.5))


def layer_norm(x: jax.Array, *, epsilon: float, dtype: jnp.dtype, name: str) -> jax.Array:
    """Normalises each token; computes in float32."""
    layer = nn.LayerNorm(epsilon=epsilon, use_fast_variance=False, name=name)
    return layer(x.astype(jnp.float32)).astype(dtype)


class ViT(nn.Module):
    """A vision transformer.

    Attributes:
        num_classes: number of logits; with 0 there is no `head`.
        patch_size: side of a patch in pixels.
        width: numbers of a token.
        depth: number of blocks.
        heads: heads of the attention.
        hidden: width between the two layers of a block's perceptron.
        epsilon: of the normalisations.
        dinov2: as DINOv2: with layer scale, and the patches' mean among the features.
        class_only: without that mean. The last block is then computed for the class token only, which
            takes a hundredth of the operations.
        lora: rank of a low-rank update x A B of the query and value projections: parameters `lora_a`,
            which are not to be trained, and `lora_b`, which start at 0; 0 for none.
        first: computes from this one of `layers` on, whose input takes the images' place.
        stop: computes the layers before this one, and returns what it would read; None for all.
        dtype: compute type; parameters, features and logits are float32.
    """

    num_classes: int
    patch_size: int
    width: int
    depth: int
    heads: int
    hidden: int
    epsilon: float = 1e-6
    dinov2: bool = False
    class_only: bool = False
    lora: int = 0
    first: int = 0
    stop: int | None = None
    dtype: jnp.dtype = jnp.float32

    @property
    def layers(self) -> tuple[tuple[str, ...], ...]:
        """The names in the parameter tree of each layer, in the order of computing."""
        blocks = ((f"block{i}",) for i in range(self.depth))
        return (("embed",), *blocks, ("norm",), ("head",))

    @property
    def _reads_patches(self) -> bool:
        return self.dinov2 and not self.class_only

    @nn.compact
    def __call__(self, images: jax.Array) -> tuple[jax.Array, jax.Array] | jax.Array:
        x = images
        for i, (name,) in [*enumerate(self.layers, start=-1)][self.first : self.stop]:
            if name == "head":
                return head(x[:, 0, 0], self.num_classes)
            if name == "embed":
                x = Embedding(self.patch_size, self.width, self.dtype, name=name)(x)[:, None]
            elif name == "norm":
                x = self._features(x[:, 0])[:, None, None]
            else:
                sizes = (self.heads, self.hidden, self.epsilon, self.dinov2, self.lora)
                class_only = i == self.depth - 1 and not self._reads_patches
                x = Block(*sizes, i, class_only, self.dtype, name=name)(x[:, 0])[:, None]
        return x

    def _features(self, x: jax.Array) -> jax.Array:
        """[batch, tokens, width] -> [batch, F]."""
        norm = partial(layer_norm, epsilon=self.epsilon, dtype=jnp.float32, name="norm")
        if not self._reads_patches:
            return norm(x[:, 0])
        x = norm(x)
        return jnp.concatenate([x[:, 0], x[:, 1:].mean(axis=1)], axis=-1)
