"""Reads the records in experiments/results without changing them."""

import functools
import json
from pathlib import Path
from typing import Any

from experiments.study import catalogue, command, reuse
from experiments.study.outcome import Outcome
from experiments.study.records import Record

ROOT = Path(__file__).parents[2]
RESULTS = ROOT / "experiments/results"


@functools.cache
def outcome(name: str, data: str, epochs: int = 0, seeds: tuple[int, ...] = ()) -> Outcome:
    """Returns the runs that the study's report shows. By default, the plan sets epochs and seeds."""
    study = catalogue.load(name, data, seeds)
    if epochs:
        study = study.of_length(epochs)
    known = reuse.check(study, RESULTS).known
    jobs = command.called_for(study, RESULTS, known)[""]
    return Outcome(study, [(job, known[job.identity]) for job in jobs if job.identity in known])


def read(path: str) -> Any:
    """Returns the content of a JSON file, or the list of objects in a JSON Lines file."""
    text = (RESULTS / path).read_text(encoding="utf-8")
    if path.endswith(".jsonl"):
        return [json.loads(line) for line in text.splitlines()]
    return json.loads(text)


def full_size_runs() -> dict[str, list[Record]]:
    """Returns the runs on the CCL paper's CIFAR-10 problem, by method."""
    study = outcome("fast", "cifar10-paper", seeds=(0, 1, 2))
    runs = {method: list(study.runs(cell, method).values()) for cell, method in study.pairs}
    # This run was not a part of a study, so only its summary is stored.
    runs["tree-all-reduce (SOAP)"].append({"summary": read("record/seed77.json")})
    return runs
