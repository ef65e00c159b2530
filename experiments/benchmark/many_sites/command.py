"""Measures the seconds per exchange of up to 16 sites over slow links, next to PyTorch.

    python -m experiments.benchmark.many_sites RECORDS.jsonl

The command measures the cases that have no record yet, and prints the tables. It needs Linux, and 12 GB
of memory. If PyTorch is in another environment, set CCL_TORCH_PYTHON to its interpreter.
"""

import argparse
import contextlib
import itertools
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from experiments.benchmark import _sites, separate_hosts
from experiments.benchmark.many_sites import _switch, _worker
from experiments.benchmark.recommended import read
from experiments.study.outcome import Table
from experiments.study.table_formats import markdown

Record = dict[str, Any]

# TCP finds its rate during the first exchanges.
_WARMUP_EXCHANGES = 3

LAYERS, ONE_LAYER, SMALL = _worker.MODELS


class Case(NamedTuple):
    """The settings of one measurement."""

    model: str
    round_trip_ms: int
    sites: int
    graph: str
    algorithm: str = "tree-all-reduce"
    compression: str = "none"
    megabits: int = 20

    @property
    def with_int4(self) -> "Case":
        """The same case with compression."""
        return self._replace(compression="int4")

    @property
    def with_pytorch(self) -> "Case":
        """The same case in PyTorch, which connects all processes and sums along a ring."""
        return self._replace(graph="full", algorithm="PyTorch", compression="none")


ROWS = (
    Case(LAYERS, 0, 3, "ring"),
    Case(LAYERS, 0, 8, "ring"),
    Case(LAYERS, 0, 8, "full"),
    Case(LAYERS, 0, 16, "ring"),
    Case(LAYERS, 0, 16, "full"),
    # On a small machine, the processors limit 16 sites before links of 20 Mbit/s do.
    Case(LAYERS, 0, 16, "ring", megabits=5),
    Case(LAYERS, 0, 16, "full", megabits=5),
    Case(LAYERS, 0, 8, "chain"),
    Case(LAYERS, 0, 8, "ring", "diloco"),
    Case(ONE_LAYER, 0, 8, "ring"),
    Case(SMALL, 80, 3, "ring"),
    Case(SMALL, 80, 8, "ring"),
    Case(SMALL, 80, 8, "full"),
    Case(SMALL, 80, 16, "ring"),
)
# Small models, over links so slow that the processors of a small machine are not the limit.
COMPRESSED_ROWS = tuple(Case(x, 0, 16, "ring", megabits=1) for x in (SMALL, _worker.RESNET))
_COMPRESSIONS = ("none", "int8", "int4")


def cases_of(row: Case) -> list[Case]:
    """Returns the cases of a row. Compression cannot help much if latency dominates."""
    return [row.with_pytorch, row, *([] if row.round_trip_ms else [row.with_int4])]


def measure(case: Case) -> Record:
    """Returns the mean time and processor time per exchange, as the mean over the sites."""
    python = sys.executable
    if case.algorithm == "PyTorch":
        python = os.environ.get("CCL_TORCH_PYTHON", python)
    environment = os.environ | {"JAX_PLATFORMS": "cpu", "GLOO_SOCKET_IFNAME": "cable"}
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        hosts = stack.enter_context(_hosts(case))
        _sites.write_site_file(folder, [_worker.PORT] * case.sites, [x.address for x in hosts])
        (folder / "case.json").write_text(json.dumps(case._asdict()))
        workers = []
        for rank, host in enumerate(hosts):
            command = [*host.prefix, python, "-P", _worker.__file__, str(folder), str(rank)]
            worker = subprocess.Popen(command, stdout=subprocess.PIPE, env=environment)
            workers.append(stack.enter_context(worker))
            stack.callback(worker.kill)
        while set(codes := [worker.poll() for worker in workers]) != {0}:
            if any(codes):  # The other processes would wait for ever.
                raise SystemExit(f"error: A process of {case} has failed; see above.")
            time.sleep(0.5)
        times = np.array([json.loads(worker.communicate()[0]) for worker in workers])
    # In the last exchange, the first sites already save their result.
    seconds, processor_seconds = np.diff(times[:, _WARMUP_EXCHANGES - 1 : -1], axis=1).mean((0, 1))
    return case._asdict() | {
        "seconds": round(float(seconds), 4),
        "processor_seconds": round(float(processor_seconds), 4),
    }


@contextlib.contextmanager
def _hosts(case: Case) -> Iterator[Sequence[_switch.Host | separate_hosts.Host]]:
    if not case.round_trip_ms:
        with _switch.hosts(case.sites, case.megabits) as hosts:
            yield hosts
        return
    with separate_hosts.Network(case.sites, case.round_trip_ms, case.megabits) as network:
        addresses = [host.address for host in network.hosts]
        # Gloo chooses its own ports.
        allowed = set(itertools.product(addresses, range(1024, 65536)))
        for host in network.hosts:
            host.allowed = allowed
        yield network.hosts


def _seconds_by_case(records: Sequence[Record]) -> dict[Case, float]:
    return {Case(*(x[name] for name in Case._fields)): x["seconds"] for x in records}


def table(records: Sequence[Record]) -> Table:
    """Returns the seconds per exchange, with their ratios to PyTorch's."""
    seconds = _seconds_by_case(records)

    def cell(case: Case) -> str:
        if case not in seconds:
            return ""
        return f"{seconds[case]:.2f} ({seconds[case] / seconds[case.with_pytorch]:.2f}×)"

    def cells(row: Case) -> list[str]:
        settings = row.model, row.megabits, row.round_trip_ms, row.sites, row.graph, row.algorithm
        times = f"{seconds[row.with_pytorch]:.2f}", cell(row), cell(row.with_int4)
        return [*map(str, settings), *times]

    header = ["model", "Mbit/s", "round trip, ms", "sites", "graph", "algorithm"]
    return [*header, "PyTorch", "ccl_jax", "with int4"], [cells(x) for x in ROWS if x in seconds]


def table_of_compression(records: Sequence[Record]) -> Table:
    """Returns the seconds per exchange of small models, with their ratios to those in float32."""
    seconds, rows = _seconds_by_case(records), []
    for row in COMPRESSED_ROWS:
        plain, *others = (seconds[row._replace(compression=x)] for x in _COMPRESSIONS)
        rows.append([row.model, f"{plain:.2f}", *(f"{x:.2f} ({x / plain:.2f}×)" for x in others)])
    return ["model", "float32", *_COMPRESSIONS[1:]], rows


def main() -> None:
    """Runs the command."""
    parser = argparse.ArgumentParser(description="Times the sums of many sites, next to PyTorch.")
    parser.add_argument("file", type=Path, help="the file of records")
    file = parser.parse_args().file
    compressed = [row._replace(compression=x) for row in COMPRESSED_ROWS for x in _COMPRESSIONS]
    for case in itertools.chain(*map(cases_of, ROWS), compressed):
        if case in _seconds_by_case(read(file)):
            continue
        if not separate_hosts.is_supported():
            raise SystemExit(
                "error: Cannot create network namespaces. Use Linux, with iproute2 installed."
            )
        record = measure(case)
        print(f"{', '.join(map(str, case))}: {record['seconds']:.2f} s", flush=True)
        with file.open("a") as records:
            print(json.dumps(record), file=records)
    print(markdown(table(read(file))), markdown(table_of_compression(read(file))), sep="\n\n")
