"""The language models on which `recommended` compares methods: a small GPT, and DistilGPT2 with LoRA.

Three agents hold source code, licences and a manual. The model and the texts come from examples/, so
this module needs a checkout.
"""

import functools
import importlib
import sys
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import linen as nn

import ccl_jax
from ccl_jax.training import schedules

_LENGTH, _BYTES, _WIDTH, _RANK = 64, 256, 256, 8
_ROUNDS_PER_AVERAGE = 2  # On a ring of three agents.


class Task(NamedTuple):
    """A language model and its budget.

    Attributes:
      model: Maps the parameters and the tokens to logits.
      params: The initial parameters.
      trainable: The argument of `make_train_step`.
      tokens: The text of each agent.
      rounds: The number of communication rounds.
      rows_per_round: The batch size of gossip.
      held_out_rows: The largest number of rows of each text on which the loss is measured.
    """

    model: Callable[..., Any]
    params: Any
    trainable: Any
    tokens: list[list[int]]
    rounds: int
    rows_per_round: int
    held_out_rows: int


class GPT(nn.Module):
    """Two transformer blocks over bytes, with GPT-2's initial standard deviation."""

    width: int

    @nn.compact
    def __call__(self, tokens: jax.Array) -> jax.Array:
        normal = nn.initializers.normal(0.02)
        dense = functools.partial(nn.Dense, kernel_init=normal)
        embed = functools.partial(nn.Embed, features=self.width, embedding_init=normal)
        x = embed(_BYTES)(tokens) + embed(_LENGTH)(jnp.arange(_LENGTH))[None]
        for _ in range(2):
            attention = nn.MultiHeadAttention(num_heads=4, kernel_init=normal)
            x += attention(nn.LayerNorm()(x), mask=nn.make_causal_mask(tokens))
            x += dense(self.width)(nn.gelu(dense(4 * self.width)(nn.LayerNorm()(x))))
        return dense(_BYTES)(nn.LayerNorm()(x))


def _example(name: str) -> Any:
    folder = str(Path(__file__).parents[2] / "examples")
    if folder not in sys.path:
        sys.path.append(folder)
    return importlib.import_module(name)


def small_gpt(seed: int, width: int = _WIDTH) -> Task:
    """Returns a GPT that is trained from scratch. By default, it has 1.7 million parameters."""
    params = jax.jit(GPT(width).init)(jax.random.key(seed), jnp.zeros((1, _LENGTH), jnp.int32))
    tokens = [list(text.encode()) for text in _example("gpt2_text").installed_texts().values()]
    return Task(
        GPT(width).apply, params, None, tokens, rounds=160, rows_per_round=2, held_out_rows=64
    )


def lora(seed: int) -> Task:
    """Returns DistilGPT2 with adapters in all linear layers of its blocks."""
    gpt2, gpt2_text = _example("gpt2"), _example("gpt2_text")
    checkpoint = gpt2.find_checkpoint("distilbert/distilgpt2")
    weights = gpt2.load_weights(checkpoint)
    return Task(
        functools.partial(gpt2.apply, gpt2.load_config(checkpoint)),
        {"weights": weights, "adapters": gpt2.init_adapters(weights, _RANK, jax.random.key(seed))},
        {"weights": False, "adapters": True},
        [gpt2_text.tokenize(checkpoint, text) for text in gpt2_text.installed_texts().values()],
        rounds=40,
        rows_per_round=1,
        held_out_rows=8,
    )


def split(task: Task, seed: int, validation: bool) -> tuple[np.ndarray, np.ndarray]:
    """Returns the training rows `[rows, agents, tokens]` and the held-out rows `[rows, tokens]`.

    The last tenth of each text is for testing, and the tenth before it for validation.
    """
    random = np.random.default_rng(seed)
    train, held_out = [], []
    for tokens in task.tokens:
        count = len(tokens) // (_LENGTH + 1)
        rows = np.array(tokens[: count * (_LENGTH + 1)], np.int32).reshape(count, -1)
        training, validating, testing = np.split(rows, [count * 8 // 10, count * 9 // 10])
        needed = task.rounds * task.rows_per_round
        train.append(random.choice(training, needed, replace=needed > len(training)))
        part = validating if validation else testing
        held_out.append(np.random.default_rng(0).permutation(part)[: task.held_out_rows])
    return np.stack(train, axis=1), np.concatenate(held_out)


def next_token_loss(logits: jax.Array, targets: jax.typing.ArrayLike) -> jax.Array:
    return optax.softmax_cross_entropy_with_integer_labels(logits, targets).mean(axis=-1)


def train(task: Task, settings: Mapping[str, Any], seed: int, validation: bool) -> dict[str, Any]:
    """Returns the traffic of one run, and the mean loss of the agents' own models on all texts."""
    hyperparameters = dict(settings)
    algorithm = hyperparameters.pop("algorithm")
    lr = hyperparameters.pop("lr", ccl_jax.Config().lr)
    compression = hyperparameters.pop("compression", None)
    is_exact = algorithm == "tree-all-reduce"
    steps = task.rounds // _ROUNDS_PER_AVERAGE if is_exact else task.rounds
    rows, held_out = split(task, seed, validation)
    init, step = ccl_jax.make_train_step(
        task.model,
        ccl_jax.graphs.make("ring", len(task.tokens)),
        algorithm,
        learning_rate=schedules.make("late-decay", lr, steps, warmup_steps=steps // 10),
        hyperparameters=hyperparameters,
        loss_fn=next_token_loss,
        trainable=task.trainable,
        compression=compression,
    )
    state, rounds, sent = init(task.params, held_out[:1, :-1]), 0, 0.0
    compiled_step = jax.jit(step, donate_argnums=0)
    for batch in np.split(rows.swapaxes(0, 1), steps, axis=1):
        state, metrics = compiled_step(state, (batch[..., :-1], batch[..., 1:]))
        rounds += int(metrics.traffic.rounds[0])
        sent += float(metrics.traffic.bytes_sent().mean())

    @jax.jit
    def loss(stacked: Any, agent: int) -> jax.Array:
        params = jax.tree.map(lambda x: x[agent], stacked)
        return next_token_loss(task.model(params, held_out[:, :-1]), held_out[:, 1:]).mean()

    distinct_models = 1 if is_exact else len(task.tokens)
    losses = [loss(state.params, agent) for agent in range(distinct_models)]
    return {
        "loss": float(np.mean(losses)),
        "communication_rounds": rounds,
        "bytes_sent_per_agent": sent,
    }
