"""Groups and sites as runs of format 2 read them: from the first matching column, literally.

Such a run must keep its split. Otherwise it would be tested on images that it was trained on.
"""

from collections.abc import Sequence

from ccl_jax.data.sets import _annotations
from ccl_jax.data.sets._annotations import Annotation, Table

_SITE_NAMES = ("|".join(_annotations.SITE_NAMES),)  # No name took precedence over another.


def find_groups(
    tables: Sequence[Table], column: str | None, label_column: str
) -> Annotation | None:
    """Returns the column of groups, or None. `column` is the value of --group_column."""
    return _find(tables, "--group_column", column, _annotations.GROUP_NAMES, label_column)


def find_sites(tables: Sequence[Table], column: str | None, label_column: str) -> Annotation | None:
    """Returns the column of sites, or None. `column` is the value of --site_column."""
    return _find(tables, "--site_column", column, _SITE_NAMES, label_column)


def _find(
    tables: Sequence[Table],
    flag: str,
    column: str | None,
    patterns: Sequence[str],
    label_column: str,
) -> Annotation | None:
    if column is not None and column.lower() == _annotations.NONE:
        return None
    names = list(dict.fromkeys(name for table in tables for name in table))
    if column is None:
        others = [name for name in names if name != label_column]
        names = [name for each in patterns for name in others if _annotations.matches(each, name)]
    else:
        _annotations.required_cells(tables, flag, column)
        names = [name for name in names if name.lower() == column.strip().lower()]
    for name in names:
        cells = [cell for table in tables for cell in table.get(name, {}).items()]
        if values := {image: value.strip() for image, value in cells if value.strip()}:
            return Annotation(f"the column {name}", values)
    return None
