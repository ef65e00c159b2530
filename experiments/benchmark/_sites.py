"""Compares the cost of `train_at_site` with that of PyTorch's DistributedDataParallel.

    python -m experiments.benchmark._sites
    python -m experiments.benchmark._sites --kinds tree-all-reduce gossip --steps 40 400 --rounds 1

Two processes on 127.0.0.1 train a multilayer perceptron with AdamW. Each layer has 4.2 million
parameters. The cases alternate, and each reports the larger cost of its two processes. If PyTorch is in
another environment, set CCL_TORCH_PYTHON to its interpreter.
"""

import argparse
import contextlib
import itertools
import json
import os
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from ccl_jax.sites import identity, site_file
from experiments.benchmark import _site_worker

KINDS = ("pytorch", "tree-all-reduce", "gossip")


class Case(NamedTuple):
    """The arguments of a worker."""

    kind: str
    layers: int
    steps: int

    def __str__(self) -> str:
        millions = self.layers * _site_worker.WIDTH**2 / 1e6
        return f"{self.kind}, {millions:.0f} million parameters, {self.steps} steps"


class Cost(NamedTuple):
    """The processor time per step, and the peak memory."""

    seconds: float
    gigabytes: float

    def __str__(self) -> str:
        return f"{self.seconds:.3f} s per step, {self.gigabytes:.2f} GB"


def measure(case: Case) -> Cost:
    """Runs both processes of a case."""
    python = sys.executable
    if case.kind == "pytorch":
        python = os.environ.get("CCL_TORCH_PYTHON", python)
    with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as stack:
        ports = free_ports()
        write_site_file(Path(folder), ports)
        workers = []
        on_cpu = os.environ | {"JAX_PLATFORMS": "cpu"}  # PyTorch's processes also use the CPU.
        for rank in range(2):
            arguments = (case.kind, rank, case.layers, case.steps, folder, ports[0])
            command = [python, "-P", _site_worker.__file__, *map(str, arguments)]
            worker = subprocess.Popen(command, stdout=subprocess.PIPE, env=on_cpu)
            workers.append(stack.enter_context(worker))
            stack.callback(workers[-1].kill)
        while (codes := [worker.poll() for worker in workers]) != [0, 0]:
            if any(codes):  # The other process would wait for ever.
                raise SystemExit(f"error: A process of the case '{case}' has failed; see above.")
            time.sleep(0.2)
        costs = [Cost(**json.loads(worker.communicate()[0])) for worker in workers]
    return Cost(*map(max, *costs))


def free_ports() -> list[int]:
    """Returns two unused ports of 127.0.0.1."""
    address = ("127.0.0.1", 0)
    with socket.create_server(address) as one, socket.create_server(address) as other:
        return [one.getsockname()[1], other.getsockname()[1]]


def write_site_file(folder: Path, ports: list[int], hosts: Sequence[str] = ()) -> None:
    """Writes sites.toml and the keys of site0, site1 and so on, by default for 127.0.0.1."""
    entries = []
    for rank, port in enumerate(ports):
        name = f"site{rank}"
        key, certificate = identity.create(name, 365)
        (folder / f"{name}.key").write_bytes(key)
        host = hosts[rank] if hosts else "127.0.0.1"
        entries.append(site_file.Entry(name, f"{host}:{port}", certificate))
    (folder / "sites.toml").write_text("".join(map(site_file.format_entry, entries)))


def main() -> None:
    """Prints every measurement, and then the medians with their ratios to the first case."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument(
        "--kinds", nargs="+", choices=KINDS, default=KINDS[:2], help="programs to run"
    )
    parser.add_argument(
        "--layers", nargs="+", type=int, default=[6], help="model sizes; default: 6"
    )
    parser.add_argument(
        "--steps", nargs="+", type=int, default=[40], help="run lengths; default: 40"
    )
    parser.add_argument("--rounds", type=int, default=3, help="measurements per case; default: 3")
    flags = parser.parse_args()
    if min(*flags.layers, flags.rounds) < 1 or min(flags.steps) <= _site_worker.WARMUP_STEPS:
        parser.error(f"Pass at least 1 layer, 1 round and {_site_worker.WARMUP_STEPS + 1} steps.")
    cases = itertools.starmap(Case, itertools.product(flags.kinds, flags.layers, flags.steps))
    costs: dict[Case, list[Cost]] = {case: [] for case in cases}
    for _ in range(flags.rounds):
        for case, measured in costs.items():
            measured.append(measure(case))
            print(f"{case}: {measured[-1]}", flush=True)
    medians = {
        case: Cost(*map(statistics.median, zip(*x, strict=True))) for case, x in costs.items()
    }
    first = next(iter(medians.values()))
    print("\nMedians, and their ratios to the first case:")
    for case, cost in medians.items():
        time_ratio, memory_ratio = cost.seconds / first.seconds, cost.gigabytes / first.gigabytes
        print(f"{case}: {cost}; time {time_ratio:.2f}, memory {memory_ratio:.2f}")


if __name__ == "__main__":
    main()
