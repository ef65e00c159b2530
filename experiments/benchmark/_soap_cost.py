"""Compares the processor time of a training step with SOAP and with AdamW, on a GPT.

    python -m experiments.benchmark._soap_cost

The model has 25 million parameters, and a step has 4,096 tokens. Steps with and without an
eigendecomposition are timed separately, so that a few steps give the mean over a long run.
"""

import statistics
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import linen as nn

import ccl_jax
from ccl_jax.devices import memory
from experiments._support import machine, workload

_FREQUENCY = 10
_BLOCKS = {"optimizer": "soap", "block_size": 256, "precondition_frequency": _FREQUENCY}
# SOAP's number of finished steps before a step with a decomposition, and before one without.
_BEFORE_DECOMPOSITION = 10 * _FREQUENCY - 1
_AFTER_DECOMPOSITION = 10 * _FREQUENCY
_SYMBOLS = 256


class Size(NamedTuple):
    """The size of the model and of a batch."""

    layers: int = 8
    width: int = 512
    sequences: int = 16
    length: int = 256


class GPT(nn.Module):
    """A causal transformer over bytes."""

    size: Size

    @nn.compact
    def __call__(self, tokens: jax.Array) -> jax.Array:
        width, length = self.size.width, self.size.length
        x = nn.Embed(_SYMBOLS, width)(tokens) + nn.Embed(length, width)(jnp.arange(length))[None]
        mask = nn.make_causal_mask(tokens)
        for _ in range(self.size.layers):
            x += nn.MultiHeadAttention(num_heads=8)(nn.LayerNorm()(x), mask=mask)
            x += nn.Dense(width)(nn.gelu(nn.Dense(4 * width)(nn.LayerNorm()(x))))
        return nn.Dense(_SYMBOLS)(nn.LayerNorm()(x))


def _next_token_loss(logits: jax.Array, targets: jax.Array) -> jax.Array:
    return optax.softmax_cross_entropy_with_integer_labels(logits, targets).mean(axis=-1)


class _Training:
    """One agent that trains the GPT on random tokens."""

    def __init__(self, size: Size, params: Any, hyperparameters: dict[str, Any]) -> None:
        init, step = ccl_jax.make_train_step(
            GPT(size).apply,
            np.eye(1),
            "tree-all-reduce",
            learning_rate=1e-3,
            hyperparameters=hyperparameters,
            loss_fn=_next_token_loss,
            microbatch_size=4,
        )
        rows = np.random.default_rng(0).integers(
            _SYMBOLS, size=(1, size.sequences, size.length + 1)
        )
        self._batch = (rows[..., :-1], rows[..., 1:])
        self._state = init(params, rows[0, :1, :-1])
        self._step = jax.jit(step, donate_argnums=0)

    def run(self, steps: int) -> None:
        for _ in range(steps):
            self._state, _ = jax.block_until_ready(self._step(self._state, self._batch))

    def run_after(self, soap_steps: int) -> Callable[[int], None]:
        """Returns a version of `run` that first sets SOAP's step count."""

        def run(steps: int) -> None:
            algorithm = optax.tree.set(self._state.algorithm, steps=jnp.int32(soap_steps))
            self._state = self._state._replace(algorithm=algorithm)
            self.run(steps)

        return run


def measure(size: Size, rounds: int) -> dict[str, list[float]]:
    """Returns the processor seconds per step of each variant, in each of the alternating rounds."""
    params = jax.jit(GPT(size).init)(jax.random.key(0), jnp.zeros((1, size.length), jnp.int32))
    blocks = _Training(size, params, _BLOCKS)
    contenders = {
        "AdamW": _Training(size, params, {"optimizer": "adamw"}).run,
        "SOAP, defaults": _Training(size, params, {"optimizer": "soap"}).run,
        "SOAP, recommended": _Training(size, params, ccl_jax.recommended(1)["hyperparameters"]).run,
        "blocks, with decomposition": blocks.run_after(_BEFORE_DECOMPOSITION),
        "blocks, without": blocks.run_after(_AFTER_DECOMPOSITION),
    }
    times = {name: x.cpu for name, x in workload.alternate(contenders, rounds, steps=1).items()}
    pairs = zip(times["blocks, with decomposition"], times["blocks, without"], strict=True)
    means = [(slow + (_FREQUENCY - 1) * fast) / _FREQUENCY for slow, fast in pairs]
    return times | {f"blocks, mean of {_FREQUENCY} steps": means}


def main() -> None:
    """Prints the median time of each variant, and its ratio to AdamW in each round."""
    memory.share_main_heap()
    memory.keep_freed()  # Page faults would add the same time to all variants, and lower the ratios.
    times = measure(Size(), rounds=3)
    print(machine.cpu_name())
    for name, seconds in times.items():
        ratios = ", ".join(f"{a / b:.2f}" for a, b in zip(seconds, times["AdamW"], strict=True))
        print(f"{name:<27} {statistics.median(seconds):5.1f} s per step; {ratios} of AdamW")


if __name__ == "__main__":
    main()
