"""The processor time of private and plain steps, and of Opacus, measured in alternating rounds."""

import contextlib
import functools
import itertools
import os
import shutil
import statistics
import subprocess
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import jax
import numpy as np

import ccl_jax
from ccl_jax.privacy import Mechanism
from ccl_jax.runs.summary import text_table

Timer = Callable[[], float]
"""Runs one round, and returns the processor time per step in seconds."""

_ROUNDS = 15
# The ways in which Opacus computes per-example gradients. The fastest one is reported.
_OPACUS_MODES = ("hooks", "ew", "ghost")


class _Workload(NamedTuple):
    model: str
    agents: int
    examples: int
    batch_size: int
    steps_per_round: int


_WORKLOADS = (
    _Workload("linear", agents=11, examples=200, batch_size=200, steps_per_round=30),
    _Workload("linear", agents=11, examples=2000, batch_size=256, steps_per_round=30),
    _Workload("linear", agents=11, examples=200, batch_size=32, steps_per_round=100),
    _Workload("lenet5", agents=1, examples=256, batch_size=256, steps_per_round=3),
    _Workload("lenet5", agents=1, examples=10_000, batch_size=256, steps_per_round=3),
    _Workload("lenet5", agents=1, examples=10_000, batch_size=32, steps_per_round=12),
)


def report(torch_python: str) -> str:
    """Returns a table of median times; `torch_python` is a Python that has Opacus."""
    if hasattr(os, "sched_setaffinity"):
        # Threads that wait for work would count as processor time.
        os.sched_setaffinity(0, {max(os.sched_getaffinity(0))})
    with _opacus(torch_python) as (versions, time_opacus):
        rows = [_measure(workload, time_opacus) for workload in _WORKLOADS]
    header = ("model", "batches", "plain", "private", "private / plain", "Opacus")
    legend = f"Milliseconds of processor time per step, medians of {_ROUNDS} rounds. {versions}."
    return f"{text_table(header, rows, texts=2)}\n{legend}"


def _measure(workload: _Workload, time_opacus: Callable[[str, int, int], float]) -> list[str]:
    rate = workload.batch_size / workload.examples
    mechanism = Mechanism(
        noise_multiplier=1.0, steps=8, dataset_size=workload.examples, sampling_rate=rate
    )
    timers = {"plain": _timer(workload, None), "private": _timer(workload, mechanism)}
    modes = _OPACUS_MODES if workload.model == "lenet5" else ()
    for mode in modes:
        # Opacus needs no padding, so it gets batches of the expected size.
        size, steps = workload.batch_size, workload.steps_per_round
        timers[mode] = functools.partial(time_opacus, mode, size, steps)
    rounds = [{name: timer() for name, timer in timers.items()} for _ in range(_ROUNDS)]
    times = {name: 1000 * statistics.median(each[name] for each in rounds) for name in timers}
    fastest = min(modes, key=times.__getitem__, default=None)
    batches = f"Poisson, {workload.batch_size} padded to {mechanism.padded_batch_size}"
    return [
        f"{workload.model} x {workload.agents}",
        f"full, {workload.batch_size}" if rate == 1 else batches,
        f"{times['plain']:.2f}",
        f"{times['private']:.2f}",
        f"{times['private'] / times['plain']:.2f}",
        f"{times[fastest]:.2f} ({fastest})" if fastest else "-",
    ]


def _timer(workload: _Workload, mechanism: Mechanism | None) -> Timer:
    model, params, shape, classes = _model(workload.model)
    rng, size = np.random.default_rng(0), workload.agents * workload.examples
    inputs, labels = rng.standard_normal((size, *shape), np.float32), rng.integers(0, classes, size)
    shards = list(np.arange(size).reshape(workload.agents, -1))
    source: Iterator[Any] = ccl_jax.batches(inputs, labels, shards, workload.batch_size)
    if mechanism is not None:
        source = ccl_jax.private_batches(inputs, labels, shards, mechanism)
    batch = jax.device_put(next(source))
    ring = ccl_jax.graphs.make("ring", workload.agents)
    init, step = ccl_jax.make_train_step(model, ring, learning_rate=0.01, privacy=mechanism)
    step = jax.jit(step)
    first_state, _ = jax.block_until_ready(step(init(params, inputs[:1]), batch))

    def timer() -> float:
        state, start = first_state, time.process_time()
        for each in itertools.repeat(batch, workload.steps_per_round):
            state, _ = step(state, each)
        jax.block_until_ready(state)
        return (time.process_time() - start) / workload.steps_per_round

    return timer


def _model(name: str) -> tuple[Any, Any, tuple[int, ...], int]:
    """Returns a model, its parameters, the shape of one input and the number of classes."""
    if name == "lenet5":
        module, shape = ccl_jax.models.make(name, 10), (28, 28, 1)
        params, _ = ccl_jax.models.init(module, jax.random.key(0), shape)
        return ccl_jax.from_linen(module, {"params": params})[0], params, shape, 10

    def linear(params: Any, features: jax.Array) -> tuple[jax.Array, jax.Array]:
        return features, features @ params["kernel"] + params["bias"][None]

    # The default classifier of the sites, on the solar cells.
    params = {"kernel": np.zeros((768, 2), np.float32), "bias": np.zeros(2, np.float32)}
    return linear, params, (768,), 2


@contextlib.contextmanager
def _opacus(python: str) -> Iterator[tuple[str, Callable[[str, int, int], float]]]:
    """Starts the process that times Opacus; yields its versions and `time(mode, batch size, steps)`."""
    if shutil.which(python) is None:
        raise ValueError(
            f"{python} was not found. Pass the path of a Python that has Opacus as --torch_python."
        )
    command = [python, str(Path(__file__).with_name("_opacus.py"))]
    pipes: dict[str, Any] = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen(command, **pipes) as process:

        def answer() -> str:
            assert process.stdout is not None
            if line := process.stdout.readline().strip():
                return line
            raise ValueError(
                f"Opacus failed in {python}. Install it with pip install opacus, or pass a Python that "
                "has it as --torch_python."
            )

        def time_steps(mode: str, batch_size: int, steps: int) -> float:
            print(mode, batch_size, steps, file=process.stdin, flush=True)
            return float(answer())

        yield answer(), time_steps
