"""The accuracy with full noise, shared noise, a trusted server and no privacy, with equal tuning.

Every row tries the same multiples of its default learning rate on validation examples, with seeds of
their own. It is then trained with the best one on all training examples, and tested.
"""

import dataclasses
import functools
import itertools
import json
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import jax
import numpy as np

import ccl_jax
from ccl_jax import privacy
from ccl_jax.runs import api
from ccl_jax.runs.fitting import Fitter
from ccl_jax.runs.preparation import Run, feeding
from ccl_jax.runs.reporting import statistics
from ccl_jax.runs.summary import text_table
from ccl_jax.sites import tasks as site_tasks
from ccl_jax.sites.images import site_runs
from experiments.privacy_checks import _study
from experiments.site_report import noise

_EPSILONS = (1.0, 3.0)
_RATE_FACTORS = (0.5, 1.0, 2.0, 4.0)
_TUNING_SEEDS = (100, 101)
_FEWEST_SITES = 8
_PLAIN = "no privacy"

Settings = Mapping[str, Any]
Measure = Callable[[Settings, float, int, bool], dict[str, float]]
"""`measure(privacy_settings, rate_factor, seed, validates)`. The first of its scores is tuned."""


def report(settings: Settings, seeds: Sequence[int], records: Path) -> str:
    """Returns a table for images or a table. Runs that are not yet in `records` are appended to it."""
    settings = {**settings, "dp_epsilon": _EPSILONS[0], "dp_secret": False}
    stored = records.read_text().splitlines() if records.exists() else []
    known = {tuple(x["run"]): x["scores"] for x in map(json.loads, stored)}
    measure: Measure | None = None

    def scores(row: str, factor: float, seed: int, validates: bool) -> dict[str, float]:
        nonlocal measure
        run = (row, factor, seed, "validation" if validates else "test")
        if run not in known:
            measure = measure or (_of_table if "schema" in settings else _of_images)(settings)
            known[run] = measure(rows[row], factor, seed, validates)
            with records.open("a") as file:
                print(json.dumps({"run": run, "scores": known[run]}), file=file)
        return known[run]

    rows: dict[str, Settings] = {_PLAIN: {}}
    for epsilon, (kind, changes) in itertools.product(_EPSILONS, noise.kinds().items()):
        rows[f"epsilon {epsilon:g}, {kind}"] = changes | {"dp_epsilon": epsilon}
    cells = []
    for row in rows:
        tuning = [
            [next(iter(scores(row, factor, seed, True).values())) for factor in _RATE_FACTORS]
            for seed in _TUNING_SEEDS
        ]
        best = _RATE_FACTORS[int(np.mean(tuning, axis=0).argmax())]
        tests = [scores(row, best, seed, False) for seed in seeds]
        spreads = (statistics.spread([x[name] for x in tests]) for name in tests[0])
        cells.append([row, f"{best:g}", *(x.text(100, ".1f", "") for x in spreads)])
    table = text_table(("training", "multiple of the default rate", *tests[0]), cells)
    return f"{table}\nPercentages, as the mean ± standard deviation over {len(seeds)} seeds."


def _of_images(settings: Settings) -> Measure:
    """Uses the site report's folds: 0 for the test, and 1 for validation."""
    subsets, images = _study._prepare(dict(settings))
    # Few sites are each divided into equal parts.
    parts = -(-_FEWEST_SITES // len(images.site_names))
    rarest = _study._rarest_class(images)

    def measure(changes: Settings, factor: float, seed: int, validates: bool) -> dict[str, float]:
        fold = int(validates)
        kept = [x[images.folds[x] != fold] for x in images.training_shards(0)]
        shards = [shard[part::parts] for shard in kept for part in range(parts)]
        config = subsets.config if changes else site_runs.without_privacy(subsets.config, settings)
        models = subsets.train(shards, seed, plain=not changes, lr=factor * config.lr, **changes)
        test = np.flatnonzero(images.folds == fold)
        correct = subsets.predict(models, test)[0] == images.labels[test]
        recall = correct[images.labels[test] == rarest].mean()
        return {"accuracy": correct.mean(), f"recall of {images.class_names[rarest]}": recall}

    return measure


def _of_table(settings: Settings) -> Measure:
    """All rows have the schema's model and the same test examples."""
    quiet: Settings = {"devices": 1, "quiet": True, "figures": False, "compile_cache": "none"}
    config = ccl_jax.Config(task="tabular", **settings, **quiet)
    config, dataset = site_tasks.simulated(config, settings.keys(), min_sites=None)

    @functools.lru_cache(maxsize=len(_TUNING_SEEDS))
    def trainer_of(config: ccl_jax.Config) -> Callable[[float, int], dict[str, float]]:
        return _table_trainer(api.build(config, dataset))

    def measure(changes: Settings, factor: float, seed: int, validates: bool) -> dict[str, float]:
        changed = config.replace(**changes or vars(privacy.PrivacySettings()))
        if validates:
            changed = changed.replace(seed=seed, validation=0.2)
        return trainer_of(changed)(factor, seed)

    return measure


def _table_trainer(run: Run) -> Callable[[float, int], dict[str, float]]:
    """Returns a function of the rate's factor and the seed. All calls share one compiled step."""
    start = Fitter(run).first_state()

    @jax.jit
    def step(state: Any, batch: Any, factor: float) -> Any:
        parts = dataclasses.replace(run.parts, schedule=lambda t: factor * run.schedule(t))
        return parts.step_of_run(state, batch)[0]

    def train(factor: float, seed: int) -> dict[str, float]:
        feed = feeding.make_feed(dataclasses.replace(run, config=run.config.replace(seed=seed)))
        state = start
        for epoch in range(1, run.config.epochs + 1):
            for item in feed.epoch(epoch):
                state = step(state, feed.fetch(feed.constants, item), factor)
        scores = run.evaluation((state.params, state.model_state))
        return {"AUC": scores["consensus_auc"], "accuracy": scores["consensus_accuracy"]}

    return train
