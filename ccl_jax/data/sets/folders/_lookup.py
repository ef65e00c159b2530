"""Finds the images that the cells of a table name, in a time proportional to their number."""

import collections
import functools
import itertools
import re
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from ccl_jax.data.sets import spelling
from ccl_jax.data.sets.file_names import File, composed
from ccl_jax.data.sets.folders import _files, _identifiers

_NUMBERED_FOLDER = re.compile(r"(?:patient|subject|sub|case|study|p|s)[\W_]*(\d+)", re.I)
_PREFIX_WORDS = 3  # The longest identifier at the start of a file name, as in TCGA-02-0001_t1.png.


class Match(NamedTuple):
    """The files that best fit a path.

    Attributes:
      files: The files. Equal matches share one list.
      unmatched: The number of leading folders of the path that the files do not have.
      is_elsewhere: Whether the files are in other folders than the path says.
    """

    files: Sequence[File] = ()
    unmatched: int = 0
    is_elsewhere: bool = False


class Divider:
    """Divides lists of files by a key. Each list is divided once, however many rows refer to it."""

    def __init__(self, key: Callable[[File], object]) -> None:
        self._key = key
        self._divided: dict[int, tuple[Sequence[File], dict]] = {}

    def select(self, files: Sequence[File], value: object) -> Sequence[File]:
        """Returns the files whose key has a value."""
        if len(files) <= 1:
            return files if files and self._key(files[0]) == value else ()
        if id(files) not in self._divided:
            parts = collections.defaultdict(list)
            for file in files:
                parts[self._key(file)].append(file)
            self._divided[id(files)] = files, parts  # The reference keeps the id unique.
        return self._divided[id(files)][1].get(value, ())


class FileIndex:
    """Finds files by their path on this or another machine, their name, or their SOP instance UID."""

    def __init__(self, stock: _files.Stock) -> None:
        # The row of a skipped file must not be given to an image with the same name.
        skipped = [files for why, files in stock.set_aside.items() if why != _files.CONVERTED]
        files = [*stock.images, *(file for each in skipped for file in each)]
        self.images = dict.fromkeys(stock.images).keys()
        self.has_equal_names = len({image.name for image in stock.images}) < len(stock.images)
        self._root_name = composed(stock.root.absolute().name).lower()
        self._by_path = {composed(str(file)): file for file in files}
        self._by_name = collections.defaultdict(list)
        self._by_number = collections.defaultdict(list)
        self._by_level: dict[int, Divider] = {}
        uids = _identifiers.from_headers(stock, "SOPInstanceUID")
        for image in stock.images:
            name = composed(image.name).lower()
            stem = _files.without_suffix(name)
            for key in {name, stem, uids.get(image, name)}:
                self._by_name[key].append(image)
            if stem.isdecimal():
                self._by_number[spelling.key(stem)].append(image)

    @functools.cached_property
    def by_folder(self) -> Mapping[str, Sequence[File]]:
        """The images at any depth below each folder."""
        inside = collections.defaultdict(list)
        for image in self.images:
            for folder in itertools.accumulate(image.folder.split("/"), "{}/{}".format):
                inside[folder].append(image)
        return inside

    def find(self, cell: str, table_folder: str = "") -> Match:
        """Returns the files that share the name and the most folders with the path in a cell."""
        path = cell.replace("\\", "/").removeprefix("./")
        if exact := self._by_path.get(f"{composed(table_folder)}/{path}".removeprefix("/")):
            return Match([exact])
        *folders, name = path.lower().split("/")
        files: Sequence[File] = (
            self._by_name.get(name)
            or self._by_name.get(_files.without_suffix(name))  # 1.dcm may have become 1.png.
            or self._by_number.get(spelling.key(name), [])  # Spreadsheets turn 0007 into 7.
        )
        for level, folder in enumerate(reversed(folders)):
            if level not in self._by_level:
                self._by_level[level] = Divider(functools.partial(_folder_above, level))
            divider = self._by_level[level]
            if not (inside := divider.select(files, folder)):
                # If a file's whole path fits, the remaining folders are those of another machine.
                whole = divider.select(files, None)
                unmatched = len(folders) - level - (bool(whole) and folder == self._root_name)
                return Match(whole or files, unmatched, is_elsewhere=not whole)
            files = inside
        return Match(files)


def _folder_above(level: int, file: File) -> str | None:
    names = composed(file.folder).lower().split("/") if file.folder else []
    return names[-1 - level] if level < len(names) else None


def match_values(values: Mapping[File, str], cells: Collection[str]) -> dict[File, str]:
    """Returns the cell that equals each image's identifier.

    Another spelling, such as 7 for 007, only counts if no second cell or identifier could be meant.
    """
    cell_spellings = _spellings(cells)
    found = {}
    for key, spellings in _spellings(set(values.values())).items():
        if len(spellings) == len(cell_spellings.get(key, ())) == 1:
            found[spellings[0]] = cell_spellings[key][0]
        else:
            found |= {value: value for value in spellings if value in cells}
    return {image: found[value] for image, value in values.items() if value in found}


def _spellings(texts: Iterable[str]) -> dict[str, list[str]]:
    spellings = collections.defaultdict(list)
    for text in texts:
        spellings[spelling.key(text.replace("\\", "/").strip("./").replace("^", " "))].append(text)
    return spellings


def has_small_numbers(cells: Iterable[str]) -> bool:
    """Returns whether cells may be counters, which equal unrelated counters by chance."""
    return any(re.fullmatch(r"0*\d{1,3}(\.0)?", cell) for cell in cells)


def match_paths(images: Sequence[File], cells: Collection[str]) -> dict[File, str]:
    """Returns the cell that names a folder of each image, or the start of its file name."""
    matches = [match_values(values, cells) for values in _path_parts(images)]
    matches.sort(key=lambda match: len(set(match.values())), reverse=True)
    if has_small_numbers(cells):
        # Small numbers also count series and classes, so one level must have most of them.
        return matches[0] if len(set(matches[0].values())) > len(cells) / 2 else {}
    return dict(collections.ChainMap(*matches))


def _path_parts(images: Sequence[File]) -> Iterator[dict[File, str]]:
    folders = {image: composed(image.folder).split("/") for image in images}
    for level in range(max(map(len, folders.values()), default=0)):
        names = {image: path[level] for image, path in folders.items() if level < len(path)}
        yield names
        numbers = {image: _NUMBERED_FOLDER.fullmatch(name) for image, name in names.items()}
        yield {image: number[1] for image, number in numbers.items() if number}
        if level:
            yield {image: "/".join(folders[image][: level + 1]) for image in names}
    for count in range(_PREFIX_WORDS):
        pattern = re.compile(rf"[^ _-]+([ _-][^ _-]+){{{count}}}(?=[ _-])")
        prefixes = {image: pattern.match(composed(image.name)) for image in images}
        yield {image: prefix[0] for image, prefix in prefixes.items() if prefix}
