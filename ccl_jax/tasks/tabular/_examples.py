"""Turns the tables in a folder into the examples of the task."""

import dataclasses
import functools
import hashlib
import json
import tomllib
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import jax
import numpy as np
import pyarrow as pa

from ccl_jax._core import launcher
from ccl_jax.tasks._definition import PreparedData
from ccl_jax.tasks._reading import Site
from ccl_jax.tasks.tabular import (
    _copies,
    _fitting,
    _linear,
    _selection,
    _sites,
    cells,
    checks,
    draft,
    encoding,
    files,
)
from ccl_jax.tasks.tabular import schema as schemas
from ccl_jax.tasks.tabular.files import Rows
from ccl_jax.tasks.tabular.preprocessing import Preprocessing
from ccl_jax.tasks.tabular.schema import Schema, key

_PRINTED_LINES = 60
_IF_RIGHT = "If they are right, declare them in a --schema; docs/tables.md shows how."


def read(
    path: Path,
    place: Site,
    total: Callable[[Any], Any],
    flags: draft.Choices,
    schema: Schema | None,
    is_private: bool,
    is_linear: bool,
) -> PreparedData:
    """Reads and checks the tables, holds out test rows, fits the preprocessing and encodes all rows."""
    fitted = None if place.preprocessing is None else Preprocessing.from_json(place.preprocessing)
    schema = fitted.schema if fitted else schema
    label = schema.label.name if schema else flags.label_column
    code_page = schema.encoding if schema else None
    parts = [files.read(file, [label], code_page) for file in files.find(path)]
    drafted = None
    if schema is None:
        drafted, schema = _draft(path, parts, flags)
    if is_private and fitted is None:
        fitted = Preprocessing.public(schema, is_linear)
    is_public = fitted is not None and fitted.is_public

    site_column = None if place.name else flags.site_column or schema.site
    headers = {key(name): name for part in reversed(parts) for name in part.columns}
    unlisted = [name for found, name in headers.items() if found not in schema.columns]
    patients = _sites.Patients.of(flags.group_column, schema.patient, unlisted)
    rows, notes = _declared_rows(parts, schema, patients.header, site_column, is_public)
    del parts
    names, of_row = _sites.find_sites(path, rows, site_column, place)
    targets = encoding.targets(rows, *schema.outcome)
    notes += checks.check(rows, schema.columns.values(), of_row, _IF_RIGHT, is_public)

    groups, contents = patients.groups(rows, of_row), _copies.find(rows, label, site_column)
    clients, group = np.array(names)[of_row], None
    if fitted is not None and is_public:
        inputs = encoding.inputs(rows, fitted)
        group, groups = patients.names(rows, clients, (inputs, targets))
    is_training = _sites.hold_out(of_row, groups, contents, place, by_hash=is_public)
    numbers = functools.partial(encoding.numbers, rows)
    sites = _fitting.Sites(numbers, names, of_row, groups, is_training, place, total)
    is_new = fitted is None
    if fitted is None:
        _agree_on(schema, sites)
        fitted = _fitting.fit(sites, schema, targets, is_linear)
    if not is_public:
        inputs = encoding.inputs(rows, fitted)
    if is_new and is_linear:
        fitted, of_fit = _linear.fit(sites, fitted, (inputs, targets))
        notes += of_fit
    elif is_new:
        fitted = _selection.choose(sites, fitted, (inputs, targets), contents)

    notes.insert(0, _summary(fitted, drafted, unlisted, is_training))
    files_of_rows = [source.path.relative_to(path.parent).as_posix() for source in rows.sources]
    test_rows = [(files_of_rows[k], row) for k, row in rows.origins[~is_training].tolist()]
    del rows, sites, numbers
    pa.default_memory_pool().release_unused()
    train, test = (
        jax.tree.map(lambda x, y=y: x[y], (inputs, targets)) for y in (is_training, ~is_training)
    )
    data = PreparedData(train, test)
    if groups is not None:
        data = data._replace(train_groups=groups[is_training], test_groups=groups[~is_training])
    if len(names) > 1 or place.name is not None:
        data = data._replace(train_clients=clients[is_training], test_clients=clients[~is_training])
    data.preprocessing, data.notes = place.preprocessing or fitted.to_json(), tuple(notes)
    data.regression, data.draft = fitted.is_regression, drafted
    data.time_column = schema.time.name if schema.time else None
    data.is_public, data.group, data.test_rows = is_public, group, test_rows
    data.contents = contents[is_training], contents[~is_training]
    return data


def _draft(path: Path, parts: Sequence[Rows], flags: draft.Choices) -> tuple[str, Schema]:
    text, doubts = draft.write(path, parts, flags, is_shared=False)
    if doubts:
        command = " ".join(launcher.words("schema"))
        raise ValueError(
            f"{doubts[0]} To declare everything yourself, correct the draft of {command}, and pass "
            "it as --schema."
        )
    return text, schemas.of(tomllib.loads(text), None, "the draft")


def _declared_rows(
    parts: Sequence[Rows], schema: Schema, patient: str | None, site: str | None, by_cell: bool
) -> tuple[Rows, list[str]]:
    """Returns the declared columns of the rows that have a label, and notes on the other rows."""
    labelled, notes = [], []
    for part in parts:
        for column in schema.columns.values():
            part.column(column.name)
        rows = encoding.declared(part, schema, [patient], by_cell)
        if site is not None:  # A site may be called NA.
            names = cells.as_text(part.column(site), frozenset([""]))
            rows = dataclasses.replace(rows, columns={**rows.columns, str(part.find(site)): names})
        for column in schema.outcome:
            rows, of_file = filled_rows(rows, column.name)
            notes += of_file
        labelled.append(rows)
    return files.join(labelled), notes


def filled_rows(rows: Rows, name: str) -> tuple[Rows, list[str]]:
    """Returns the rows of one file that have a value in a column, and a note on any others."""
    is_filled = cells.is_filled(rows.column(name))
    if not is_filled.any():
        raise ValueError(
            f"The column {name} of {rows.sources[0].path} is empty. Fill it, or remove the file."
        )
    if is_filled.all():
        return rows, []
    return rows.select(is_filled), [
        f"Rows without a value of {name} are not used: {(~is_filled).sum():,} of {len(rows):,}, "
        f"starting with {rows.locate(int(is_filled.argmin()))}."
    ]


def _agree_on(schema: Schema, sites: _fitting.Sites) -> None:
    """Otherwise, the sites would sum the statistics of different columns."""
    content = json.dumps(dataclasses.asdict(schema), sort_keys=True).encode()
    own = np.frombuffer(hashlib.sha256(content).digest(), np.uint16).astype(np.int64)
    if (sites.total(own) != sites.place.sites * own).any():
        raise ValueError("The sites have different schemas. Pass the same --schema at every site.")


def _summary(
    fitted: Preprocessing, drafted: str | None, unlisted: list[str], is_training: np.ndarray
) -> str:
    """The counts are those of this site's rows."""
    label = fitted.label
    kind = f"has the classes {checks.listed(label.classes)}" if label.classes else "is a number"
    if time := fitted.schema.time:
        censored, event = fitted.schema.label.names
        kind = f"is an event at the time {time.name} if it is {event}, and censored if it is {censored}"
    sentences = [
        f"{is_training.sum():,} rows are for training and {(~is_training).sum():,} for the test, "
        f"the same in every run {'with' if fitted.is_public else 'without'} privacy. The label "
        f"{label.name} {kind}."
    ]
    if unlisted and drafted is None:
        sentences.append(f"These columns are not inputs in the schema: {checks.listed(unlisted)}.")
    used = set(fitted.input_names)
    if omitted := [x.name for x in fitted.schema.inputs if x.name not in used]:
        sentences.append(f"These are constant or nearly empty: {checks.listed(omitted)}.")
    if fitted.steps:
        network = "additive, with" if fitted.has_network else "additive, without"
        sentences.append(f"The model for these rows is {network} a network.")
    if drafted is None:
        return " ".join(sentences)
    lines = [f"  {line}" for line in drafted.splitlines()[4:] if line]
    more = [f"  ... and {len(lines) - _PRINTED_LINES:,} more lines"] * (len(lines) > _PRINTED_LINES)
    sentences.append("Without --schema, the run drafts one, and stores it as schema.toml:")
    return "\n".join([" ".join(sentences), *lines[:_PRINTED_LINES], *more])
