"""The influence of each column on a model's predictions."""

import io
import itertools
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import NamedTuple

import numpy as np

from ccl_jax._core import csv_rows
from ccl_jax.tasks.tabular.preprocessing import Effect, Preprocessing
from ccl_jax.training import class_metrics

Apply = Callable[[Mapping[str, np.ndarray]], np.ndarray]
"""Maps the result of `encoding.inputs` to the model's outputs."""


class Shape(NamedTuple):
    """The change of a prediction if one column departs from the reference row.

    That row has the mean of each number and the first category of each other column.

    Attributes:
      column: The header.
      points: Some of its numbers, or its categories.
      changes: `[points, outcomes]`, in the unit of `Effect.coefficient`.
    """

    column: str
    points: Sequence[float] | Sequence[str]
    changes: np.ndarray


def ratio_name(fitted: Preprocessing) -> str | None:
    """Returns the name of a coefficient's exponential; None for a regression."""
    return None if fitted.is_regression else "hazard ratio" if fitted.survival else "odds ratio"


def shapes(
    fitted: Preprocessing, apply: Apply, absent: Collection[tuple[str, str]] = ()
) -> list[Shape]:
    """Applies the model to the reference row and to its variations.

    `absent` has the column and the name of each category that no row has.
    """
    levels = [
        {k: name for k, name in enumerate(x.categories) if k and (x.name, name) not in absent}
        for x in fitted.categorical
    ]
    numbers = [x.edges or (x.mean - x.deviation, x.mean + x.deviation) for x in fitted.numeric]
    variations = [(k, x) for k, points in enumerate(numbers) for x in points]
    variations += [(k, index) for k, names in enumerate(levels, len(numbers)) for index in names]
    reference = [x.mean for x in fitted.numeric] + [min(names, default=0) for names in levels]
    rows = np.tile(np.array(reference, np.float32), (1 + len(variations), 1))
    for row, (position, value) in zip(rows[1:], variations, strict=True):
        row[position] = value
    values, indices = np.split(rows, [len(numbers)], axis=1)
    inputs = {
        "numbers": values,
        "missing": np.isnan(values),
        "categories": indices.astype(np.int32),
    }
    outputs = apply({name: x for name, x in inputs.items() if x.shape[1]}).astype(float)
    if len(fitted.label.classes) > 2 and not fitted.is_linear:
        outputs = class_metrics.log_odds(outputs)
    elif fitted.label.classes:
        outputs = outputs[:, 1:] - outputs[:, :1]
    else:
        outputs = outputs.reshape(len(rows), -1)[:, :1]
    points: list[Sequence[float] | Sequence[str]] = [*numbers]
    points += [list(names.values()) for names in levels]
    changes = np.split(outputs[1:] - outputs[0], np.cumsum(list(map(len, points)))[:-1])
    return list(itertools.starmap(Shape, zip(fitted.input_names, points, changes, strict=True)))


def of_private_model(fitted: Preprocessing, apply: Apply) -> list[Effect]:
    """Returns the coefficients of a linear model that gradient steps have trained."""
    found, effects = shapes(fitted, apply), []
    for k, outcome in enumerate(fitted.label.classes[1:] or [""]):
        for numeric, (name, _, changes) in zip(fitted.numeric, found, strict=False):
            effects.append(Effect(name, "", "", outcome, changes[1, k] / numeric.deviation))
        for name, (first, *others), changes in found[len(fitted.numeric) :]:
            pairs = zip(others, changes[1:, k], strict=True)
            effects += [Effect(name, str(level), str(first), outcome, x) for level, x in pairs]
    return effects


def as_csv(fitted: Preprocessing, effects: Sequence[Effect]) -> str:
    """Returns the content of effects.csv."""
    header = ["column", "level", "reference", "class", "coefficient", "coefficient_low"]
    header += ["coefficient_high", "standard_error", "p_value"]
    if ratio := (ratio_name(fitted) or "").replace(" ", "_"):
        header += [ratio, f"{ratio}_low", f"{ratio}_high"]
    rows: list[list[object]] = [[*header]]
    for x in effects:
        numbers = [x.coefficient, x.low, x.high, x.error, x.p_value]
        numbers += [exponential(y) for y in numbers[:3] if ratio]
        cells = ["" if y is None else f"{y:.7g}" for y in numbers]
        rows.append([x.column or "(intercept)", x.level, x.reference, x.outcome, *cells])
    csv_rows.write(text := io.StringIO(), rows)
    return text.getvalue()


def exponential(value: float | None) -> float | None:
    """Returns the ratio for a coefficient. That of a number in a tiny unit can be infinite."""
    with np.errstate(over="ignore"):
        return None if value is None else float(np.exp(value))
