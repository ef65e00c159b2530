"""Runs the three stages for a whole folder, or for the folder of each site."""

import collections
import contextlib
import dataclasses
import functools
import pathlib
from collections.abc import Callable, Collection, Mapping, Sequence

from ccl_jax._core import garbage
from ccl_jax.data.sets import column_names, spelling
from ccl_jax.data.sets.file_names import File, composed, part_of, suffixes
from ccl_jax.data.sets.folders import (
    _advice,
    _doubts,
    _images,
    _no_labels,
    _roles,
    _table_labels,
    _unread,
)
from ccl_jax.data.sets.folders._facts import Facts, collect
from ccl_jax.data.sets.folders._files import Stock, take_stock
from ccl_jax.data.sets.folders._images import Found
from ccl_jax.data.sets.folders._join import Table
from ccl_jax.data.sets.folders._layout import FOLDER_NAMES, FolderReading, Tree
from ccl_jax.data.sets.folders._manifest import LABEL_FILE, Manifest, Row, Value, number_classes
from ccl_jax.data.sets.folders._offers import Message, add_offers, located, offer
from ccl_jax.data.sets.folders._resolve import resolve, site_column
from ccl_jax.data.sets.folders._settings import (
    DICOM,
    FOLDERS,
    NONE,
    SITES,
    Ambiguous,
    Layout,
    WrongRole,
    is_off,
)
from ccl_jax.data.sets.folders._trials import read_with_advice
from ccl_jax.data.sets.folders._validate import check_patients, check_training_classes, validate

_OUTSIDE = "files outside the site folders"


# The collector would scan the rows of a large folder repeatedly, although all are in use.
@garbage.uncollected()
def find(root: pathlib.Path, layout: Layout, names: Sequence[str] | None = None) -> Found:
    """Lists a folder as one dataset. `names` are the classes of a published dataset."""
    manifest = read_with_advice(functools.partial(_read_pooled, names=names), root, layout)
    found = _images.pooled(manifest, names)
    return found._replace(notes=(_images.summarize(manifest, found), *found.notes))


def find_published(
    root: pathlib.Path, labels: str | None = None, names: Sequence[str] | None = None
) -> Found:
    """Like `find`, but offers no flags, and only reports its decisions and the skipped images."""
    found = find(root, Layout(labels, None, NONE, NONE, offer_flags=False), names)
    assert found.manifest is not None
    # Every copy of a published dataset has files such as a README or a list of classes.
    rows = [row for row in found.manifest.rows if row.file.name.lower().endswith(tuple(suffixes()))]
    _, *on_skipped = Manifest(root, rows).account()
    return found._replace(notes=(*found.manifest.notes, *on_skipped))


@garbage.uncollected()
def find_site(root: pathlib.Path, layout: Layout) -> Found:
    """Lists the folder of one site, which may lack classes that other sites have."""
    return _images.pooled(read_with_advice(_read_site, root, layout, fewest_classes=1))


@garbage.uncollected()
def find_sites(root: pathlib.Path, layout: Layout) -> dict[str, Found]:
    """Lists the images of a folder by site. Images without sites form a single site."""
    return _images.of_sites(read_manifest(root, layout))


@garbage.uncollected()
def find_several(
    root: pathlib.Path, layout: Layout, folders: Callable[[], Sequence[pathlib.Path]]
) -> dict[str, Found]:
    """Like `find_sites`, but if that finds no sites, they are the result of calling `folders`."""

    def read(stock: Stock, layout: Layout) -> Manifest:
        try:
            manifest = _read_sites(stock, layout)
        except ValueError:
            with contextlib.suppress(ValueError):
                return _read_folders(stock, layout, folders())
            raise
        has_sites = len({row.site.text for row in manifest.images} - {""}) > 1
        return manifest if has_sites else _read_folders(stock, layout, folders())

    return _images.of_sites(read_with_advice(read, root, layout))


@garbage.uncollected()
def read_manifest(root: pathlib.Path, layout: Layout) -> Manifest:
    """Returns the manifest of a folder, with training images and own or shared test images by site."""
    return read_with_advice(_read_sites, root, layout)


def _read_pooled(stock: Stock, layout: Layout, names: Sequence[str] | None) -> Manifest:
    facts = collect(stock, layout)
    manifest = resolve(facts, fewest_classes=2)
    _check_classes(manifest)
    return _with_unread_files(facts, validate(manifest, layout, names=names))


def _read_site(stock: Stock, layout: Layout) -> Manifest:
    facts = collect(stock, layout)
    manifest = resolve(facts)
    check_patients(manifest)
    return _with_unread_files(facts, validate(manifest, layout), is_whole_dataset=False)


def _read_folders(stock: Stock, layout: Layout, folders: Sequence[pathlib.Path]) -> Manifest:
    facts = collect(stock, layout)
    names = [folder.name for folder in folders]
    if _shared_files(facts, names) or facts.tree.has_shared_tests:
        return _read_sites(stock, dataclasses.replace(layout, site_column=FOLDERS))
    return _with_unread_files(facts, _read_separately(facts, names))


def _read_sites(stock: Stock, layout: Layout) -> Manifest:
    facts = collect(stock, layout)
    folders = _separate_sites(facts)
    try:
        manifest = _read_separately(facts, folders) if folders else _read_jointly(facts)
    except ValueError as error:
        if facts.manifests or not _may_have_patient_folders(facts):
            raise
        if not (folders and _label_files(facts)):
            add_offers(error, *_advice.layout_offers(facts.tree))
            raise
        # Each patient has a label file, and too few images for a site.
        manifest = _read_jointly(facts)
    return _with_unread_files(facts, manifest)


def _read_jointly(facts: Facts) -> Manifest:
    layout = facts.layout
    manifest = resolve(facts, expect_sites=layout.labels is None or bool(facts.selected))
    _check_classes(manifest)
    return validate(manifest, layout, per_site=True)


def _may_have_patient_folders(facts: Facts) -> bool:
    return facts.guesses_layout and _roles.may_be_patients(set(facts.tree.names_at(0).values()))


def _with_unread_files(facts: Facts, manifest: Manifest, is_whole_dataset: bool = True) -> Manifest:
    """Reports the unread files that may hold labels or a split. Only a site may have a single class."""
    on_labels = _unread.about_single_class(facts, manifest)
    if on_labels and is_whole_dataset:
        raise ValueError(on_labels)
    notes = filter(
        None, [on_labels, _unread.about_split(facts, manifest), _unread.about_masks(facts)]
    )
    return dataclasses.replace(manifest, notes=(*manifest.notes, *notes))


def _check_classes(manifest: Manifest) -> None:
    """The checks that need the images of all sites, before any are held out."""
    check_training_classes(manifest)
    check_patients(manifest)


def _separate_sites(facts: Facts) -> list[str]:
    """The outermost folders if they are sites that share no label file; otherwise []."""
    layout = facts.layout
    paths = {tuple(image.folder.split("/")) for image in facts.stock.images if image.folder}
    depth = 1
    while len({path[:depth] for path in paths}) == 1 and min(map(len, paths)) > depth:
        depth += 1  # Unpacking an archive adds a folder around everything.
    tops = sorted({path[:depth] for path in paths})
    folders = ["/".join(top) for top in tops]
    if len(folders) < 2 or _shared_files(facts, folders):
        return []
    are_splits = len({part_of(top[-1]) for top in tops} - {None}) > 1
    if are_splits or not (layout.site_column in (None, FOLDERS) or is_off(layout.site_column)):
        return []
    if facts.pattern not in (None, SITES) or facts.tree.has_shared_tests:
        return []
    if layout.labels == SITES or layout.site_column == FOLDERS:
        return folders
    names = [top[-1] for top in tops]
    are_others = _doubts.about_names(names, "sites").is_decisive or _roles.are_patients(names)
    if facts.guesses_layout and are_others:
        return []
    if layout.labels is None:
        if facts.tree.has_patients_at(0):
            return []
        patterns = facts.tree.patterns()
        if (len(patterns) > 1 or SITES in patterns) and _may_have_sites(facts):
            return folders
    listing = {tuple(file.folder.split("/"))[:depth] for file in _label_files(facts)}
    return folders if listing >= set(tops) else []


def _may_have_sites(facts: Facts) -> bool:
    if not facts.guesses_layout:
        return True
    has_classes = len({path[1:] for path in facts.tree.levels.values() if path[1:]}) > 1
    return has_classes and not _doubts.about_sites(facts.tree).is_decisive


def _label_files(facts: Facts) -> list[File]:
    """The files that affect the reading, including those that will cause an error."""
    if facts.manifests:
        return list(facts.manifests)
    files = [table.file for table in facts.tables if _is_informative(table, facts.layout)]
    unusable = {} if files else _no_labels.unusable_label_files(facts)
    return [*files, *facts.selected, *facts.problems, *unusable]


def _is_informative(table: Table, layout: Layout) -> bool:
    """False for a table of patients that only has columns such as the age."""
    has_origins = any(column_names.is_origin(name) for name in table.columns if name != table.key)
    has_split = bool(_table_labels.split_column(table)[0] or part_of(table.file.name))
    certainty = _table_labels.candidates(table, layout).certainty
    return not table.key or has_origins or has_split or certainty > _table_labels.Certainty.METADATA


def _shared_files(facts: Facts, folders: Sequence[str]) -> list[File]:
    prefixes = tuple(f"{folder}/" for folder in folders)
    return [file for file in _label_files(facts) if not str(file).startswith(prefixes)]


def _read_separately(facts: Facts, folders: Sequence[str]) -> Manifest:
    """Reads each folder as its site would, so that a simulation has the split of the real sites."""
    classes = _sibling_classes(facts.tree)
    resolved = {folder: _resolve_site(facts, folder, classes) for folder in folders}
    unsplit = [_at_site(folder, row) for folder, site in resolved.items() for row in site.images]
    _check_classes(Manifest(facts.stock.root, unsplit))
    sites = {folder: validate(site, facts.layout) for folder, site in resolved.items()}
    rows = [_at_site(folder, row) for folder, site in sites.items() for row in site.rows]
    inside = {row.file for row in rows}
    for row in (*map(Row, facts.stock.images), *facts.other_rows()):
        if row.file not in inside:
            rows.append(row._replace(skipped=_OUTSIDE) if row.skipped in ("", LABEL_FILE) else row)
    notes = [note for site in sites.values() for note in site.notes]
    _check_class_spellings(sites)
    if facts.guesses_layout and not _label_files(facts):
        reading = FolderReading(
            SITES,
            {row.file: row.label.text for row in unsplit if row.file.folder in facts.tree.levels},
            {row.file: row.site.text for row in unsplit if row.file.folder in facts.tree.levels},
        )
        notes += [located(facts.stock.root, note) for note in _advice.report(facts.tree, reading)]
    elif _may_have_patient_folders(facts):
        note = f"{facts.stock.root}: the {len(folders):,} numbered folders are read as sites."
        notes.append(Message(note, offer("read them as patients", labels="patient")))
    counts = collections.Counter(
        identifier
        for site in sites.values()
        for identifier in {spelling.key(row.group.identifier) for row in site.images} - {""}
    )
    if shared := sum(count > 1 for count in counts.values()):
        notes.append(
            f"{shared:,} patient identifiers occur at several sites, and are treated as different "
            "people. If they are the same people, list the images and patients of all sites in one "
            "label file next to the site folders."
        )
    return Manifest(facts.stock.root, rows, tuple(notes), has_separate_sites=True)


def _sibling_classes(tree: Tree) -> set[str]:
    """The folders of the sites that have several. At another site, one of them may be alone."""
    inside: dict[tuple[str, ...], set[str]] = collections.defaultdict(set)
    for path in tree.levels.values():
        inside[path[:1]].update(path[1:2])
    names = {name for names in inside.values() if len(names) > 1 for name in names}
    return {name for name in names if not _roles.are_containers([name])}


def _resolve_site(whole: Facts, folder: str, classes: Collection[str]) -> Manifest:
    layout = dataclasses.replace(whole.layout, site_column=NONE)
    if layout.labels == SITES:
        layout = dataclasses.replace(layout, labels=FOLDERS)
    stock = take_stock(whole.stock.root / folder)
    facts = collect(stock, layout, site=folder, classes=classes)
    try:
        return resolve(facts)
    except WrongRole as error:
        # The layouts in the site's own message would not fit the folder that the user has passed.
        reading = whole.tree.read(SITES)
        problem = f"{facts.stock.root}: {error.doubt}"
        raise Ambiguous(_advice.explain(whole.tree, problem, reading)) from None
    except Ambiguous:
        # One site's <class>/<name>/ is ambiguous, but the sites share the names of the classes.
        if _label_files(facts):
            raise
        if SITES not in whole.tree.patterns():
            problem = f"{whole.stock.root}: the labels are ambiguous"
            raise Ambiguous(_advice.explain(whole.tree, problem)) from None
    layout = dataclasses.replace(layout, labels="class")
    return resolve(dataclasses.replace(facts, layout=layout, pattern="class"))


def _at_site(folder: str, row: Row) -> Row:
    site = folder.rpartition("/")[2]
    # Separate sites number their patients independently.
    group = row.group._replace(name=f"{site}/{row.group.name}") if row.group.name else row.group
    file = File(f"{folder}/{row.file.folder}".rstrip("/"), row.file.name)
    return row._replace(file=file, site=Value(composed(site), FOLDER_NAMES), group=group)


def _check_class_spellings(sites: Mapping[str, Manifest]) -> None:
    """Real sites cannot merge their spellings of a class, so their simulation does not either."""
    first: dict[str, tuple[str, str]] = {}
    for site, manifest in sites.items():
        for name in number_classes(manifest.root, manifest.images)[1]:
            other, other_site = first.setdefault(spelling.class_key(name), (name, site))
            if other != name:
                raise ValueError(
                    f"Class names differ only in their spelling: {other!r} at {other_site} and "
                    f"{name!r} at {site}. Use the same name at all sites."
                )


def site_folders(root: pathlib.Path) -> tuple[pathlib.Path, ...]:
    """Returns the site folders of the layout `<site>/<class>/`, by name; () for other layouts."""
    if not root.is_dir():
        return ()
    tree = Tree(take_stock(root), Layout())
    if SITES not in tree.patterns():
        return ()
    found = set()
    for image, site in tree.read(SITES).sites.items():
        names = image.folder.split("/")
        level = [*map(composed, names)].index(site)
        found.add((site, "/".join(names[: level + 1])))
    return tuple(root / folder for _, folder in sorted(found))


def _has_user_folders(facts: Facts) -> bool:
    tree = facts.tree
    are_many = _roles.may_be_patients(set(tree.names_at(0).values()))
    return SITES in tree.patterns() and (are_many or tree.has_patients_at(0))


def for_partition(root: pathlib.Path, layout: Layout, partition: str) -> Layout:
    """Returns the layout in which the outer folders are sites, if a partition needs them to be."""
    if not root.is_dir() or partition not in ("sites", "users"):
        return layout
    if layout.labels_from_paths or layout.pattern:
        return layout
    try:
        return _for_partition(collect(take_stock(root), layout), partition)
    except ValueError:
        return layout  # Reading the folder raises the error again, with advice.


def _for_partition(facts: Facts, partition: str) -> Layout:
    layout = facts.layout
    if facts.manifests or layout.site_column in (FOLDERS, DICOM):
        return layout
    if site_column(facts, {layout.label_column or ""}, [])[0]:
        return layout
    # With "users", each person is an agent's user, not a group that may be held out as a whole.
    if partition == "users" and not _has_user_folders(facts):
        return layout
    return dataclasses.replace(layout, site_column=FOLDERS)
