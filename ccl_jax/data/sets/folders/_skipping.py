"""Sets files aside before a folder is read: masks, and the files that match --skip."""

import collections
import fnmatch
import functools
import re
from collections.abc import Collection, Iterator, Sequence

from ccl_jax.data.sets.file_names import File, composed, part_of
from ccl_jax.data.sets.folders._files import Stock, without_suffix
from ccl_jax.data.sets.folders._settings import flag, is_off

MASKS = "masks of other images"
"""The reason for skipping a mask."""

_MATCHING = "files that match --skip"

_MASK_WORDS = frozenset(
    [
        *("mask", "masks", "seg", "segs", "segmentation", "segmentations", "trimap", "trimaps"),
        *("gt", "truth", "groundtruth", "annotation", "annotations", "label", "labels"),
    ]
)
_IMAGE_WORDS = frozenset(["image", "images", "img", "imgs", "jpeg", "jpg", "png"])
_MAY_HAVE_MASK_WORD = re.compile("|".join(sorted(_MASK_WORDS)), re.IGNORECASE)

_Words = tuple[str, ...]


def parse(setting: str | None) -> list[str]:
    """Returns the comma-separated entries of --skip."""
    return [entry.strip() for entry in (setting or "").split(",") if entry.strip()]


def without_matches(stock: Stock, setting: str | None, site: str = "") -> Stock:
    """Sets aside the files that match --skip. `site` is the path of a site within --data_dir."""
    patterns = [entry for entry in parse(setting) if not is_off(entry)]
    if not patterns:
        return stock
    others = [file for files in stock.skipped.values() for file in files]
    paths = {file: composed(f"/{site}/{file}/") for file in (*stock.images, *stock.tables, *others)}
    matches: set[File] = set()
    for pattern in patterns:
        name = composed(pattern).replace("\\", "/").removeprefix("./").strip("/")
        glob = re.compile(fnmatch.translate(f"*/{name}/*"))
        found = {file for file, path in paths.items() if f"/{name}/" in path or glob.match(path)}
        if not found and not site:
            raise ValueError(
                f"The pattern {pattern} of --skip matches no file or folder in {stock.root}. Correct "
                "it, or omit the flag."
            )
        matches |= found
    if stock.images and not site and matches.issuperset(stock.images):
        raise ValueError(
            f"{flag('skip', setting or '')} matches all images in {stock.root}. Use a narrower pattern."
        )
    return _set_aside(stock, matches, _MATCHING)


def without_masks(stock: Stock) -> Stock:
    """Sets aside the images that are named after another image and a word such as mask."""
    marked = {image for image in stock.images if _is_marked(image)}
    if not marked:
        return stock
    originals = {_identity(image) for image in stock.images if image not in marked}
    masks = {image for image in marked if not originals.isdisjoint(_possible_originals(image))}
    # In a folder of masks, some may lack their image or follow another naming scheme.
    totals = collections.Counter(image.folder for image in marked)
    counts = collections.Counter(image.folder for image in masks)
    folders = {folder for folder in counts if counts[folder] > totals[folder] / 2}
    folders |= _mask_folders({image.folder for image in stock.images})
    return _set_aside(stock, masks | {image for image in marked if image.folder in folders}, MASKS)


def _is_marked(image: File) -> bool:
    if not _MAY_HAVE_MASK_WORD.search(path := str(image)):
        return False
    return not _MASK_WORDS.isdisjoint(_words(path))


def _mask_folders(folders: Collection[str]) -> set[str]:
    """The folders named masks that are next to a folder named images."""
    names = {folder.lower() for folder in folders}
    return {
        folder
        for folder in folders
        if (match := re.fullmatch("(.*/|)masks", folder.lower())) and f"{match[1]}images" in names
    }


def _words(name: str) -> _Words:
    spaced = re.sub("([a-z])([A-Z])", r"\1 \2", composed(name))
    return tuple(re.findall(r"[^\W\d_]+|\d+", spaced.lower()))


def _plain(words: Sequence[str]) -> _Words:
    return tuple(word for word in words if word not in _MASK_WORDS and word not in _IMAGE_WORDS)


@functools.lru_cache(maxsize=1024)
def _place(folder: str, without_mask_folders: bool = False) -> _Words:
    """The words of a folder's path that distinguish its images from those of other folders."""
    names = [name for name in folder.split("/") if not part_of(name)]
    if without_mask_folders:
        names = [name for name in names if _MASK_WORDS.isdisjoint(_words(name))]
    return _plain(_words("/".join(names)))


def _identity(image: File) -> tuple[_Words, _Words]:
    return _place(image.folder), _plain(_words(without_suffix(image.name)))


def _possible_originals(mask: File) -> Iterator[tuple[_Words, _Words]]:
    """The identities of x.png for names such as x_mask.png, x_mask_2.png and lung masks/x.png."""
    words = _words(without_suffix(mask.name))
    before = [words[:position] for position, word in enumerate(words) if word in _MASK_WORDS]
    for place in (_place(mask.folder), _place(mask.folder, without_mask_folders=True)):
        for name in (words, *filter(None, before)):
            yield place, _plain(name)


def _set_aside(stock: Stock, files: Collection[File], reason: str) -> Stock:
    def remaining(some: Sequence[File]) -> tuple[File, ...]:
        return tuple(file for file in some if file not in files)

    if not files:
        return stock
    set_aside = {why: rest for why, some in stock.set_aside.items() if (rest := remaining(some))}
    return stock._replace(
        images=remaining(stock.images),
        tables=remaining(stock.tables),
        others=remaining(stock.others),
        dead=remaining(stock.dead),
        set_aside=set_aside | {reason: tuple(sorted(files))},
        headers={image: header for image, header in stock.headers.items() if image not in files},
    )
