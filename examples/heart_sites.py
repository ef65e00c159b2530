"""Four hospitals standardise their inputs with shared statistics, and train to predict heart disease.

    python examples/heart_sites.py

The sites are processes that communicate over TLS on 127.0.0.1, and each reads only its own file. On
separate machines, start one site on each, with the site file of docs/sites.md:

    python examples/heart_sites.py --sites=sites.toml --name=cleveland --data_dir=FOLDER

The statistics and the gradients are added with secure sums, so a hospital learns only their totals.
These can still reveal single patients, so each hospital must consent. Here, the data are public.
The data and their split are those of FLamby; see ccl_jax/tasks/heart.py.
"""

import argparse
import functools
import sys
from pathlib import Path
from typing import Any

import jax
import local_sites
import numpy as np

import ccl_jax
from ccl_jax.data import fetch
from ccl_jax.runs.checkpoints import Stopped
from ccl_jax.tasks.heart import DOWNLOAD, HOSPITALS, MODEL, logistic_loss, read_hospital

# These are 40 epochs, because the largest hospital has 199 training rows, or 7 batches.
BATCH_SIZE, STEPS = 32, 280


def train_and_test(name: str, data_dir: Path, sites: Path, workdir: Path) -> str:
    """Trains one hospital together with the others, and returns a line with its test accuracy."""
    (x, y), (x_test, y_test) = read_hospital(data_dir, name)
    ring = ccl_jax.graphs.make("ring", len(HOSPITALS))

    connection: dict[str, Any] = {"sites": sites, "name": name, "workdir": workdir / name}
    connection |= {"trust_peers": True, "ledger": workdir / f"{name}-ledger.jsonl"}
    own_sums = (len(x), x.sum(axis=0))
    count, sums = ccl_jax.sum_over_sites(own_sums, topology=ring, label="mean", **connection)
    mean = sums / count
    own_squares = np.square(x - mean).sum(axis=0)
    squares = ccl_jax.sum_over_sites(own_squares, topology=ring, label="variance", **connection)
    deviation = np.sqrt(squares / (count - 1)) + 1e-9
    x, x_test = (((rows - mean) / deviation).astype(np.float32) for rows in (x, x_test))

    _, step = ccl_jax.make_train_step(
        MODEL.apply, ring, loss_fn=logistic_loss, **ccl_jax.recommended(STEPS)
    )
    result = ccl_jax.train_at_site(
        step,
        MODEL.init(jax.random.key(0), x[:1]),
        (x, y),
        batch_size=BATCH_SIZE,
        steps=STEPS,
        progress=name == HOSPITALS[0],  # The sites may share a terminal.
        **connection,
    )
    params, _ = result.consensus
    accuracy = ccl_jax.evaluate(step, params, (x_test, y_test))["accuracy"]
    return f"{name:<12} test accuracy {accuracy:.1%} on {len(y_test)} patients\n"


def run_site(name: str, data_dir: Path, sites: Path, workdir: Path) -> None:
    try:
        # One write keeps the lines of the four processes apart.
        sys.stdout.write(train_and_test(name, data_dir, sites, workdir))
    except (ValueError, ConnectionError, Stopped) as error:
        sys.exit(f"{name}: {error}")


def download() -> Path:
    """Returns the folder of the four files in the user's cache."""
    folder = fetch.cache() / DOWNLOAD.folder
    if fetch.is_allowed():
        fetch.fetch(DOWNLOAD, folder.parent)
    return folder


def main(arguments: argparse.Namespace) -> None:
    if bool(arguments.sites) != bool(arguments.name):
        raise ValueError("Pass both --sites and --name to start one site, or neither to start all.")
    names = [arguments.name] if arguments.name else HOSPITALS
    data_dir = arguments.data_dir.expanduser() if arguments.data_dir else download()
    for name in names:
        if not (file := data_dir / f"processed.{name}.data").is_file():
            raise ValueError(f"{file} does not exist. Pass the folder of that file as --data_dir.")
    sites = arguments.sites or local_sites.site_file(arguments.workdir, HOSPITALS)
    local_sites.run_in_processes(
        functools.partial(run_site, name, data_dir, sites, arguments.workdir) for name in names
    )


def make_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(description="Trains on heart disease data at four sites.")
    parser.add_argument(
        "--data_dir",
        type=Path,
        help="the folder with the files processed.NAME.data (default: download them)",
    )
    parser.add_argument(
        "--workdir",
        type=Path,
        default="runs/heart_sites",
        help="the folder for keys, ledgers, sums and checkpoints (default: %(default)s)",
    )
    parser.add_argument("--sites", type=Path, help="a site file with the four hospitals")
    parser.add_argument("--name", choices=HOSPITALS, help="start only this site, with --sites")
    return parser


if __name__ == "__main__":
    parser = make_parser()
    try:
        main(parser.parse_args())
    except ValueError as error:
        parser.exit(2, f"error: {error}\n")
    except KeyboardInterrupt:
        parser.exit(130)
