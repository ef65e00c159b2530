"""Trains at four real sites, of which one is throttled, with or without site_batch_size="auto".

    python -m experiments.benchmark._slow_site CIFAR_FOLDER --share=0.25 --steps=74
    python -m experiments.benchmark._slow_site CIFAR_FOLDER --share=0.25 --steps=150 --auto

The sites train ResNet-8 on CIFAR-10, with the recommended settings and masked sums. Except
while they compile, SIGSTOP and SIGCONT limit each site to a share of one core, so that the sites do not
compete. The command needs Linux, and prints one JSON record.
"""

import argparse
import json
import multiprocessing
import os
import signal
import tempfile
import time
from pathlib import Path
from typing import Any

import jax
import numpy as np

import ccl_jax
from ccl_jax.data import augment
from experiments.benchmark import _sites

_NAMES = ("site0", "site1", "site2", "site3")
_MODULE = ccl_jax.models.make("resnet8", 10)
_BATCH_SIZE = 128

# The kernel counts processor time in steps of this length.
_TICK_SECONDS = 0.01


class _Throttle:
    """Limits a process to a share of one core. A process that waits cannot save up its share."""

    def __init__(self, site: Any, share: float) -> None:
        self._site, self._share = site, share
        self._credit, self._at, self._used = 0.0, time.monotonic(), self._read()

    def update(self, is_on: bool) -> None:
        """Stops the process if it has used more than its share, and otherwise continues it."""
        now, used = time.monotonic(), self._read()
        credit = self._credit + self._share * (now - self._at) - (used - self._used)
        self._credit, self._at, self._used = min(credit, _TICK_SECONDS) * is_on, now, used
        os.kill(self._site.pid, signal.SIGSTOP if self._credit < 0 else signal.SIGCONT)

    def _read(self) -> float:
        fields = Path(f"/proc/{self._site.pid}/stat").read_text().rpartition(")")[2].split()
        return (int(fields[11]) + int(fields[12])) * _TICK_SECONDS


def measure(options: argparse.Namespace, folder: Path) -> dict[str, Any]:
    """Runs the sites in an empty folder, and returns their times, batch sizes and accuracy."""
    _write_data(options, folder)
    _sites.write_site_file(folder, _sites.free_ports(len(_NAMES)))
    spawn = multiprocessing.get_context("spawn")
    sites: list[Any] = []
    inputs = np.zeros((1, 32, 32, 3), np.float32)
    variables = jax.device_get(jax.jit(_MODULE.init)(jax.random.key(options.seed), inputs))

    def has_written(name: str, file: str) -> bool:
        if any(site.exitcode for site in sites):  # The other sites would wait for ever.
            raise SystemExit("error: A site has failed; see above.")
        return (folder / name / file).exists()

    def is_timed(name: str) -> bool:
        """Whether a site trains, or measures its speed."""
        has_chosen = "A whole batch takes" in (folder / name / "site.log").read_text()
        return has_written(name, "metrics.jsonl") or (options.auto and not has_chosen)

    try:
        for name in _NAMES:  # One at a time, so that the first site fills the compilation cache.
            arguments = (options, folder, name, variables)
            sites.append(spawn.Process(target=_train, args=arguments, daemon=True))
            sites[-1].start()
            while not has_written(name, "site.log"):
                time.sleep(0.01)
        shares = [options.share] * 3 + [options.share / options.slowdown]
        throttles = list(map(_Throttle, sites, shares))
        while not any(has_written(name, "model.npz") for name in _NAMES):
            for name, throttle in zip(_NAMES, throttles, strict=True):
                throttle.update(is_timed(name))
            time.sleep(_TICK_SECONDS)
    finally:
        for site in sites:
            if site.is_alive():
                os.kill(site.pid, signal.SIGCONT)
    for site in sites:
        site.join()
    result = json.loads((folder / "result.json").read_text())
    first, *_, last = result["times"]
    records = [json.loads((folder / name / "site.json").read_text()) for name in _NAMES]
    return {
        "batch_sizes": [record["site_batch_size"] for record in records],
        "training_seconds": round(last - first, 1),
        "step_seconds": round((last - first) / (options.steps - 1), 3),
        "accuracy": round(result["accuracy"], 4),
        "speeds": [entry.get("speed") for entry in records[0]["roster"]],
    }


def _write_data(options: argparse.Namespace, folder: Path) -> None:
    config = ccl_jax.Config(
        data_dir=options.data_dir, agents=len(_NAMES), alpha=0.01, seed=options.seed
    )
    run = ccl_jax.prepare(config.replace(dataset="cifar10", model="resnet8", devices=1))
    data: Any = run.dataset
    parts = {"test": (data.test_images, data.test_labels)}
    for name, rows in zip(_NAMES, run.partition.indices, strict=True):
        parts[name] = data.train_images[rows], data.train_labels[rows]
    for name, (images, labels) in parts.items():
        inputs = augment.normalize(images, data.mean, data.std, data.scale)
        np.savez(folder / f"{name}.npz", inputs=inputs, labels=labels)


def _train(options: argparse.Namespace, folder: Path, name: str, variables: Any) -> None:
    inputs, labels = np.load(folder / f"{name}.npz").values()
    model, params, _ = ccl_jax.from_linen(_MODULE, variables)
    ring = ccl_jax.graphs.make("ring", len(_NAMES))
    _, step = ccl_jax.make_train_step(model, ring, **ccl_jax.recommended(options.steps))
    times: list[float] = []
    result = ccl_jax.train_at_site(
        step,
        params,
        (inputs, labels),
        sites=folder / "sites.toml",
        name=name,
        workdir=folder / name,
        batch_size=_BATCH_SIZE,
        site_batch_size="auto" if options.auto else None,
        steps=options.steps,
        seed=options.seed,
        # A callback gets a copy of the state, which would delay the slow site further.
        on_step=(lambda *_: times.append(time.monotonic())) if name == _NAMES[0] else None,
        progress=False,
        trust_peers=True,
        ledger=folder / "ledger.jsonl",
    )
    if name == _NAMES[0]:
        test = tuple(np.load(folder / "test.npz").values())
        accuracy = ccl_jax.evaluate(step, result.consensus[0], test, batch_size=250)["accuracy"]
        (folder / "result.json").write_text(json.dumps({"times": times, "accuracy": accuracy}))


def main() -> None:
    """Prints the record of one run."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("data_dir", help="the folder of CIFAR-10")
    parser.add_argument("--steps", type=int, default=50, help="length of the run; default: 50")
    parser.add_argument("--auto", action="store_true", help='pass site_batch_size="auto"')
    parser.add_argument(
        "--slowdown", type=float, default=4, help="factor of the slow site; default: 4"
    )
    parser.add_argument("--share", type=float, default=0.4, help="of a fast site; default: 0.4")
    parser.add_argument("--seed", type=int, default=0, help="seed of the run; default: 0")
    options = parser.parse_args()
    if options.steps < 2 or options.slowdown < 1 or options.share <= 0:
        parser.error("Pass at least 2 steps, a slowdown of at least 1, and a positive share.")
    os.environ["JAX_PLATFORMS"] = "cpu"  # The processes would compete for an accelerator.
    settings = {name: value for name, value in vars(options).items() if name != "data_dir"}
    with tempfile.TemporaryDirectory() as folder:
        print(json.dumps(settings | measure(options, Path(folder))))


if __name__ == "__main__":
    main()
