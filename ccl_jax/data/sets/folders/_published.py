"""Lists the image files of a published dataset, whose loader has none of the flags for folders."""

import pathlib
import re
from collections.abc import Sequence

from ccl_jax.data.sets.file_names import suffixes
from ccl_jax.data.sets.folders._images import Found
from ccl_jax.data.sets.folders._manifest import Manifest
from ccl_jax.data.sets.folders._reader import find

_FOLDER_FLAG = re.compile(r"--(labels|label_column|group_column|site_column|skip)=")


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
    if _FOLDER_FLAG.search(message):
        return f"{message} These flags require --dataset=folder."
    return message
