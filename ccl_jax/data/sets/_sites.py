"""Lists the images of several sites: a folder for each site, or a label file with a site column."""

import collections
import contextlib
import dataclasses
import pathlib
from collections.abc import Iterator, Mapping

import numpy as np

from ccl_jax.data import _splits
from ccl_jax.data.dataset import drawn_for_test
from ccl_jax.data.sets import _account, _annotations, _cells, _patients, folders, reading
from ccl_jax.data.sets.folders import FolderImages, Found
from ccl_jax.data.sets.stock import File, Stock, composed, part_of, take_stock

_OUTSIDE = "files outside the site folders"


@dataclasses.dataclass(frozen=True)
class Layout:
    """The settings that say how a folder is read; see `DataSettings`, and `Stock` for `legacy`."""

    labels: str | None = None
    label_column: str | None = None
    group_column: str | None = None
    site_column: str | None = None
    legacy: bool = False

    def find(self, folder: pathlib.Path) -> Found:
        """Lists a folder that may lack classes which other sites have."""
        return folders.find(
            folder,
            self.labels,
            self.label_column,
            group_column=self.group_column,
            site_column=self.site_column,
            all_classes=False,
            legacy=self.legacy,
        )

    def read_tables(self, stock: Stock) -> dict[File, _annotations.Table]:
        """Reads the files that list the images of a folder."""
        columns = (self.group_column, self.site_column)
        return reading.read_listings(stock, self.labels, columns).tables


def find_sites(root: pathlib.Path, layout: Layout) -> dict[str, Found]:
    """Lists the images below `root` by site name. Images without sites form a single site.

    Each site gets the split into training and test images that it would get on its own machine.
    """
    if not root.is_dir():
        raise ValueError(f"{root} is not a folder. Pass the folder that contains your images.")
    stock = take_stock(root, layout.legacy)
    nested = layout.labels == reading.SITES or (
        layout.labels is None and reading.has_site_folders(stock)
    )
    listing_folders = [file.folder for file in layout.read_tables(stock)]
    site_folders = _top_folders(stock)
    if layout.labels is None and not layout.legacy and _are_patients(site_folders):
        nested, site_folders = False, []
    if len(site_folders) > 1 and layout.site_column in (None, "none"):
        has_label_file = {
            folder: [listing for listing in listing_folders if _is_inside(listing, folder)]
            for folder in site_folders
        }
        shared_label_file = sum(map(len, has_label_file.values())) < len(listing_folders)
        if not shared_label_file and (nested or all(has_label_file.values())):
            if layout.labels == reading.SITES:
                layout = dataclasses.replace(layout, labels=None)
            places = [root / folder for folder in site_folders]
            try:
                return find_in_folders(places, layout, stock)
            except reading.Ambiguous:
                # One site's <class>/<name>/ is ambiguous, but the sites share the names of the classes.
                if listing_folders or not reading.site_folders(root, layout.legacy):
                    raise
            return find_in_folders(places, dataclasses.replace(layout, labels="class"), stock)
    found = _find_whole(stock, layout, nested, has_label_file=bool(listing_folders))
    if found.train.sites is None or found.test.sites is None:
        return {root.resolve().name: found}
    return dict(_split_by_site(found))


def find_in_folders(
    site_folders: list[pathlib.Path], layout: Layout, stock: Stock | None = None
) -> dict[str, Found]:
    """Lists each folder by itself, as its site would. `stock` is that of the folder around them."""
    stock = stock or take_stock(site_folders[0].parent, layout.legacy)
    by_folder = {
        folder.relative_to(stock.root).as_posix(): layout.find(folder) for folder in site_folders
    }
    outside = _files_outside(stock, list(by_folder))
    notes: tuple[str, ...] = ()
    if not layout.legacy:
        notes = _check_shared_files(stock, layout, outside[_OUTSIDE])
        notes += _describe_shared_patients(by_folder)
        _check_class_spellings(by_folder)
    accounts = {folder: found.account for folder, found in by_folder.items() if found.account}
    account: _account.Account | None = _account.combine(stock.root, accounts, outside)
    sites = {}
    for folder, found in zip(site_folders, by_folder.values(), strict=True):
        # Separate sites number their patients independently.
        sites[composed(folder.name)] = found._replace(
            train=_with_group_prefix(found.train, folder.name),
            test=_with_group_prefix(found.test, folder.name),
            notes=(*found.notes, *notes),
            account=account,
        )
        notes, account = (), None
    return sites


def _files_outside(stock: Stock, site_folders: list[str]) -> dict[str, list[File]]:
    """The files that belong to no site, by the reason for skipping them."""
    prefixes = tuple(f"{folder}/" for folder in site_folders)
    every = {_OUTSIDE: stock.images + stock.tables, **stock.skipped}
    return {
        reason: [file for file in files if not f"{file.folder}/".startswith(prefixes)]
        for reason, files in every.items()
    }


def _check_shared_files(stock: Stock, layout: Layout, outside: list[File]) -> tuple[str, ...]:
    """Refuses to ignore the patients in a file next to the site folders; reports other errors."""
    shared = stock._replace(tables=tuple(file for file in stock.tables if file in outside))
    tables, problems = reading.read_listings(shared, None, (layout.group_column,))
    for file, table in tables.items():
        columns = _annotations.matching_columns(table, _annotations.GROUP_NAMES, "")
        if columns and layout.group_column != _annotations.NONE:
            raise ValueError(
                f"{stock.root / str(file)} names the patients of several sites, but not the sites. "
                "Add a column named site, or put one label file into the folder of each site."
            )
    return tuple(map(reading.describe_problem, problems.values()))


def _describe_shared_patients(sites: Mapping[str, Found]) -> tuple[str, ...]:
    counts: collections.Counter[str] = collections.Counter()
    for found in sites.values():
        if found.train.groups is not None and found.test.groups is not None:
            names = {*found.train.groups.tolist(), *found.test.groups.tolist()}
            counts.update({_cells.key(name) for name in names if not name.startswith("file:")})
    shared = sum(count > 1 for count in counts.values())
    if not shared:
        return ()
    return (
        f"{shared:,} patient identifiers occur at several sites, and are treated as different "
        "people. If they are the same people, list the images and patients of all sites in one label "
        "file next to the site folders.",
    )


def _check_class_spellings(sites: Mapping[str, Found]) -> None:
    """Real sites cannot merge their spellings of a class, so their simulation does not either."""
    first: dict[str, tuple[str, str]] = {}
    for site, found in sites.items():
        for name in found.class_names:
            other, other_site = first.setdefault(_cells.class_key(name), (name, site))
            if other != name:
                raise ValueError(
                    f"Class names differ only in their spelling: {other!r} at {other_site} and "
                    f"{name!r} at {site}. Use the same name at all sites."
                )


def _find_whole(stock: Stock, layout: Layout, nested: bool, has_label_file: bool) -> Found:
    """Lists all sites at once. The labels of a label file take precedence over folder names."""
    if not nested or (has_label_file and layout.label_column is not None):
        return layout.find(stock.root)
    if has_label_file:
        # The file may hold only groups, so that the folders have the labels. Any other error is
        # either raised again below, or reported by `describe_unused_labels`.
        with contextlib.suppress(ValueError):
            return layout.find(stock.root)
    found = dataclasses.replace(layout, labels=reading.SITES).find(stock.root)
    unused = reading.describe_unused_labels(stock, (layout.group_column, layout.site_column))
    notes = dict.fromkeys([*found.notes, *unused])
    return found._replace(notes=tuple(notes))


def has_patient_folders(root: pathlib.Path) -> bool:
    """Returns whether a folder has the layout `<patient>/<class>/`, with names such as subject_1."""
    return _are_patients([folder.name for folder in reading.site_folders(root)])


def _are_patients(top_folders: list[str]) -> bool:
    names = [folder.rpartition("/")[2] for folder in top_folders]
    return bool(names) and all(map(_patients.names_a_person, names))


def _top_folders(stock: Stock) -> list[str]:
    """The outermost folders that divide the images; [] if they are training and test folders."""
    paths = {tuple(image.folder.split("/")) for image in stock.images if image.folder}
    depth = 0
    while len({path[: depth + 1] for path in paths}) == 1 and min(map(len, paths)) > depth + 1:
        depth += 1  # Unpacking an archive adds a folder around everything.
    tops = sorted({path[: depth + 1] for path in paths})
    parts = {part_of(top[-1]) for top in tops}
    return [] if len(parts - {None}) > 1 else ["/".join(top) for top in tops]


def _is_inside(folder: str, outer: str) -> bool:
    return f"{folder}/".startswith(f"{outer}/")


def _with_group_prefix(images: FolderImages, prefix: str) -> FolderImages:
    if images.groups is None:
        return images
    return dataclasses.replace(images, groups=np.char.add(f"{prefix}/", images.groups))


def _split_by_site(found: Found) -> Iterator[tuple[str, Found]]:
    images = folders.concatenate(found.train, found.test)
    is_test = np.arange(len(images.paths)) >= len(found.train.paths)
    file_names = np.array([composed(path.name) for path in images.paths])
    order = np.lexsort(
        (file_names, images.labels)
    )  # The order in which a site lists its own folder.
    images, is_test = images.take(order), is_test[order]
    assert images.sites is not None
    names, site_of_image = np.unique(images.sites, return_inverse=True)
    if found.test.drawn and images.groups is not None:
        # One draw for all sites, because a patient can have images at several of them.
        strata = site_of_image * len(found.class_names) + images.labels
        is_test = _splits.draw_test_groups(strata, images.groups)
    notes, account = (
        found.notes,
        found.account,
    )  # They concern all sites, so only the first has them.
    for index, name in enumerate(names.tolist()):
        here = site_of_image == index
        present, labels = np.unique(images.labels[here], return_inverse=True)
        site = dataclasses.replace(images.select(here), labels=labels.astype(np.int32))
        tested, drawn = is_test[here], found.test.drawn
        if not tested.any() or (drawn and (site.groups is None or tested.all())):
            tested, drawn = _draw_at_site(name, site), True
        if tested.all():
            raise ValueError(
                f"Site {name} has only test images. Mark some of its images as training images, or "
                "remove the site."
            )
        class_names = tuple(found.class_names[label] for label in present)
        train, test = site.select(~tested), site.select(tested, drawn)
        yield name, Found(train, test, class_names, notes, account)
        notes, account = (), None


def _draw_at_site(name: str, images: FolderImages) -> np.ndarray:
    try:
        if images.groups is None:
            return drawn_for_test(images.labels)
        return _splits.draw_test_groups(images.labels, images.groups)
    except ValueError:
        if _cells.may_be_missing(name):
            raise ValueError(
                f"The site of {images.paths[0].name} is {name!r}, which looks like a missing value. "
                "Fill in its site, or remove its row from the label file."
            ) from None
        unit = "images" if images.groups is None else "groups"
        needed = "images" if images.groups is None else "images of other groups, such as patients"
        raise ValueError(
            f"Site {name} has too few {unit} to hold some out for testing. At least one of its classes "
            f"needs two {unit}: add {needed}, or remove the site."
        ) from None
