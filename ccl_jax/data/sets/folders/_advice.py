"""Describes a tree of folders to the user, with the values of --labels that fit it."""

from collections.abc import Collection, Mapping, Sequence

from ccl_jax.data.sets.folders import _doubts, _identifiers, _roles
from ccl_jax.data.sets.folders._layout import FolderReading, Tree
from ccl_jax.data.sets.folders._offers import Message, Offer, offer
from ccl_jax.data.sets.folders._settings import FOLDERS, SITES

_MOST_CLASS_LEVELS = 3


def explain(tree: Tree, problem: str, doubted: FolderReading | None = None) -> Message:
    """Returns the error for folders that cannot be read without a flag."""
    offers = layout_offers(tree)
    if doubted is not None:
        names = doubted.classes | set(doubted.sites.values())
        if containers := sorted(filter(_roles.is_container, names)):
            offers.append(offer("omit these folders", skip=",".join(containers)))
        if not any(map(_roles.is_only_split, set(doubted.sites.values()))):
            offers.append(offer("use them nevertheless", labels=doubted.pattern))
    return Message(f"{problem}. {show_levels(tree)}", *offers)


def sites_or_classes(tree: Tree, problem: str) -> Message:
    """Offers both readings of outer folders that may be the sites or the classes."""
    return Message(
        f"{problem}. {show_levels(tree)}",
        offer("use the outer folders as sites", labels=SITES),
        offer("use them as classes", labels="class"),
    )


def layout_offers(tree: Tree) -> list[Offer]:
    """Offers each layout that fits the names of the folders."""
    return [offer("select a layout", labels=each) for each in _fitting_layouts(tree)]


def report(tree: Tree, reading: FolderReading) -> list[str]:
    """Returns a note that states a reading, unless the tree consists of plain classes and sites."""
    pattern = reading.pattern
    doubt = _doubts.about_reading(tree, reading).text
    if pattern == SITES and tree.has_patients_at(0):
        pattern = "patient/class"
    elif not doubt and _is_plain(tree, reading):
        return []
    others = [each for each in _fitting_layouts(tree) if _meaning(each) != _meaning(pattern)]
    offers = [offer("select another layout", labels=each) for each in others]
    if "patient/class" in others and _roles.may_be_patients(set(reading.sites.values())):
        offers.append(offer("declare the folders to be patients", group_column=FOLDERS))
    start = f"{doubt}. The" if doubt else "the"
    note = f"{start} folders are read as {tree.name_of(pattern)}. {show_levels(tree)}"
    return [Message(note, *offers)]


def _is_plain(tree: Tree, reading: FolderReading) -> bool:
    depths = {len(tree.levels[image.folder]) for image in reading.labels}
    if reading.pattern != SITES:
        return depths == {1}
    pairs = {(site, reading.labels[image]) for image, site in reading.sites.items()}
    sites = set(reading.sites.values())
    share_classes = len(pairs) > len(reading.classes)
    are_named = _roles.resemble_sites(sites) or not _roles.are_identifiers(sites)
    return depths == {2} and share_classes and are_named


def _meaning(pattern: str) -> list[str]:
    """The levels up to the class. Patients directly inside it are the subject of another note."""
    words = pattern.replace("class/patient", "class").split("/")
    while words[-1] == "part":
        words.pop()
    return words


def show_levels(tree: Tree) -> str:
    """Returns a sentence with two real paths and the levels that a layout names in them."""
    first, last = tree.examples
    levels = ["/".join(tree.levels[image.folder]) for image in (first, last)]
    return f"The folder levels of {first} are {levels[0]}, and those of {last} are {levels[1]}."


def _fitting_layouts(tree: Tree) -> list[str]:
    """Returns the layouts that give at least two classes, and no level a role against its names."""
    paths = tree.usual_paths
    roles = _evident_roles(tree)
    free = [level for level in range(tree.depth) if level not in roles]
    if "patient" not in roles.values() and (patients := _identifier_level(paths, free)) is not None:
        roles[patients] = "patient"
        free.remove(patients)
    layouts = [_with_classes_at(tree, level, roles) for level in free[:_MOST_CLASS_LEVELS]]
    # Numbered outer folders may be patients or sites.
    if roles.get(0) == "patient" and _roles.are_numbered(_names(paths, 0)):
        layouts += [each.replace("patient", "site") for each in layouts if "site" not in each]
    if tree.depth == 2 and "split" not in roles.values():
        offered = {each.split("/").index("class") for each in layouts}
        are_numbers = all(map(str.isdecimal, _names(paths, 0)))  # These may be class indices.
        patterns = [*tree.patterns(), "class/part"] if are_numbers else tree.patterns()
        layouts += [p for p in patterns if p.split("/").index("class") not in offered]
    return [each for each in dict.fromkeys(layouts) if _fits(tree, each.split("/"))]


def _names(paths: Collection[Sequence[str]], level: int) -> set[str]:
    return {path[level] for path in paths if len(path) > level}


def _evident_roles(tree: Tree) -> dict[int, str]:
    """The levels whose names or DICOM headers show what they are."""
    roles: dict[int, str] = {}
    for level in range(tree.depth):
        names = _names(tree.usual_paths, level)
        has_training = "train" in map(_roles.split_of, names) and not tree.splits
        is_split = _roles.are_splits(names) or (level == 0 < tree.depth - 1 and len(names) <= 3)
        if has_training and is_split and "split" not in roles.values():
            roles[level] = "split"
        elif len(names) == 1 or _roles.are_containers(names) or _roles.are_splits(names):
            roles[level] = "part"
        elif _roles.are_certainly_sites(names) and "site" not in roles.values():
            roles[level] = "site"
        elif _roles.are_patients(names) or tree.has_patients_at(level):
            roles[level] = "part" if "patient" in roles.values() else "patient"
    return roles


def _identifier_level(paths: Collection[Sequence[str]], free: Sequence[int]) -> int | None:
    """The level that most resembles patients: each of its names occurs in only one folder."""
    if len(free) < 2:
        return None
    if _roles.may_be_patients(_names(paths, free[0])):
        return free[0]
    unique = [
        level
        for level in free[1:]
        if len(_names(paths, level)) == len({tuple(path[: level + 1]) for path in paths})
        and len(_names(paths, level)) > len({tuple(path[:level]) for path in paths})
    ]
    counts = [len(_names(paths, level)) for level in free]
    candidates = [*unique, free[0]] if counts[0] > max(counts[1:]) else unique
    numbered = [level for level in candidates if _roles.are_identifiers(_names(paths, level))]
    return next(iter(numbered + unique[-1:]), None)


def _with_classes_at(tree: Tree, level: int, roles: Mapping[int, str]) -> str:
    words = [roles.get(each, "part") for each in range(tree.depth)]
    words[level] = "class"
    outer = next(each for each in range(tree.depth) if each not in roles)
    pairs = {(path[outer], path[level]) for path in tree.usual_paths}
    if "site" not in words and outer < level and len(pairs) > len(_names(tree.usual_paths, level)):
        words[outer] = "site"
    # A layout omits the images that have fewer levels than it names.
    while len(words) > tree.least_depth and words[-1] == "part":
        words.pop()
    return "/".join(words)


def _fits(tree: Tree, words: Sequence[str]) -> bool:
    names = {word: _names(tree.usual_paths, level) for level, word in enumerate(words)}
    if len(names["class"]) < 2 or len(names.get("patient", ())) == len(names["class"]):
        return False
    sites = names.get("site", set())
    if any(map(_identifiers.PERSON_NAME.match, sites)) or _roles.are_certainly_sites(
        names["class"]
    ):
        return False
    has_wrong_sites = _doubts.about_names(sites, "sites").text and not _roles.are_patients(sites)
    return not (has_wrong_sites or _doubts.about_names(names["class"], "classes").is_decisive)
