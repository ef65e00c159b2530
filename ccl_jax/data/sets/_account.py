"""Accounts for every file below a folder of images: it is either used, or skipped for a reason."""

import pathlib
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from ccl_jax.data.sets import _cells
from ccl_jax.data.sets.stock import UNREADABLE, File

NO_PATIENTS = (
    "none found, so each image counts as independent (--group_column=NAME selects a column)"
)


class Account(NamedTuple):
    """What was read from a folder. Hidden files are not counted.

    Attributes:
      root: The folder.
      images: The images that are used.
      label_files: The files that list these images.
      skipped: All other files, by the reason for skipping them.
      sources: Where the "Labels", "Sites" and "Patients" are from.
    """

    root: pathlib.Path
    images: Sequence[File]
    label_files: Sequence[File]
    skipped: Mapping[str, Sequence[File]]
    sources: Mapping[str, str]

    def notes(self) -> tuple[str, ...]:
        """Returns a line with the totals and sources, and one for each reason for skipping files."""
        used = len(self.images) + len(self.label_files)
        skipped = sum(map(len, self.skipped.values()))
        totals = f"used {used:,} of {used + skipped:,} files"
        if self.label_files:
            listed = _cells.examples(map(str, self.label_files))
            totals += f" ({len(self.images):,} images, and {listed})"
        sources = "".join(f" {name}: {source}." for name, source in self.sources.items())
        lines = [f"{totals} and skipped {skipped:,}.{sources}"]
        lines += [
            f"skipped {reason}: {_first_and_count(files)}."
            for reason, files in self.skipped.items()
            if files
        ]
        if lost := self._folders_without_images():
            lines.append(
                "these folders have no readable image, so they are neither sites nor classes: "
                f"{_cells.examples(lost)}."
            )
        return tuple(f"{self.root}: {line}" for line in lines)

    def _folders_without_images(self) -> list[str]:
        """The outermost folders that have unreadable files and no image that is used."""
        in_use = {
            outer for folder in {each.folder for each in self.images} for outer in _outer(folder)
        }
        unreadable = {file.folder for reason in UNREADABLE for file in self.skipped.get(reason, ())}
        lost = {
            next((outer for outer in _outer(folder) if outer not in in_use), "")
            for folder in unreadable
        }
        return sorted(lost - {""})


def combine(
    root: pathlib.Path,
    by_folder: Mapping[str, Account],
    outside: Mapping[str, Sequence[File]],
) -> Account:
    """Combines the accounts of the site folders in `root` with the files `outside` of them."""
    images, label_files = [], []
    skipped = {reason: list(files) for reason, files in outside.items()}
    for folder, account in by_folder.items():
        images += _inside(folder, account.images)
        label_files += _inside(folder, account.label_files)
        for reason, files in account.skipped.items():
            skipped.setdefault(reason, []).extend(_inside(folder, files))
    sources = {
        name: _by_site({folder: each.sources[name] for folder, each in by_folder.items()})
        for name in ("Labels", "Sites", "Patients")
    }
    return Account(root, images, label_files, skipped, sources | {"Sites": "the folder names"})


def _by_site(sources: Mapping[str, str]) -> str:
    distinct = dict.fromkeys(sources.values())
    if len(distinct) == 1:
        return next(iter(distinct))
    return "; ".join(
        f"at {_cells.examples(site for site in sources if sources[site] == source)}, {source}"
        for source in distinct
    )


def _inside(folder: str, files: Iterable[File]) -> list[File]:
    return [File(f"{folder}/{file.folder}".rstrip("/"), file.name) for file in files]


def _outer(folder: str) -> list[str]:
    """A folder and those that contain it, outermost first."""
    names = folder.split("/")
    return ["/".join(names[: depth + 1]) for depth in range(len(names))]


def _first_and_count(files: Sequence[File]) -> str:
    return f"{files[0]} and {len(files) - 1:,} more" if len(files) > 1 else str(files[0])
