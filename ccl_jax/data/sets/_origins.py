"""Collects the site and the group of each image in a folder, and the files that name them."""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from ccl_jax.data.sets import _annotations, _legacy_columns, _patients, reading
from ccl_jax.data.sets._account import NO_PATIENTS
from ccl_jax.data.sets._annotations import Annotation
from ccl_jax.data.sets._listings import Listings
from ccl_jax.data.sets.label_files import Reading
from ccl_jax.data.sets.stock import File, Stock


class FolderOrigins(NamedTuple):
    """Where the images of a folder are from.

    Attributes:
      sites: The site of each image that has one.
      site_column: The column that names the sites; None if folders do, or if there are no sites.
      groups: The groups, or None.
      label_files: The files that list images.
      skipped: The other tables and text files, by the reason for skipping them.
      sources: Descriptions of where the "Sites" and the "Patients" are from.
      notes: What the user should know about the sites and groups.
      problems: Notes on the files that could not be read.
    """

    sites: Mapping[File, str]
    site_column: Annotation | None
    groups: Annotation | None
    label_files: Sequence[File]
    skipped: Mapping[str, Sequence[File]]
    sources: Mapping[str, str]
    notes: tuple[str, ...]
    problems: tuple[str, ...]


def find(
    stock: Stock,
    found: Reading,
    labels: str | None,
    group_column: str | None,
    site_column: str | None,
) -> FolderOrigins:
    """Finds the sites and groups of labelled images. The last three arguments are the settings."""
    listings = reading.read_listings(stock, labels, (group_column, site_column))
    tables = list(listings.tables.values())
    if stock.legacy:
        column = _legacy_columns.find_sites(tables, site_column, found.column)
        sites = column.values if column else found.sites
        groups = _legacy_columns.find_groups(tables, group_column, found.column)
    else:
        column = _annotations.find_sites(tables, site_column, found.column)
        sites = column.values if column else _sites_from_folders(found)
        groups = _patients.find(stock, tables, found, sites, group_column)
    notes = tuple(note for each in (column, groups) if each for note in each.notes)
    if groups is None and group_column is None and not stock.legacy:
        notes += _patients.subfolder_notes(found)
    if labels is None and not stock.legacy:
        notes += _patients.class_level_notes(found)
    without_sites = reading.FOLDER_NAMES if sites else "none found"
    without_groups = NO_PATIENTS if group_column is None else "ignored (--group_column=none)"
    if stock.legacy:
        without_groups = "none, as when the stored run was started"
    sources = {
        "Sites": column.source if column else without_sites,
        "Patients": groups.source if groups else without_groups,
    }
    problems = tuple(map(reading.describe_problem, listings.problems.values()))
    label_files, skipped = sort_tables(stock, listings)
    return FolderOrigins(sites, column, groups, label_files, skipped, sources, notes, problems)


def sort_tables(stock: Stock, listings: Listings) -> tuple[list[File], dict[str, list[File]]]:
    """Returns the files that list images, and the other tables by the reason for skipping them."""
    others = [file for file in stock.tables if file not in listings.tables]
    skipped = {
        "tables that cannot be read": [file for file in others if file in listings.problems],
        "tables and text files that do not list the labelled images": [
            file for file in others if file not in listings.problems
        ],
    }
    return list(listings.tables), skipped


def _sites_from_folders(found: Reading) -> Mapping[File, str]:
    """Folders such as patient_01 are not sites, unless the user declares them to be."""
    are_patients = all(map(_patients.names_a_person, set(found.sites.values())))
    return {} if are_patients and not found.has_declared_sites else found.sites
