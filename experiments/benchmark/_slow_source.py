"""Measures how much a slow data source delays `train_at_site`.

    python -m experiments.benchmark._slow_source

Two sites on 127.0.0.1 train a multilayer perceptron with local steps, so that a step only computes. Each
round first times a step with arrays in memory. A Grain source then waits that long for every batch, with
and without reading ahead.
"""

import argparse
import functools
import multiprocessing
import os
import statistics
import tempfile
import time
from pathlib import Path
from typing import Any

import grain
import jax
import numpy as np
import optax

import ccl_jax
from experiments.benchmark import _site_worker, _sites

_LAYERS, _BATCH_SIZE, _STEPS = 2, 64, 36


def seconds_per_step(wait_seconds: float = 0.0, read_threads: int = 1) -> float:
    """Returns the mean time of a step at the slower site. Without a wait, the data are arrays."""
    with (
        tempfile.TemporaryDirectory() as folder,
        multiprocessing.get_context("spawn").Pool(2) as pool,
    ):
        _sites.write_site_file(Path(folder), _sites.free_ports())
        train = functools.partial(_train, Path(folder), wait_seconds, read_threads)
        seconds = max(pool.imap_unordered(train, ["site0", "site1"]))
        # Leaving the block would terminate the workers before they release their semaphores.
        pool.close()
        pool.join()
    return seconds


def _train(folder: Path, wait_seconds: float, read_threads: int, name: str) -> float:
    def model(weights: list[jax.Array], x: jax.Array) -> jax.Array:
        for matrix in weights:
            x = jax.numpy.tanh(x @ matrix)
        return x

    def loss_fn(outputs: jax.Array, targets: jax.Array) -> jax.Array:
        return jax.numpy.square(outputs - targets).mean(axis=-1)

    _, step = ccl_jax.make_train_step(
        model,
        ccl_jax.graphs.make("ring", 2),
        optax.adamw(1e-4),
        loss_fn=loss_fn,
        local_steps=_STEPS,
    )
    shape = (2, 4 * _BATCH_SIZE, _site_worker.WIDTH)
    inputs, targets = np.random.default_rng(0).standard_normal(shape, np.float32)
    times: list[float] = []
    ccl_jax.train_at_site(
        step,
        _site_worker.initial_weights(_LAYERS),
        slow_source(inputs, targets, wait_seconds) if wait_seconds else (inputs, targets),
        batch_size=_BATCH_SIZE,
        steps=_STEPS,
        sites=folder / "sites.toml",
        name=name,
        workdir=folder / name,
        on_step=lambda *_: times.append(time.perf_counter()),
        progress=False,
        trust_peers=True,
        ledger=folder / "ledger.jsonl",
        read_threads=read_threads,
    )
    # The last step includes a checkpoint.
    return float(np.diff(times[_site_worker.WARMUP_STEPS : -1]).mean())


def slow_source(inputs: np.ndarray, targets: np.ndarray, batch_seconds: float) -> Any:
    """Returns a source that divides the wait for a batch among its examples."""

    def read(index: int) -> tuple[np.ndarray, np.ndarray]:
        time.sleep(batch_seconds / _BATCH_SIZE)
        return inputs[index], targets[index]

    return grain.MapDataset.range(len(inputs)).map(read)


def main() -> None:
    """Prints the ratios of each round, and their medians."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("--rounds", type=int, default=3, help="number of rounds; default: 3")
    rounds = parser.parse_args().rounds
    if rounds < 1:
        parser.error("Pass at least 1 round.")
    os.environ["JAX_PLATFORMS"] = "cpu"  # The two processes would compete for an accelerator.
    ratios: dict[int, list[float]] = {0: [], 1: []}
    for _ in range(rounds):
        seconds = seconds_per_step()
        print(f"arrays: {1000 * seconds:.1f} ms per step")
        for threads, measured in ratios.items():
            measured.append(seconds_per_step(seconds, threads) / seconds)
            print(f"  read_threads={threads}: {measured[-1]:.2f} times as long", flush=True)
    for threads, measured in ratios.items():
        print(f"Median with read_threads={threads}: {statistics.median(measured):.2f}")


if __name__ == "__main__":
    main()
