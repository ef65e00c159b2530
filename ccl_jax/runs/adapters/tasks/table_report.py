"""Writes the report of a run on a table into its directory, and shows its scores on a terminal."""

import functools
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

import numpy as np

from ccl_jax import plots
from ccl_jax.data.examples import Examples
from ccl_jax.runs import results, summary
from ccl_jax.runs.adapters.tasks._predictor import TaskPredictor
from ccl_jax.runs.preparation import Run
from ccl_jax.runs.storage.directory import RunDirectory
from ccl_jax.tasks.tabular import Preprocessing
from ccl_jax.tasks.tabular.histograms import Pool
from ccl_jax.tasks.tabular.preprocessing import Effect
from ccl_jax.tasks.tabular.report import content, effects, figures, page
from ccl_jax.tasks.tabular.report.scores import Score
from ccl_jax.training.scorer import Variables

PAGE, NUMBERS, EFFECTS = "report.html", "report.json", "effects.csv"

_MOST_SITES = 20


def of_simulation(run: Run, consensus: Variables) -> None:
    """Writes the report on the rows of all clients."""
    test, names = run.problem.test, run.problem.client_names
    sites = {} if test.clients is None else {names[k]: x for k, x in test.by_client().items()}
    origin = "It was trained on one machine"
    origin += f", in a simulation of {len(names):,} sites." if names else "."
    sent = "Nothing was sent, because all rows were on one machine."
    whose = page.ALL_SITES if len(sites) > 1 else "all rows"
    write(run, consensus, sites, Pool(), lambda: page.Setting(whose, [origin], sent))


def write(
    run: Run,
    consensus: Variables,
    sites: Mapping[str, np.ndarray],
    pool: Pool,
    describe: Callable[[], page.Setting],
) -> None:
    """Computes a report and writes its files. `describe` is called after the last sum.

    `content.compute` documents `sites` and `pool`.
    """
    predictor, config, directory = run.problem.predictor, run.config, run.directory
    assert isinstance(predictor, TaskPredictor) and predictor.table is not None
    fitted, tested = predictor.table, "validation rows" if config.validation else "test rows"
    samples = {"training rows": _sample(run.problem.train), tested: _sample(run.problem.test)}
    apply = functools.partial(predictor.outputs_in_pieces, consensus)
    report, setting = content.compute(fitted, apply, samples, sites, pool), describe()
    origin = [*setting.origin, f"The {tested} were held out from training."]
    if not fitted.weights:
        origin.append(f"The method is {config.label}, with {config.epochs:,} epochs.")
    if run.data.guarantee is not None:
        origin += [
            run.data.guarantee.statement,
            "The numbers on the rows in this report are exact.",
        ]
    directory.write_json(NUMBERS, {"whose": setting.whose, **content.to_json(report)})
    if report.effects:
        directory.write_text(EFFECTS, effects.as_csv(fitted, report.effects))
        results.draw(run, "effects.png", lambda: functools.partial(_forest, fitted, report.effects))
    text = page.html(fitted, report, setting._replace(origin=origin), config.figures)
    directory.write_text(PAGE, text)


def describe_scores(directory: RunDirectory) -> str | None:
    """Returns the scores of a stored report, and the names of its files; None if there is none."""
    if not (directory.path / PAGE).exists():
        return None
    stored = directory.read_json(NUMBERS)
    named = [
        (name, content.Scores(x["rows"], {y: Score(**z) for y, z in x["metrics"].items()}))
        for name, x in [(stored["whose"], stored["pooled"]), *stored["sites"].items()]
    ]
    header, lines = page.score_table(named[: _MOST_SITES + 1])
    sentences = [f"These are the scores of the consensus model on the {stored['samples'][-1]}."]
    if any(page.HIDDEN in line for line in lines):
        sentences.append(f"{page.HIDDEN}: too few patients or events.")
    if len(named) > len(lines):
        sentences.append(f"The report has all {len(stored['sites']):,} sites.")
    files = [f"report: {directory.path / PAGE}"]
    files += [f"effects: {directory.path / EFFECTS}"] * bool(stored["effects"])
    return "\n".join([summary.text_table(header, lines), " ".join(sentences), *files])


def _sample(examples: Examples) -> content.Sample:
    positions = np.arange(examples.size)
    inputs, targets = examples.take(positions)
    return content.Sample(
        inputs, targets, positions if examples.groups is None else examples.groups
    )


@plots.plain_text()
def _forest(fitted: Preprocessing, found: Sequence[Effect], path: Path) -> None:
    plots.save(figures.forest(fitted, found), path)
