"""The task of the schedules, and its result with exact averages computed with NumPy."""

import functools
import itertools

import jax.numpy as jnp
import numpy as np
import optax

import ccl_jax
from ccl_jax.data import feeds
from ccl_jax.sites._transport import frames
from tests.sites.schedules.plan import STEPS

BATCH_SIZE, MOMENTUM, SIZES = 48, 0.8, (144, 18, 102, 54, 72)
# The step from which site b asks to stop, with the feature "stops".
STOP_STEP = 13
# Low-bit messages need a large matrix, which is cut into four tiles.
SIDE = 68
PROJECTION = np.linalg.qr(np.random.default_rng(0).normal(size=(SIDE**2, 3)))[0].astype(np.float32)


def learning_rate(step):
    """A returning site would restart this schedule if it did not receive the optimizer state."""
    return 0.05 / (1 + step)


def data_of(name, fold, is_changed=False):
    """The sites differ in size. Changed data have one corrected target."""
    random = np.random.default_rng([ord(name), fold])
    x = random.normal(size=(SIZES["abcde".index(name)], 3)).astype(np.float32)
    y = x @ random.normal(size=3).astype(np.float32)
    if is_changed:
        y[0] = -y[0]  # This also changes the class, which is the sign.
    return x, y


@functools.cache
def program(method, topology, sites):
    """Returns the step, and the initial parameters."""
    graph = ccl_jax.graphs.make(topology, sites)
    if method == "ccl":
        settings = {"learning_rate": 0.05, "lambda_m": 0.1, "lambda_d": 0.1}
        step = ccl_jax.make_train_step(_classifier, graph, "qg-dsgdm-n", **settings)[1]
        return step, np.float32(np.random.default_rng(0).normal(size=(3, 5)))
    optimizer = optax.sgd(lambda step: learning_rate(step.astype(float)), MOMENTUM)
    exact = {"algorithm": "tree-all-reduce", "hyperparameters": {"optimizer": optimizer}}
    mechanism = ccl_jax.privacy.Mechanism(noise_multiplier=3.0, steps=STEPS, dataset_size=144)
    arguments = {
        "private": exact | {"privacy": mechanism},
        "int8": exact | {"compression": "int8"},
        "int2": exact | {"compression": "int2"},
        "diloco": exact | {"algorithm": "diloco", "local_steps": 5},
        "gossip": {"algorithm": optimizer},
        "directed": {"algorithm": "dsgd", "learning_rate": 0.05},
        "private gossip": {"algorithm": "dsgd", "learning_rate": 0.05, "privacy": mechanism},
        "choco": {"algorithm": "choco-sgd", "learning_rate": 0.05, "compression": "int8"},
        "fedavg": {"algorithm": "fedavg", "learning_rate": 0.05, "local_steps": 3},
    }.get(method, exact)
    arguments = arguments | {"secure_sums": method in ("masked", "private")}
    model, shape = (_projected, (SIDE, SIDE)) if method == "int2" else (_linear, 3)
    step = ccl_jax.make_train_step(model, graph, loss_fn=optax.squared_error, **arguments)[1]
    return step, np.zeros(shape, np.float32)


def _linear(weights, x):
    return x @ weights


def _projected(matrix, x):
    """The three weights are orthonormal projections of the matrix, so SGD takes the same steps."""
    return x @ (matrix.ravel() @ PROJECTION)


def _classifier(weights, x):
    features = jnp.tanh(x @ weights[:, :3])
    return features, features @ weights[:, 3:]


def train(plan, call, is_changed, **arguments):
    name = arguments["name"]
    x, y = data_of(name, call.fold, is_changed)
    if plan.feature == "validates":
        # The loss on these targets soon stops falling.
        arguments |= {"validation": (x, y / 3), "validate_every": 5, "early_stopping": 2}
    if plan.method == "followers" and name == "c":
        arguments["site_batch_size"] = "auto"
    return ccl_jax.train_at_site(
        *program(plan.method, plan.topology, len(plan.names)),
        (x, np.int32(y > 0) if plan.method == "ccl" else y),
        batch_size=None if plan.is_private else BATCH_SIZE,
        steps=call.steps,
        checkpoint_every=plan.checkpoint_every,
        checkpoint_minutes=0 if plan.checkpoint_every else 1e-4,
        progress=False,
        devices=1,
        **arguments,
    )


def expected(data, absent_sites, steps, is_masked):
    """Trains one model on the batches of the sites that a report lists as present in each step."""
    inputs, targets = zip(*data.values(), strict=True)
    ends = np.cumsum([len(y) for y in targets])
    shards = np.split(np.arange(ends[-1]), ends[:-1])
    pooled = np.concatenate(inputs), np.concatenate(targets)
    batches = ccl_jax.batches(*pooled, shards, BATCH_SIZE, epochs=STEPS)
    weights, velocity = np.zeros(3), np.zeros(3)
    for step, (x, y, mask) in enumerate(itertools.islice(batches, steps)):
        absent = [
            site
            for site, name in enumerate(data)
            if any(first <= step + 1 <= last for first, last in absent_sites.get(name, []))
        ]
        if absent and is_masked:
            x, y, mask = _batch_without(absent, pooled, shards, step)
        mask[absent] = False
        velocity = MOMENTUM * velocity + 2 * (x[mask] @ weights - y[mask]) @ x[mask] / mask.sum()
        weights = weights - learning_rate(step) * velocity
    return weights


def _batch_without(absent, pooled, shards, step):
    """With secure sums, each set of members takes its batches from other epochs."""
    sizes = list(map(len, shards))
    epoch, position = divmod(step, -(-max(sizes) // BATCH_SIZE))
    epoch += 1 + int(frames.checksum(absent), 16) % 2**28
    orders = [feeds.order_of_agent(sizes, k, BATCH_SIZE, epoch + 1, 0) for k in range(len(sizes))]
    rows = np.stack(
        [shard[order[position]] for shard, (order, _) in zip(shards, orders, strict=True)]
    )
    return *(x[rows] for x in pooled), np.stack([mask[position] for _, mask in orders])
