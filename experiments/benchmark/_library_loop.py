"""Compares the time per step of library loops with the trainer's, for LeNet-5 with CCL.

    python -m experiments.benchmark._library_loop

Sixteen agents on a ring train on random 28 x 28 images, in batches of 32. The loops take turns, one
epoch each, and include fetching the batches. JAX_NUM_CPU_DEVICES=2 shards all of them over two devices.
"""

import statistics
import tempfile
import time
from collections.abc import Callable
from typing import Any

import jax
import numpy as np
import optax

import ccl_jax
from ccl_jax.data.dataset import Dataset
from ccl_jax.runs.fitting import Fitter
from ccl_jax.training import programs

PyTree = Any
Epoch = Callable[[], None]

AGENTS, BATCH_SIZE, CLASSES = 16, 32, 10
LEARNING_RATE, LAMBDA = 0.01, 0.01


def prepare_run(steps: int, devices: int, workdir: str) -> ccl_jax.Run:
    """Prepares a run of the trainer whose epochs have the given number of steps."""
    rng, samples = np.random.default_rng(0), AGENTS * BATCH_SIZE * steps
    images = rng.integers(256, size=(samples, 28, 28, 1), dtype=np.uint8)
    labels, names = rng.integers(CLASSES, size=samples), tuple(map(str, range(CLASSES)))
    dataset = Dataset(
        "noise", images, labels, images, labels, CLASSES, (0.5,), (0.5,), 255.0, names
    )
    config = ccl_jax.Config(
        model="lenet5",
        agents=AGENTS,
        partition="iid",
        batch_size=BATCH_SIZE,
        augment="none",
        lr=LEARNING_RATE,
        lambda_m=LAMBDA,
        lambda_d=LAMBDA,
        devices=devices,
        workdir=workdir,
    )
    return ccl_jax.prepare(config, dataset)


def trainer_loop(run: ccl_jax.Run) -> Epoch:
    """The trainer's compiled steps, without its metrics, evaluation and checkpoints."""
    fitter = Fitter(run)
    feed, size = fitter.feed, fitter.chunk_steps()
    state, constants = run.plan.put(fitter.first_state()), run.plan.replicate(feed.constants)
    lengths = {len(items) for items in programs.in_chunks(feed.epoch(1), size)}
    data_step = fitter.make_data_step()
    begin_chunk = programs.compile_chunks(data_step, lengths, state, constants, feed.item, run.plan)

    def epoch() -> None:
        nonlocal state
        for items in programs.in_chunks(feed.epoch(1), size):
            state, _ = begin_chunk(state, items)
        jax.block_until_ready(state)

    return epoch


def library_loops(run: ccl_jax.Run) -> dict[str, Epoch]:
    """Three loops with `make_train_step`, and one with a step written from the pure functions."""
    dataset: Any = run.dataset
    model: Any = run.model
    images, ring = dataset.train_images.astype(np.float32) / 127.5 - 1, run.network.topology
    params = jax.jit(model.init)(jax.random.key(0), images[:1])
    optimizer = optax.sgd(LEARNING_RATE, momentum=0.9, nesterov=True)

    def loss_fn(params: PyTree, batch: ccl_jax.Batch, cross: ccl_jax.CrossFeatures) -> jax.Array:
        features, logits = model.apply(params, batch.inputs)
        errors = optax.softmax_cross_entropy_with_integer_labels(logits, batch.labels)
        l_mv, l_dv = ccl_jax.ccl_losses(features, batch.labels, cross)
        return ccl_jax.losses.masked_mean(errors, batch.mask) + LAMBDA * (l_mv + l_dv)

    def custom_step(state: PyTree, batch: ccl_jax.Batch) -> tuple[PyTree, PyTree]:
        params, opt_state = state
        cross = ccl_jax.compute_cross_features(
            model.apply, params, batch.inputs, batch.labels, ring, CLASSES, mask=batch.mask
        )
        params = ccl_jax.gossip(params, ring)
        losses, grads = ccl_jax.vmap_agents(jax.value_and_grad(loss_fn))(params, batch, cross)
        updates, opt_state = jax.vmap(optimizer.update)(grads, opt_state)
        return (optax.apply_updates(params, updates), opt_state), losses

    def loop(step: Callable[..., Any], state: PyTree) -> Epoch:
        step = ccl_jax.shard_step(step, run.plan.devices)

        def epoch() -> None:
            nonlocal state
            for batch in ccl_jax.batches(
                images, dataset.train_labels, run.data.partition, BATCH_SIZE
            ):
                state, _ = step(state, batch)
            jax.block_until_ready(state)

        return epoch

    def cross_entropy(outputs: PyTree, labels: jax.Array) -> jax.Array:
        return optax.softmax_cross_entropy_with_integer_labels(outputs[1], labels)

    def built_loop(model: Any, params: PyTree, **options: Any) -> Epoch:
        init, step = ccl_jax.make_train_step(
            model, ring, learning_rate=LEARNING_RATE, lambda_m=LAMBDA, lambda_d=LAMBDA, **options
        )
        return loop(step, init(params, images[:1]))

    custom_state = ccl_jax.replicate((params, optimizer.init(params)), AGENTS)
    return {
        "make_train_step with from_linen": built_loop(*ccl_jax.from_linen(model, params)[:2]),
        "make_train_step with apply_fn": built_loop(model.apply, params),
        "make_train_step with apply_fn and loss_fn": built_loop(
            model.apply, params, loss_fn=cross_entropy
        ),
        "pure functions": loop(custom_step, custom_state),
    }


def main(steps: int = 5, rounds: int = 30) -> None:
    """Prints each loop's median times per step, and the medians of their ratios to the trainer's."""
    devices = jax.device_count()
    with tempfile.TemporaryDirectory() as workdir:
        run = prepare_run(steps, devices, workdir)
        loops = {"trainer": trainer_loop(run), **library_loops(run)}
    for epoch in loops.values():
        epoch()  # Compiles.
    clocks = {"CPU": time.process_time, "wall": time.perf_counter}
    seconds: dict[tuple[str, str], list[float]] = {}
    for _ in range(rounds):
        for name, epoch in loops.items():
            starts = {clock: read() for clock, read in clocks.items()}
            epoch()
            for clock, read in clocks.items():
                seconds.setdefault((name, clock), []).append((read() - starts[clock]) / steps)
    for (name, clock), times in seconds.items():
        ratio = statistics.median(np.divide(times, seconds["trainer", clock]))
        milliseconds = 1e3 * statistics.median(times)
        print(
            f"{name}, {devices} device(s), {clock} time: {milliseconds:.1f} ms, ratio {ratio:.2f}"
        )


if __name__ == "__main__":
    main()
