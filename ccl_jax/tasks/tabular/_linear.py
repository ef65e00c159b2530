"""Fits the model of --model=linear, and expresses its weights in the columns' own units."""

import dataclasses
import math
from collections.abc import Mapping
from typing import NamedTuple

import numpy as np
from scipy import special

from ccl_jax.tasks.tabular import checks, model, newton
from ccl_jax.tasks.tabular._fitting import Sites, rounded
from ccl_jax.tasks.tabular.preprocessing import MISSING, OTHER, Effect, Preprocessing
from ccl_jax.tasks.tabular.schema import FEWEST_PATIENTS

# Each step sums a matrix with the square of this number of entries.
MOST_WEIGHTS = 500
# The inputs have the precision of float32, so a smaller unexplained share of a term is rounding.
_COLLINEAR = 1e-9

_OR_DEFAULT = "or remove --model=linear"


class _Term(NamedTuple):
    """A column of `model.design`. A number's term has no level, and the constant has no column."""

    column: str
    level: str = ""
    mean: float = 0.0
    deviation: float = 1.0

    def __str__(self) -> str:
        return f"{self.column} = {self.level}" if self.level else self.column

    @property
    def marks_gaps(self) -> bool:
        """Whether the term stands for missing or undeclared values."""
        return self.level in (MISSING, OTHER)


def fit(
    sites: Sites, fitted: Preprocessing, examples: tuple[Mapping[str, np.ndarray], np.ndarray]
) -> tuple[Preprocessing, list[str]]:
    """Returns the preprocessing with the weights and the effects, and notes on omitted terms."""
    terms, classes = _terms(fitted), len(fitted.label.classes)
    outcomes = max(classes - 1, 1)
    declared = sum(not term.marks_gaps for term in terms) - len(fitted.categorical)
    if declared * outcomes > MOST_WEIGHTS:
        raise ValueError(
            f"--model=linear would have {declared * outcomes:,} coefficients, but the limit is "
            f"{MOST_WEIGHTS}. List fewer columns or categories in a --schema, {_OR_DEFAULT}."
        )
    weights, effects, notes = np.zeros((len(terms), outcomes)), list[Effect](), list[str]()
    if not sites.place.is_check:  # One site's rows do not show whether all rows can be fitted.
        inputs = {name: x[sites.is_training] for name, x in examples[0].items()}
        x = np.asarray(model.design(fitted, inputs), float)
        kept, references, notes = _estimable(terms, x, sites)
        kept = kept[1:] if fitted.survival else kept  # Its intervals replace the constant.
        terms = [terms[k] for k in kept]
        x, targets = x[:, kept], examples[1][sites.is_training]
        found = _maximize(sites, fitted, terms, x, targets)
        weights[kept] = found.weights[: len(kept) * outcomes].reshape(outcomes, -1).T
        effects = _effects(fitted, terms, references, found)
        if fitted.survival:
            axis = fitted.survival.with_rates(targets, np.exp(x @ weights[kept, 0]), sites.total)
            fitted = dataclasses.replace(fitted, survival=axis)
        if found.has_groups:
            notes.append("The effects have sandwich errors, because patients have several rows.")
    stored = tuple(tuple(rounded(row).tolist()) for row in weights)
    return dataclasses.replace(fitted, weights=stored, effects=tuple(effects)), notes


def _terms(fitted: Preprocessing) -> list[_Term]:
    return [
        _Term(""),
        *(_Term(x.name, "", x.mean, x.deviation) for x in fitted.numeric),
        *(_Term(x.name, MISSING) for x in fitted.numeric if x.marks_missing),
        *(_Term(x.name, y or MISSING) for x in fitted.categorical for y in x.categories),
        *(_Term(x.name, OTHER) for x in fitted.categorical),
    ]


def _estimable(
    terms: list[_Term], x: np.ndarray, sites: Sites
) -> tuple[list[int], dict[str, str], list[str]]:
    """Returns the terms that get a weight, the reference category of each column, and notes."""
    products = sites.total(x.T @ x)
    unexplained, kept, references, omitted = products.copy(), list[int](), dict[str, str](), []
    # Columns are often missing together, which the user cannot change. Such terms therefore come last.
    for position in sorted(range(len(terms)), key=lambda k: terms[k].marks_gaps):
        term, size = terms[position], products[position, position]
        if not term.deviation or (term.marks_gaps and not size):
            continue
        is_collinear = unexplained[position, position] <= _COLLINEAR * size
        if not size or (term.marks_gaps and (is_collinear or size < FEWEST_PATIENTS)):
            omitted.append(str(term))
        elif term.level and not term.marks_gaps and term.column not in references:
            references[term.column] = term.level
        elif is_collinear:
            shares = np.linalg.solve(products[np.ix_(kept, kept)], products[kept, position])
            others = [terms[k] for k, y in zip(kept, shares, strict=True) if k and abs(y) > 1e-4]
            raise ValueError(
                f"The columns are collinear: {term} follows exactly from "
                f"{checks.listed(list(map(str, others))) or 'the constant'}, so their effects cannot "
                f"be told apart. Delete one of these columns from the table or its schema, "
                f"{_OR_DEFAULT}."
            )
        else:
            kept.append(position)
            row = unexplained[position]
            unexplained = unexplained - np.outer(row, row) / row[position]
    notes = [
        f"These values get no coefficient, because they are too rare or follow from other columns: "
        f"{checks.listed(omitted)}. They count as the reference of their column."
    ]
    return sorted(kept), references, notes if omitted else []


def _maximize(
    sites: Sites, fitted: Preprocessing, terms: list[_Term], x: np.ndarray, targets: np.ndarray
) -> newton.Fit:
    label = fitted.label
    if fitted.rows <= len(terms):
        raise ValueError(
            f"The {fitted.rows:,} training rows are too few for {len(terms):,} coefficients. Use "
            f"fewer columns, {_OR_DEFAULT}."
        )
    if fitted.survival:
        likelihood = newton.of_times(x, targets, sites.total)
    elif label.classes:
        likelihood = newton.of_classes(x, targets, len(label.classes))
    else:
        likelihood = newton.of_numbers(x, (targets.astype(float) - label.mean) / label.deviation)
    groups = np.arange(len(x)) if sites.groups is None else sites.groups[sites.is_training]
    try:
        return newton.fit(likelihood, groups, sites.total)
    except newton.NoMaximum as error:
        of_terms = [k for k in error.positions if not fitted.survival or k < len(terms)]
        names = list(dict.fromkeys(filter(None, (str(terms[k % len(terms)]) for k in of_terms))))
        cause = f"{checks.listed(names)} predicts" if names else "a class is absent, which predicts"
        raise ValueError(
            f"The training rows are separated: {cause} {label.name} perfectly for some of them, so a "
            "coefficient would be infinite. In a --schema, delete that column, or combine its rare "
            f'categories as in ["low", ["medium", "high"]]; {_OR_DEFAULT}.'
        ) from None


def _effects(
    fitted: Preprocessing, terms: list[_Term], references: Mapping[str, str], found: newton.Fit
) -> list[Effect]:
    label, effects = fitted.label, []
    means, deviations = np.array([term[2:] for term in terms]).reshape(-1, 2).T
    # These rows of factors undo the standardisation of the inputs and of a numeric label.
    in_units = label.deviation * np.diag(1 / deviations)
    if not fitted.survival:
        in_units[0, 1:] = -label.deviation * means[1:] / deviations[1:]
    for number, outcome in enumerate(label.classes[1:] or [""]):
        for term, row in zip(terms, in_units, strict=True):
            factors = np.zeros(len(found.weights))
            factors[number * len(terms) : (number + 1) * len(terms)] = row
            value, error, margin = found.estimate(factors)
            value += 0 if term.column else label.mean
            p_value = 2 * special.stdtr(found.degrees, -abs(value) / error if error else -math.inf)
            numbers = rounded(np.array([value, value - margin, value + margin, error, p_value]))
            reference = references.get(term.column, "the mean") if term.level else ""
            effects.append(Effect(term.column, term.level, reference, outcome, *numbers.tolist()))
    return effects
