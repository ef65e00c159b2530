"""The fitted preprocessing of a table, which a run stores in task.json. It holds no value of one row."""

import dataclasses
from collections.abc import Mapping
from typing import Any, NamedTuple, Self

import numpy as np

from ccl_jax.tasks.tabular.schema import Column, Schema, key, with_tuples
from ccl_jax.tasks.tabular.survival import Survival

MISSING, OTHER = "(missing)", "(other)"
"""The names of empty cells and of undeclared categories in effects and reports."""

_PUBLIC_BINS = 8


@dataclasses.dataclass(frozen=True)
class Numeric:
    """A column of numbers.

    Attributes:
      name: Its header.
      mean: The mean of the training rows, which also replaces missing values.
      deviation: Their standard deviation.
      edges: The increasing edges of its bins, which are approximate quantiles. It may be empty.
      marks_missing: Whether the model has an input that marks a missing value.
    """

    name: str
    mean: float
    deviation: float
    edges: tuple[float, ...]
    marks_missing: bool


@dataclasses.dataclass(frozen=True)
class Categorical:
    """A column of categories.

    Attributes:
      name: Its header.
      categories: The name of each category; "" stands for a missing value.
    """

    name: str
    categories: tuple[str, ...]


@dataclasses.dataclass(frozen=True)
class Label:
    """The column that the model predicts.

    Attributes:
      name: Its header.
      classes: The names of the classes, in the order of the logits. It is empty for regression, and for
        a time to an event.
      mean: For regression, the mean of the training rows.
      deviation: For regression, their standard deviation.
    """

    name: str
    classes: tuple[str, ...] = ()
    mean: float = 0.0
    deviation: float = 1.0

    @property
    def column(self) -> Column:
        """The label as a schema without other spellings would declare it."""
        return Column(self.name, tuple((name,) for name in self.classes))


class Penalties(NamedTuple):
    """The factors of the model's usual penalties.

    Attributes:
      linear: On the weights of the numbers and the categories.
      bins: On the weights of the bins, which bend the effect of a number.
      network: On the network; None if the model has none.
      dropout: The share of the network's first units that each step drops.
    """

    linear: float = 1.0
    bins: float = 1.0
    network: float | None = 1.0
    dropout: float = 0.4


@dataclasses.dataclass(frozen=True)
class Effect:
    """A coefficient of a linear model. A private run has None after `coefficient`.

    Attributes:
      column: The header of the input; "" for the intercept.
      level: Its category; "" for the effect of one unit of a number.
      reference: The category with which `level` is compared.
      outcome: The class whose odds change, relative to the first class; "" without classes.
      coefficient: The change of the prediction, of the log-odds, or of the logarithm of the hazard.
      low: The lower limit of its 95% interval, whose upper limit is `high`.
      error: Its standard error.
      p_value: That of a two-sided Wald test.
    """

    column: str
    level: str
    reference: str
    outcome: str
    coefficient: float
    low: float | None = None
    high: float | None = None
    error: float | None = None
    p_value: float | None = None


@dataclasses.dataclass(frozen=True)
class Preprocessing:
    """Everything that turns the rows of a table into the inputs of a model.

    Attributes:
      label: The label.
      numeric: The columns of the inputs "numbers" and "missing", in their order.
      categorical: The columns of the input "categories", in their order.
      rows: The number of training rows of all sites.
      schema: The declared columns. The model omits numbers that are constant or nearly always missing.
      identifier: The column that `predict` copies to its output, if there is one.
      is_public: Whether everything comes from the schema, as privacy requires. Each mean is then the
        middle of the bounds, each deviation is half their distance, and the bins divide them evenly.
      penalties: The regularisation of the model.
      steps: The length of training that was best on validation rows.
      gain: The factor of the additive part's outputs, which determines how fast it learns.
      has_trend: Whether the additive part continues linearly far from the mean.
      survival: The time axis, if the label is a time to an event.
      is_linear: Whether the model has only a slope for each number, and no penalty.
      weights: Unless such a model is private, its fitted weights for `model.design`, by outcome.
      effects: The same in the columns' own units, with intervals.
    """

    label: Label
    numeric: tuple[Numeric, ...]
    categorical: tuple[Categorical, ...]
    rows: int
    schema: Schema = dataclasses.field(hash=False)
    identifier: str | None = None
    is_public: bool = False
    penalties: Penalties = dataclasses.field(default_factory=Penalties)
    steps: int | None = None
    gain: float = 1.0
    has_trend: bool = False
    survival: Survival | None = None
    is_linear: bool = False
    weights: tuple[tuple[float, ...], ...] = ()
    effects: tuple[Effect, ...] = ()

    @classmethod
    def public(cls, schema: Schema, is_linear: bool = False) -> Self:
        """Returns the preprocessing that depends on no row."""

        def scale(column: Column) -> tuple[float, float]:
            low, high = column.bounds
            return (low + high) / 2, (high - low) / 2

        numeric = []
        for column in (x for x in schema.inputs if not x.categories):
            edges = (
                () if is_linear else tuple(np.linspace(*column.bounds, _PUBLIC_BINS + 1).tolist())
            )
            numeric.append(Numeric(column.name, *scale(column), edges, marks_missing=True))
        label = Label(schema.label.name, () if schema.time else schema.label.names)
        if not schema.label.categories:
            label = Label(label.name, (), *scale(schema.label))
        survival = Survival.public(schema) if schema.time else None
        columns = label, tuple(numeric), categorical_of(schema)
        return cls(*columns, 0, schema, is_public=True, survival=survival, is_linear=is_linear)

    @property
    def is_regression(self) -> bool:
        """Whether the label is a number."""
        return not (self.label.classes or self.survival)

    @property
    def has_network(self) -> bool:
        """Whether the model has a network besides its additive part."""
        return self.penalties.network is not None

    @property
    def input_names(self) -> list[str]:
        """The headers of the numeric and the categorical columns."""
        return [x.name for x in self.numeric] + [x.name for x in self.categorical]

    def spellings(self, column: Categorical) -> list[tuple[str, ...]]:
        """Returns the texts of each of a column's `categories`."""
        declared = {x[0]: x for x in self.schema.columns[key(column.name)].categories}
        return [declared.get(name, (name,)) for name in column.categories]

    @property
    def layout(self) -> tuple[object, ...]:
        """What each weight of the model stands for. It excludes the statistics."""
        numeric = [(x.name, len(x.edges), x.marks_missing) for x in self.numeric]
        categorical = [(x.name, *map(key, x.categories)) for x in self.categorical]
        outputs = self.label.classes, self.survival and self.survival.starts
        kind = self.is_public, self.is_linear, self.has_network, self.gain
        return outputs, numeric, categorical, kind

    def follows(self, schema: Schema) -> bool:
        """Whether a file still has the schema with which a run began."""
        if not self.is_public:
            return schema == self.schema
        # Earlier runs have stored only this result of their schema.
        now, before = (
            (x.layout, x.numeric, x.label, x.survival)
            for x in (self.public(schema, self.is_linear), self)
        )
        return now == before

    def to_json(self) -> dict[str, Any]:
        """Returns the value as dictionaries, sequences, strings and numbers."""
        return dataclasses.asdict(self)

    @classmethod
    def from_json(cls, stored: Mapping[str, Any]) -> Self:
        """The inverse of `to_json`. It also reads the value in earlier runs and their exports."""
        fields = with_tuples(stored)
        label = Label(**fields.pop("label"))
        numeric = tuple(Numeric(**column) for column in fields.pop("numeric"))
        categorical = tuple(Categorical(**column) for column in fields.pop("categorical"))
        if "schema" in fields:
            fields["schema"] = Schema.from_json(fields["schema"])
            fields["penalties"] = Penalties(*fields["penalties"])
            fields["survival"] = Survival(**x) if (x := fields.get("survival")) else None
            fields["effects"] = tuple(Effect(**x) for x in fields.get("effects", ()))
            return cls(label, numeric, categorical, **fields)
        # Up to format 11, no schema was stored, and a column could have any other categories.
        is_public = fields.get("has_schema", False)
        inputs = [
            Column(x.name, bounds=(x.edges[0], x.edges[-1])) if is_public else Column(x.name)
            for x in numeric
        ]
        for column in categorical:
            names = tuple((name,) for name in column.categories if name)
            inputs.append(Column(column.name, names, others=1))
        schema = Schema(label.column, tuple(inputs))
        return cls(
            label, numeric, categorical, fields["rows"], schema, fields["identifier"], is_public
        )


def categorical_of(schema: Schema) -> tuple[Categorical, ...]:
    """Returns the inputs that have categories."""
    return tuple(Categorical(x.name, ("", *x.names)) for x in schema.inputs if x.categories)
