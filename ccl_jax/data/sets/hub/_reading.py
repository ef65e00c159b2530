"""Downloads, checks and reads the splits of a Hub dataset, and reports which ones were used."""

import pathlib

import pyarrow
import pyarrow.parquet

from ccl_jax.data.registry import Request
from ccl_jax.data.sets.formats.columns import Columns, assemble, read_columns
from ccl_jax.data.sets.formats.contents import Arrays
from ccl_jax.data.sets.hub import _splits
from ccl_jax.data.sets.hub._layout import Layout, Name, choose_splits, find_layout


def read(request: Request) -> tuple[Arrays, list[str]]:
    """The images and labels of a dataset, and notes on where they are from."""
    name = Name.parse(request.name)
    layout = find_layout(request, name)
    train, tests = choose_splits(layout, name)

    def read_split(split: str) -> Columns | None:
        files, size = _fetch(layout, split), request.image_size or 32
        return read_columns(files, size, split == train, request.label_column, request.group_column)

    # Decoding takes long, so missing files are reported first.
    for split in tests[:1]:
        _check_disjoint(layout, train, split)
    for split in (train, *tests[:1]):
        _fetch(layout, split)
    training = read_split(train)
    if training is None:
        raise ValueError("the dataset has no image column. Choose an image dataset.")
    used, unlabelled = {train: training}, []
    for split in tests:
        _check_disjoint(layout, train, split)
        if columns := read_split(split):
            used[split] = columns
            break
        if name.test:
            raise ValueError(f"split {split} has no labels. Select another split for testing.")
        unlabelled.append(split)

    found = assemble({f"split {split}": x for split, x in used.items()}, None, request.group_column)
    defects = _defects(layout, name, used)
    if defects and not name.train:
        raise ValueError(
            f"{defects[0]} Download the right files and use --dataset=table or --dataset=folder. To "
            f"accept the data as they are, pass {name._replace(config=layout.config, train=train)}."
        )
    notes = [*_describe(layout, name, used, unlabelled), *defects, *_caveats(layout, used)]
    return found, notes


def _check_disjoint(layout: Layout, train: str, test: str) -> None:
    if shared := set(layout.splits[train]) & set(layout.splits[test]):
        raise ValueError(
            f"{min(shared)} belongs to both split {train} and split {test}, so test images would be "
            "trained on. Select other splits with :CONFIG:TRAIN_SPLIT:TEST_SPLIT, or download the "
            "files and use --dataset=table."
        )


def _fetch(layout: Layout, split: str) -> list[pathlib.Path]:
    """The paths of all files of a split; a ValueError if any is missing or damaged."""
    snapshot, files = layout.snapshot, layout.splits[split]
    if not files and snapshot.fully_listed:
        raise ValueError(
            f"split {split} has no Parquet files in the repository. Choose another revision with "
            "hub:OWNER/NAME@REVISION, or other splits with :CONFIG:TRAIN_SPLIT:TEST_SPLIT."
        )
    if not files:
        raise snapshot.incomplete(f"split {split} has no files")
    if not snapshot.fully_listed and (missing := _missing(layout, split)):
        raise snapshot.incomplete(f"split {split} lacks {missing[0]}")
    paths = snapshot.fetch(files)
    rows, expected = sum(map(_count_rows, paths)), layout.sizes.get(split, 0)
    # With the Hub's list of files, a difference only means that the card is out of date.
    if rows < expected and not snapshot.fully_listed and not _is_truncated(layout, split):
        raise snapshot.incomplete(f"split {split} has {rows:,} of its {expected:,} rows")
    return paths


def _missing(layout: Layout, split: str) -> list[str]:
    return _splits.missing_files(layout.splits[split], layout.patterns.get(split, []))


def _count_rows(path: pathlib.Path) -> int:
    try:
        return pyarrow.parquet.read_metadata(path).num_rows
    except (pyarrow.ArrowException, OSError) as error:
        raise ValueError(
            f"{path} is truncated or is not a Parquet file. Delete {path.resolve()} to "
            "download it again."
        ) from error


def _is_truncated(layout: Layout, split: str) -> bool:
    """Whether the Hub converted only the beginning of a split."""
    return pathlib.PurePosixPath(layout.splits[split][0]).parent.name.startswith("partial-")


def _describe(
    layout: Layout, name: Name, used: dict[str, Columns], unlabelled: list[str]
) -> list[str]:
    """Notes that name the splits with their sizes, and the commit."""
    purposes = [
        f"{purpose} on split {split} ({len(used[split].labels):,} images)"
        for purpose, split in zip(("training", "testing"), used, strict=False)
    ]
    unused = [
        f"{split} (no labels)" if split in unlabelled else split
        for split in layout.splits
        if split not in used
    ]
    splits = ", ".join(purposes) + (f"; not used: {', '.join(unused)}." if unused else ".")
    folder = layout.snapshot.folder
    pinned = name._replace(revision=folder.name, config=layout.config)
    column = next(iter(used.values())).source
    return [splits, f"classes from column {column}; read as {pinned} from {folder}."]


def _defects(layout: Layout, name: Name, used: dict[str, Columns]) -> list[str]:
    """Describes data that are known to be missing or in the wrong split."""
    defects = [
        f"split {split} is truncated, because the Hub converts only its first 5 GB."
        for split in used
        if _is_truncated(layout, split)
    ]
    train = next(iter(used))
    if _splits.role_of(train) == "train" and not name.train and not layout.patterns:
        held_out = ("test", "validation")
        if odd := [file for file in layout.splits[train] if _splits.role_of(file) in held_out]:
            defects.append(
                f"the Hub assigns {odd[0]} to split {train} despite its name, so it is trained on."
            )
    return defects


def _caveats(layout: Layout, used: dict[str, Columns]) -> list[str]:
    """Notes on data that may be missing."""
    notes = [
        f"split {split} may be incomplete: the repository has no {missing[0]}."
        for split in used
        if (missing := _missing(layout, split))
    ]
    if not layout.snapshot.fully_listed and not all(layout.sizes.get(split) for split in used):
        notes.append(
            "the cache has no list of the repository's files, so it may be incomplete. Run once with "
            "access to the Hub to check it."
        )
    return notes
