"""Measures the processor time that `train_at_site` needs until its first step has ended.

    python -m experiments.benchmark._site_start --layers=12 --compression=int2

The model is the transformer of examples/three_sites.py with more layers. Each site is a process on
127.0.0.1 with its own compilation cache. The sites begin a run with empty caches, are interrupted after
one step, and are then started again. The times are those of the first site since its process began.
"""

import argparse
import contextlib
import json
import os
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import linen as nn

import ccl_jax
from ccl_jax.sites.driver.step.compressed_sums import TileCompression
from ccl_jax.sites.driver.step.site_step import SiteStep

_SYMBOLS, _LENGTH, _WIDTH, _BATCH_SIZE, _STEPS = 128, 32, 48, 32, 120

Seconds = dict[str, float]


class Transformer(nn.Module):
    """A causal transformer over characters."""

    layers: int

    @nn.compact
    def __call__(self, tokens: jax.Array) -> jax.Array:
        x = nn.Embed(_SYMBOLS, _WIDTH)(tokens)
        x += nn.Embed(_LENGTH, _WIDTH)(jnp.arange(_LENGTH))[None]
        mask = nn.make_causal_mask(tokens)
        for _ in range(self.layers):
            x += nn.MultiHeadAttention(num_heads=2)(nn.LayerNorm()(x), mask=mask)
            x += nn.Dense(_WIDTH)(nn.gelu(nn.Dense(2 * _WIDTH)(nn.LayerNorm()(x))))
        return nn.Dense(_SYMBOLS)(nn.LayerNorm()(x))


class _FirstStepDone(Exception):
    """Interrupts a site, which then saves a checkpoint."""


def _next_token_loss(logits: jax.Array, targets: jax.Array) -> jax.Array:
    return optax.softmax_cross_entropy_with_integer_labels(logits, targets).mean(axis=-1)


def _make_step(options: argparse.Namespace) -> Callable[..., Any]:
    schedule = optax.cosine_decay_schedule(0.01, _STEPS)
    adam = optax.adam(schedule)
    method: dict[str, Any] = {
        "adam": {"algorithm": "tree-all-reduce", "hyperparameters": {"optimizer": adam}},
        "soap": ccl_jax.recommended(_STEPS),
        "diloco": {"algorithm": "diloco", "hyperparameters": {"optimizer": adam}, "local_steps": 2},
        "gossip": {"algorithm": adam},
    }[options.method]
    graph = ccl_jax.graphs.make("ring", options.sites)
    method |= {
        "compression": options.compression,
        "secure_sums": False,
        "loss_fn": _next_token_loss,
    }
    return ccl_jax.make_train_step(Transformer(options.layers).apply, graph, **method)[1]


def _count_time(owner: Any, name: str, seconds: Seconds, phase: str) -> None:
    """Adds the time in a function to a phase, without the time of other phases inside it."""
    function = getattr(owner, name)

    def timed(*arguments: Any, **keywords: Any) -> Any:
        before = time.process_time() - sum(seconds.values())
        result = function(*arguments, **keywords)
        seconds[phase] += time.process_time() - sum(seconds.values()) - before
        return result

    setattr(owner, name, timed)


def _run_site(options: argparse.Namespace) -> None:
    """Takes one step at one site, and prints the processor time of each phase as JSON."""
    seconds = {"imports": time.process_time(), "model": 0.0, "step": 0.0, "codec": 0.0}
    random = np.random.default_rng(0)
    rows = random.integers(_SYMBOLS, size=(4 * _BATCH_SIZE, _LENGTH + 1), dtype=np.int32)
    # Compiling Flax's initializers would add time that does not belong to the site.
    shapes = jax.eval_shape(Transformer(options.layers).init, jax.random.key(0), rows[:1, :-1])
    params = jax.tree.map(lambda x: random.normal(0, 0.1, x.shape).astype(x.dtype), shapes)
    step = _make_step(options)
    seconds["model"] = time.process_time() - seconds["imports"]
    _count_time(SiteStep, "__init__", seconds, "step")
    _count_time(TileCompression, "compile", seconds, "codec")

    def report(*_: Any) -> None:
        total = time.process_time()
        print(json.dumps(seconds | {"other": total - sum(seconds.values()), "total": total}))
        raise _FirstStepDone

    with contextlib.suppress(_FirstStepDone):
        ccl_jax.train_at_site(
            step,
            params,
            (rows[:, :-1], rows[:, 1:]),
            batch_size=_BATCH_SIZE,
            steps=_STEPS,
            sites=options.folder / "sites.toml",
            name=options.name,
            workdir=options.folder / options.name,
            on_step=report,
            patience=3600,
            progress=False,
            trust_peers=True,
            ledger=options.folder / "ledger.jsonl",
        )


def _write_site_file(folder: Path, names: list[str]) -> None:
    from experiments import site_key  # See `_start_sites`.

    with contextlib.ExitStack() as stack, contextlib.redirect_stdout(None):
        for name in names:
            port = stack.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1]
            flags = [f"--name={name}", f"--address=127.0.0.1:{port}", f"--output={folder}"]
            site_key.main(["site_key", *flags])
    entries = [(folder / f"{name}.toml").read_text() for name in names]
    (folder / "sites.toml").write_text("".join(entries))


def _start_sites(folder: Path, names: list[str], flags: list[str]) -> Seconds:
    """Runs all sites for one step, and returns the times of the first."""
    # Like a user's script, the sites do not import `experiments`, which tunes the garbage collector.
    command = [sys.executable, "-P", __file__, *flags, f"--folder={folder}"]
    environment = {key: x for key, x in os.environ.items() if key != "JAX_COMPILATION_CACHE_DIR"}
    with contextlib.ExitStack() as stack:
        processes = []
        for name in names:
            process = subprocess.Popen(
                [*command, f"--name={name}"],
                env=environment | {"XDG_CACHE_HOME": str(folder / f"{name}_cache")},
                stdout=subprocess.PIPE,
            )
            processes.append(stack.enter_context(process))
            stack.callback(process.kill)
        while (codes := [process.poll() for process in processes]) != [0] * len(names):
            if any(codes):  # The other sites would wait for this one.
                sys.exit("A site has failed; see its message above.")
            time.sleep(0.2)
        return json.loads(processes[0].communicate()[0])


def main(flags: list[str]) -> None:
    """Prints the seconds of each phase, for a new run and for a restart."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--layers", type=int, default=12)
    parser.add_argument("--compression", default="int2", help="for example int2, int4 or none")
    parser.add_argument("--method", choices=("adam", "soap", "diloco", "gossip"), default="adam")
    parser.add_argument("--sites", type=int, default=3)
    parser.add_argument("--name", help=argparse.SUPPRESS)
    parser.add_argument("--folder", type=Path, help=argparse.SUPPRESS)
    options = parser.parse_args(flags)
    if options.name:
        _run_site(options)
        return
    names = [f"site{k}" for k in range(options.sites)]
    with tempfile.TemporaryDirectory() as folder:
        _write_site_file(Path(folder), names)
        for start in ("new run", "restart"):
            seconds = _start_sites(Path(folder), names, flags)
            listed = ", ".join(f"{phase} {x:.1f}" for phase, x in seconds.items())
            print(f"{start}: {listed} s", flush=True)


if __name__ == "__main__":
    main(sys.argv[1:])
