"""Computes the numbers of a report. All sites make the same sums in the same order."""

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from ccl_jax.tasks.tabular.histograms import Pool
from ccl_jax.tasks.tabular.preprocessing import Effect, Preprocessing
from ccl_jax.tasks.tabular.report import _curves, _patients, effects, scores
from ccl_jax.tasks.tabular.report._patients import Sample
from ccl_jax.tasks.tabular.report.scores import Predictions, Score
from ccl_jax.tasks.tabular.schema import FEWEST_PATIENTS

_MOST_COLUMNS = 500


class Scores(NamedTuple):
    """The metrics on some rows, by name. `rows` is None if it is hidden."""

    rows: int | None
    metrics: dict[str, Score]


class Report(NamedTuple):
    """Everything that a page shows of the rows and of the model.

    Attributes:
      samples: The names of the columns of `characteristics`, of which the last one is scored.
      characteristics: The table of the patients.
      pooled: The scores on all rows.
      sites: Those on the rows of each site, if there are several.
      curves: The calibration and the ROC curve of each outcome.
      effects: The coefficients of a linear model.
      shapes: The influence of each column on any other model, the strongest first.
      omitted: Sentences on the parts that are missing.
    """

    samples: list[str]
    characteristics: list[_patients.Line]
    pooled: Scores
    sites: dict[str, Scores]
    curves: list[_curves.Curves]
    effects: Sequence[Effect]
    shapes: list[effects.Shape]
    omitted: list[str]


def compute(
    fitted: Preprocessing,
    apply: effects.Apply,
    samples: Mapping[str, Sample],
    sites: Mapping[str, np.ndarray],
    pool: Pool,
) -> Report:
    """Returns the report.

    Args:
      fitted: The preprocessing of the model.
      apply: The model.
      samples: The rows to describe, by name. The model is tested on the last sample.
      sites: The positions of each site's rows in that sample; empty for another real site.
      pool: The rows that the report covers.
    """
    *_, tested = samples.values()
    found, omitted = Predictions(apply(tested.inputs), tested.targets, tested.groups), []
    lines = _patients.describe(fitted, list(samples.values()), _MOST_COLUMNS, pool)
    is_enough = _has_enough_patients(found, pool)
    metrics = {name: x if is_enough else Score() for name, x in scores.measure(found, pool).items()}
    size = lines[0].cells[-1]
    pooled = Scores(int(size[0]) if size else None, metrics)
    by_site = _by_site(found, sites, list(metrics), pool) if len(sites) > 1 else {}

    curves = {}
    if len(fitted.label.classes) > _curves.MOST_CLASSES:
        omitted.append(f"There are no curves for more than {_curves.MOST_CLASSES} classes.")
    elif is_enough:
        curves = _curves.of(fitted, found, pool)
    for name in (name for name, x in curves.items() if x is None):
        omitted.append(f"There are no curves for {name}, because they would reveal a small count.")
    if not is_enough:
        omitted.append("There are no scores or curves, because the patients or events are too few.")

    coefficients, shapes = fitted.effects, []
    if len(fitted.input_names) > _MOST_COLUMNS:
        omitted.append(f"Only {_MOST_COLUMNS} inputs are described, and their effects are omitted.")
    elif fitted.is_linear and fitted.is_public:
        coefficients = tuple(effects.of_private_model(fitted, apply))
    elif not fitted.is_linear:
        absent = {(x.column, x.level) for x in lines if x.cells[0] == (0, 0)}
        shapes = [x for x in effects.shapes(fitted, apply, absent) if len(x.points) > 1]
        shapes.sort(key=lambda x: -np.ptp(x.changes, axis=0).max())
    shown = [x for x in curves.values() if x is not None]
    return Report(list(samples), lines, pooled, by_site, shown, coefficients, shapes, omitted)


def to_json(value: Any) -> Any:
    """Converts a report to dictionaries and lists."""
    if hasattr(value, "_asdict") or isinstance(value, Effect):
        value = vars(value) if isinstance(value, Effect) else value._asdict()
    if isinstance(value, dict):
        return {name: to_json(x) for name, x in value.items()}
    return list(map(to_json, value)) if isinstance(value, list | tuple) else value


def _has_enough_patients(found: Predictions, pool: Pool) -> bool:
    """Otherwise, a score would describe a few patients: those outside the main class, or the events."""
    counts = scores.count_patients(found, pool)
    return bool(counts.sum() - counts.max() * found.has_classes >= FEWEST_PATIENTS)


def _by_site(
    found: Predictions, sites: Mapping[str, np.ndarray], names: list[str], pool: Pool
) -> dict[str, Scores]:
    """Each site fills its own line of a table, and a sum joins the lines."""
    sizes, values = np.zeros((len(sites), 2), int), np.full((len(sites), len(names), 3), np.nan)
    for position, rows in enumerate(sites.values()):
        own = found.select(rows)
        sizes[position] = len(rows), len(np.unique(own.groups))
        if _has_enough_patients(own, Pool()):
            values[position] = list(scores.measure(own, Pool()).values())
    sizes, sums, is_known = pool.total((sizes, np.nan_to_num(values), np.isfinite(values)))
    values, is_hidden = np.where(is_known, sums, np.nan), _patients.hidden(sizes[:, 1])
    # The sums behind the pooled scores would reveal those of a hidden site, but not those of two.
    has_scores = is_known[:, 0, 0] > 0
    if has_scores.any() and (sizes[~has_scores] > 0).any():
        smallest = np.where(has_scores, sizes[:, 0], np.inf).argmin()
        values[smallest, 0] = [float(f"{x:.3g}") for x in values[smallest, 0]]
        values[smallest, 1:] = np.nan
    return {
        site: Scores(
            None if is_hidden[k] else int(sizes[k, 0]),
            {name: Score(*x) for name, x in zip(names, values[k].tolist(), strict=True)},
        )
        for k, site in enumerate(sites)
    }
