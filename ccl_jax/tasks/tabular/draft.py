"""Drafts a schema from the rows. No other code guesses what a column of a table means.

A draft is meant to be shared, so it shows no value that fewer than five patients have.
"""

import collections
import json
import math
import re
import tomllib
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import numpy as np

from ccl_jax._core import limits
from ccl_jax.tasks._reading import Site
from ccl_jax.tasks.tabular import _identifiers, _sites, cells, checks, files
from ccl_jax.tasks.tabular._identifiers import COMPACT_DATE, MOST_CATEGORIES
from ccl_jax.tasks.tabular.files import Rows
from ccl_jax.tasks.tabular.schema import FEWEST_PATIENTS, MISSING, evident_event, key

# Up to this many different numbers can be codes, such as classes or the stages 1, 2 and 2a.
_MOST_CODES = 10
_DATE = r"^(\d{4}[-/.]\d\d?[-/.]\d\d?|\d\d?[-/. ](\d\d?|[A-Za-z]{3,9})[-/. ](\d\d|\d{4}))([ T].*)?$"
_LIKE_NUMBER = r"^[<>≤≥=~$€£ ]*[-+−]?[\d.,'\pZ]*\d([eE][-+]?\d+)?(\pZ?[%$€£]|\pZ[\pL/°]{1,6})?$"

_CODES_FOR_MISSING = {-9999, -999, -99, -9, 999, 9999, 99999}
_UNKNOWN_BOUNDS = "{ min = -1e9, max = 1e9 }"

_PREFACE = """\
# A draft from the rows. Check every line, and then set schema.reviewed = true.
# Delete any input that reveals the label, or that is unknown at the time of prediction.
schema.drafted = true
schema.reviewed = false"""


class Choices(NamedTuple):
    """What the user has declared with the flags of these names."""

    label_column: str
    site_column: str | None = None
    group_column: str | None = None
    classes: tuple[str, ...] = ()
    regression: bool | None = None
    time_column: str | None = None


class Draft(NamedTuple):
    """The TOML of a schema, and the guesses in it that could make a result wrong, with their fixes."""

    text: str
    doubts: list[str]


class _Entry(NamedTuple):
    """The value of a column in TOML, or None if it is left out, and the reason."""

    value: str | None
    reason: str


class _Table(NamedTuple):
    """The cells, in which only an empty one is null, and each row's site and patient."""

    rows: Rows
    site_names: Sequence[str]
    sites: np.ndarray
    patients: np.ndarray

    def count_patients(self, codes: np.ndarray, size: int) -> np.ndarray:
        """Returns the number of patients who have each code."""
        return np.bincount(np.unique(self.patients * size + codes) % size, minlength=size)


def _as_written(rows: Rows) -> Rows:
    """Converts the columns of one file to text with decimal points."""
    texts = rows.converted(lambda _, column: cells.as_text(column, frozenset([""])))
    columns = list(texts.columns.values())
    has_commas = rows.sources[0].has_semicolons and cells.uses_decimal_commas(columns)
    return texts.converted(lambda _, column: cells.with_points(column, has_commas))


def write(path: Path, parts: Sequence[Rows], given: Choices, is_shared: bool = True) -> Draft:
    """Drafts the schema.

    Args:
      path: The file or folder of the tables.
      parts: The result of `files.read` for each file.
      given: The flags.
      is_shared: Whether others will see the draft. If not, a table without sites gets all classes.
    """
    rows = files.join([_as_written(part) for part in parts])
    names, sites = _sites.find_sites(path, rows, given.site_column, Site())
    fewest = FEWEST_PATIENTS if is_shared or len(names) > 1 else 1
    label = rows.find(given.label_column) or given.label_column
    site = given.site_column and rows.find(given.site_column)
    time = given.time_column and (rows.find(given.time_column) or given.time_column)
    others = [name for name in rows.columns if name not in (label, site, time)]
    filled = {name: cells.as_text(rows.column(name)) for name in others}
    found = _identifiers.find(
        filled, cells.as_text(rows.column(label)), sites, asks=given.group_column is None
    )
    patient, doubts = given.group_column or found.patient, list(found.doubts)
    patients = _sites.Patients.of(None, patient or "none", ())
    groups = patients.groups(rows.converted(lambda name, _: filled.get(name)), sites)
    table = _Table(rows, names, sites, np.arange(len(rows)) if groups is None else groups)

    entries = {label: _label(table, label, given, fewest, doubts)}
    for name in others:
        if patients.header and name == rows.find(patients.header):
            continue
        reason = found.reasons.get(name)
        entries[name] = _Entry(None, reason) if reason else _input(table, name, filled[name])
    if not any(entry.value for name, entry in entries.items() if name != label):
        reasons = checks.listed([f"{x} ({y.reason})" for x, y in entries.items() if x != label])
        raise ValueError(
            f"{rows.sources[0].path} has no column from which {label} could be predicted. Add rows "
            f"or columns, or write a --schema. These are left out: {reasons or 'none'}."
        )

    lines = [_PREFACE, f"schema.label = {_quoted(label)}"]
    if time:
        lines += _of_event(label, entries[label], time, given, doubts)
        entries = {label: entries[label], time: _time(table, time), **entries}
    if patient:
        reason = "from --group_column" if given.group_column else found.reasons[patient]
        lines.append(f"schema.patient = {_quoted(patient)}  # {reason}")
    else:
        lines.append('# No column seems to identify patients. If one does: schema.patient = "NAME"')
    lines += [f"schema.site = {_quoted(site)}"] if site else []
    body = [_line(name, entry) for name, entry in entries.items()]
    guessed = next((source for source in rows.sources if source.code_page), None)
    if guessed and not all(line.isascii() for line in body if not line.startswith("#")):
        encoding = _quoted(guessed.code_page)
        lines.append(
            f"schema.encoding = {encoding}  # a guess; check the spelling of the lines below"
        )
        doubts.append(
            f"{guessed.path} is not UTF-8, and its encoding is unknown. Save it as UTF-8."
        )
    return Draft("\n".join([*lines, "", *body, ""]), doubts)


def _label(table: _Table, name: str, given: Choices, fewest: int, doubts: list[str]) -> _Entry:
    if given.classes:
        return _Entry(_array(given.classes), "the label, with the classes of --class_names")
    column = cells.as_text(table.rows.column(name), _words_for_missing(table, name))
    values = cells.numbers(column)
    different = np.unique(values[~np.isnan(values)])
    most = _MOST_CODES if (different == np.round(different)).all() else 2
    is_mostly_numbers = (~np.isnan(values)).sum() > cells.is_filled(column).sum() / 2
    if given.regression or (is_mostly_numbers and len(different) > most):
        if given.regression is False:
            raise ValueError(f"The column {name} has numbers. List its classes in --class_names.")
        bounds = _bounds(table, values) or _UNKNOWN_BOUNDS
        return _Entry(bounds, "the label, a number (regression)")

    texts, codes = united(column)
    if len(texts) > limits.TABLE_CATEGORIES:
        raise ValueError(
            f"The column {name} has {len(texts):,} classes, but the limit is "
            f"{limits.TABLE_CATEGORIES:,}. Check --label_column."
        )
    is_filled = np.array(texts) != ""
    is_listed = is_filled & (table.count_patients(codes, len(texts)) >= fewest)
    if is_listed.sum() < 2:
        raise ValueError(
            f"The column {name} has fewer than two classes of at least {fewest} patients. Check "
            "--label_column, or list the classes in --class_names."
        )
    doubts += _doubts_of_classes(table, name, np.where(is_listed[codes], codes, -1), texts)
    classes = sorted((x for x, kept in zip(texts, is_listed, strict=True) if kept), key=order)
    rare = (
        f"; add the classes of fewer than {fewest} patients" * (is_filled > is_listed).any().item()
    )
    return _Entry(_array(classes), f"the label, with classes{rare}")


def _of_event(label: str, entry: _Entry, time: str, given: Choices, doubts: list[str]) -> list[str]:
    """Returns the lines that make the label an event."""
    classes = tomllib.loads(f"label = {entry.value}")["label"]
    if not isinstance(classes, list) or len(classes) != 2 or time == label:
        raise ValueError(
            f"With --time_column, --label_column must tell whether each row has had the event, but "
            f"{label} is {entry.value:.80}. Pass a column with two classes, such as 0 and 1. To combine "
            'more classes, write a --schema with a line such as status = [["alive", "moved"], "dead"].'
        )
    event = classes[1] if given.classes else evident_event(label, classes)
    reason = "the other class means censored"
    if event is None:
        event, reason = classes[1], f"a guess; {reason}"
        doubts.append(
            f"It is unknown whether {classes[0]} or {classes[1]} is the event in the column {label}. "
            "Pass both as --class_names=CENSORED,EVENT."
        )
    return [
        f"schema.event = {_quoted(event)}  # {reason}",
        f"schema.time = {_quoted(time)}",
        "# To choose the times at which risks are reported: schema.times = [365, 1826]",
    ]


def _time(table: _Table, name: str) -> _Entry:
    bounds = _bounds(table, cells.numbers(cells.as_text(table.rows.column(name))))
    from_zero = re.sub(r"min = [^,]*", "min = 0", bounds or _UNKNOWN_BOUNDS)
    return _Entry(from_zero, "the time to the event, or to the end of observation")


def _doubts_of_classes(table: _Table, name: str, codes: np.ndarray, texts: list[str]) -> list[str]:
    doubts, advice = [], "list all classes in --class_names."
    written, of_row = cells.distinct(table.rows.column(name))
    counts = np.bincount(of_row[codes < 0], minlength=len(written))
    for text, count in zip(written, counts, strict=True):
        if text and key(text) in MISSING and count >= max(FEWEST_PATIENTS, len(codes) / 10):
            doubts.append(
                f"The column {name} has {text!r} in {count:,} rows, which could be a class or a "
                f"missing value. To settle that, {advice}"
            )
    rows = np.zeros((len(table.site_names), len(texts) + 1), int)
    np.add.at(rows, (table.sites, codes), 1)
    has = rows[:, :-1] >= FEWEST_PATIENTS
    for site in np.flatnonzero(has.sum(axis=1) > 1).tolist():
        elsewhere = np.delete(rows[:, :-1], site, axis=0).any(axis=0)
        if (has[site] & ~elsewhere).any() and (has.any(axis=0) & (rows[site, :-1] == 0)).any():
            own, usual = (checks.listed(sorted(np.array(texts)[x])) for x in (has[site], elsewhere))
            return [
                *doubts,
                f"The column {name} has the classes {own} at {table.site_names[site]}, but {usual} "
                f"elsewhere. Write them in the same way at all sites. If they differ, {advice}",
            ]
    return doubts


def _input(table: _Table, name: str, column: cells.Cells) -> _Entry:
    filled = column.drop_null()
    if not len(filled):
        return _Entry(None, "empty")
    values = cells.numbers(column)
    if np.isnan(values).sum() > column.null_count:
        if cells.matches(filled, _DATE).mean() > 0.5:
            return _Entry(None, "dates")
        if not _are_numbers_with_mistakes(filled):
            return _categories(table, name)
        return _Entry(_UNKNOWN_BOUNDS, "numbers, but some cells need to be corrected first")
    lowest, highest = np.nanmin(values), np.nanmax(values)
    if lowest > 1e7 and cells.matches(filled, COMPACT_DATE).all():
        return _Entry(None, "dates")
    if lowest == highest:  # With empty cells, it is a tick box.
        return _categories(table, name)
    if (bounds := _bounds(table, values)) is None:
        return _Entry(None, "constant, or too few patients have other values")
    for code in {lowest, highest} & _CODES_FOR_MISSING:
        if len(np.unique(table.patients[values == code])) >= max(FEWEST_PATIENTS, len(values) / 50):
            return _Entry(bounds, f"numbers; if {code:g} means unknown, add missing = [{code:g}]")
    return _Entry(bounds, "numbers")


def _are_numbers_with_mistakes(filled: cells.Cells) -> bool:
    """Such a column is listed, so that training names its bad cells. Stages such as 2a are not."""
    texts, codes = cells.distinct(filled)
    is_text = np.isnan(cells.numbers(filled))
    has_codes = (
        len(texts) <= 2 * _MOST_CODES and np.bincount(codes[is_text]).max() >= FEWEST_PATIENTS
    )
    words = len(np.unique(codes[cells.matches(filled, r"^\pL")]))
    return (
        cells.matches(filled, _LIKE_NUMBER).mean() > 0.5 and words <= _MOST_CODES and not has_codes
    )


def _categories(table: _Table, name: str) -> _Entry:
    column = cells.as_text(table.rows.column(name), _words_for_missing(table, name))
    texts, codes = united(column)
    is_filled = np.array(texts) != ""
    if is_filled.sum() > MOST_CATEGORIES:
        return _Entry(None, f"text with more than {MOST_CATEGORIES} values, which could be names")
    is_listed = is_filled & (table.count_patients(codes, len(texts)) >= FEWEST_PATIENTS)
    is_listed &= [not re.fullmatch(checks.ERROR, text) for text in texts]
    if len(texts) == 1 or not is_listed.any():
        reason = "constant" if len(texts) == 1 else f"no value has {FEWEST_PATIENTS} patients"
        return _Entry(None, reason)
    listed = _array(sorted(np.array(texts)[is_listed].tolist(), key=order))
    reason = "categories" + " in any case and spacing" * (len(texts) < len(column.unique()))
    sites = np.bincount(np.unique(table.sites * len(texts) + codes) % len(texts))
    if len(table.site_names) > 1 and (is_listed & (sites == 1)).any():
        reason += ", of which some occur at only one site"
    if (is_listed == is_filled).all():
        return _Entry(listed, reason)
    rare, filled = (np.bincount(table.sites, x[codes]) for x in (is_filled > is_listed, is_filled))
    share = math.ceil(10 * max(0.1, ((rare - 1) / np.maximum(filled, 1)).max())) / 10
    return _Entry(
        f"{{ categories = {listed}, others = {share} }}", f"{reason}; rare ones are omitted"
    )


def _words_for_missing(table: _Table, name: str) -> frozenset[str]:
    """Beside the grade +, a hyphen is a grade; beside the code EU, NA is a code."""
    column, words = table.rows.column(name), set(MISSING)
    if cells.matches(column, r"^\++$").any():
        words.remove("-")
    texts = set(cells.distinct(column)[0]) - {""}
    if len(texts) > 2 and all(re.fullmatch("[A-Z]{2}", text) for text in texts):
        words.remove("na")
    return frozenset(words)


def united(column: cells.Cells) -> tuple[list[str], np.ndarray]:
    """Like `cells.distinct`, but takes the commonest spelling for all that have its key."""
    texts, codes = cells.distinct(column)
    counts = collections.Counter(dict(zip(texts, np.bincount(codes).tolist(), strict=True)))
    commonest = {key(text): text for text, _ in reversed(counts.most_common())}
    if (
        len(commonest.keys() - {""}) == 1
    ):  # Only the case differs, as in the genotypes AA, Aa and aa.
        return texts, codes
    positions = {name: k for k, name in enumerate(commonest)}
    return list(commonest.values()), np.array([positions[key(text)] for text in texts])[codes]


def order(text: str) -> tuple[int, str, str]:
    """Sorts the class 2 before the class 10."""
    return int(key(text)) if key(text).isdecimal() else -1, key(text), text


def _bounds(table: _Table, values: np.ndarray) -> str | None:
    """Returns generous round bounds that cover every site; None if the values hardly vary."""
    values = np.where(np.abs(values) < math.inf, values, np.nan)
    low, high = _central(values, table.patients, share=0.02)
    if not low < high:
        low, high = _central(values, table.patients, share=0)
    if not low < high:
        return None
    if (low, high) == (0, 1):
        return "{ min = 0, max = 1 }"
    for site in np.unique(table.sites[(values < low) | (values > high)]):
        own = table.sites == site
        ends = _central(values[own], table.patients[own], share=0.25)
        low, high = np.nanmin([low, *ends]), np.nanmax([high, *ends])
    # Narrow bounds would show the values of the patients in the middle, above all if there are few.
    is_few = len(np.unique(table.patients[~np.isnan(values)])) < 6 * FEWEST_PATIENTS
    margin = max((high - low) / 4, max(abs(low), abs(high)) / (1 if is_few else 10))
    lowest = max(low - margin, low / 2) if low >= 0 else low - margin
    step = 10.0 ** math.floor(math.log10(2 * margin))
    # A lower bound above 0 can reveal a smaller unit.
    first = min(step, 10.0 ** math.floor(math.log10(lowest))) if lowest > high / 20 > 0 else step
    ends = math.floor(lowest / first) * first, math.ceil((high + margin) / step) * step
    return "{{ min = {:.12g}, max = {:.12g} }}".format(*ends)


def _central(values: np.ndarray, patients: np.ndarray, share: float) -> tuple[float, float]:
    """Returns the range without a share of the patients, and at least four, at each end."""
    order = np.argsort(values)[: np.count_nonzero(~np.isnan(values))]
    ends = []
    for rows in (order, order[::-1]):
        firsts = np.sort(np.unique(patients[rows], return_index=True)[1])
        rank = max(FEWEST_PATIENTS - 1, int(share * len(firsts)))
        ends.append(values[rows[firsts[rank]]] if 2 * rank < len(firsts) else math.nan)
    return ends[0], ends[1]


def _line(name: str, entry: _Entry) -> str:
    written = name if re.fullmatch(r"[A-Za-z0-9_-]+", name) else _quoted(name)
    if entry.value is None:
        return f"# {written} is left out: {entry.reason}"
    # Headers match in any case, and the entry schema is taken.
    return f"{'Schema' if name == 'schema' else written} = {entry.value}  # {entry.reason}"


def _array(texts: Sequence[str]) -> str:
    return f"[{', '.join(map(_quoted, texts))}]"


def _quoted(text: str) -> str:
    return json.dumps(text, ensure_ascii=False).replace("\x7f", r"\u007f")
