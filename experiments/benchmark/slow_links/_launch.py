"""Starts the three processes of one run, and ends them when the model has reached the target."""

import contextlib
import itertools
import json
import math
import os
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import jax
import numpy as np

from ccl_jax import trees
from experiments.benchmark import _sites, _text_tasks, separate_hosts
from experiments.benchmark.slow_links import _worker

Record = dict[str, Any]

TARGET_LOSS, MAX_STEPS = 2.5, 600
MEGABITS, ROUND_TRIP_MS = 20, 40
_HELD_OUT_ROWS = 32


class Method(NamedTuple):
    """One row of the comparison."""

    library: str
    optimizer: str
    compression: str


def train(method: Method, seed: int, lr: float, max_steps: int, has_slow_links: bool) -> Record:
    """Returns the record of a run. Its "seconds" and bytes start after the first step.

    "start_seconds" is the time from the launch of the processes to the end of that step.
    """
    settings: Record = {"method": method, "seed": seed, "lr": lr}
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        _write_task(folder, seed)
        hosts = stack.enter_context(_hosts(has_slow_links))
        addresses = [host.address if has_slow_links else "127.0.0.1" for host in hosts]
        _sites.write_site_file(folder, [_worker.PORT + k for k in range(len(hosts))], addresses)
        (folder / "run.json").write_text(json.dumps(settings | {"address": addresses[0]}))
        python = sys.executable
        if method.library == "PyTorch":
            python = os.environ.get("CCL_TORCH_PYTHON", python)
        interface = "cable" if has_slow_links else "lo"
        environment = os.environ | {"JAX_PLATFORMS": "cpu", "GLOO_SOCKET_IFNAME": interface}
        environment["XDG_CACHE_HOME"] = str(folder)  # No compiled program is cached yet.
        workers, launched_at = [], time.monotonic()
        for rank, host in enumerate(hosts):
            command = [*host.prefix, python, "-P", _worker.__file__, str(folder), str(rank)]
            worker = subprocess.Popen(command, stdout=subprocess.PIPE, env=environment)
            workers.append(stack.enter_context(worker))
        for worker in workers:
            stack.callback(worker.kill)
            threading.Thread(target=_end_with, args=(worker, workers[0]), daemon=True).start()

        curve, sent = [], []
        for step, seconds, loss, arrived_at in map(json.loads, workers[0].stdout or ()):
            if step == 1:
                settings["start_seconds"] = round(arrived_at - launched_at, 2)
            curve.append([step, round(seconds, 2), round(loss, 4) if math.isfinite(loss) else None])
            sent.append(sum(host.bytes_sent for host in hosts))
            if loss <= TARGET_LOSS or step >= max_steps:
                result = dict(zip(("steps", "seconds", "loss"), curve[-1], strict=True))
                return (
                    settings
                    | result
                    | {
                        "has_reached_target": loss <= TARGET_LOSS,
                        "megabytes": round((sent[-1] - sent[0]) / 1e6, 2),
                        "curve": curve,
                    }
                )
    raise SystemExit(f"error: A process of {', '.join(method)} has failed; see above.")


def _end_with(worker: subprocess.Popen[bytes], first: subprocess.Popen[bytes]) -> None:
    """The first site would wait for ever for a site that has failed."""
    if worker.wait():
        first.kill()


@contextlib.contextmanager
def _hosts(has_slow_links: bool) -> Iterator[list[separate_hosts.Host]]:
    """Yields the host of each site. Without slow links, all sites share one host."""
    with separate_hosts.Network(_worker.SITES, ROUND_TRIP_MS, MEGABITS) as network:
        hosts = network.hosts
        for host in hosts:  # Gloo chooses its own ports.
            host.allowed = set(itertools.product([x.address for x in hosts], range(1024, 65536)))
        yield hosts if has_slow_links else [hosts[0]] * len(hosts)


def _write_task(folder: Path, seed: int) -> None:
    """Writes the initial weights and the texts, which both libraries read."""
    task = _text_tasks.small_gpt(seed, _worker.WIDTH)._replace(
        rounds=MAX_STEPS, rows_per_round=_worker.BATCH_SIZE, held_out_rows=_HELD_OUT_ROWS
    )
    rows, held_out = _text_tasks.split(task, seed, validation=True)
    np.savez(folder / "texts.npz", rows=rows, held_out=held_out)
    leaves = jax.tree.leaves_with_path(task.params["params"])
    np.savez(folder / "weights.npz", **{trees.name_of(path): x for path, x in leaves})
