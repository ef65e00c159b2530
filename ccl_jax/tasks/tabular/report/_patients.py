"""The characteristics of the rows, without any count or mean of fewer than five patients."""

from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

import numpy as np

from ccl_jax.tasks.tabular.histograms import Pool
from ccl_jax.tasks.tabular.preprocessing import MISSING, OTHER, Preprocessing
from ccl_jax.tasks.tabular.schema import FEWEST_PATIENTS


class Sample(NamedTuple):
    """Encoded rows, with a number for each row's patient."""

    inputs: Mapping[str, np.ndarray]
    targets: np.ndarray
    groups: np.ndarray


class Line(NamedTuple):
    """A line of the table.

    Attributes:
      column: The header of a column; "" for the numbers of rows and patients.
      level: The category whose rows are counted; "" for a mean.
      cells: For each sample, the mean and the standard deviation, or the count and its share of the
        rows. None is hidden.
    """

    column: str
    level: str
    cells: list[tuple[float, float] | None]


class _Variable(NamedTuple):
    """A column as indices of `levels`. A column of numbers also has its distances from `centre`."""

    name: str
    levels: Sequence[str]
    indices: np.ndarray
    distances: np.ndarray | None = None
    centre: float = 0.0
    is_whole: bool = False


def hidden(patients: np.ndarray) -> np.ndarray:
    """Marks the small counts, and further ones until the total no longer reveals any of them."""
    is_hidden = (patients > 0) & (patients < FEWEST_PATIENTS)
    for position in np.argsort(patients, kind="stable"):
        if is_hidden.any() and patients[is_hidden].sum() < FEWEST_PATIENTS:
            is_hidden[position] = patients[position] > 0
    return is_hidden


def describe(
    fitted: Preprocessing, samples: Sequence[Sample], most_columns: int, pool: Pool
) -> list[Line]:
    """Returns the lines for the sizes, the outcome and the first inputs."""
    kinds = pool.total(sum(_kinds(sample, most_columns) for sample in samples))
    variables = [list(_variables(fitted, sample, most_columns, kinds)) for sample in samples]
    own = [
        [_sums(x, sample.groups) for x in of_sample]
        for sample, of_sample in zip(samples, variables, strict=True)
    ]
    # One array needs fewer messages than many small ones.
    joined = pool.total(np.array([np.concatenate(x) for x in own]))
    first, *others = np.split(joined, np.cumsum([len(x) for x in own[0]])[:-1], axis=1)
    rows, patients = first[:, 0, :2].T
    lines = []
    for name, counts in (("rows", rows), ("patients", patients)):
        pairs = zip(counts, patients >= FEWEST_PATIENTS, strict=True)
        lines.append(Line("", name, [(x, 1.0) if is_shown else None for x, is_shown in pairs]))
    for variable, sums in zip(variables[0][1:], others, strict=True):
        by_level = zip(*(_cells(variable, x) for x in sums), strict=True)
        for level, cells, counts in zip(variable.levels, by_level, sums[..., 0].T, strict=True):
            if counts.any() or level not in (MISSING, OTHER):
                lines.append(Line(variable.name, level, list(cells)))
    return lines


def _kinds(sample: Sample, most_columns: int) -> np.ndarray:
    """Returns `[2, numeric]`: how many values are neither 0 nor 1, and how many are fractions."""
    values = sample.inputs.get("numbers", np.zeros((1, 1)))[:, :most_columns]
    return np.array([~np.isin(values, (0, 1)), values != values.round()]).sum(axis=1)


def _variables(
    fitted: Preprocessing, sample: Sample, most_columns: int, kinds: np.ndarray
) -> Iterator[_Variable]:
    def of_numbers(name: str, values: np.ndarray, centre: float, missing: np.ndarray) -> _Variable:
        distances = values.astype(float) - centre
        return _Variable(name, ("", MISSING), missing.astype(int), distances, centre)

    (inputs, targets, _), label, schema = sample, fitted.label, fitted.schema
    zeros = np.zeros(len(targets), int)
    yield _Variable("", [""], zeros)
    if schema.time is not None:
        censored, event = schema.label.names
        levels = f"{censored} (censored)", f"{event} (event)"
        yield _Variable(label.name, levels, targets[:, 1].astype(int))
        yield of_numbers(schema.time.name, targets[:, 0], 0, zeros)
    elif label.classes:
        yield _Variable(label.name, label.classes, targets)
    else:
        yield of_numbers(label.name, targets, label.mean, zeros)
    for k, numeric in enumerate(fitted.numeric[:most_columns]):
        values, missing = inputs["numbers"][:, k], inputs["missing"][:, k]
        if kinds[0, k]:
            variable = of_numbers(numeric.name, values, numeric.mean, missing)
            yield variable._replace(is_whole=not kinds[1, k])
        else:
            yield _Variable(numeric.name, ("0", "1", MISSING), values.astype(int) + 2 * missing)
    for k, column in enumerate(fitted.categorical[: max(0, most_columns - len(fitted.numeric))]):
        # The first category stands for missing values, and -1 for "other".
        names = (*column.categories[1:], OTHER, MISSING)
        yield _Variable(column.name, names, (inputs["categories"][:, k] - 1) % len(names))


def _sums(variable: _Variable, groups: np.ndarray) -> np.ndarray:
    """Returns `[levels, 4]`: the rows, the patients, and the sums of the distances and their squares."""
    size, indices = len(variable.levels), variable.indices
    distances = np.zeros(len(indices)) if variable.distances is None else variable.distances
    patients = np.bincount(np.unique(groups.astype(np.int64) * size + indices) % size, None, size)
    rows, first, second = (np.bincount(indices, distances**k, size) for k in range(3))
    return np.stack([rows, patients, first, second], axis=1)


def _cells(variable: _Variable, sums: np.ndarray) -> list[tuple[float, float] | None]:
    rows, patients, first, second = sums.T
    is_hidden = hidden(patients)
    cells = [None if y else (x, x / rows.sum()) for x, y in zip(rows, is_hidden, strict=True)]
    if variable.distances is not None:  # The number of values is not shown, so their mean can be.
        count, cells[0] = rows[0], None
        squares = max(second[0] - first[0] ** 2 / max(count, 1), 0)
        # The mean of codes such as 1 and 2 would give the count of a rare one.
        shows_count = variable.is_whole and 0.25 < squares < FEWEST_PATIENTS - 1
        if patients[0] >= FEWEST_PATIENTS and not shows_count:
            mean, deviation = variable.centre + first[0] / count, (squares / (count - 1)) ** 0.5
            if variable.is_whole and is_hidden[1]:  # A precise mean would show its denominator.
                mean, deviation = np.round([mean, deviation], int(np.log10(rows.sum())))
            cells[0] = mean, deviation
    return cells
