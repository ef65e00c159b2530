"""Skips most of the padding of texts, inside one executable.

Batches keep their shapes. A model is compiled for a few lengths, and `jax.lax.switch` selects the
shortest one that holds all tokens. The time of a step then depends on the data.
"""

import dataclasses
import math
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from ccl_jax import lowering
from ccl_jax.training._model import FunctionalModel

PyTree = Any

# Compiling a length takes about as long as training on so many tokens.
_TOKENS_PER_COMPILATION = 10_000
# A further length must also save this share of all tokens.
_LEAST_SAVING = 0.03
# A CPU reads all weights for each part of a batch, which fewer tokens do not repay.
_TOKENS_PER_PART = 128


@dataclasses.dataclass(frozen=True)
class Trimmed(FunctionalModel):
    """A model whose inputs are `[batch, tokens]` arrays with an "attention_mask", padded on the right.

    `evaluate` skips the padding. `train` takes any length, and is called by `at_shortest`: a switch
    that is differentiated would allocate the activations of all lengths.

    Attributes:
      lengths: The lengths to compile, in increasing order. No text is longer than the last one.
      part_size: The number of texts that a CPU computes at once.
    """

    lengths: tuple[int, ...] = ()
    part_size: int = 1

    def count_parts(self, batch_size: int) -> int:
        """Returns the number of parts of a batch, each of which has its own length."""
        return math.ceil(batch_size / self.part_size) if lowering.platform() == "cpu" else 1


def choose_lengths(counts: np.ndarray) -> tuple[int, ...]:
    """Returns the lengths that are worth compiling for texts with these numbers of tokens."""
    candidates, texts = np.unique(np.maximum(counts, 1), return_counts=True)
    lengths, shorter = candidates[-1:], np.cumsum(texts)
    while True:
        padded = lengths[np.searchsorted(lengths, candidates)]
        # A new length shortens the texts between itself and the next shorter length.
        moved = shorter - np.append(0, shorter)[np.searchsorted(padded, padded)]
        savings = moved * (padded - candidates)
        if savings.max() < max(_TOKENS_PER_COMPILATION, _LEAST_SAVING * padded @ texts):
            return tuple(lengths.tolist())
        lengths = np.union1d(lengths, candidates[savings.argmax()])


def trim(model: FunctionalModel, counts: np.ndarray) -> Trimmed:
    """Returns the same model for texts with these numbers of tokens."""
    part_size = max(1, round(_TOKENS_PER_PART / counts.mean()))
    plain = Trimmed(**vars(model), lengths=choose_lengths(counts), part_size=part_size)

    def evaluate(params: PyTree, model_state: PyTree, inputs: PyTree) -> PyTree:
        def of_part(part: PyTree) -> PyTree:
            def padded(short: PyTree) -> PyTree:
                outputs = model.evaluate(params, model_state, short)
                return jax.tree.map(lambda x: _pad_tokens(x, width), outputs)

            return at_shortest(plain, padded, part, part)

        size, width = inputs["attention_mask"].shape
        count, order = plain.count_parts(size), by_length(inputs)
        rows = jnp.pad(order, (0, -size % count), mode="edge").reshape(count, -1)
        outputs = jax.lax.map(of_part, jax.tree.map(lambda x: jnp.asarray(x)[rows], inputs))
        return jax.tree.map(lambda x: jax.lax.collapse(x, 0, 2)[jnp.argsort(order)], outputs)

    return dataclasses.replace(plain, evaluate=evaluate)


def by_length(inputs: PyTree) -> jax.Array:
    """Returns the order of the texts from the shortest to the longest."""
    return jnp.argsort(inputs["attention_mask"].sum(axis=1))


def at_shortest(
    model: FunctionalModel, function: Callable[[PyTree], PyTree], batch: PyTree, inputs: PyTree
) -> PyTree:
    """Returns `function(batch)`. For a `Trimmed` model, the tokens are first cut to fit `inputs`."""
    if not isinstance(model, Trimmed):
        return function(batch)

    def branch(length: int) -> Callable[[], PyTree]:
        return lambda: function(jax.tree.map(lambda x: x[:, :length] if x.ndim > 1 else x, batch))

    longest = _largest(inputs["attention_mask"].sum(axis=1))
    index = (longest > jnp.array(model.lengths, longest.dtype)).sum()
    return jax.lax.switch(index, [branch(length) for length in model.lengths])


def _pad_tokens(x: jax.Array, width: int) -> jax.Array:
    """Pads outputs `[batch, tokens, ...]`; those with one vector per text are unchanged."""
    return jnp.pad(x, [(0, 0), (0, width - x.shape[1]), (0, 0)]) if x.ndim == 3 else x


@jax.custom_batching.custom_vmap
def _largest(x: jax.Array) -> jax.Array:
    """The maximum, also over vmapped agents. With an index each, all branches would be computed."""
    return x.max()


_largest.def_vmap(lambda size, is_batched, x: (_largest(x), False))
