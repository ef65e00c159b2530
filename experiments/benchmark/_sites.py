"""Compares the cost of `train_at_site` with plain sums, with secure sums and with gossip.

    python -m experiments.benchmark._sites
    python -m experiments.benchmark._sites --kinds tree-all-reduce gossip --sites=2 --rounds=1

Processes on 127.0.0.1 train a multilayer perceptron with AdamW. Each layer has 4.2 million parameters.
The cases alternate, and each reports the largest cost of its processes. The kind secure-sums is
tree-all-reduce with secure sums.
"""

import argparse
import contextlib
import itertools
import json
import os
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from ccl_jax.sites import identity, site_file
from experiments._tables import sites as tables
from experiments.benchmark import _site_worker
from experiments.study.table_formats import markdown

KINDS = ("tree-all-reduce", "secure-sums", "gossip")


class Case(NamedTuple):
    """The arguments of a worker."""

    kind: str
    sites: int
    layers: int
    steps: int

    def __str__(self) -> str:
        millions = self.layers * _site_worker.WIDTH**2 / 1e6
        return f"{self.kind}, {self.sites} sites, {millions:.0f} million parameters, {self.steps} steps"


def measure(case: Case) -> list[dict[str, float]]:
    """Runs all processes of a case, and returns the costs of each."""
    with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as stack:
        write_site_file(Path(folder), free_ports(case.sites))
        workers = []
        on_cpu = os.environ | {"JAX_PLATFORMS": "cpu"}
        for rank in range(case.sites):
            arguments = (case.kind, rank, case.layers, case.steps, folder)
            command = [sys.executable, "-P", _site_worker.__file__, *map(str, arguments)]
            worker = subprocess.Popen(command, stdout=subprocess.PIPE, env=on_cpu)
            workers.append(stack.enter_context(worker))
            stack.callback(workers[-1].kill)
        while (codes := [worker.poll() for worker in workers]) != [0] * case.sites:
            if any(codes):  # The other processes would wait for ever.
                raise SystemExit(f"error: A process of the case '{case}' has failed; see above.")
            time.sleep(0.2)
        return [json.loads(worker.communicate()[0]) for worker in workers]


def free_ports(count: int = 2) -> list[int]:
    """Returns unused ports of 127.0.0.1."""
    with contextlib.ExitStack() as stack:
        servers = [
            stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(count)
        ]
        return [server.getsockname()[1] for server in servers]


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
        "--kinds", nargs="+", choices=KINDS, default=KINDS[:2], help="methods to compare"
    )
    parser.add_argument("--sites", type=int, default=3, help="processes per case; default: 3")
    parser.add_argument(
        "--layers", nargs="+", type=int, default=[6], help="model sizes; default: 6"
    )
    parser.add_argument(
        "--steps", nargs="+", type=int, default=[40], help="run lengths; default: 40"
    )
    parser.add_argument("--rounds", type=int, default=3, help="measurements per case; default: 3")
    parser.add_argument("--records", type=Path, help="the file to overwrite with the records")
    flags = parser.parse_args()
    if min(*flags.layers, flags.rounds) < 1 or min(flags.steps) <= _site_worker.WARMUP_STEPS:
        parser.error(f"Pass at least 1 layer, 1 round and {_site_worker.WARMUP_STEPS + 1} steps.")
    if flags.sites < (3 if "secure-sums" in flags.kinds else 2):
        parser.error("Pass at least --sites=2, or --sites=3 for secure-sums.")
    settings = itertools.product(flags.kinds, [flags.sites], flags.layers, flags.steps)
    cases = list(itertools.starmap(Case, settings))
    records = []
    for _ in range(flags.rounds):
        for case in cases:
            records.append(case._asdict() | {"costs": measure(case)})
            print(json.dumps(records[-1]), flush=True)
    if flags.records:
        flags.records.write_text("".join(f"{json.dumps(record)}\n" for record in records))
    print("\nMedians, and in parentheses their ratios to the first case:")
    print(markdown(tables.costs(records)))


if __name__ == "__main__":
    main()
