"""Finds the site and the patient of each row, and holds out test rows."""

import collections
import hashlib
from collections.abc import Collection
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from ccl_jax.data import splits
from ccl_jax.data.examples import Examples, records_of
from ccl_jax.data.sets import column_names
from ccl_jax.tasks._reading import Site
from ccl_jax.tasks.tabular import cells
from ccl_jax.tasks.tabular.files import Rows
from ccl_jax.tasks.tabular.schema import key
from ccl_jax.training.library import examples as example_readers

_OF_EACH_SITE = "site/"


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
        spellings = {key(text): text for text in reversed(texts)}
        names = [spellings[key(text)] for text in texts]
    unique, indices = np.unique(names, return_inverse=True)
    return unique.tolist(), indices[codes]


class Patients(NamedTuple):
    """The column whose rows stay on one side of the split.

    Attributes:
      header: Its name; None if there is none.
      is_by_site: Whether each site numbers its own patients.
      is_required: Whether a flag has named it, so that every row must have a value.
      is_detected: Whether only its name suggests it.
    """

    header: str | None = None
    is_by_site: bool = False
    is_required: bool = False
    is_detected: bool = False

    @classmethod
    def of(cls, flag: str | None, declared: str | None, others: Collection[str]) -> "Patients":
        """Takes `--group_column`, or else the schema's entry, or else one of the `others` by name."""
        if (given := flag or declared) is None:
            named = filter(column_names.group_unit, others)
            header = max(named, key=lambda x: column_names.group_unit(x) == "patient", default=None)
            return cls(header, is_detected=True)
        header = None if given == "none" else given.removeprefix(_OF_EACH_SITE)
        return cls(header, given.startswith(_OF_EACH_SITE), is_required=flag is not None)

    def groups(self, rows: Rows, sites: np.ndarray) -> np.ndarray | None:
        """Returns a number for each row's patient; None if no rows need to stay together."""
        if self.header is None:
            return None
        is_filled = cells.is_filled(rows.column(self.header))
        if self.is_required:
            rows.refuse(self.header, ~is_filled, ". Give every row a group.")
        codes = cells.distinct(rows.column(self.header))[1].astype(np.int64)
        codes += (self.is_by_site or self.is_detected) * sites * len(rows)
        codes = np.where(is_filled, codes, -1 - np.arange(len(rows)))
        # Each group gets the position of its first row, so its name does not affect the split.
        _, first_rows, indices = np.unique(codes, return_index=True, return_inverse=True)
        return first_rows[indices] if self.is_required or len(first_rows) < len(rows) else None

    def names(self, rows: Rows, sites: np.ndarray, examples: Any) -> tuple[str | None, np.ndarray]:
        """Returns what a group is, in words, and a name for each row's that depends on no other.

        A row without a group is one of its own. Equal rows are numbered, because they can be
        different people. Removing any of them removes only the last name.
        """
        header, is_by_site = self.header, self.is_by_site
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


def hold_out(
    sites: np.ndarray,
    groups: np.ndarray | None,
    contents: np.ndarray,
    place: Site,
    by_hash: bool = False,
) -> np.ndarray:
    """Returns whether each row is a training row. By hash, the groups are those of `Patients.names`."""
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
