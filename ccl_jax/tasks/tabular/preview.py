"""Compares the columns of the sites for --check, which sums nothing."""

from collections.abc import Mapping
from typing import Any

from ccl_jax.tasks.tabular import _roles, cells


def describe(reports: Mapping[str, Any], label: Mapping[str, Any]) -> str:
    """Returns the roles that the run will give the columns; raises ValueError if it would refuse them.

    Args:
      reports: The `TaskDataset.report` of each site.
      label: The label in the preprocessing of this site's rows.
    """
    by_site = {name: report["columns"] for name, report in reports.items()}
    roles = {label["name"]: _of_label({name: x["label"] for name, x in reports.items()}, label)}
    for column in _roles.agree(by_site):
        key, kind = cells.key(column["name"]), column["kind"]
        found = {name: columns[key] for name, columns in by_site.items() if key in columns}
        role = [kind if kind in (_roles.NUMBERS, _roles.CATEGORIES) else f"not an input: {kind}"]
        empty = [name for name, x in found.items() if x["kind"] == _roles.EMPTY]
        if empty and kind != _roles.EMPTY:
            role.append(f"empty at {', '.join(empty)}")
        roles[column["name"]] = "; ".join(role)
    width = max(map(len, roles))
    lines = [f"  {name:{width}}  {role}" for name, role in roles.items()]
    return "\n".join([f"The columns of {', '.join(reports)} fit together:", *lines])


def _of_label(labels: Mapping[str, Any], own: Mapping[str, Any]) -> str:
    if None in labels.values():  # A flag has declared the classes or the regression.
        return "the label"
    if any(x["kind"] == _roles.NUMBERS for x in labels.values()):
        return "the label, with numbers (regression)"
    classes = _roles.agree_on_classes(own["name"], labels)
    if unknown := [x for x in own["classes"] if x and cells.key(x) not in classes]:
        raise ValueError(
            f"The column {own['name']} has the class {unknown[0]}, which no site has in "
            f"{_roles.FEWEST_ROWS} rows. Correct it, or list all classes in --class_names."
        )
    return f"the label, with the classes {', '.join(sorted(classes.values()))}"
