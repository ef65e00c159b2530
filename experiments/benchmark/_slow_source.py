"""Measures how much a slow data source delays `train_at_site`.

    python -m experiments.benchmark._slow_source

One site trains a multilayer perceptron. Each round first times a step with arrays in memory. A Grain
source then waits that long for every batch, with and without reading ahead.
"""

import argparse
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
from ccl_jax.sites import identity, site_file
from experiments.benchmark import _site_worker

_LAYERS, _BATCH_SIZE, _STEPS = 2, 64, 65


def seconds_per_step(data: Any, read_threads: int = 1) -> float:
    """Trains on some data, and returns the mean time of a step after the warm-up."""

    def model(weights: list[jax.Array], x: jax.Array) -> jax.Array:
        for matrix in weights:
            x = jax.numpy.tanh(x @ matrix)
        return x

    def loss_fn(outputs: jax.Array, targets: jax.Array) -> jax.Array:
        return jax.numpy.square(outputs - targets).mean(axis=-1)

    _, step = ccl_jax.make_train_step(model, np.eye(1), optax.adamw(1e-4), loss_fn=loss_fn)
    times: list[float] = []
    with tempfile.TemporaryDirectory() as directory:
        folder = Path(directory)
        key, certificate = identity.create("site", 365)
        (folder / "site.key").write_bytes(key)
        entry = site_file.Entry("site", None, certificate)
        (folder / "sites.toml").write_text(site_file.format_entry(entry))
        ccl_jax.train_at_site(
            step,
            _site_worker.initial_weights(_LAYERS),
            data,
            batch_size=_BATCH_SIZE,
            steps=_STEPS,
            sites=folder / "sites.toml",
            name="site",
            workdir=folder / "run",
            on_step=lambda *_: times.append(time.perf_counter()),
            progress=False,
            read_threads=read_threads,
        )
    return float(np.diff(times[_site_worker.WARMUP_STEPS :]).mean())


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
    parser.add_argument("--rounds", type=int, default=5, help="number of rounds; default: 5")
    rounds = parser.parse_args().rounds
    if rounds < 1:
        parser.error("Pass at least 1 round.")
    shape = (2, 4 * _BATCH_SIZE, _site_worker.WIDTH)
    inputs, targets = np.random.default_rng(0).standard_normal(shape, np.float32)
    ratios: dict[int, list[float]] = {0: [], 1: [], 2: []}
    for _ in range(rounds):
        seconds = seconds_per_step((inputs, targets))
        print(f"arrays: {1000 * seconds:.1f} ms per step")
        for threads, measured in ratios.items():
            source = slow_source(inputs, targets, seconds)
            measured.append(seconds_per_step(source, threads) / seconds)
            print(f"  read_threads={threads}: {measured[-1]:.2f} times as long", flush=True)
    for threads, measured in ratios.items():
        print(f"Median with read_threads={threads}: {statistics.median(measured):.2f}")


if __name__ == "__main__":
    main()
