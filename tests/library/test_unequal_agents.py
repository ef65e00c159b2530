"""Whole runs on digits with unequal agents and with batch norm. With `-s`, they print their figures."""

import jax
import numpy as np
import optax
import pytest
from flax import linen as nn
from sklearn.datasets import load_digits
from sklearn.model_selection import train_test_split

import ccl_jax
from tests.test_examples import default_promotion  # noqa: F401 (a fixture)

pytestmark = [
    pytest.mark.slow,
    pytest.mark.usefixtures("default_promotion"),
    pytest.mark.filterwarnings("ignore:Batch norm uses the statistics"),
    pytest.mark.filterwarnings("ignore:all-reduce weights all agents equally"),
]

DIGITS = load_digits()
X, X_TEST, Y, Y_TEST = train_test_split(np.float32(DIGITS.data / 16), DIGITS.target, random_state=0)
SEEDS = range(3)


class Net(nn.Module):
    norm: str

    @nn.compact
    def __call__(self, x, train=False):
        for _ in range(2):
            x = nn.Dense(64)(x)
            if self.norm == "batch":
                x = nn.relu(nn.BatchNorm(not train, momentum=0.9)(x))
            else:
                x = nn.relu((nn.GroupNorm(2) if self.norm == "group" else nn.LayerNorm())(x))
        return x, nn.Dense(10, name="head")(x)


def make_trainer(norm, topology, algorithm, **options):
    """Returns a function from batches to the mean test accuracy of the agents' own models."""
    variables = jax.jit(Net(norm).init)(jax.random.key(0), X[:1])
    model, params, model_state = ccl_jax.from_linen(Net(norm), variables)
    init, step = ccl_jax.make_train_step(model, topology, algorithm, **options)
    start, step = init(params, X[:1], model_state), jax.jit(step)
    evaluate = jax.jit(jax.vmap(model.evaluate, (0, 0, None)))

    def train(shards, batch_size, epochs, seed=0):
        state = start
        for batch in ccl_jax.batches(X, Y, shards, batch_size, epochs=epochs, seed=seed):
            state, _ = step(state, batch)
        logits = np.asarray(evaluate(state.params, state.model_state, X_TEST)[1])
        assert np.isfinite(logits).all()
        return (logits.argmax(axis=-1) == Y_TEST).mean()

    return train


def test_exact_averages_learn_the_classes_of_small_agents():
    large, rest = np.split(np.argsort(Y, kind="stable"), [(Y < 5).sum()])
    ring = ccl_jax.graphs.make("ring", 8)
    train = make_trainer("layer", ring, "tree-all-reduce", learning_rate=0.05)
    accuracy = np.mean([train([large, *np.array_split(rest, 7)], 16, 5, seed) for seed in SEEDS])
    print(f"{accuracy:.1%}")
    assert accuracy > 0.92


@pytest.mark.parametrize("norm", ["batch", "layer", "group"])
def test_the_remedy_for_batch_norm_on_skewed_data(norm):
    train = make_trainer(
        norm,
        ccl_jax.graphs.make("ring", 8),
        "tree-all-reduce",
        learning_rate=optax.cosine_decay_schedule(0.02, 120),
        hyperparameters={"optimizer": "muon"},
    )

    def accuracy(alpha, seed):
        shards = ccl_jax.data.partition.make("dirichlet", Y, agents=8, alpha=alpha, seed=seed)
        return train(shards, 32, 20, seed)

    skewed, similar = (np.mean([accuracy(alpha, seed) for seed in SEEDS]) for alpha in (0.01, 100))
    print(f"{norm}: {skewed:.1%} at alpha 0.01, {similar:.1%} at alpha 100")
    assert similar > 0.97 and (skewed < similar - 0.05) == (norm == "batch")


@pytest.mark.parametrize("name", sorted(ccl_jax.algorithms.REGISTRY.keys() - {"isolated"}))
def test_every_algorithm_learns_with_batch_norm_and_tiny_or_empty_batches(name):
    """An epoch has 32 steps, so the two smallest agents have one sample per step or none."""
    shards = np.split(np.arange(len(Y)), [1000, 1200, 1305, 1337])
    graph = {"fedavg": "star", "relaysgd": "chain"}.get(name, "ring")
    is_adaptive = "adam" in name or name in ("optax", "diloco")
    train = make_trainer(
        "batch",
        ccl_jax.graphs.make(graph, 5, weights="lazy"),
        name,
        learning_rate=0.002 if is_adaptive else 0.2 if "dpa" in name else 0.02,
        hyperparameters={"schedule_steps": 320} if "dpa" in name else {},
        gossip_rate=0.05 if name == "adagossip" else None,
    )
    accuracy = train(shards, 32, epochs=10)
    print(f"{name}: {accuracy:.1%}")
    assert accuracy > 0.7
