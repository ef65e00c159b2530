"""The task of the schedules that call `train_at_site`, and its result computed with NumPy."""

import functools
import itertools

import numpy as np
import optax

import ccl_jax
from ccl_jax.data import feeds
from ccl_jax.sites._transport import frames
from tests.sites.schedules.plan import LOW_BIT_METHODS, STEPS

BATCH_SIZE, MOMENTUM = 8, 0.8
# The schedules with secure sums also cover larger sites and batches.
SCALE = {False: 1, True: 6}

# The steps per update with the feature "accumulates", and the step from which a site asks to stop.
ACCUMULATED_STEPS, STOP_STEP = 5, 13

# Low-bit messages need a large matrix. The three weights are its orthonormal projections, for which SGD
# takes the same steps. It is cut into four tiles.
SIDE = 68
PROJECTION = np.linalg.qr(np.random.default_rng(0).normal(size=(SIDE**2, 3)))[0].astype(np.float32)


def learning_rate(step):
    """A rejoining site would restart this schedule if it did not receive the optimizer state."""
    return 0.05 / (1 + step)


def data_of(name, version, secure_sums=False):
    """The sites differ in size. Version 1 has a corrected target, and version 2 lacks an example."""
    random = np.random.default_rng(ord(name))
    size = SCALE[secure_sums] * (24, 3, 17, 9, 12)["abcde".index(name)]
    x = random.normal(size=(size, 3)).astype(np.float32)
    y = x @ random.normal(size=3).astype(np.float32)
    y[0] += version == 1
    return (x[:-1], y[:-1]) if version == 2 else (x, y)


@functools.cache
def program(method, topology, sites, feature, secure_sums=False):
    optimizer = optax.sgd(lambda step: learning_rate(step.astype(float)), MOMENTUM)
    if feature == "accumulates":
        optimizer = optax.apply_if_finite(optax.MultiSteps(optimizer, ACCUMULATED_STEPS), 1)
    exact = {"algorithm": "tree-all-reduce", "hyperparameters": {"optimizer": optimizer}}
    size = 24 * SCALE[secure_sums]
    mechanism = ccl_jax.privacy.Mechanism(noise_multiplier=1.0, steps=STEPS, dataset_size=size)
    arguments = {
        "exact": exact,
        "private": exact | {"privacy": mechanism},
        "int8": exact | {"compression": "int8"},
        "diloco": exact
        | {"algorithm": "diloco", "local_steps": 5 if feature == "uneven rounds" else 3},
        "int2": exact | {"compression": "int2"},
        "diloco with int4": exact
        | {"algorithm": "diloco", "local_steps": 3, "compression": "int4"},
        "continues": {"algorithm": optimizer},
    }[method]
    arguments["secure_sums"] = secure_sums
    graph = ccl_jax.graphs.make(topology, sites)
    if method in LOW_BIT_METHODS:
        return ccl_jax.make_train_step(
            lambda w, x: x @ (w.ravel() @ PROJECTION),
            graph,
            loss_fn=optax.squared_error,
            **arguments,
        )[1], np.zeros((SIDE, SIDE), np.float32)
    if feature is not None:
        return ccl_jax.make_train_step(
            lambda params, x: params["base"] * x @ params["w"],
            graph,
            loss_fn=optax.squared_error,
            trainable={"base": False, "w": True},
            **arguments,
        )[1], None
    init, step = ccl_jax.make_train_step(
        lambda w, x: x @ w, graph, loss_fn=optax.squared_error, **arguments
    )
    return step, init(np.zeros(3, np.float32), np.zeros((1, 3), np.float32))


def stop_late(state, _):
    if state.step >= STOP_STEP:
        raise ccl_jax.StopTraining


def train(plan, version, has_other_base, **arguments):
    step, state = program(
        plan.method, plan.topology, len(plan.names), plan.feature, plan.secure_sums
    )
    if state is None:
        base = np.nextafter(np.float32(1), np.float32(1 + has_other_base))
        state = {"base": base, "w": np.zeros(3, np.float32)}
    if plan.feature == "validates":
        validation = data_of(arguments["name"], 0, plan.secure_sums)
        arguments |= {"validation": validation, "validate_every": 6}
    if plan.feature == "stops" and arguments["name"] == "b":
        arguments["on_step"] = stop_late
    ccl_jax.train_at_site(
        step,
        state,
        data_of(arguments["name"], version, plan.secure_sums),
        batch_size=None if plan.method == "private" else BATCH_SIZE * SCALE[plan.secure_sums],
        steps=STEPS,
        checkpoint_every=3 * plan.checkpoint_every,
        progress=False,
        devices=1,
        **arguments,
    )


def expected(versions, absent_sites, steps, steps_per_update, secure_sums=False):
    """Trains one model on the batches of the sites that a report lists as present in each step."""
    data = [data_of(name, version, secure_sums) for name, version in versions.items()]
    inputs, targets = zip(*data, strict=True)
    ends = np.cumsum([len(y) for y in targets])
    shards = np.split(np.arange(ends[-1]), ends[:-1])
    pooled = np.concatenate(inputs), np.concatenate(targets)
    batches = ccl_jax.batches(*pooled, shards, BATCH_SIZE * SCALE[secure_sums], epochs=STEPS)
    weights, velocity, gradients = np.zeros(3), np.zeros(3), []
    for step, (x, y, mask) in enumerate(itertools.islice(batches, steps)):
        absent = [
            site
            for site, name in enumerate(versions)
            if any(first <= step + 1 <= last for first, last in absent_sites.get(name, []))
        ]
        if absent and secure_sums:
            x, y, mask = _batch_without(absent, pooled, shards, step)
        mask[absent] = False
        gradients.append(2 * (x[mask] @ weights - y[mask]) @ x[mask] / mask.sum())
        if len(gradients) == steps_per_update:
            velocity, gradients = MOMENTUM * velocity + np.mean(gradients, axis=0), []
            weights = weights - learning_rate(step // steps_per_update) * velocity
    return weights


def _batch_without(absent, pooled, shards, step):
    """With secure sums, each set of members takes its batches from other epochs."""
    sizes, batch_size = list(map(len, shards)), BATCH_SIZE * SCALE[True]
    epoch, position = divmod(step, -(-max(sizes) // batch_size))
    epoch += 1 + int(frames.checksum(absent), 16) % 2**28
    orders = [feeds.order_of_agent(sizes, k, batch_size, epoch + 1, 0) for k in range(len(sizes))]
    rows = np.stack(
        [shard[order[position]] for shard, (order, _) in zip(shards, orders, strict=True)]
    )
    return *(x[rows] for x in pooled), np.stack([mask[position] for _, mask in orders])
