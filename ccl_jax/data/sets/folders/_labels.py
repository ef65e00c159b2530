"""Chooses the labels: flags come before label files, and label files before folder names."""

from ccl_jax.data.sets.folders import (
    _advice,
    _doubts,
    _label_files,
    _no_labels,
    _roles,
    _table_labels,
)
from ccl_jax.data.sets.folders._facts import Facts
from ccl_jax.data.sets.folders._label_files import Labels, with_source
from ccl_jax.data.sets.folders._layout import FOLDER_NAMES, FolderReading
from ccl_jax.data.sets.folders._settings import (
    FOLDERS,
    NAMES,
    SITES,
    Ambiguous,
    NothingSaid,
    WrongRole,
    flag,
)


def resolve(facts: Facts, notes: list[str], fewest_classes: int, expect_sites: bool) -> Labels:
    """Returns the labels, and appends to `notes`.

    Folders are classes only if there are at least `fewest_classes`. With `expect_sites`, two levels of
    folders mean `<site>/<class>/` in case of doubt.
    """
    layout = facts.layout
    if layout.labels == NAMES and (prefixes := _no_labels.prefixes(facts)):
        return Labels(with_source(prefixes, "the file names"))
    readings = _folder_readings(facts)
    is_given = layout.labels_from_paths
    folders = [
        each
        for each in readings
        if len(each.classes) >= fewest_classes
        and not _roles.are_containers(each.classes)
        and (is_given or layout.folders_first or not facts.tree.is_archive_structure(each))
    ]
    if layout.strict and len(folders) > 1:
        folders = [each for each in folders if len(each.classes) > 1] or folders
    try:
        labels = _label_files.resolve(
            facts, [each for each in folders if len(each.classes) > 1], notes
        )
        if folders and not labels and (problems := _no_labels.unusable_label_files(facts)):
            file, problem = next(iter(problems.items()))
            raise ValueError(f"{facts.stock.root / str(file)} seems to have labels, but {problem}")
    except ValueError as error:
        if layout.label_column is not None:
            raise
        if not folders:
            raise type(error)(f"{error}{_no_labels.names_advice(facts)}") from None
        if not layout.folders_first:
            if isinstance(error, Ambiguous):
                raise
            raise type(error)(f"{error}{_folders_instead(facts, folders[0])}") from None
        notes.append(f"as when the run was started, a label file is not used: {error}")
        labels = None
    if labels:
        if labels.folders and labels.folders.sites:
            _check(facts, labels.folders)
        return labels
    if not folders:
        raise NothingSaid(_no_labels.explain(facts, readings))
    if len(folders if layout.strict else readings) > 1 and expect_sites:
        folders = [facts.tree.read(SITES)]
    if len(folders) > 1:
        problem = f"{facts.stock.root}: the labels are ambiguous"
        message = _advice.explain(facts.tree, problem)
        is_for_training = fewest_classes > 1  # The other commands have no --partition.
        if is_for_training and SITES in _advice.fitting_layouts(facts.tree):
            message += " To assign one site to each agent, pass --partition=sites."
        raise Ambiguous(message)
    _check(facts, folders[0])
    if facts.guesses_layout and not facts.site:
        notes += _advice.report(facts.tree, folders[0])
    return Labels(with_source(folders[0].labels, FOLDER_NAMES), folders[0])


def _check(facts: Facts, reading: FolderReading) -> None:
    """Refuses a doubtful reading of the folder names, unless the user has stated it."""
    if not facts.guesses_layout:
        return
    tree, root = facts.tree, facts.stock.root
    if doubt := _doubts.about_roles(tree, reading):
        message = _advice.explain(tree, f"{root}: {doubt}", reading)
        raise WrongRole(message + _no_labels.on_unused_tables(facts), doubt)
    if reading.sites and not tree.has_patients_at(0):
        doubt = _doubts.about_sites(tree)
    else:
        doubt = _doubts.about_inner_folders(tree, reading)
    if doubt:
        raise Ambiguous(_advice.explain(tree, f"{root}: {doubt}"))


def _folders_instead(facts: Facts, reading: FolderReading) -> str:
    """The advice to ignore an unusable label file; "" if the folders are no alternative."""
    if len(reading.classes) < 2 or _doubts.about_roles(facts.tree, reading):
        return ""
    flags = f"--labels={reading.flag}"
    if unreadable := [str(file) for file in facts.unreadable_origins()]:
        flags += f" {flag('skip', ','.join(unreadable))}"
    return f" To use the folder names as labels instead, pass {flags}."


def _folder_readings(facts: Facts) -> list[FolderReading]:
    layout = facts.layout
    if facts.pattern:
        return [facts.tree.read(facts.pattern)] if layout.labels_from_paths else []
    # A selected table may only add patients, sites or a split to the class folders.
    selected = [table for table in facts.tables if table.file in facts.selected]
    adds_to_folders = selected and not any(
        _table_labels.candidates(t, layout).columns for t in selected
    )
    if layout.labels not in (None, FOLDERS) and not adds_to_folders:
        return []
    patterns = [SITES] if layout.site_column == FOLDERS else facts.tree.patterns()
    return list(map(facts.tree.read, patterns))
