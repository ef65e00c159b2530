"""Methods that average after local steps, with clients that have fewer examples than an epoch steps.

The model is one number, and each client's examples all have the same target. A client that takes K steps
of SGD from z therefore moves by (1 - (1 - lr)^K) (target - z), whatever its batches are.
"""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import ccl_jax
from ccl_jax import tasks
from ccl_jax.data import feeds
from ccl_jax.runs.fitting import Fitter

SIZES, TARGETS = np.array([48, 3, 1, 12]), np.float32([0, 4, -8, 1])
CLIENTS = np.repeat(np.arange(4), SIZES)
EXAMPLES = (np.ones((len(CLIENTS), 1), np.float32), TARGETS[CLIENTS])
SHARDS = [np.flatnonzero(client == CLIENTS) for client in range(4)]
BATCH_SIZE, STEPS, LOCAL_STEPS, LR, START = 4, 12, 3, 0.2, np.float32([2])
# The values are of order 1, and float32 rounds them by 1e-7 in each of 12 steps.
TOLERANCE = 1e-5


def linear(weights, inputs):
    return inputs @ weights


def squared_error(outputs, targets):
    return (outputs - targets) ** 2 / 2


def after_rounds(samples):
    model = float(START[0])
    for sample in samples:
        target = np.average(TARGETS[sample], weights=SIZES[sample])
        model += (1 - (1 - LR) ** LOCAL_STEPS) * (target - model)
    return model


ALL_CLIENTS = [np.arange(4)] * (STEPS // LOCAL_STEPS)


@pytest.mark.parametrize(
    "sampling, options",
    [
        ({}, {}),
        ({"clients_per_round": 2}, {"weights": np.full(len(CLIENTS), 0.5)}),
        ({}, {"site_batch_sizes": [2, 2, 1, 2]}),
    ],
    ids=["all", "sampled", "smaller batches"],
)
def test_fedavg_gives_each_client_its_weight_in_a_loop(sampling, options):
    weighting = {"weighting": "samples", "client_sizes": tuple(SIZES.tolist()), "weight_decay": 0}
    init, step = ccl_jax.make_train_step(
        linear,
        ccl_jax.graphs.make("star", 4),
        "fedavg",
        learning_rate=LR,
        local_steps=LOCAL_STEPS,
        loss_fn=squared_error,
        hyperparameters=weighting | sampling,
    )
    state, step, trained = init(START, EXAMPLES[0][:1]), jax.jit(step), []
    for batch in ccl_jax.batches(*EXAMPLES, SHARDS, BATCH_SIZE, **options):
        state, metrics = step(state, batch)
        trained.append(np.flatnonzero(metrics.samples))
    assert {len(clients) for clients in trained} == {sampling.get("clients_per_round", 4)}
    np.testing.assert_allclose(state.params, after_rounds(trained[::LOCAL_STEPS]), atol=TOLERANCE)


def test_a_batch_that_the_user_empties_stays_empty():
    batch = next(ccl_jax.batches(*EXAMPLES, SHARDS, BATCH_SIZE))
    assert batch._replace(inputs=2 * batch.inputs).with_spare_examples().mask.any(axis=1).all()
    assert not batch._replace(mask=jnp.zeros((4, 4), bool)).with_spare_examples().mask.any()


def test_filled_batches_use_all_examples_of_a_small_client_about_equally():
    shuffler = feeds.Shuffler(feeds.FilledPartition("clients", tuple(SHARDS)), 1, seed=0)
    rows, mask = shuffler.rows_and_mask(1)
    assert mask.all()
    # Each of three examples has its own step, and up to 16 of the other 45.
    assert all(13 < uses <= 17 for uses in np.unique(rows[:, 1], return_counts=True)[1])


@pytest.fixture
def config():
    @tasks.register("constants", model=linear, params=START, loss_fn=squared_error)
    def read(data_dir):
        return tasks.TaskData(EXAMPLES, tuple(-x for x in EXAMPLES), CLIENTS)

    settings = {"batch_size": BATCH_SIZE, "local_steps": LOCAL_STEPS, "lr": LR, "epochs": 1}
    yield ccl_jax.Config(task="constants", agents=4, topology="star", **settings).replace(
        schedule="constant", devices=1, quiet=True, figures=False
    )
    del tasks.REGISTRY["constants"]


FEDAVG = {"algorithm": "fedavg", "hparam": ("weighting=samples",), "weight_decay": 0.0}
PLAIN_DILOCO = ("optimizer=sgd", "outer_learning_rate=1", "outer_momentum=0")


@pytest.mark.parametrize("method", [FEDAVG, {"algorithm": "diloco", "hparam": PLAIN_DILOCO}])
def test_the_trainer_gives_each_client_of_a_task_its_weight(config, method):
    result = ccl_jax.train(config.replace(**method), save=False)
    np.testing.assert_allclose(result.params, after_rounds(ALL_CLIENTS), atol=TOLERANCE)


def test_small_agents_with_images_train_in_every_step(tmp_path):
    images, labels = np.zeros((len(CLIENTS), 8, 8, 1), np.uint8), CLIENTS % 2
    dataset = ccl_jax.data.datasets.Dataset(
        "users", images, labels, images, labels, 2, (0.5,), (0.5,), 255.0, ("a", "b"), users=CLIENTS
    )
    config = ccl_jax.Config(
        agents=4, partition="users", topology="star", batch_size=BATCH_SIZE, devices=1, **FEDAVG
    ).replace(workdir=str(tmp_path))
    run = ccl_jax.prepare(config, dataset)

    def samples_per_epoch(run):
        indices = np.stack(list(Fitter(run).feed.epoch(1)))
        return sorted((indices >= 0).sum(axis=(0, 2)).tolist())

    assert samples_per_epoch(run) == [STEPS, STEPS, STEPS, 48]
