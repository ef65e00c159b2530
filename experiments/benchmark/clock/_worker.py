"""One site, which trains once for each name of a network that it reads from its input.

    python -m experiments.benchmark.clock._worker FOLDER METHOD SITES RANK

After each run, it prints the times at which its steps ended as one line of JSON.
"""

import json
import sys
import time
from pathlib import Path

import ccl_jax
from experiments.benchmark.clock import _cases


def train(folder: Path, method: str, sites: int, rank: int, name: str) -> list[float]:
    """Returns the end of each step. The model is so small that a pause stands for its computation."""
    network, ends = _cases.NETWORKS[name], []

    def on_step(*_: object) -> None:
        time.sleep(network.seconds_per_step(sites)[rank])
        ends.append(time.monotonic())

    ccl_jax.train_at_site(
        _cases.make_step(method, sites)[1],
        _cases.initial_weights(network.width),
        _cases.examples(network.width, rank),
        batch_size=_cases.BATCH_SIZE,
        steps=_cases.EXCHANGES * _cases.local_steps(method),
        sites=folder / "sites.toml",
        name=f"site{rank}",
        workdir=folder / name / f"site{rank}",
        on_step=on_step,
        progress=False,
        trust_peers=True,
        ledger=folder / "ledger.jsonl",
    )
    return ends


def main() -> None:
    """Runs the site. One process serves all networks, because starting takes longer than training."""
    folder, method, sites, rank = sys.argv[1:]
    for line in sys.stdin:
        ends = train(Path(folder), method, int(sites), int(rank), line.strip())
        print(json.dumps(ends), flush=True)


if __name__ == "__main__":
    main()
