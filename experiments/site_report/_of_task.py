"""The report for a table or another task, whose clients are the sites."""

import dataclasses
import math
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import jax
import numpy as np

from ccl_jax import privacy
from ccl_jax._core import csv_rows
from ccl_jax.devices import hosts
from ccl_jax.runs import alone, api, preparation, trainer
from ccl_jax.runs.config import Config
from ccl_jax.runs.reporting import comparison, console
from ccl_jax.runs.reporting.comparison import Comparison, Measured
from ccl_jax.runs.reporting.statistics import CANNOT_TELL
from ccl_jax.runs.storage import permissions, signals
from ccl_jax.runs.storage.directory import RunDirectory
from ccl_jax.runs.summary import text_table
from ccl_jax.sites import tasks as site_tasks
from ccl_jax.training import jackknife
from ccl_jax.training.divergence import Diverged
from ccl_jax.training.scorer import Variables
from experiments import train as train_command
from experiments._support import commands, saved_flags
from experiments.site_report import _text, noise
from experiments.site_report._results import ALL_SITES

_WHERE = {"own": "their own test examples", "others": "the other sites' test examples"}

Pair = tuple[Measured, Measured]
"""The first metric of a site's model alone, and of the model trained together."""


def report(settings: dict[str, Any]) -> None:
    """Trains together and at each site alone, prints the report and writes its files."""
    config = train_command.DEFAULTS.replace(**settings)
    workdir = RunDirectory(config.workdir or preparation.new_workdir(config))
    if not config.resume:
        workdir.check_free()
    run = _prepare(config, settings, workdir)
    permissions.protect(workdir.path, ["together", "noise", "report.txt", "sites.csv", noise.FILE])
    saved_flags.save(workdir.path, settings)
    with signals.resumable(console.resume_command(workdir.path)), jax.enable_x64(False):
        trainer.execute(run)
        with preparation.precision(run.config):
            pairs = _measure(run, workdir, is_quiet=config.quiet)
        by_noise = _compare_noise(run, workdir)
    metric = run.config.metrics()[0]
    rows = {
        where: {
            site: comparison.compare(metric, *pair)
            for site, pair in (*by_site.items(), (ALL_SITES, _mean(by_site, where)))
        }
        for where, by_site in pairs.items()
    }
    text = "\n\n".join([*(_table(where, rows[where]) for where in rows), _method(run, rows)])
    files = "report.txt, sites.csv"
    if guarantee := api.load_run(run.directory.path).privacy:
        statement = guarantee.statement.replace("The model is", "The model trained together is")
        text += f"\n\n{_text.paragraph(statement)}"
        if by_noise:
            text += f"\n\n{noise.report(workdir.path, by_noise, guarantee)}"
            files += f", {noise.FILE}"
    with commands.new_text(workdir.path / "report.txt") as file:
        file.write(f"{text}\n")
    with commands.new_text(workdir.path / "sites.csv") as file:
        records: list[list[object]] = [
            [site, where, metric.name, *x[:2], *x.difference[1:4], x.verdict]
            for where, by_site in rows.items()
            for site, x in by_site.items()
        ]
        header = ["site", "tested_on", "metric", *site_tasks.COMPARED, "verdict"]
        csv_rows.write(file, [header, *records])
    print(f"\n{text}\n\nFiles in {workdir.path}: {files}")
    print(console.what_next_with_model(run.directory.path, run.config))


def _prepare(config: Config, given: Mapping[str, Any], workdir: RunDirectory) -> preparation.Run:
    """Prepares the run that `experiments.site --simulate` would train."""
    chosen, dataset = site_tasks.simulated(config, given.keys(), min_sites=None)
    together = workdir.path / "together"
    resume = config.resume and (together / "config.json").exists()
    chosen = chosen.replace(workdir=str(together), resume=resume, quiet=True, figures=False)
    run = api.build(chosen.replace(devices=1, eval_every=chosen.epochs), dataset)
    test = run.problem.test
    if test.clients is None or len(set(test.by_client()) & set(dataset.train.by_client())) < 2:
        raise ValueError(
            f"The report needs test examples of at least two sites of the task {config.task}. Add "
            "examples, or return test_clients in its TaskData."
        )
    return run


def _measure(
    run: preparation.Run, workdir: RunDirectory, is_quiet: bool
) -> dict[str, dict[str, Pair]]:
    """Trains each site alone. Returns the scores by a key of `_WHERE`, and by site."""
    dataset, name = run.dataset, run.config.metrics()[0].name
    tested, trained = dataset.test.by_client(), dataset.train.by_client()
    tests = comparison.TestSets(run, list(tested.values()))
    together = _consensus_model(run.directory.path)
    pairs: dict[str, dict[str, Pair]] = {where: {} for where in _WHERE}
    for index, client in enumerate(tested):
        if client not in trained:
            continue
        site = dataset.client_names[client]
        if not is_quiet:
            hosts.note(f"Training {site} alone ({index + 1} of {len(tested)}).")
        unions = [[index], [other for other in range(len(tested)) if other != index]]
        own = dataclasses.replace(dataset, train=dataset.train.select(trained[client]))
        after = [x[name] for x in tests.measure(together, unions)]
        try:
            model = alone.train(run.config, own, workdir.path / "alone" / str(client))
            before = [x[name] for x in tests.measure(model.variables, unions, model.evaluator)]
        except (ValueError, Diverged) as error:
            hosts.note(f"note: {site} cannot train alone. {error}")
            before = [x._replace(value=math.nan) for x in after]
        for where, first, second in zip(_WHERE, before, after, strict=True):
            pairs[where][site] = first, second
    return pairs


def _compare_noise(run: preparation.Run, workdir: RunDirectory) -> dict[str, Comparison]:
    """Trains without privacy and with each kind of noise, on the same preprocessed examples."""
    kinds = noise.kinds_of(run.config)
    if not kinds or privacy.most_agents(run.data.groups_by_agent) > 1:
        return {}
    dataset, metric = run.dataset, run.config.metrics()[0]
    tests = comparison.TestSets(run, [np.arange(dataset.test.size)])

    def measure(name: str, settings: Mapping[str, Any]) -> Measured:
        folder = run.directory.path
        if not noise.is_chosen(run.config, settings):
            folder = workdir.path / "noise" / name.replace(" ", "-")
            place = {"workdir": str(folder), "resume": (folder / "config.json").exists()}
            trainer.execute(api.build(run.config.replace(**settings, **place), dataset))
        return tests.measure(_consensus_model(folder), [[0]])[0][metric.name]

    plain = measure("without privacy", vars(privacy.PrivacySettings()))
    return {name: comparison.compare(metric, plain, measure(name, x)) for name, x in kinds.items()}


def _consensus_model(folder: Path) -> Variables:
    """Returns the trained variables of a stored run's consensus model."""
    loaded = api.load_run(folder)
    return loaded.predictor.trained(loaded.predictor.split(loaded.consensus))


def _mean(by_site: Mapping[str, Pair], where: str) -> Pair:
    """Averages over the sites that have an interval; if none has, over those that have a score.

    Pooled predictions would instead compare the outputs of different models.
    """
    pairs = list(by_site.values())
    defined = [x for x in pairs if np.isfinite(x[0].value + x[1].value)]
    enough = [
        x for x in defined if x[0].is_enough and np.isfinite([*x[0].parts, *x[1].parts]).all()
    ]
    chosen = enough or defined or pairs
    # The sets of other sites' examples overlap, so their sizes cannot be added.
    sizes = [x[0].size for x in chosen]
    size = sum(sizes) if where == "own" else max(sizes)
    before, after = (
        Measured(
            float(np.mean([x.value for x in side])),
            jackknife.aligned([x.parts for x in side]).mean(axis=0),
            size,
            bool(enough),
        )
        for side in zip(*chosen, strict=True)
    )
    return before, after


def _table(where: str, by_site: Mapping[str, Comparison]) -> str:
    total = by_site[ALL_SITES]
    header = [total.metric.heading, "alone", "together", "difference [95% CI]", "verdict"]
    table = text_table(header, [[site, *x.cells()] for site, x in by_site.items()])
    return f"All sites, on {_WHERE[where]}: {total.verdict}.\n\n{table}"


def _method(run: preparation.Run, rows: Mapping[str, Mapping[str, Comparison]]) -> str:
    config, dataset = run.config, run.dataset
    own = "the same task and preprocessing"
    if dataset.is_table:
        own = "the site's own choice among the columns, with its own preprocessing and model"
    sentences = [
        f"Together: the consensus model of {config.label}. Alone: {own}, "
        f"without privacy noise. Test examples: {dataset.test.size:,}, held out from training. "
        "difference: together minus alone. all sites: the mean over the sites, without those that lack "
        "an interval if others have one. The intervals hold for these trained models only."
    ]
    if any(x.verdict == CANNOT_TELL for by_site in rows.values() for x in by_site.values()):
        sentences.append(
            "cannot tell: the test set is too small, or the metric is undefined (nan), as for one class."
        )
    if config.dp_epsilon is None:
        sentences.append("Without differential privacy, real sites would each need --trust_peers.")
    return _text.paragraph(" ".join(sentences))
