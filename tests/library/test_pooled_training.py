"""With exact averages, training equals that of one model on the union of the batches.

Each seed draws one combination. The full suite runs 24 seeds, and the option --seeds runs more.
"""

import itertools
import random
import warnings
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import ccl_jax
from tests.library.pooled_models import CLASSES, FRAMEWORKS, INPUTS
from tests.support import seeds
from tests.test_examples import default_promotion  # noqa: F401 (a fixture)

STEPS, RATE = 12, 0.05


class Case(NamedTuple):
    framework: str
    sizes: list[int]
    batch_size: int
    is_skewed: bool
    graph: str
    optimizer: str
    clip_norm: float | None
    class_weights: tuple | None
    weight_scale: float | None
    is_frozen: bool
    batch_norm: bool


def draw(seed):
    rng = random.Random(seed)
    smallest, ratio = rng.choice([1, 3, 7]), rng.choice([1, 3, 10, 100])
    sizes = [smallest, smallest * ratio]
    sizes += [round(smallest * ratio ** rng.random()) for _ in range(rng.randint(1, 4))]
    return Case(
        framework=list(FRAMEWORKS)[seed % 3],
        sizes=rng.sample(sizes, len(sizes)),
        batch_size=rng.choice([2, 16, 64]),
        is_skewed=rng.random() < 0.7,
        graph=rng.choice(["ring", "chain", "star", "full"]),
        optimizer=["sgd", "muon", "adamw", "object"][seed % 4],
        clip_norm=rng.choice([None, 0.1]),
        class_weights=rng.choice([None, (0.2, 1.0, 5.0)]),
        weight_scale=rng.choice([None, 1e-3, 10.0]),
        is_frozen=rng.random() < 0.5,
        batch_norm=rng.random() < 0.3,
    )


def make_batches(case, seed):
    rng, count = np.random.default_rng(seed), sum(case.sizes)
    labels = rng.integers(CLASSES, size=count)
    labels = np.sort(labels) if case.is_skewed else labels
    inputs = rng.normal(size=(count, INPUTS)) + labels[:, None]
    weights = case.weight_scale and case.weight_scale * (rng.random(count) + labels)
    shards = np.split(np.arange(count), np.cumsum(case.sizes)[:-1])
    batches = ccl_jax.batches(
        inputs, labels, shards, case.batch_size, epochs=STEPS, weights=weights
    )
    return list(itertools.islice(batches, STEPS))


def is_trained(case, path):
    name = jax.tree_util.keystr(path)
    return not case.is_frozen or "middle" in name or "last" in name


def reference_optimizer(case, built, trained):
    axes = optax.contrib.MuonDimensionNumbers(*built.kernel_axes)
    matrices = {
        name: axes if x.ndim == 2 and "last" not in name else None for name, x in trained.items()
    }
    optimizer = {
        "sgd": optax.chain(optax.add_decayed_weights(1e-4), optax.sgd(RATE, 0.9, nesterov=True)),
        "muon": optax.contrib.muon(
            RATE, beta=0.9, weight_decay=1e-4, muon_weight_dimension_numbers=matrices
        ),
        "adamw": optax.adamw(RATE),
        "object": optax.rmsprop(RATE),
    }[case.optimizer]
    return optax.chain(optax.clip_by_global_norm(case.clip_norm or np.inf), optimizer)


def train_one_model(case, built, batches):
    """Returns the final leaves, and the loss of every step."""
    pairs, structure = jax.tree.flatten_with_path(built.params)
    initial = {jax.tree_util.keystr(path): x for path, x in pairs}
    trained = {jax.tree_util.keystr(path): x for path, x in pairs if is_trained(case, path)}
    optimizer = reference_optimizer(case, built, trained)

    def loss_fn(trained, inputs, labels, weights):
        logits = built.logits(structure.unflatten((initial | trained).values()), inputs)
        errors = optax.softmax_cross_entropy_with_integer_labels(logits, labels)
        factors = jnp.array(case.class_weights or (1.0,) * CLASSES)[labels]
        return jnp.average(factors * errors, weights=weights), jnp.average(errors, weights=weights)

    @jax.jit
    def step(trained, state, union):
        grads, loss = jax.grad(loss_fn, has_aux=True)(trained, *union)
        updates, state = optimizer.update(grads, state, trained)
        return optax.apply_updates(trained, updates), state, loss

    state, losses = optimizer.init(trained), []
    for batch in batches:
        trained, state, loss = step(trained, state, [np.concatenate(x) for x in batch])
        losses.append(loss)
    return list((initial | trained).values()), losses


def train_agents(case, built, batches):
    model, params, model_state = getattr(ccl_jax, f"from_{case.framework}")(*built.arguments)
    is_object = case.optimizer == "object"
    init, step = ccl_jax.make_train_step(
        model,
        ccl_jax.graphs.make(case.graph, len(case.sizes)),
        "tree-all-reduce",
        learning_rate=None if is_object else RATE,
        hyperparameters={"optimizer": optax.rmsprop(RATE) if is_object else case.optimizer},
        clip_norm=case.clip_norm,
        class_weights=case.class_weights,
        trainable=jax.tree.map_with_path(lambda path, _: is_trained(case, path), params),
    )
    state, step, losses = init(params, batches[0].inputs[0], model_state), jax.jit(step), []
    for batch in batches:
        state, metrics = step(state, batch)
        losses.append(metrics.mean_loss)
    return state, losses


def pytest_generate_tests(metafunc):
    seeds.parametrize(metafunc, fast=range(3), slow=range(3, 24))


@pytest.mark.usefixtures("float64", "default_promotion")
def test_exact_averages_match_one_model_or_warn(seed):
    case = draw(seed)
    built, batches = FRAMEWORKS[case.framework](case.batch_norm), make_batches(case, seed)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        state, losses = train_agents(case, built, batches)
    messages = [str(x.message) for x in caught if "compilation cache" not in str(x.message)]
    for leaf in map(np.asarray, jax.tree.leaves((state.params, state.model_state))):
        assert (leaf == leaf[:1]).all()
    if case.batch_norm and not case.is_frozen:
        (message,) = messages
        assert "Batch norm" in message and "Use LayerNorm" in message
        return
    assert messages == []
    expected, expected_losses = train_one_model(case, built, batches)
    # Adam and Muon amplify the rounding of float64 where gradients are almost 0.
    np.testing.assert_allclose(losses, expected_losses, atol=1e-7)
    for leaf, reference in zip(jax.tree.leaves(state.params), expected, strict=True):
        np.testing.assert_allclose(np.asarray(leaf)[0], reference, atol=1e-7)
