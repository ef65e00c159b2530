"""Lists the image files of a published dataset, whose loader has none of the flags for folders."""

import pathlib
import re
from collections.abc import Sequence

from ccl_jax.data.sets.file_names import suffixes
from ccl_jax.data.sets.folders._images import Found
from ccl_jax.data.sets.folders._manifest import Manifest
from ccl_jax.data.sets.folders._reader import find

# The start of a series of flags that only apply to a user's own folder.
_FOLDER_FLAGS = re.compile(
    r"(?:(?<=[Pp]ass )|(?<= or )|(?<=\())(?=--(?:labels|\w+_column|skip|partition)=)"
)


def find_published(
    root: pathlib.Path,
    labels: str | None = None,
    names: Sequence[str] | None = None,
    lenient: bool = False,
) -> Found:
    """Like `find`, but the notes only report the reader's decisions and the skipped images."""
    try:
        found = find(root, labels, names=names, lenient=lenient)
    except ValueError as error:
        raise type(error)(_with_dataset_flag(str(error))) from None
    assert found.manifest is not None
    # Every copy of a published dataset has files such as a README or a list of classes.
    rows = [row for row in found.manifest.rows if row.file.name.lower().endswith(tuple(suffixes()))]
    _, *on_skipped = Manifest(root, rows).account()
    notes = (*found.manifest.notes, *on_skipped)
    return found._replace(notes=tuple(map(_with_dataset_flag, notes)))


def _with_dataset_flag(message: str) -> str:
    return _FOLDER_FLAGS.sub("--dataset=folder ", message)
