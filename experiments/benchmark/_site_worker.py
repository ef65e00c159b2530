"""One process of the benchmark in `_sites`, which prints its cost as JSON.

python -P _site_worker.py KIND RANK LAYERS STEPS FOLDER
"""

import json
import resource
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import jax
import numpy as np
import optax

import ccl_jax

WIDTH, BATCH_SIZE, LEARNING_RATE = 2048, 256, 1e-4
WARMUP_STEPS = 5


def initial_weights(layers: int) -> list[np.ndarray]:
    """Returns the same matrices in every process."""
    random = np.random.default_rng(0)
    scale = np.float32(WIDTH**-0.5)
    return [scale * random.standard_normal((WIDTH, WIDTH), np.float32) for _ in range(layers)]


def train_at_site(
    kind: str,
    rank: int,
    sites: int,
    layers: int,
    steps: int,
    folder: Path,
    data: np.ndarray,
    tick: Callable[[], None],
) -> int:
    """Trains with plain sums, secure sums or gossip, and returns the bytes that the site sent."""

    def model(weights: list[jax.Array], x: jax.Array) -> jax.Array:
        for matrix in weights:
            x = jax.numpy.tanh(x @ matrix)
        return x

    optimizer = optax.adamw(LEARNING_RATE)
    method: dict[str, Any] = {"algorithm": optimizer}
    if kind != "gossip":
        method = {"algorithm": "tree-all-reduce", "hyperparameters": {"optimizer": optimizer}}
    _, step = ccl_jax.make_train_step(
        model,
        ccl_jax.graphs.make("ring", sites),
        loss_fn=lambda outputs, targets: optax.squared_error(outputs, targets).mean(axis=-1),
        secure_sums=kind == "secure-sums",
        **method,
    )
    result = ccl_jax.train_at_site(
        step,
        jax.device_put(initial_weights(layers)),
        (data[0], data[1]),
        batch_size=BATCH_SIZE,
        steps=steps,
        sites=folder / "sites.toml",
        name=f"site{rank}",
        workdir=folder / f"site{rank}",
        on_step=lambda *_: tick(),
        progress=False,
        trust_peers=True,
        ledger=folder / "ledger.jsonl",
    )
    return sum(link["sent"] for link in result.summary["measured_bytes"].values())


def main() -> None:
    """Prints the processor seconds per step after the warm-up, the peak memory and the traffic."""
    kind, folder = sys.argv[1], Path(sys.argv[5])
    rank, layers, steps = map(int, sys.argv[2:5])
    sites = (folder / "sites.toml").read_text().count("[[site]]")
    data = np.random.default_rng(rank + 1).standard_normal((2, BATCH_SIZE, WIDTH), np.float32)
    times: list[float] = []

    def tick() -> None:
        times.append(time.process_time())

    sent = train_at_site(kind, rank, sites, layers, steps, folder, data, tick)
    cost = {"megabytes_sent": sent / steps / 1e6}
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    cost["seconds"] = (times[-1] - times[WARMUP_STEPS - 1]) / (len(times) - WARMUP_STEPS)
    cost["gigabytes"] = peak * (1 if sys.platform == "darwin" else 1024) / 1e9
    print(json.dumps({name: round(value, 4) for name, value in cost.items()}))


if __name__ == "__main__":
    main()
