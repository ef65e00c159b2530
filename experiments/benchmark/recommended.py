"""Compares --preset=recommended with gossip on tasks for which it was not tuned.

    python -m experiments.benchmark.recommended PACS_FOLDER RECORDS.jsonl

Both methods get the same epochs and communication rounds. Each run adds a line to the records.
"""

import argparse
import itertools
import json
import sys
import tempfile
from pathlib import Path
from typing import Any

import numpy as np
from sklearn.datasets import load_digits

from experiments import cli, digits, site

SEEDS = (0, 1, 2)

METHODS = {
    "recommended": "--preset=recommended",
    # With the default learning rate of the command for the model.
    "qg-dsgdm-n": "--algorithm=qg-dsgdm-n --schedule=late-decay --warmup_epochs=1",
    "adam": "--algorithm=adam --lr=0.003 --schedule=late-decay --warmup_epochs=1",
}

# The flags of a task, the batch size of gossip, and the rounds of an exact average on its ring.
TASKS = {
    "digits": ("--epochs=60 --devices=1", 23, 8),
    "unequal sites": ("--simulate={unequal} --dataset=npz --model=digits-cnn --epochs=4", 40, 2),
    "PACS, linear classifier": ("--simulate={pacs} --epochs=10", 32, 4),
    "PACS, ResNet-8": ("--simulate={pacs} --model=resnet8 --image_size=16 --epochs=10", 32, 4),
}


def write_unequal_sites(folder: Path) -> None:
    """Writes sites with 8,000, 800 and 400 noisy digits. Only the small ones have an 8 or a 9."""
    source, random = load_digits(), np.random.default_rng(0)
    is_test = random.random(len(source.target)) < 0.3
    for name, classes, size in (("a", range(8), 8000), ("b", [8], 800), ("c", [9], 400)):
        arrays: dict[str, Any] = {}
        for split, is_used, count in (("train", ~is_test, size), ("test", is_test, 500)):
            rows = random.choice(np.flatnonzero(is_used & np.isin(source.target, classes)), count)
            noisy = random.normal(15 * source.images[rows], 80).clip(0, 255).astype(np.uint8)
            arrays |= {f"x_{split}": noisy, f"y_{split}": source.target[rows]}
        np.savez(folder / f"{name}.npz", **arrays)


def train(task: str, method: str, seed: int, folders: dict[str, str]) -> dict[str, Any]:
    """Returns the accuracies and costs of one run."""
    flags, batch_size, rounds = TASKS[task]
    batch_size *= rounds if method == "recommended" else 1
    flags += (
        f" {METHODS[method]} --batch_size={batch_size} --seed={seed} --eval_every=100 --nofigures"
    )
    with tempfile.TemporaryDirectory() as workdir:
        argv = [task, f"--workdir={workdir}", *(x.format(**folders) for x in flags.split())]
        is_digits = task == "digits"
        code = (
            cli.run_main(digits.main, digits.DEFAULTS, None, argv) if is_digits else site.main(argv)
        )
        if code:
            sys.exit(code)
        summary = json.loads((Path(workdir) / "summary.json").read_text())
    kept = ("local_accuracy_mean", "consensus_accuracy", "communication_rounds")
    return {name: value for name, value in summary.items() if name.startswith(kept)}


def main(pacs: str, file: Path) -> None:
    """Trains the runs that have no record yet."""
    lines = file.read_text().splitlines() if file.exists() else []
    finished = [(x["task"], x["method"], x["seed"]) for x in map(json.loads, lines)]
    with tempfile.TemporaryDirectory() as unequal, file.open("a") as records:
        write_unequal_sites(Path(unequal))
        for task, method, seed in itertools.product(TASKS, METHODS, SEEDS):
            if (task, method, seed) not in finished:
                results = train(task, method, seed, {"pacs": pacs, "unequal": unequal})
                record = {"task": task, "method": method, "seed": seed, **results}
                print(json.dumps(record), file=records, flush=True)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description="Compares --preset=recommended with gossip.")
    parser.add_argument("pacs", help="a folder with one subfolder for each PACS domain")
    parser.add_argument("file", type=Path, help="the file of records")
    main(**vars(parser.parse_args()))
