"""A small transformer predicts the next character. Its four agents hold different kinds of text.

The texts come with Python and scikit-learn: source code, a manual, descriptions of datasets, and a
table.
"""

import argparse
import inspect
from importlib import resources
from pydoc_data.topics import topics

import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import linen as nn

import ccl_jax
from ccl_jax.training import schedules

SYMBOLS, LENGTH, WIDTH = 128, 32, 48
AGENTS, TRAIN_ROWS, TEST_ROWS, EPOCHS = 4, 960, 120, 6


class Transformer(nn.Module):
    @nn.compact
    def __call__(self, tokens: jax.Array) -> tuple[jax.Array, jax.Array]:
        x = nn.Embed(SYMBOLS, WIDTH)(tokens) + nn.Embed(LENGTH, WIDTH)(jnp.arange(LENGTH))[None]
        attention = nn.MultiHeadAttention(num_heads=2)
        x += attention(nn.LayerNorm()(x), mask=nn.make_causal_mask(tokens))
        x += nn.Dense(WIDTH)(nn.gelu(nn.Dense(2 * WIDTH)(nn.LayerNorm()(x))))
        features = nn.LayerNorm()(x)  # One row per token, which CCL can also use.
        return features, nn.Dense(SYMBOLS, name="head")(features)


def next_character_loss(
    outputs: tuple[jax.Array, jax.Array], targets: jax.Array
) -> tuple[jax.Array, dict[str, jax.Array]]:
    _, logits = outputs
    losses = optax.softmax_cross_entropy_with_integer_labels(logits, targets)
    is_correct = logits.argmax(axis=-1) == targets
    return losses.mean(axis=-1), {"accuracy": is_correct.mean(axis=-1)}


def as_rows(text: str) -> np.ndarray:
    """Cuts a text into rows of LENGTH + 1 characters; repeated white space becomes one space."""
    symbols = np.frombuffer(" ".join(text.split()).encode("ascii", "replace"), np.uint8)
    count = TRAIN_ROWS + TEST_ROWS
    return symbols[: count * (LENGTH + 1)].reshape(count, -1).astype(np.int32)


def load_rows() -> tuple[np.ndarray, np.ndarray]:
    """Returns the training rows and the test rows, both `[texts, rows, LENGTH + 1]`."""
    descriptions = sorted(resources.files("sklearn.datasets.descr").iterdir(), key=str)
    texts = [
        inspect.getsource(argparse),
        "".join(topics.values()),
        "".join(file.read_text("utf-8") for file in descriptions if file.name.endswith(".rst")),
        (resources.files("sklearn.datasets.data") / "breast_cancer.csv").read_text(),
    ]
    rows = np.stack([as_rows(text) for text in texts])
    return rows[:, :TRAIN_ROWS], rows[:, TRAIN_ROWS:]


def main() -> None:
    train, test = map(np.concatenate, load_rows())
    shards = list(np.arange(len(train)).reshape(AGENTS, TRAIN_ROWS))
    model, ring = Transformer(), ccl_jax.graphs.make("ring", AGENTS)
    initial_params = jax.jit(model.init)(jax.random.key(0), train[:1, :-1])

    @jax.jit
    @jax.vmap
    def test_accuracy(params: dict) -> jax.Array:
        """The accuracy of every agent's own model on the test rows of all four texts."""
        _, metrics = next_character_loss(model.apply(params, test[:, :-1]), test[:, 1:])
        return metrics["accuracy"].mean()

    # A step of tree-all-reduce takes four rounds on this ring, so its batches are four times as large.
    for name, batch_size in (("alone", 8), ("gossip", 8), ("tree-all-reduce", 32)):
        epoch_steps = TRAIN_ROWS // batch_size
        if name == "tree-all-reduce":
            recipe = ccl_jax.recommended(EPOCHS * epoch_steps, warmup_steps=epoch_steps)
            init, step = ccl_jax.make_train_step(
                model.apply, ring, loss_fn=next_character_loss, **recipe
            )
        else:
            graph = ring if name == "gossip" else np.eye(AGENTS)
            adam = optax.adam(schedules.make("late-decay", 0.02, EPOCHS * epoch_steps, epoch_steps))
            init, step = ccl_jax.make_train_step(
                model.apply, graph, adam, loss_fn=next_character_loss
            )
        state = init(initial_params, train[:1, :-1])
        step, rounds = jax.jit(step), 0
        for batch in ccl_jax.batches(
            train[:, :-1], train[:, 1:], shards, batch_size, epochs=EPOCHS
        ):
            state, metrics = step(state, batch)
            rounds += int(metrics.traffic.rounds[0])
        print(f"{name:<16} test accuracy {test_accuracy(state.params).mean():.0%}, {rounds} rounds")


if __name__ == "__main__":
    main()
