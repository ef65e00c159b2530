"""Describes a tree of folders to the user, with the values of --labels that fit it."""

from collections.abc import Collection, Iterable, Mapping, Sequence

from ccl_jax.data.sets import spelling
from ccl_jax.data.sets.folders import _doubts, _roles
from ccl_jax.data.sets.folders._layout import FolderReading, Tree
from ccl_jax.data.sets.folders._settings import FOLDERS, SITES, flag

_MOST_CLASS_LEVELS = 3


def explain(tree: Tree, problem: str, doubted: FolderReading | None = None) -> str:
    """Returns the error for folders that cannot be read without a flag."""
    sentences = [f"{problem}.", show_levels(tree)]
    if layouts := fitting_layouts(tree):
        sentences.append(f"Pass {offer(tree, layouts)}.")
    if doubted is None:
        return " ".join(sentences)
    names = doubted.classes | set(doubted.sites.values())
    containers = sorted(filter(_roles.is_container, names))
    if containers and len(doubted.classes.difference(containers)) > 1:
        sentences.append(f"To omit these folders, pass {flag('skip', ','.join(containers))}.")
    elif not layouts:
        sentences.append("Add a CSV file with a column of file names and a column named label.")
    if _roles.may_be_patients(set(doubted.sites.values())) and "patient/class" in layouts:
        sentences.append(f"--group_column={FOLDERS} also declares these folders to be patients.")
    has_splits = _roles.are_splits(set(doubted.sites.values()))
    is_usable = len(doubted.classes) > 1 and _trains_on_all(tree, doubted.pattern.split("/"))
    if doubted.pattern not in layouts and is_usable and not has_splits:
        sentences.append(f"To use them nevertheless, pass {offer(tree, [doubted.pattern])}.")
    return " ".join(sentences)


def report(tree: Tree, reading: FolderReading) -> list[str]:
    """Returns a note that states a reading, unless the tree consists of plain classes and sites."""
    pattern = reading.pattern
    if pattern == SITES and tree.has_patients_at(0):
        pattern = "patient/class"
    elif _is_plain(tree, reading):
        return []
    note = f"the folders are read as with --labels={pattern}. {show_levels(tree)}"
    others = [each for each in fitting_layouts(tree) if _meaning(each) != _meaning(pattern)]
    return [f"{note} For another reading, pass {offer(tree, others)}." if others else note]


def _is_plain(tree: Tree, reading: FolderReading) -> bool:
    depths = {len(tree.levels[image.folder]) for image in reading.labels}
    if reading.pattern != SITES:
        return depths == {1}
    pairs = {(site, reading.labels[image]) for image, site in reading.sites.items()}
    sites = set(reading.sites.values())
    share_classes = len(pairs) > len(reading.classes)
    are_named = _roles.are_sites(sites) or not _roles.are_identifiers(sites)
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


def offer(tree: Tree, patterns: Iterable[str]) -> str:
    """Lists layouts as flags, each with the classes, sites and patients that it gives."""
    offers = []
    for pattern in patterns:
        words = pattern.split("/")
        parts = [
            f"{noun} {spelling.examples(sorted(_names(tree.usual_paths, words.index(word))))}"
            for word, noun in (("class", "classes"), ("site", "sites"), ("patient", "patients"))
            if word in words
        ]
        offers.append(f"--labels={pattern} ({'; '.join(parts)})")
    return " or ".join(offers)


def fitting_layouts(tree: Tree) -> list[str]:
    """Returns the layouts that give at least two classes, and no level a role against its names."""
    paths = tree.usual_paths
    roles = _evident_roles(tree)
    free = [level for level in range(tree.depth) if level not in roles]
    if "patient" not in roles.values() and (patients := _identifier_level(paths, free)) is not None:
        roles[patients] = "patient"
        free.remove(patients)
    layouts = [_with_classes_at(tree, level, roles) for level in free[:_MOST_CLASS_LEVELS]]
    if tree.depth == 2 and "split" not in roles.values():
        offered = {each.split("/").index("class") for each in layouts}
        layouts += [p for p in tree.patterns() if p.split("/").index("class") not in offered]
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
    if outer < level and len(pairs) > len(_names(tree.usual_paths, level)):
        words[outer] = "site"
    # A layout omits the images that have fewer levels than it names.
    while len(words) > tree.least_depth and words[-1] == "part":
        words.pop()
    return "/".join(words)


def _trains_on_all(tree: Tree, words: Sequence[str]) -> bool:
    """Whether the classes and sites of the test images also have training images."""
    splits = [(tree.levels[folder], split) for folder, split in tree.splits.items()]
    if "split" in words:
        at = words.index("split")
        splits = [(path, _roles.split_of(path[at]) or "") for path in tree.usual_paths]
    tested = [path for path, split in splits if split not in ("train", "")]
    trained = [path for path, split in splits if split == "train"]
    return all(
        _roles.are_containers([name])
        for level, word in enumerate(words)
        if word in ("class", "site")
        for name in _names(tested, level) - _names(trained, level)
    )


def _fits(tree: Tree, words: Sequence[str]) -> bool:
    names = {word: _names(tree.usual_paths, level) for level, word in enumerate(words)}
    if len(names["class"]) < 2 or len(names.get("patient", ())) == len(names["class"]):
        return False
    return _trains_on_all(tree, words) and not (
        _doubts.about_names(names["class"], "classes")
        or _doubts.about_names(names.get("site", ()), "sites")
    )
