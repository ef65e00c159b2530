"""Compares the modelled seconds per step with those of real sites on separate hosts.

    python -m experiments.benchmark.clock RECORDS.jsonl [--figure FILE]

The command measures the cases that have no record yet, and prints the table. It needs Linux and an idle
machine. The clock gets only the speeds that the hosts were set to, and nothing that was measured.
"""

import argparse
import contextlib
import itertools
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import jax
import numpy as np

import ccl_jax
from ccl_jax import plots
from experiments.benchmark import _sites, separate_hosts
from experiments.benchmark.clock import _cases, _worker
from experiments.benchmark.recommended import read
from experiments.study.outcome import Table
from experiments.study.table_formats import markdown

Record = dict[str, Any]

SITES = (3, 8)
TOLERANCE = 0.2

_PORT = 9911
# TCP finds its rate during the first exchanges. In the last one, the first sites already save.
_FIRST, _LAST = 3, _cases.EXCHANGES - 1


def predict(method: str, sites: int, name: str) -> float:
    """Returns the modelled seconds per step."""
    network = _cases.NETWORKS[name]
    speeds = ccl_jax.Speeds(
        network.seconds_per_step(sites), network.bandwidth_mbps, network.latency_ms
    )
    init, step = _cases.make_step(method, sites, speeds)
    batch = ccl_jax.replicate(_cases.examples(network.width, site=0), sites)
    state, clock, ends = (
        init(_cases.initial_weights(network.width), batch[0][0]),
        ccl_jax.Clock(),
        [],
    )
    step = jax.jit(step)
    for _ in range(_cases.EXCHANGES * _cases.local_steps(method)):
        state, metrics = step(state, batch)
        clock = clock.after(metrics.traffic)
        ends.append(clock.seconds)
    return _seconds_per_step(ends, method)


def measure(method: str, sites: int, names: Sequence[str]) -> Iterator[float]:
    """Yields the real seconds per step on each of the named networks."""
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        switch = stack.enter_context(separate_hosts.Network(sites))
        addresses = [host.address for host in switch.hosts]
        _sites.write_site_file(folder, [_PORT] * sites, addresses)
        workers = []
        for rank, host in enumerate(switch.hosts):
            host.allowed = {(address, _PORT) for address in addresses}
            arguments = map(str, (folder, method, sites, rank))
            worker = subprocess.Popen(
                [*host.prefix, sys.executable, "-m", _worker.__name__, *arguments],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                env=os.environ | {"JAX_PLATFORMS": "cpu"},
                text=True,
            )
            workers.append(stack.enter_context(worker))
            stack.callback(worker.kill)
        for name in names:
            network = _cases.NETWORKS[name]
            switch.set_speed(2 * network.latency_ms, network.bandwidth_mbps)
            for worker in workers:
                print(name, file=worker.stdin, flush=True)
            lines = [worker.stdout.readline() for worker in workers if worker.stdout]
            if not all(lines):
                raise SystemExit(
                    f"error: A site of the case {method}, {name} has failed; see above."
                )
            yield _seconds_per_step(np.max(list(map(json.loads, lines)), axis=0), method)


def _seconds_per_step(ends: Sequence[float], method: str) -> float:
    """Returns the mean duration of the steady steps, given when the last site ended each step."""
    first, last = (exchange * _cases.local_steps(method) for exchange in (_FIRST, _LAST))
    return round(float(ends[last - 1] - ends[first - 1]) / (last - first), 4)


def error_of(record: Record) -> float:
    """Returns the error of the prediction, as a fraction of the measured time."""
    return record["modelled_seconds"] / record["seconds"] - 1


def table(records: Sequence[Record]) -> Table:
    """Returns the measured seconds per step, each with the error of its prediction."""
    cells = {
        (x["sites"], x["method"], x["network"]): f"{x['seconds']:.2f} ({error_of(x):+.0%})"
        for x in records
    }
    rows = [
        [method, str(sites), *(cells.get((sites, method, name), "") for name in _cases.NETWORKS)]
        for sites, method in itertools.product(SITES, _cases.METHODS)
    ]
    return ["method", "sites", *_cases.NETWORKS], rows


def draw(records: Sequence[Record], file: Path) -> None:
    """Draws the error of the modelled time, with one panel for each network."""
    figure = plots.new_figure(figsize=(10, 3.2), layout="constrained")
    panels = figure.subplots(1, len(_cases.NETWORKS), sharex=True, sharey=True)
    methods = list(_cases.METHODS)
    for axes, network in zip(panels, _cases.NETWORKS, strict=True):
        axes.axvspan(-TOLERANCE, TOLERANCE, color="0.92", label=f"within {TOLERANCE:.0%}")
        axes.axvline(0, color="0.5", linewidth=0.8)
        for index, sites in enumerate(SITES):
            shown = [x for x in records if (x["network"], x["sites"]) == (network, sites)]
            errors = [error_of(x) for x in shown]
            rows = [methods.index(x["method"]) + 0.3 * index - 0.15 for x in shown]
            style = {"color": plots.COLORS[index], "label": f"{sites} sites"}
            axes.plot(errors, rows, plots.marker(index), **style)
        axes.set_title(f"limited by\n{network}")
        axes.xaxis.set_major_formatter("{x:.0%}")
    panels[0].set_yticks(range(len(methods)), methods)
    panels[0].invert_yaxis()
    figure.supxlabel("error of the modelled seconds per step")
    figure.legend(*panels[0].get_legend_handles_labels(), loc="outside upper center", ncols=3)
    plots.save(figure, file, dpi=130)


def main() -> None:
    """Runs the command."""
    parser = argparse.ArgumentParser(description="Compares the modelled time with real sites.")
    parser.add_argument("file", type=Path, help="the file of records")
    parser.add_argument("--figure", type=Path, help="the file in which to draw the comparison")
    arguments = parser.parse_args()
    for sites, method in itertools.product(SITES, _cases.METHODS):
        case = {"method": method, "sites": sites}
        done = [x["network"] for x in read(arguments.file) if case.items() <= x.items()]
        if not (names := [name for name in _cases.NETWORKS if name not in done]):
            continue
        if not separate_hosts.is_supported():
            raise SystemExit(
                "error: Cannot create network namespaces. Use Linux, with iproute2 installed."
            )
        for name, seconds in zip(names, measure(method, sites, names), strict=True):
            record = case | {"network": name, "seconds": seconds}
            record["modelled_seconds"] = predict(method, sites, name)
            print(f"{method}, {sites} sites, {name}: error {error_of(record):+.0%}", flush=True)
            with arguments.file.open("a") as records:
                print(json.dumps(record), file=records)
    print(markdown(table(read(arguments.file))))
    if arguments.figure:
        draw(read(arguments.file), arguments.figure)
