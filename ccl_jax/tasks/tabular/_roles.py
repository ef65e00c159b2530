"""Decides what each column is. Every site describes its columns, and all draw the same conclusions."""

import collections
import re
from collections.abc import Mapping
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from ccl_jax.data.sets import column_names
from ccl_jax.tasks.tabular import cells
from ccl_jax.tasks.tabular.cells import Cells

FEWEST_ROWS = 5
"""A site names only the categories and classes that have this many of its rows."""

NUMBERS, CATEGORIES = "numbers", "categories"
IDENTIFIER, FREE_TEXT, DATES, EMPTY = "an identifier", "free text", "dates", "empty"
SITES, GROUPS = "the sites", "the groups"

# Up to this many different numbers can be codes, such as classes or the stages 1, 2 and 2a.
_MOST_CODES = 10
_MOST_CATEGORIES = 1000

_DATE = r"^(\d{4}[-/.]\d\d?[-/.]\d\d?|\d\d?[-/. ](\d\d?|[A-Za-z]{3,9})[-/. ](\d\d|\d{4}))([ T].*)?$"
_LIKE_NUMBER = r"^[<>≤≥=~$€£ ]*[-+−]?[\d.,' ]*\d([eE][-+]?\d+)? ?[%$€£]?$"
_ROW_NUMBER = r"\(unnamed\)|unnamed: 0|rownames?|row|__index_level_0__"
_ID = r"(?i:(.*[\W_])?(id|uuid|identifier))|.*[a-z](Id|ID)"

Description = dict[str, Any]
"""What a site sends about a column: its "name", its "kind", and any "categories"."""


def is_row_number(name: str) -> bool:
    """Whether a header is one that programs give to the row numbers."""
    return bool(re.fullmatch(_ROW_NUMBER, name.lower()))


def names_identifier(name: str) -> bool:
    """Whether a header is that of an identifier."""
    return bool(column_names.group_unit(name) or re.fullmatch(_ID, name))


def describe(name: str, column: Cells) -> Description:
    """Describes a column, given its cells in the training rows of one site."""
    kind = _kind(name, column.drop_null())
    names = frequent(column) if kind == CATEGORIES else []
    return {"name": name, "kind": kind, "categories": sorted(map(cells.key, names))}


def describe_label(column: Cells, fewest: int) -> Description:
    """Describes the labels of one site. Its "categories" are empty if they look like measurements."""
    values = np.unique(cells.numbers(column), return_counts=True)
    is_number = ~np.isnan(values[0])
    different, count = values[0][is_number], values[1][is_number].sum()
    most = _MOST_CODES if (different % 1 == 0).all() else 2
    if count > len(column) / 2 and len(different) > most:
        return {"kind": NUMBERS, "categories": []}
    return {"kind": CATEGORIES, "categories": frequent(column, fewest)}


def frequent(column: Cells, fewest: int = FEWEST_ROWS) -> list[str]:
    """Returns the most common spelling of each value that has enough rows."""
    texts, codes = cells.distinct(column.drop_null())
    counts, totals = np.bincount(codes), collections.Counter[str]()
    spellings: dict[str, str] = {}
    for index in np.argsort(-counts, kind="stable").tolist():
        key = cells.key(texts[index])
        totals[key] += counts[index]
        spellings.setdefault(key, texts[index])
    return [
        spellings[key] for key, count in totals.most_common(_MOST_CATEGORIES) if count >= fewest
    ]


def _kind(name: str, filled: Cells) -> str:
    if is_row_number(name) or column_names.group_unit(name):
        return IDENTIFIER
    if not len(filled):
        return EMPTY
    counted = pc.value_counts(filled)
    texts, counts = pa.chunked_array([counted.field("values")]), counted.field("counts").to_numpy()
    values = cells.numbers(texts)
    if re.fullmatch(_ID, name) and len(texts) > max(_MOST_CODES, len(filled) / 20):
        return IDENTIFIER
    if not np.isnan(values).any():
        return IDENTIFIER if len(texts) == len(filled) and _are_serial(texts, values) else NUMBERS
    if counts[cells.matches(texts, _DATE)].sum() > len(filled) / 2:
        return DATES
    are_most_numbers = counts[cells.matches(texts, _LIKE_NUMBER)].sum() > len(filled) / 2
    if are_most_numbers and cells.matches(texts, r"^\pL").sum() <= _MOST_CODES:
        has_frequent_text = counts[np.isnan(values)].max() >= FEWEST_ROWS
        return CATEGORIES if has_frequent_text and len(texts) <= 2 * _MOST_CODES else NUMBERS
    # In a small table, real categories can also differ in most rows.
    return FREE_TEXT if len(texts) > max(2 * _MOST_CODES, len(filled) / 2) else CATEGORIES


def _are_serial(filled: Cells, values: np.ndarray) -> bool:
    """Whether distinct numbers count the rows, or are written like record numbers."""
    if len(values) < 2 * _MOST_CODES or (values % 1).any():
        return False
    is_padded = cells.matches(filled, r"^0\d").any()
    is_long = values.min() >= 1e6 and np.ptp(np.log10(values).astype(int)) == 0
    return bool(is_padded or is_long or np.ptp(values) < 2 * len(values))


def agree(by_site: Mapping[str, Mapping[str, Description]]) -> list[Description]:
    """Unites the descriptions of all sites, which have them by the `cells.key` of the header.

    Raises:
      ValueError: If a site lacks an input, or has text where another has numbers.
    """
    united = []
    for key in sorted({key for columns in by_site.values() for key in columns}):
        found = {site: columns[key] for site, columns in by_site.items() if key in columns}
        name = next(iter(found.values()))["name"]
        site_of = {column["kind"]: site for site, column in reversed(found.items())}
        texts = [kind for kind in (DATES, CATEGORIES, FREE_TEXT) if kind in site_of]
        kind = next(x for x in (IDENTIFIER, NUMBERS, *texts, EMPTY) if x in site_of)
        if kind == NUMBERS and texts:
            raise ValueError(
                f"The column {name} has numbers at {site_of[NUMBERS]}, but text at "
                f"{site_of[texts[0]]}. Write its values in the same way at all sites."
            )
        if kind in (NUMBERS, CATEGORIES) and (lacking := sorted(by_site.keys() - found.keys())):
            raise ValueError(missing_column(name, site_of[kind], lacking[0]))
        categories = sorted({x for column in found.values() for x in column["categories"]})
        united.append({"name": name, "kind": kind, "categories": categories})
    return united


def agree_on_classes(label: str, by_site: Mapping[str, Description]) -> dict[str, str]:
    """Returns the spelling of each class that a site names, by its `cells.key`.

    Raises:
      ValueError: If the sites write the classes in two ways, such as 0 and 1, and no and yes.
    """
    named = {site: x["categories"] for site, x in by_site.items()}
    keys = {site: set(map(cells.key, names)) for site, names in named.items() if len(names) > 1}
    first = next(iter(keys), "")
    linked = set(keys.get(first, ()))
    while any(overlapping := [x - linked for x in keys.values() if x & linked]):
        linked.update(*overlapping)
    if other := next((site for site in keys if not keys[site] & linked), None):
        raise ValueError(
            f"The column {label} has the classes {', '.join(sorted(named[first]))} at {first}, but "
            f"{', '.join(sorted(named[other]))} at {other}. Write them in the same way at all sites. "
            "If they are different classes, list them all in --class_names."
        )
    return {cells.key(name): name for names in reversed(named.values()) for name in names}


def missing_column(name: str, has: object, lacks: object) -> str:
    """Returns the message for an input that only some sites or files have."""
    return (
        f"The column {name} is in the table of {has}, but not in that of {lacks}. Give it the same "
        "name everywhere, add it with empty cells, or remove it."
    )
