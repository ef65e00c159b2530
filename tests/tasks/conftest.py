"""A small regression task whose clients are very unequal."""

import numpy as np
import pytest
from flax import linen as nn

import ccl_jax
from ccl_jax import tasks

TRAIN_SIZES = {"big": 40, "medium": 12, "one": 1, "untested": 7}
TEST_SIZES = {"big": 20, "medium": 5, "one": 1, "untrained": 3}


class Net(nn.Module):
    @nn.compact
    def __call__(self, x):
        features = nn.tanh(nn.Dense(4)(x))
        return features, nn.Dense(1)(features)[:, 0]


def squared_error(outputs, targets):
    errors = outputs[1] - targets
    return errors**2, {"error": abs(errors)}


def correlation(outputs, targets):
    if len(targets) < 2:
        raise ValueError("A correlation needs two examples.")
    return np.corrcoef(outputs[1], targets)[0, 1]


METRICS = (
    ccl_jax.Metric("error", higher_is_better=False, unit="days"),
    ccl_jax.Metric("correlation", correlation, higher_is_better=True, chance=0.0),
)


def make_data():
    rng = np.random.default_rng(0)

    def split(sizes):
        clients = rng.permutation(np.repeat(list(sizes), list(sizes.values())))
        x = rng.normal(size=(len(clients), 3))
        return (x, x @ [1.0, -0.5, 0.2] + (clients == "medium")), clients

    (train, train_clients), (test, test_clients) = split(TRAIN_SIZES), split(TEST_SIZES)
    return tasks.TaskData(train, test, train_clients, test_clients)


@pytest.fixture
def register(registries):
    """Registers the task "toy" with some changes, and returns the settings of a short run."""

    def register(data=None, **changes):
        arguments = {"model": Net(), "loss_fn": squared_error, "metrics": METRICS} | changes
        tasks.register("toy", **arguments)(lambda _: make_data() if data is None else data)
        return ccl_jax.Config(
            task="toy", agents=4, batch_size=8, epochs=2, devices=1, quiet=True, figures=False
        )

    return register
