"""Prints a site's ledger for a privacy officer, for experiments.site --show_ledger."""

import itertools
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from absl import flags

from ccl_jax import privacy
from ccl_jax.devices import hosts
from ccl_jax.sites.driver import ledger
from ccl_jax.sites.driver.ledger import Entry
from experiments._support import connection_flags


def define(values: flags.FlagValues) -> None:
    """Adds the flag."""
    text = "print the ledger that --name or --ledger selects, or else all default ledgers, and exit"
    flags.DEFINE_bool("show_ledger", False, text, flag_values=values)


def show(settings: Mapping[str, Any], connecting: Mapping[str, Any]) -> None:
    """Prints the ledger that a run with the same flags would use."""
    if workdir := connection_flags.run_directory(settings, connecting).get("workdir"):
        connecting = connection_flags.with_saved(Path(workdir), connecting)
    if "name" in connecting or "ledger" in connecting:
        place = ledger.path_of(connecting.get("name", ""), connecting.get("ledger"))
        paths = [place] if place.exists() else []
    else:
        place = ledger.default_folder()
        paths = sorted(place.glob(f"*{ledger.SUFFIX}"))
    if not paths:
        raise ValueError(
            f"There is no ledger at {place}. A site creates it when it first connects. Pass the site's "
            "--name or --ledger, as the user who runs the site."
        )
    hosts.tell("\n\n".join(map(_describe, paths)))


def _describe(path: Path) -> str:
    if not (entries := ledger.read(path)):
        return f"The ledger {path} is empty."
    groups = [list(group) for _, group in itertools.groupby(entries.values(), _group_of)]
    total = ledger.balance(entries).describe()
    return "\n\n".join([f"Ledger {path}", *map(_describe_group, groups), total])


def _group_of(entry: Entry) -> Any:
    """A task can compute a dozen exact sums in a row, which are shown together."""
    if entry.subject != "sum" or entry.spending or not entry.has_begun:
        return entry.key
    return entry.site, entry.directory, entry.recipients, entry.protections, entry.date[:10]


def _describe_group(entries: Sequence[Entry]) -> str:
    first = entries[0]
    title = first.subject + "s" * (len(entries) > 1)
    if first.subject == "sum":
        title += " " + ", ".join(entry.label for entry in entries)
    elif first.has_begun:
        title += f" {first.id}"
    if not first.has_begun and first.subject != "check":
        title += ", which has not begun"
    size = f"{sum(entry.bytes for entry in entries):,}"
    names = ", ".join(sorted({name for entry in entries for name in entry.messages}))
    if any(entry.unfinished for entry in entries):
        size = f"at least {size}; a process is still running, or was killed"
        names = f"at least {names}" if names else "not recorded yet"
    rows = {
        "site": [f"{first.site}, in {first.directory}"],
        "recipients": [", ".join(first.recipients)],
        "sent": [f"{name} ({protection})" for name, protection in first.protections.items()],
        "messages": [names or "none"],
        "bytes": [size],
        "privacy": [_describe_cost(first)],
    }
    lines = [f"{first.date.replace('T', ' ')}  {title}"]
    for heading, texts in rows.items():
        lines += [f"  {heading * (k == 0):<10}  {text}" for k, text in enumerate(texts)]
    return "\n".join(lines)


def _describe_cost(entry: Entry) -> str:
    if entry.is_exact:
        return "no guarantee"
    if entry.spending is None:
        return "no cost"
    (total,) = privacy.totals([entry.spending])
    included = "; included in the epsilon of its run" * (entry.subject == "sum")
    return total.describe() + included
