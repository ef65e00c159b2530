"""The reasons against a reading of the folder names that the user has not stated."""

from collections.abc import Collection

from ccl_jax.data.sets import spelling
from ccl_jax.data.sets.folders import _identifiers, _roles
from ccl_jax.data.sets.folders._layout import FolderReading, Tree, are_diagnoses
from ccl_jax.data.sets.folders._settings import FOLDERS


def about_names(names: Collection[str], noun: str) -> str:
    """Explains why folders have another role than "classes" or "sites"; "" if they have none."""
    roles: dict[str, Collection[str]] = {
        "patients": [name for name in names if _identifiers.PERSON_NAME.match(name)],
        # A single class may be called train, but no site is.
        "splits": [
            name for name in names if noun == "sites" and name.lower() in _roles.SPLIT_NAMES
        ],
        "containers": [name for name in names if _roles.is_container(name)],
    }
    # Numbered classes are usual, unlike many numbered sites.
    if _roles.are_patients(names) or (noun == "sites" and _roles.may_be_patients(names)):
        roles["patients"] = names
    if _roles.are_splits(names):
        roles["splits"] = names
    if _roles.are_containers(names):
        roles["containers"] = names
    for role, folders in roles.items():
        if folders:
            listed = spelling.examples(sorted(folders))
            return f"some folders ({listed}) are named like {role} rather than {noun}"
    return ""


def about_roles(tree: Tree, reading: FolderReading) -> str:
    """Returns the first objection of `about_names` to the classes and sites of a reading."""
    # Outer folders that are known to be patients do not become sites.
    sites = set() if tree.has_patients_at(0) else set(reading.sites.values())
    return about_names(reading.classes, "classes") or about_names(sites, "sites")


def about_sites(tree: Tree) -> str:
    """Explains why the outermost folders may not be sites, judging by their content; or ""."""
    paths = tree.usual_paths
    outer = {path[0] for path in paths if path}
    if _roles.are_sites(outer) or tree.depth < 2:
        return ""
    if _roles.are_sites({path[1] for path in paths}):
        return "the inner folders are named like sites, but the outer ones are not"
    if tree.depth == 2:
        return ""
    # Each site may have an enclosing folder of its own.
    branching = (k for k in range(1, tree.depth) if len({p[: k + 1] for p in paths}) > len(outer))
    level = next(branching, tree.depth - 1)
    pairs = {(path[0], path[level]) for path in paths}
    if len(pairs) > len({name for _, name in pairs}):
        return ""
    return (
        f"the outermost folders ({spelling.examples(sorted(outer))}) share no class, unlike sites"
    )


def about_inner_folders(tree: Tree, reading: FolderReading) -> str:
    """Explains why folders further inside could be the classes instead of the outermost; or ""."""
    if reading.flag not in (FOLDERS, "class/part"):
        return ""
    pairs = {(path[:2], path[2]) for path in tree.levels.values() if len(path) > 2}
    middle = {name for (_, name), _ in pairs}
    inner = {name for _, name in pairs}
    if len(inner) < 2 or all(map(_identifiers.ARCHIVE_FOLDER.fullmatch, inner)):
        return ""
    if _roles.are_sites(reading.classes):
        could_be_classes = len(inner) < len(pairs)
    elif len(middle) == 1:  # Without this level, the tree could be one of sites and classes.
        could_be_classes = len(inner) < len(pairs) or tree.depth > 3
    else:
        has_patients = tree.has_patients_at(1) or any(
            map(_identifiers.PATIENT_FOLDER.match, middle)
        )
        could_be_classes = has_patients and tree.depth == 3 and are_diagnoses(pairs)
    return "the classes could be the outer or the inner folders" if could_be_classes else ""
