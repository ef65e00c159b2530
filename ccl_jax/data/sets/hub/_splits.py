"""Which files of a Hub repository belong to which split, and which splits are used.

Files are assigned by the rules of the Hub and of the `datasets` package. Everything here works on
file names.
"""

import collections
import glob
import posixpath
import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any

from fsspec.utils import glob_translate

from ccl_jax.data.sets.file_names import words

Splits = dict[str, list[str]]
"""File names or patterns by the name of their split, relative to the root of the repository."""

# In the order of preference.
KEYWORDS = {
    "train": ("train", "training"),
    "test": ("test", "testing", "eval", "evaluation"),
    "validation": ("validation", "valid", "val", "dev"),
}

_SEPARATOR = "[-._ 0-9]"
_SHARD = re.compile(r"(?P<stem>.*)-(?P<index>\d{5})-of-(?P<count>\d{5})[^/]*\.[^/]*")
# On the converted branch, "partial-" marks a truncated split, and very long splits have several parts.
_CONVERTED = re.compile(
    r"(?P<config>[^/]+)/(?:partial-)?(?P<split>[^/]+?)(?:-part\d+)?/(?P<index>\d{4})\.parquet"
)
_NOT_DATA = re.compile(
    r"[^.]*|.*\.(md|py|ipynb|sh|yaml|yml)|(config|dataset_infos?|dataset_dict)\.json|dummy_data\.zip"
)


def declared_patterns(config: Mapping[str, Any]) -> Splits:
    """The patterns of each split in an entry of the card's `configs`; empty if it declares none."""
    entries = config.get("data_files")
    if not entries:
        return {}
    if isinstance(entries, list) and all(isinstance(entry, dict) for entry in entries):
        pairs = [(entry.get("split"), entry.get("path")) for entry in entries]
    else:
        pairs = list(entries.items()) if isinstance(entries, dict) else [("train", entries)]
    patterns: Splits = {}
    for split, paths in pairs:
        paths = paths if isinstance(paths, list) else [paths]
        if split is None or str(split) in patterns or not all(isinstance(p, str) for p in paths):
            raise ValueError(
                "data_files in its README.md is invalid: each split must be listed once, with a name "
                "and a path. Choose another revision with hub:OWNER/NAME@REVISION."
            )
        patterns[str(split)] = [_below(config, path) for path in paths]
    return patterns


def resolve(config: Mapping[str, Any], files: Iterable[str]) -> Splits:
    """The data files of each split of a configuration.

    Args:
        config: An entry of the card's `configs`; empty for a repository that has none.
        files: All files of the repository.

    Returns:
        A declared split is included even if no file matches it.
    """
    data = [file for file in files if not _NOT_DATA.fullmatch(posixpath.basename(file))]
    if declared := declared_patterns(config):
        return {split: _matching(patterns, data) for split, patterns in declared.items()}

    sharded: Splits = {}
    for file in _matching([_below(config, "data/*")], data):
        if shard := _SHARD.fullmatch(posixpath.basename(file)):
            sharded.setdefault(shard["stem"], []).append(file)
    if sharded:
        return sharded
    # A keyword counts if it is a whole word. Folder names take precedence over file names.
    for endings in (("/**", f"{_SEPARATOR}*/**"), (f"{_SEPARATOR}*",)):
        splits: Splits = {}
        for split, keywords in KEYWORDS.items():
            patterns = [
                _below(config, f"**/{start}{keyword}{ending}")
                for keyword in keywords
                for start in ("", f"*{_SEPARATOR}")
                for ending in endings
            ]
            if matches := _matching(patterns, data):
                splits[split] = matches
        if splits:
            return splits
    return {"train": _matching([_below(config, "**")], data)}


def _below(config: Mapping[str, Any], pattern: str) -> str:
    """A pattern of a configuration, relative to the root of the repository."""
    return posixpath.normpath(posixpath.join(str(config.get("data_dir") or ""), pattern))


def _matching(patterns: Iterable[str], files: Sequence[str]) -> list[str]:
    """Matches as fsspec does: `*` stays within a folder, and `**/` stands for zero or more folders."""
    matches: set[str] = set()
    for pattern in patterns:
        expression, hidden = re.compile(glob_translate(pattern)), _count_hidden(pattern)
        matches.update(f for f in files if expression.match(f) and _count_hidden(f) == hidden)
    return _sorted(matches)


def _count_hidden(path: str) -> int:
    """Hidden files, and folders such as `__MACOSX`, match only patterns that spell them out."""
    *folders, name = path.split("/")
    return name.startswith(".") + sum(folder.startswith((".", "__")) for folder in folders)


def _sorted(files: Iterable[str]) -> list[str]:
    return sorted(files, key=lambda file: file.split("/"))


def parquet_files(files: Sequence[str]) -> list[str]:
    """The Parquet files of a split; none if the split is mainly in another format, such as images."""
    data = [file for file in files if not posixpath.basename(file).startswith("metadata.")] or files
    counts = collections.Counter(posixpath.splitext(file)[1] for file in data)
    if counts[".parquet"] < max(counts.values(), default=0):
        return []
    return [file for file in data if file.endswith(".parquet")]


def converted_configs(files: Iterable[str]) -> dict[str, Splits]:
    """The splits of each configuration on the converted branch, `CONFIG/SPLIT/0000.parquet`."""
    configs: dict[str, Splits] = {}
    for file in _sorted(files):
        if match := _CONVERTED.fullmatch(file):
            configs.setdefault(match["config"], {}).setdefault(match["split"], []).append(file)
    return configs


def missing_files(files: Sequence[str], patterns: Sequence[str] = ()) -> list[str]:
    """The files that a split lacks according to its declared patterns or the numbers of its shards."""
    named = [pattern for pattern in patterns if not glob.has_magic(pattern)]
    absent = [file for file in named if file.endswith(".parquet") and file not in files]
    shards = _missing_shards(files)
    # Patterns may select some of the shards on purpose.
    return absent + (_matching(patterns, shards) if patterns else shards)


def _missing_shards(files: Sequence[str]) -> list[str]:
    shards = collections.defaultdict(set)
    missing = []
    for file in files:
        if match := _SHARD.fullmatch(file):
            shards[match["stem"], int(match["count"])].add(int(match["index"]))
        elif (match := _CONVERTED.fullmatch(file)) and (index := int(match["index"])):
            # Converted files are numbered from 0000, without a total.
            previous = f"{posixpath.dirname(file)}/{index - 1:04}.parquet"
            missing += [] if previous in files else [previous]
    for (stem, count), indices in shards.items():
        first = 1 if count in indices else 0  # Some datasets count from 1.
        absent = [index for index in range(first, first + count) if index not in indices]
        missing += [f"{stem}-{index:05}-of-{count:05}.parquet" for index in absent]
    return missing


def candidates(role: str, splits: Collection[str]) -> list[str]:
    """The splits that fit a key of `KEYWORDS`: one named by a keyword, else all that contain one."""
    for keyword in KEYWORDS[role]:
        if exact := [split for split in splits if split.lower() == keyword]:
            return exact
    return [split for split in splits if role_of(split) == role]


def role_of(name: str) -> str | None:
    """The first key of `KEYWORDS` that a name contains; so `train_eval` is never used for testing."""
    return next((role for role, keywords in KEYWORDS.items() if words(name) & {*keywords}), None)
