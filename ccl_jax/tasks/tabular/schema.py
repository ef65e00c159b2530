"""The schema, which declares the columns of a table. docs/tables.md describes its TOML file."""

import dataclasses
import functools
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Self

from ccl_jax._core import limits

EXAMPLE = """A schema is a TOML file with a line for the label and for each input, for example:

  disease = ["no", "yes"]
  age = { min = 18, max = 100 }
  "blood group" = ["A", "B", "AB", "O"]"""

MISSING = ("", "na", "n/a", "n.a.", "#n/a", "<na>", "nan", "null", "?", ".", "-")
"""The usual words for a missing value, in lowercase."""

LARGEST = 1e18
"""The square of a larger number would overflow float32."""

FEWEST_PATIENTS = 5
"""Drafts and reports show no value or count of fewer patients."""

_SETTINGS = {
    **dict.fromkeys(("label", "time", "patient", "site", "encoding"), str),
    **dict.fromkeys(("drafted", "reviewed"), bool),
    **dict.fromkeys(("missing", "times"), list),
    "event": str | int,
}
# The classes of which the second one is the event without a declaration.
_NO_AND_YES = (("0", "1"), ("no", "yes"), ("false", "true"))
_MOST_TIMES = 10
_OF_NUMBERS = {"min": int | float, "max": int | float, "missing": list, "differs_by_site": bool}
_OF_CATEGORIES = {"categories": list, "missing": list, "others": int | float}


@functools.lru_cache(maxsize=1 << 17)  # Each header is looked up many times.
def key(text: str) -> str:
    """Returns the form in which spellings agree, such as "Male " and "male", or 1 and 1.0."""
    return re.sub(
        r"^(-?\d+)(?:\.|,(?!\d{3}$))(\d*[1-9])?0*$",
        lambda x: f"{x[1]}.{x[2]}" if x[2] else x[1],
        " ".join(text.casefold().split()),
    )


@dataclasses.dataclass(frozen=True)
class Column:
    """A column of categories or of numbers.

    Attributes:
      name: Its header.
      categories: The spellings of each category, of which the first is its name.
      bounds: The usual range of its numbers.
      missing: Its own words and numbers for a missing value.
      others: The share of the values that may be in no category.
      differs_by_site: Whether its numbers may have another scale at each site.
    """

    name: str
    categories: tuple[tuple[str, ...], ...] = ()
    bounds: tuple[float, float] = (-LARGEST, LARGEST)
    missing: tuple[str, ...] = ()
    others: float = 0.0
    differs_by_site: bool = False

    @property
    def names(self) -> tuple[str, ...]:
        """The name of each category."""
        return tuple(spellings[0] for spellings in self.categories)


@dataclasses.dataclass(frozen=True)
class Schema:
    """The columns that a run reads.

    Attributes:
      label: The column to predict.
      inputs: The columns from which it is predicted, in the order of their names.
      patient: The header of the patients, in the form of `--group_column`.
      site: The header of the sites.
      encoding: That of text files which are not Unicode.
      missing: Further words for a missing value in any column.
      drafted: Whether it was computed from rows.
      reviewed: Whether a person has written or checked it.
      time: The time to the event or to the end of observation, if the label is an event. Its classes
        then mean "censored" and "event", in this order.
      times: The times at which the model gives risks by default.
    """

    label: Column
    inputs: tuple[Column, ...]
    patient: str | None = None
    site: str | None = None
    encoding: str | None = None
    missing: tuple[str, ...] = ()
    drafted: bool = False
    reviewed: bool = True
    time: Column | None = None
    times: tuple[float, ...] = ()

    @property
    def outcome(self) -> tuple[Column, ...]:
        """The label and any time. A row needs a value of each for training and for scores."""
        return (self.label,) if self.time is None else (self.label, self.time)

    @functools.cached_property
    def columns(self) -> dict[str, Column]:
        """The outcome and the inputs, by the `key` of their headers."""
        return {key(column.name): column for column in (*self.outcome, *self.inputs)}

    def words_for_missing(self, column: Column) -> frozenset[str]:
        """Returns the keys of a column's missing values. A category is never among them."""
        words = {*MISSING, *map(key, self.missing + column.missing)}
        return frozenset(words - {key(x) for spellings in column.categories for x in spellings})

    @classmethod
    def from_json(cls, stored: Mapping[str, Any]) -> Self:
        """The inverse of `dataclasses.asdict`."""
        label, *inputs = (Column(**with_tuples(x)) for x in (stored["label"], *stored["inputs"]))
        time = Column(**with_tuples(stored["time"])) if stored.get("time") else None
        return cls(**with_tuples(stored) | {"label": label, "inputs": tuple(inputs), "time": time})


def with_tuples(stored: Any) -> Any:
    """Replaces the lists in a JSON value by tuples."""
    if isinstance(stored, Mapping):
        return {name: with_tuples(x) for name, x in stored.items()}
    return tuple(map(with_tuples, stored)) if isinstance(stored, list | tuple) else stored


def read(path: Path, label: str | None, time: str | None = None) -> Schema:
    """Reads a file. `label` and `time` are the values of `--label_column` and `--time_column`."""
    try:
        entries = limits.parse_toml(limits.read_settings(path.expanduser()))
    except (OSError, ValueError) as error:
        raise ValueError(f"The schema {path} cannot be read ({error}). {EXAMPLE}") from None
    return of(entries, label, str(path), time)


def of(
    entries: Mapping[str, Any], label: str | None, source: str, time: str | None = None
) -> Schema:
    """Checks the parsed TOML of a schema. The order of the columns does not affect the result."""
    entries, settings = dict(entries), {}
    match entries.get("schema"):
        case {"min": _} | {"categories": _}:  # A column has this name.
            pass
        case dict():
            settings = _checked(f"The entry schema in {source}", entries.pop("schema"), _SETTINGS)
    declared = settings.pop("label", label)
    if declared is None:
        raise ValueError(f'{source} names no label. Add a line such as schema.label = "disease".')
    if label is not None and key(label) != key(declared):
        raise ValueError(f"{source} has the label {declared}, not {label}. Remove --label_column.")
    columns = {
        key(name): _column(f"The column {name} in {source}", name, entry)
        for name, entry in sorted(entries.items())
    }
    if key(declared) not in columns or len(columns) < max(2, len(entries)):
        raise ValueError(
            f"{source} must list the label {declared} and at least one input, each once. {EXAMPLE}"
        )
    if len(columns[key(declared)].categories) == 1:
        raise ValueError(f"The label {declared} in {source} has only one class. List all classes.")
    for role in ("patient", "site"):
        if key(settings.get(role, "").removeprefix("site/")) in columns:
            raise ValueError(f"{source} also lists the {role} column {settings[role]}. Remove it.")
    try:
        "".encode(settings.get("encoding", "utf-8"))
    except LookupError:
        raise ValueError(
            f'{source} has the unknown encoding {settings["encoding"]}. Write one such as "cp1252".'
        ) from None
    settings["missing"] = _texts(f"schema.missing in {source}", settings.get("missing", []))
    settings.setdefault("reviewed", not settings.get("drafted"))
    outcome = columns.pop(key(declared))
    if time is not None and key(time) != key(settings.setdefault("time", time)):
        raise ValueError(
            f"{source} has the time {settings['time']}, not {time}. Remove --time_column."
        )
    if "time" in settings:
        outcome = _with_event_last(source, outcome, settings.pop("event", None))
        settings["time"] = _take_time(source, settings["time"], columns)
        settings["times"] = _times(source, settings.get("times", []))
    elif settings.keys() & {"event", "times"}:
        raise ValueError(f'{source} names no time. Add a line such as schema.time = "days".')
    return Schema(outcome, tuple(columns.values()), **settings)


def evident_event(label: str, classes: Sequence[str]) -> str | None:
    """Returns the class that means an event, unless only the user can know it."""
    is_evident = tuple(sorted(map(key, classes))) in _NO_AND_YES and "cens" not in key(label)
    return max(classes, key=key) if is_evident else None


def _with_event_last(source: str, label: Column, event: str | int | None) -> Column:
    if len(label.categories) != 2:
        raise ValueError(
            f"With a time, the label {label.name} in {source} needs two classes, for censored rows and "
            'for events. List them, and combine any others as in [["alive", "moved"], "dead"].'
        )
    event = evident_event(label.name, label.names) if event is None else str(event)
    matches = [x for x in label.categories if event is not None and key(event) in map(key, x)]
    if len(matches) != 1:
        raise ValueError(
            f"{source} does not declare which of the classes {' and '.join(label.names)} is the event. "
            f'Write a line such as schema.event = "{label.names[1]}".'
        )
    categories = sorted(label.categories, key=lambda x: x in matches)
    return dataclasses.replace(label, categories=tuple(categories))


def _take_time(source: str, name: str, columns: dict[str, Column]) -> Column:
    """Removes the time from the inputs."""
    time = columns.pop(key(name), None)
    if time is None or time.categories or time.bounds[1] <= 0 or not columns:
        raise ValueError(
            f"{source} must list the label, the time {name} with bounds such as "
            "{ min = 0, max = 3650 }, and at least one input, as different columns."
        )
    return time


def _times(source: str, times: list[Any]) -> tuple[float, ...]:
    if len(times) > _MOST_TIMES or not all(type(x) in (int, float) for x in times):
        raise ValueError(f"schema.times in {source} is {times}. List up to {_MOST_TIMES} numbers.")
    return tuple(map(float, times))


def _column(subject: str, name: str, entry: Any) -> Column:
    if isinstance(entry, list):
        entry = {"categories": entry}
    if not isinstance(entry, dict):
        raise ValueError(f"{subject} has neither bounds nor categories. {EXAMPLE}")
    fields = _checked(subject, entry, _OF_CATEGORIES if "categories" in entry else _OF_NUMBERS)
    fields["missing"] = _texts(subject, fields.get("missing", []))
    if "categories" not in fields:
        bounds = fields.pop("min", None), fields.pop("max", None)
        return Column(name, bounds=_bounds(subject, *bounds), **fields)
    given = fields.pop("categories")
    categories = tuple(_texts(subject, x if isinstance(x, list) else [x]) for x in given)
    spellings = [text for category in categories for text in set(category) or [""]]
    if not spellings or "" in spellings or len(set(spellings)) < len(spellings):
        raise ValueError(f"{subject} has the categories {given}. List different texts or numbers.")
    if len(categories) > limits.TABLE_CATEGORIES:
        raise ValueError(
            f"{subject} has {len(categories):,} categories, but the limit is "
            f"{limits.TABLE_CATEGORIES:,}. Combine some."
        )
    if not 0 <= fields.get("others", 0) <= 1:
        raise ValueError(f"{subject} has others = {fields['others']}. Give a share from 0 to 1.")
    return Column(name, categories, **fields)


def _checked(subject: str, entry: dict[str, Any], types: Mapping[str, Any]) -> dict[str, Any]:
    for name, value in entry.items():
        if name not in types:
            raise ValueError(
                f"{subject} has the entry {name}, but may have only {', '.join(types)}. Remove any "
                "line such as [columns], and put column names that contain a dot in quotes."
            )
        if not isinstance(value, types[name]):
            raise ValueError(
                f"{subject} has {name} = {value!r}. Write names in quotes, lists in brackets, and "
                "true, false and numbers without quotes."
            )
    return dict(entry)


def _texts(subject: str, values: list[Any]) -> tuple[str, ...]:
    if not all(isinstance(x, str | int | float) for x in values):
        raise ValueError(f"{subject} has the list {values}. List only texts and numbers.")
    return tuple(str(x).strip() for x in values)


def _bounds(subject: str, low: float | None, high: float | None) -> tuple[float, float]:
    if low is None or high is None:
        raise ValueError(f"{subject} lacks a bound. Give both, as in {{ min = 18, max = 100 }}.")
    if not max(abs(low), abs(high)) < min(LARGEST, 1e5 * (high - low)):  # The model uses float32.
        raise ValueError(
            f"{subject} has the bounds {low} and {high}. Choose finite bounds, with max clearly "
            "above min."
        )
    return float(low), float(high)
