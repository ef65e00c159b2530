"""Regression with a loss of your own: eight clinics predict the progression of diabetes.

Each clinic treats patients in one range of the body mass index. The data come with scikit-learn
(Efron, Hastie, Johnstone and Tibshirani, 2004).
"""

from typing import Any

import jax
import numpy as np
import optax
from flax import linen as nn
from sklearn.datasets import load_diabetes
from sklearn.model_selection import train_test_split

import ccl_jax

AGENTS, BATCH_SIZE, EPOCHS = 8, 10, 60


class MLP(nn.Module):
    @nn.compact
    def __call__(self, x: jax.Array) -> jax.Array:
        return nn.Dense(1)(nn.tanh(nn.Dense(8)(x)))[:, 0]


def squared_error(predictions: jax.Array, targets: jax.Array) -> jax.Array:
    return (predictions - targets) ** 2  # One loss per example.


x, y = load_diabetes(return_X_y=True)
x_train, x_test, y_train, y_test = train_test_split(x, y, train_size=320, random_state=0)
x_train, x_test = ((part - x_train.mean(0)) / x_train.std(0) for part in (x_train, x_test))
y_train, y_test = ((part - y_train.mean()) / y_train.std() for part in (y_train, y_test))
clinics = np.array_split(np.argsort(x_train[:, 2], kind="stable"), AGENTS)  # Column 2 is the BMI.


def main() -> None:
    model, ring = MLP(), ccl_jax.graphs.make("ring", AGENTS)
    steps = EPOCHS * len(clinics[0]) // BATCH_SIZE

    for algorithm in ("isolated", "dsgdm-n", "tree-all-reduce"):
        init, step = ccl_jax.make_train_step(
            model.apply,
            ring,
            algorithm,
            learning_rate=optax.cosine_decay_schedule(0.01, steps),
            hyperparameters={"weight_decay": 0.03},
            loss_fn=squared_error,
        )
        state = init(model.init(jax.random.key(0), x_train[:1]), x_train[:1])
        step, rounds = jax.jit(step), 0
        for batch in ccl_jax.batches(x_train, y_train, clinics, BATCH_SIZE, epochs=EPOCHS):
            state, metrics = step(state, batch)
            rounds += int(metrics.traffic.rounds[0])

        # Every clinic's own model is tested on the test patients of all clinics.
        predictions: Any = jax.vmap(model.apply, in_axes=(0, None))(state.params, x_test)
        explained = 1 - np.mean((np.asarray(predictions) - y_test) ** 2) / y_test.var()
        print(f"{algorithm:<16} explained test variance {explained:.0%}, {rounds} rounds")


if __name__ == "__main__":
    main()
