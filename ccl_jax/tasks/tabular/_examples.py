"""Turns the tables in a folder into the examples of the task."""

import collections
import hashlib
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import jax
import numpy as np
import pyarrow as pa

from ccl_jax._core import tables
from ccl_jax.data import declared_classes, splits
from ccl_jax.data.examples import Examples, records_of
from ccl_jax.data.sets import column_names
from ccl_jax.tasks._definition import PreparedData
from ccl_jax.tasks._reading import Site
from ccl_jax.tasks.tabular import _copies, _fitting, _roles, _schema, cells, encoding, files
from ccl_jax.tasks.tabular.files import Rows
from ccl_jax.tasks.tabular.preprocessing import Preprocessing
from ccl_jax.training.library import examples as example_readers

_OF_EACH_SITE = "site/"


def read(
    path: Path,
    place: Site,
    total: Callable[[Any], Any],
    label_column: str,
    site_column: str | None,
    group_column: str | None,
    class_names: str | None,
    regression: bool | None,
    schema: str | None,
) -> PreparedData:
    """Reads the tables, holds out test rows, fits the preprocessing and encodes all rows."""
    classes = () if class_names is None else declared_classes.parse(class_names)
    rows, notes = filled_rows(path, label_column, by_cell=schema is not None)
    names, of_row = find_sites(path, rows, site_column, place)
    header, groups = find_groups(rows, group_column, of_row)
    contents = _copies.find(rows, label_column, site_column)
    is_training = report = None
    if place.preprocessing is not None:
        preprocessing = Preprocessing.from_json(place.preprocessing)
    elif schema is not None:
        preprocessing = _schema.read(Path(schema), label_column, header)
        if regression not in (None, not preprocessing.label.classes):
            raise ValueError(f"--regression contradicts the label in {schema}. Remove the flag.")
    else:
        is_training = _hold_out(of_row, groups, contents, place)
        flags = {site_column: _roles.SITES, header: _roles.GROUPS}
        roles = {found: role for name, role in flags.items() if name and (found := rows.find(name))}
        sites = _fitting.Sites(rows, names, of_row, groups, is_training, place, total)
        label = rows.find(label_column) or label_column
        preprocessing = _fitting.fit(sites, label, roles, classes, regression)
        if place.is_check:
            report = _fitting.describe(sites, label, roles, bool(classes or regression))[names[0]]
    _check_files(rows, preprocessing)
    if schema is not None and place.preprocessing is None:
        _schema.check_values(Path(schema), rows, preprocessing)

    examples = encoding.inputs(rows, preprocessing), encoding.targets(rows, preprocessing.label)
    group = None
    if preprocessing.has_schema:
        group, groups = named_groups(rows, group_column, np.array(names)[of_row], examples)
        is_training = _hold_out(of_row, groups, contents, place, by_hash=True)
    elif is_training is None:
        is_training = _hold_out(of_row, groups, contents, place)
    notes.append(_summary(rows, preprocessing, examples[0], is_training))
    del rows
    pa.default_memory_pool().release_unused()
    train, test = (jax.tree.map(lambda x, y=y: x[y], examples) for y in (is_training, ~is_training))
    data = PreparedData(train, test, train_groups=None if groups is None else groups[is_training])
    if len(names) > 1 or place.name is not None:
        clients = np.array(names)[of_row]
        data = data._replace(train_clients=clients[is_training], test_clients=clients[~is_training])
    data.preprocessing, data.notes = preprocessing.to_json(), tuple(notes)
    data.regression, data.report = not preprocessing.label.classes, report
    data.has_schema, data.group = preprocessing.has_schema, group
    data.contents = contents[is_training], contents[~is_training]
    return data


def filled_rows(path: Path, *required: str, by_cell: bool) -> tuple[Rows, list[str]]:
    """Returns the rows that have a value in all `required` columns, and notes on the others."""
    parts, notes = [], []
    for file in files.find(path):
        rows = files.read(file, required, by_cell)
        for name in required:
            is_filled = cells.is_filled(rows.column(name))
            if not is_filled.any():
                raise ValueError(
                    f"The column {name} of {file} is empty. Fill it, or remove the file."
                )
            if not is_filled.all():
                notes.append(
                    f"Rows without a value of {name} are not used: {(~is_filled).sum():,} of "
                    f"{len(rows):,}, starting with {rows.locate(int(is_filled.argmin()))}."
                )
            rows = rows.select(is_filled)
        values = [text for name in required for text in cells.distinct(rows.column(name))[0]]
        notes += tables.describe_code_page(file, [*values, *rows.columns])
        parts.append(rows)
    return files.join(parts), notes


def find_sites(
    path: Path, rows: Rows, column: str | None, place: Site
) -> tuple[list[str], np.ndarray]:
    """Returns the sorted names of the sites, and the index of each row's."""
    if place.name is not None:
        return [place.name], np.zeros(len(rows), int)
    if column is None:
        entries = [x.path.relative_to(path).parts or [path.name] for x in rows.sources]
        names = [x[0] if len(x) > 1 else Path(x[0].removesuffix(".gz")).stem for x in entries]
        codes = rows.origins[:, 0]
        if {"train", "test"} <= set(map(str.lower, names)):
            raise ValueError(
                f"{path} has tables named train and test, but each table in a folder is a site. Pass "
                "the training table as --data_dir, and the test table to experiments.predict."
            )
    else:
        rows.refuse(column, ~cells.is_filled(rows.column(column)), ". Give every row a site.")
        texts, codes = cells.distinct(rows.column(column))
        spellings = {cells.key(text): text for text in reversed(texts)}
        names = [spellings[cells.key(text)] for text in texts]
    unique, indices = np.unique(names, return_inverse=True)
    return unique.tolist(), indices[codes]


def find_groups(
    rows: Rows, column: str | None, sites: np.ndarray
) -> tuple[str | None, np.ndarray | None]:
    """Returns the column whose rows stay on one side of the split, and a number for each group."""
    header, is_by_site = _group_column(rows, column)
    if header is None:
        return None, None
    is_filled = cells.is_filled(rows.column(header))
    if column is not None:
        rows.refuse(header, ~is_filled, ". Give every row a group.")
    codes = cells.distinct(rows.column(header))[1].astype(np.int64)
    codes = np.where(is_filled, codes + is_by_site * sites * len(rows), -1 - np.arange(len(rows)))
    # Each group gets the position of its first row, so its name does not affect the split.
    _, first_rows, indices = np.unique(codes, return_index=True, return_inverse=True)
    if column is None:
        return None, None if len(first_rows) == len(rows) else first_rows[indices]
    return header, first_rows[indices]


def _group_column(rows: Rows, column: str | None) -> tuple[str | None, bool]:
    """Returns the header of the groups, and whether each site numbers its own."""
    if column is None:
        named = filter(column_names.group_unit, rows.columns)
        return max(named, key=lambda x: column_names.group_unit(x) == "patient", default=None), True
    header = None if column == "none" else column.removeprefix(_OF_EACH_SITE)
    return header, column.startswith(_OF_EACH_SITE)


def named_groups(
    rows: Rows, column: str | None, sites: np.ndarray, examples: Any
) -> tuple[str | None, np.ndarray]:
    """Returns what a group is, in words, and a name for each row's that depends on no other group.

    A row without a group is one of its own. Equal rows are numbered, because they can be different
    people. Removing any of them removes only the last name.
    """
    header, is_by_site = _group_column(rows, column)
    is_by_site &= column is not None  # Unless told otherwise, equal names are one person.
    texts, codes = cells.distinct(rows.column(header)) if header else ([""], [0] * len(rows))
    records = records_of(examples)
    names, seen = [], collections.Counter[str]()
    for site, code, record in zip(sites, codes, records, strict=True):
        if texts[code]:
            names.append(f"{site if is_by_site else ''}/{texts[code]}")
        else:
            name = hashlib.sha256(site.encode() + record).hexdigest()[:20]
            seen[name] += 1
            names.append(f"{splits.NO_GROUP}{name} {seen[name]}")
    group = header and f"all rows{' of one site' * is_by_site} with the same {header}"
    return group, np.array(names)


def _hold_out(
    sites: np.ndarray,
    groups: np.ndarray | None,
    contents: np.ndarray,
    place: Site,
    by_hash: bool = False,
) -> np.ndarray:
    """Returns whether each row is a training row. By hash, the groups are those of `named_groups`."""
    positions = np.arange(len(sites))
    whole = Examples.of(
        example_readers.of("train", (positions, positions)),
        clients=sites,
        groups=groups,
        names=groups if by_hash else None,
        contents=contents,
        first_client=place.number,
        noun="row",
    )
    rules = splits.Rules(is_private=by_hash, by_client=True, separates=place.separates)
    return np.isin(positions, splits.hold_out_test(whole, rules)[0].rows)


def _check_files(rows: Rows, preprocessing: Preprocessing) -> None:
    for name in preprocessing.input_names:
        paths = {cells.key(name) in x.keys: x.path for x in reversed(rows.sources)}
        if len(paths) > 1:
            raise ValueError(_roles.missing_column(name, paths[True], paths[False]))


def _summary(
    rows: Rows, preprocessing: Preprocessing, inputs: dict[str, np.ndarray], is_training: np.ndarray
) -> str:
    """Returns the role of each column. The counts are those of this site's rows."""
    label = preprocessing.label
    kind = f"the classes {listed(label.classes)}" if label.classes else "numbers (regression)"
    roles = {label.name: [f"the label, with {kind}"]}
    roles |= {column.name: ["numbers"] for column in preprocessing.numeric}
    for position, numeric in enumerate(preprocessing.numeric if preprocessing.has_schema else ()):
        roles[numeric.name] = [f"numbers from {numeric.edges[0]:g} to {numeric.edges[-1]:g}"]
        is_beyond = numeric.is_beyond_edges(inputs["numbers"][:, position])
        if count := (is_beyond & ~inputs["missing"][:, position]).sum():
            roles[numeric.name].append(f"{count:,} rows are clipped to these bounds")
    for position, column in enumerate(preprocessing.categorical):
        found = rows.column(column.name)
        roles[column.name] = [f"the categories {listed(tuple(filter(None, column.categories)))}"]
        is_other = (inputs["categories"][:, position] < 0) & cells.is_filled(found)
        if is_other.any():
            others = listed(cells.distinct(found.filter(is_other))[0])
            roles[column.name].append(f'{is_other.sum():,} rows count as "other" ({others})')
    for name in (label.name, *preprocessing.input_names):
        if missing := rows.column(name).null_count:
            roles[name].append(f"{missing:,} missing")
    for name in [label.name] * bool(label.classes) + [x.name for x in preprocessing.categorical]:
        texts = cells.distinct(rows.column(name))[0]
        first = {cells.key(text): text for text in reversed(texts)}
        if united := [f"{x} = {first[cells.key(x)]}" for x in texts if first[cells.key(x)] != x]:
            roles[name].append(f"united spellings: {listed(united)}")
    roles |= {name: [f"not an input: {role}"] for name, role in preprocessing.unused.items()}
    if preprocessing.has_schema:
        known = set(map(rows.find, roles))
        roles |= {x: ["not an input: not in the schema"] for x in rows.columns if x not in known}
    width = max(map(len, roles))
    lines = [f"  {name:{width}}  {'; '.join(role)}" for name, role in roles.items()]
    sizes = f"{is_training.sum():,} rows are for training and {(~is_training).sum():,} for the test"
    return "\n".join([f"{sizes}, the same in every run. The columns are:", *lines])


def listed(names: Sequence[str]) -> str:
    """Joins the first few names."""
    return ", ".join(names[:6]) + (f" and {len(names) - 6:,} more" if len(names) > 6 else "")
