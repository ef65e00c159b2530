"""Measures the time in which three sites reach a validation loss over slow links.

    python -m experiments.benchmark.slow_links RECORDS.jsonl

The learning rates are first tuned over unlimited links, for the fewest steps to the target: one for each
of PyTorch's hooks, and one for each optimizer of ccl_jax. The timed runs then use other seeds.

The command trains the runs that have no record yet, and prints the table. It needs Linux and a checkout.
If PyTorch is in another environment, set CCL_TORCH_PYTHON to its interpreter.
"""

import argparse
import functools
import json
import math
import statistics
from collections.abc import Callable, Sequence
from pathlib import Path

from experiments.benchmark import separate_hosts
from experiments.benchmark.recommended import read
from experiments.benchmark.slow_links import _launch
from experiments.benchmark.slow_links._launch import MAX_STEPS, Method, Record
from experiments.study.outcome import Table
from experiments.study.table_formats import markdown

TUNING_SEED = 100
FIRST_RATES = {"soap": 0.3, "adamw": 0.004}

METHODS = (
    Method("ccl_jax", "soap", "none"),
    Method("ccl_jax", "soap", "int4"),
    Method("ccl_jax", "soap", "int2"),
    Method("ccl_jax", "adamw", "none"),
    Method("ccl_jax", "adamw", "int2"),
    Method("PyTorch", "adamw", "float16"),
    Method("PyTorch", "adamw", "PowerSGD:4"),
    Method("PyTorch", "adamw", "PowerSGD:16"),
)


def tune(train: Callable[[float, int], Record], first_rate: float) -> float:
    """Returns a rate that beats its half and its double. `train` takes a rate and a limit of steps."""
    best = train(first_rate, MAX_STEPS)
    for factor in (0.5, 2.0):
        while _score(other := train(factor * best["lr"], best["steps"])) < _score(best):
            best = other
    return best["lr"]


def _score(run: Record) -> tuple[int, float]:
    """A run ends at the target or at its limit, so the loss decides between equally long runs."""
    return run["steps"], math.inf if run["loss"] is None else run["loss"]


def table(records: Sequence[Record]) -> Table:
    """Returns the means of the timed runs."""
    header = [
        *Method._fields,
        "rate",
        "runs",
        "steps",
        "MB sent",
        "seconds after step 1",
        "seconds from launch",
    ]
    rows = []
    for method in METHODS:
        runs = [x for x in records if Method(*x["method"]) == method and x["seed"] != TUNING_SEED]
        if runs:
            bound = "" if all(run["has_reached_target"] for run in runs) else "over "
            steps, megabytes, start, training = (
                statistics.mean(run[key] for run in runs)
                for key in ("steps", "megabytes", "start_seconds", "seconds")
            )
            means = (steps, megabytes, training, start + training)
            cells = [f"{bound}{x:,.0f}" for x in means]
            rows.append([*method, f"{runs[0]['lr']:g}", str(len(runs)), *cells])
    return header, rows


def _recorded(file: Path, method: Method, seed: int, lr: float, max_steps: int) -> Record:
    """Returns the record of a run, and trains the run if it has none."""
    for record in read(file):
        if (Method(*record["method"]), record["seed"], record["lr"]) == (method, seed, lr):
            return record
    if not separate_hosts.is_supported():
        raise SystemExit(
            "error: Cannot create network namespaces. Use Linux, with iproute2 installed."
        )
    print(f"Training {', '.join(method)} with rate {lr:g} and seed {seed}", flush=True)
    record = _launch.train(method, seed, lr, max_steps, has_slow_links=seed != TUNING_SEED)
    with file.open("a") as records:
        print(json.dumps(record), file=records)
    return record


def run(file: Path, rounds: int) -> None:
    """Tunes all methods, times them in alternating rounds, and prints the table."""
    rates = {}
    for method in METHODS:
        tuned = method._replace(compression="none") if method.library == "ccl_jax" else method
        train = functools.partial(_recorded, file, tuned, TUNING_SEED)
        rates[method] = tune(train, FIRST_RATES[method.optimizer])
    for seed in range(rounds):
        for method in METHODS:
            _recorded(file, method, seed, rates[method], MAX_STEPS)
    print(markdown(table(read(file))))


def main() -> None:
    """Runs the command."""
    parser = argparse.ArgumentParser(description="Times a GPT over slow links, next to PyTorch.")
    parser.add_argument("file", type=Path, help="the file of records")
    parser.add_argument("--rounds", type=int, default=1, help="timed runs per method (default: 1)")
    run(**vars(parser.parse_args()))
