"""Tests whether the settings of --preset=recommended transfer to other tasks.

    python -m experiments.benchmark.recommended PACS_FOLDER RECORDS.jsonl --data_dir=CIFAR10_FOLDER
    python -m experiments.benchmark.recommended PACS_FOLDER TUNING.jsonl --data_dir=CIFAR10_FOLDER --tune

All methods get the same samples, schedule and communication rounds. The command trains the runs that
have no record yet, and prints the table of results. It needs a checkout.
"""

import argparse
import itertools
import json
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import jax
import numpy as np
from sklearn.datasets import load_digits

from ccl_jax.runs import sweep
from experiments import cifar10, cli, digits, site
from experiments.benchmark import _text_tasks

Record = dict[str, Any]

SEEDS = (0, 1, 2)
TUNING_SEED = 100

# Every metric weights the agents equally.
_SOAP = {
    "algorithm": "tree-all-reduce",
    "weighting": "agents",
    "optimizer": "soap",
    "momentum": 0.8,
}
_RELATIVE = _SOAP | {"relative_step": True, "block_size": "auto"}
_BLOCKS = _RELATIVE | {"block_size": 256}
_SIDES = _RELATIVE | {"lr": 0.3, "max_precond_dim": 640}
_AUTO = {"precondition_frequency": "auto"}
_SHORT_AVERAGES = {"b2": 0.85, "shampoo_beta": 0.85}

CANDIDATES: dict[str, dict[str, Any]] = {
    "0.2": _RELATIVE | {"lr": 0.2},
    "0.3": _RELATIVE | {"lr": 0.3},
    "0.3, sides to 640": _SIDES,
    "0.3, auto": _SIDES | _AUTO,
    "0.3, auto, short averages": _SIDES | _AUTO | _SHORT_AVERAGES,
    "0.3, decay 0.03": _RELATIVE | {"lr": 0.3, "weight_decay": 0.03},
    "0.1, blocks": _BLOCKS | {"lr": 0.1},
    "0.3, blocks": _BLOCKS | {"lr": 0.3},
    "0.3, blocks, every 10": _BLOCKS | {"lr": 0.3, "precondition_frequency": 10},
    "0.5, blocks, every 10": _BLOCKS | {"lr": 0.5, "precondition_frequency": 10},
    "absolute 0.03": _SOAP | {"lr": 0.03},
    "absolute 0.03, auto, short averages": _SOAP | {"lr": 0.03} | _AUTO | _SHORT_AVERAGES,
    "qg-dsgdm-n": {"algorithm": "qg-dsgdm-n"},
}

METHODS: dict[str, dict[str, Any]] = {
    "recommended": CANDIDATES["0.3, auto, short averages"],
    "every step": _SIDES,
    "absolute 0.03": _SOAP | {"lr": 0.03},
    # With the default learning rate of the command for the model.
    "qg-dsgdm-n": {"algorithm": "qg-dsgdm-n"},
    "adam": {"algorithm": "adam", "lr": 0.003},
}

# The flags of a task, and its batch sizes for gossip and for exact averages.
_IMAGE_TASKS = {
    "small CIFAR-10": ("--preset=small --devices=1", 8, 130),
    "digits": ("--epochs=60 --devices=1", 23, 184),
    "unequal sites": ("--simulate={unequal} --dataset=npz --model=digits-cnn --epochs=4", 40, 80),
    "PACS, linear classifier": ("--simulate={pacs} --epochs=10", 32, 128),
    "PACS, ResNet-8": ("--simulate={pacs} --model=resnet8 --image_size=16 --epochs=10", 32, 128),
    "PACS, LoRA": ("--simulate={pacs} --train=lora:8:1 --epochs=10", 32, 128),
}
_TEXT_TASKS = {"GPT": _text_tasks.small_gpt, "DistilGPT2, LoRA": _text_tasks.lora}
TASKS = (*_IMAGE_TASKS, *_TEXT_TASKS)
TUNING_TASKS = ("PACS, linear classifier", "GPT", "small CIFAR-10")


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


def train(
    task: str, method: str, seed: int, folders: Mapping[str, str | None], validation: bool = False
) -> Record:
    """Returns the accuracies or the loss of one run, and its rounds."""
    settings = (CANDIDATES if validation else METHODS)[method]
    if task in _TEXT_TASKS:
        return _text_tasks.train(_TEXT_TASKS[task](seed), settings, seed, validation)

    task_flags, gossip_batch, exact_batch = _IMAGE_TASKS[task]
    batch_size = exact_batch if settings["algorithm"] == "tree-all-reduce" else gossip_batch
    flags = [flag.format(**folders) for flag in task_flags.split()]
    flags += ["--schedule=late-decay", "--warmup_epochs=1", f"--batch_size={batch_size}"]
    flags += [f"--seed={seed}", "--eval_every=100", "--nofigures"]
    for name, value in settings.items():
        has_flag = name in ("algorithm", "lr", "momentum", "weight_decay")
        flags.append(f"--{name}={value}" if has_flag else f"--hparam={name}={value}")
    if validation:
        flags.append("--validation=0.1" if task == "small CIFAR-10" else "--validation=0.25")
    if task == "small CIFAR-10" and folders.get("cifar10"):
        flags.append(f"--data_dir={folders['cifar10']}")
    return run_command(task, flags)


def run_command(task: str, flags: Sequence[str]) -> Record:
    """Trains an image task with the given flags, and returns its accuracies and traffic."""
    with tempfile.TemporaryDirectory() as workdir:
        argv = [task, f"--workdir={workdir}", *flags]
        if task == "digits":
            code = cli.run_main(digits.main, digits.DEFAULTS, None, argv)
        elif task == "small CIFAR-10":
            code = cli.run_main(sweep.main, cifar10.DEFAULTS, None, argv)
        else:
            code = site.main(argv)
        if code:
            sys.exit(code)
        summary = json.loads((Path(workdir) / "summary.json").read_text())
    kept = ("local_accuracy_mean", "consensus_accuracy", "communication_rounds", "bytes_sent")
    return {name: value for name, value in summary.items() if name.startswith(kept)}


def table(records: Sequence[Record], methods: Sequence[str]) -> str:
    """Returns a Markdown table of the accuracies and losses, with one row per task."""
    rows = [["task", "rounds", *methods], ["---"] * (2 + len(methods))]
    for task in TASKS:
        if runs := [record for record in records if record["task"] == task]:
            rounds = max(run["communication_rounds"] for run in runs)
            cells = [_cell([run for run in runs if run["method"] == name]) for name in methods]
            rows.append([f"{task} (loss)" if task in _TEXT_TASKS else task, f"{rounds:,}", *cells])
    return "\n".join(f"| {' | '.join(row)} |" for row in rows)


def _cell(runs: Sequence[Record]) -> str:
    if not runs:
        return "not run"
    if "loss" in runs[0]:
        values, decimals = [run["loss"] for run in runs], 2
    else:
        values, decimals = [100 * run["local_accuracy_mean"] for run in runs], 1
    mean = f"{np.mean(values):.{decimals}f}"
    return f"{mean} ± {np.std(values, ddof=1):.{decimals}f}" if len(runs) > 1 else mean


def read(file: Path) -> list[Record]:
    """Returns the records in a file, or none if it does not exist."""
    return list(map(json.loads, file.read_text().splitlines())) if file.exists() else []


def main(
    pacs: str,
    file: Path,
    data_dir: str | None = None,
    tune: bool = False,
    tasks: Sequence[str] | None = None,
) -> None:
    """Trains the runs that have no record yet, and prints the table."""
    methods, seeds = (CANDIDATES, [TUNING_SEED]) if tune else (METHODS, list(SEEDS))
    tasks = tasks or (TUNING_TASKS if tune else TASKS)
    finished = [(run["task"], run["method"], run["seed"]) for run in read(file)]
    with tempfile.TemporaryDirectory() as unequal, file.open("a") as records:
        write_unequal_sites(Path(unequal))
        folders = {"pacs": pacs, "unequal": unequal, "cifar10": data_dir}
        for task, method, seed in itertools.product(tasks, methods, seeds):
            if (task, method, seed) in finished:
                continue
            start = time.process_time()
            record = {"task": task, "method": method, "seed": seed, "settings": methods[method]}
            record |= train(task, method, seed, folders, validation=tune)
            record["cpu_seconds"] = round(time.process_time() - start)
            print(json.dumps(record), file=records, flush=True)
            jax.clear_caches()  # Otherwise the executables of all runs stay in memory.
    print(table([run for run in read(file) if run["seed"] in seeds], list(methods)))


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description="Compares --preset=recommended with gossip.")
    parser.add_argument("pacs", help="a folder with one subfolder for each PACS domain")
    parser.add_argument("file", type=Path, help="the file of records")
    parser.add_argument("--data_dir", help="the folder of CIFAR-10 (default: download it)")
    parser.add_argument("--tune", action="store_true", help="compare candidates on validation data")
    parser.add_argument("--tasks", nargs="+", choices=TASKS, help="the tasks (default: all)")
    main(**vars(parser.parse_args()))
