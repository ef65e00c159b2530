"""Three real sites train the transformer of next_character.py, and get the result of a simulation.

    python examples/three_sites.py

This creates keys and a site file in a temporary folder, and starts three processes that communicate
over TLS on 127.0.0.1. They mask their gradients, so a site learns only the total. That can still
reveal single examples, so each site must consent. On three machines, start one site on each instead:

    python examples/three_sites.py --name=berlin --sites=sites.toml
"""

import argparse
import contextlib
import os
import socket
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import jax
import numpy as np
import optax
from next_character import TRAIN_ROWS, Transformer, load_rows, next_character_loss

import ccl_jax

NAMES = ("berlin", "lyon", "oslo")
BATCH_SIZE, EPOCHS = 32, 4
STEPS = EPOCHS * TRAIN_ROWS // BATCH_SIZE

# The simulation and the sites share these lines.
train, test = (rows[: len(NAMES)] for rows in load_rows())
model, ring = Transformer(), ccl_jax.graphs.make("ring", len(NAMES))
adam = optax.adam(optax.cosine_decay_schedule(0.01, STEPS))
init, step = ccl_jax.make_train_step(
    model.apply,
    ring,
    "tree-all-reduce",
    hyperparameters={"optimizer": adam},
    loss_fn=next_character_loss,
)
example = train[0, :1, :-1]


def simulate(initial_params: Any) -> Any:
    """Trains all agents in this process, and returns the parameters."""
    rows = np.concatenate(train)
    shards = np.split(np.arange(len(rows)), len(NAMES))
    state, compiled_step = init(initial_params, example), jax.jit(step)
    for batch in ccl_jax.batches(rows[:, :-1], rows[:, 1:], shards, BATCH_SIZE, epochs=EPOCHS):
        state, _ = compiled_step(state, batch)
    return ccl_jax.consensus(state.params)


def train_one_site(initial_params: Any, name: str, sites: Path) -> Any:
    """Trains on one site's text together with the other sites, and returns the parameters."""
    rows = train[NAMES.index(name)]
    result = ccl_jax.train_at_site(
        step,
        initial_params,
        (rows[:, :-1], rows[:, 1:]),
        batch_size=BATCH_SIZE,
        steps=STEPS,
        sites=sites,
        name=name,
        trust_peers=True,  # The other sites could recover this site's examples.
        ledger=sites.parent / f"{name}-ledger.jsonl",
        workdir=sites.parent / "runs" / name,
        progress=name == NAMES[0],  # The three processes may share a terminal.
    )
    return result.consensus[0]


def write_site_file(folder: Path) -> Path:
    """Creates a key for each site on a free port, and combines their public entries."""
    with contextlib.ExitStack() as stack, (folder / "sites.toml").open("w") as file:
        for name in NAMES:
            port = stack.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1]
            flags = [f"--name={name}", f"--address=127.0.0.1:{port}", f"--output={folder}"]
            command = [sys.executable, "-m", "ccl_jax", "site_key", *flags]
            subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
            file.write((folder / f"{name}.toml").read_text())
    return folder / "sites.toml"


def run_three_processes(sites: Path) -> None:
    command = [sys.executable, __file__, f"--sites={sites}"]
    processes = [subprocess.Popen([*command, f"--name={name}"]) for name in NAMES]
    try:
        while (codes := [process.poll() for process in processes]) != [0] * len(NAMES):
            if any(codes):  # The other sites would wait for this one.
                sys.exit("A site has failed; see its message above.")
            time.sleep(0.1)
    finally:
        for process in processes:
            process.kill()


def report(name: str, params: Any) -> None:
    rows = np.concatenate(test)
    losses, metrics = next_character_loss(jax.jit(model.apply)(params, rows[:, :-1]), rows[:, 1:])
    print(f"{name:<11} test accuracy {metrics['accuracy'].mean():.1%}, loss {losses.mean():.4f}")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description="Trains a transformer at three sites.")
    parser.add_argument("--name", choices=NAMES, help="start only this site")
    parser.add_argument(
        "--sites", type=Path, default="sites.toml", help="the site file, with --name"
    )
    arguments = parser.parse_args()
    if not arguments.name:
        # Otherwise, each of the four processes would claim the machine's GPU or TPU.
        print("The simulation and the three sites use the CPU.", file=sys.stderr)
        jax.config.update("jax_platforms", "cpu")
        os.environ["JAX_PLATFORMS"] = "cpu"
    params = jax.jit(model.init)(jax.random.key(0), example)
    if arguments.name:
        report(arguments.name, train_one_site(params, arguments.name, arguments.sites))
    else:
        report("simulation", simulate(params))
        with tempfile.TemporaryDirectory() as folder:
            run_three_processes(write_site_file(Path(folder)))
