"""Lists the images of several sites: a folder for each site, or a label file with a site column."""

import contextlib
import dataclasses
import pathlib
from collections.abc import Iterator

import numpy as np

from ccl_jax.data import _splits
from ccl_jax.data.dataset import drawn_for_test
from ccl_jax.data.sets import folders, reading
from ccl_jax.data.sets.folders import FolderImages, Found
from ccl_jax.data.sets.stock import Stock, composed, part_of, take_stock


@dataclasses.dataclass(frozen=True)
class Layout:
    """The settings that say how a folder is read; see `DataSettings`."""

    labels: str | None = None
    label_column: str | None = None
    group_column: str | None = None
    site_column: str | None = None

    def find(self, folder: pathlib.Path) -> Found:
        """Lists a folder that may lack classes which other sites have."""
        return folders.find(
            folder,
            self.labels,
            self.label_column,
            group_column=self.group_column,
            site_column=self.site_column,
            all_classes=False,
        )


def find_sites(root: pathlib.Path, layout: Layout) -> dict[str, Found]:
    """Lists the images below `root` by site name. Images without sites form a single site.

    Each site gets the split into training and test images that it would get on its own machine.
    """
    if not root.is_dir():
        raise ValueError(f"{root} is not a folder. Pass the folder that contains your images.")
    stock = take_stock(root)
    nested = layout.labels == reading.SITES or (
        layout.labels is None and reading.has_site_folders(stock)
    )
    listing_folders = [file.folder for file in reading.read_tables(stock, layout.labels)]
    site_folders = _top_folders(stock)
    if len(site_folders) > 1 and layout.site_column in (None, "none"):
        has_label_file = {
            folder: [listing for listing in listing_folders if _is_inside(listing, folder)]
            for folder in site_folders
        }
        shared_label_file = sum(map(len, has_label_file.values())) < len(listing_folders)
        if not shared_label_file and (nested or all(has_label_file.values())):
            if layout.labels == reading.SITES:
                layout = dataclasses.replace(layout, labels=None)
            return find_in_folders([root / folder for folder in site_folders], layout)
    found = _find_whole(root, layout, nested, has_label_file=bool(listing_folders))
    if found.train.sites is None or found.test.sites is None:
        return {root.resolve().name: found}
    return dict(_split_by_site(found))


def find_in_folders(site_folders: list[pathlib.Path], layout: Layout) -> dict[str, Found]:
    """Lists each folder by itself, as its site would."""
    sites = {}
    for folder in site_folders:
        found = layout.find(folder)
        # Separate label files number their patients independently.
        sites[composed(folder.name)] = found._replace(
            train=_with_group_prefix(found.train, folder.name),
            test=_with_group_prefix(found.test, folder.name),
        )
    return sites


def _find_whole(root: pathlib.Path, layout: Layout, nested: bool, has_label_file: bool) -> Found:
    """Lists all sites at once. The labels of a label file take precedence over folder names."""
    if not nested:
        return layout.find(root)
    by_folders = dataclasses.replace(layout, labels=reading.SITES)
    if not has_label_file:
        return by_folders.find(root)
    if layout.label_column is not None:
        return layout.find(root)
    # The file may hold only groups, so that the folders have the labels.
    with contextlib.suppress(ValueError):
        return layout.find(root)
    return by_folders.find(root)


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
    notes = found.notes  # They concern all sites, so only the first one keeps them.
    for index, name in enumerate(names.tolist()):
        here = site_of_image == index
        present, labels = np.unique(images.labels[here], return_inverse=True)
        site = dataclasses.replace(images.select(here), labels=labels.astype(np.int32))
        tested, drawn = is_test[here], found.test.drawn
        if not tested.any() or (drawn and site.groups is None):
            tested, drawn = _draw_at_site(name, site), True
        if tested.all():
            raise ValueError(
                f"Site {name} has only test images. Mark some of its images as training images, or "
                "remove the site."
            )
        class_names = tuple(found.class_names[label] for label in present)
        yield name, Found(site.select(~tested), site.select(tested, drawn), class_names, notes)
        notes = ()


def _draw_at_site(name: str, images: FolderImages) -> np.ndarray:
    try:
        if images.groups is None:
            return drawn_for_test(images.labels)
        return _splits.draw_test_groups(images.labels, images.groups)
    except ValueError:
        unit = "images" if images.groups is None else "groups"
        needed = "images" if images.groups is None else "images of other groups, such as patients"
        raise ValueError(
            f"Site {name} has too few {unit} to hold some out for testing. At least one of its classes "
            f"needs two {unit}: add {needed}, or remove the site."
        ) from None
