"""The latency and the bandwidth of each link, and the agents to which the rows of a table refer.

The ends of a link are agent numbers from 0, or names. The name of a client stands for the agent that
holds its data. If no name is that of a client, the names are numbered in the order in which they first
appear. A row applies to both directions, unless the other direction has its own row.
"""

import math
import unicodedata
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import numpy as np

from ccl_jax.network import _link_file

Clients = Mapping[str, Sequence[int]]
"""For the name of each client, the agents that hold its data."""

_MOST_LISTED = 20


class LinkTable(NamedTuple):
    """The links between all agents.

    Attributes:
      latency_ms: `[sender, receiver]`, the one-way latency; NaN for a missing link.
      bandwidth_mbps: `[sender, receiver]`, the bandwidth; infinite if only the agents limit it.
      source: The name of the table in messages.
      names: The name of each agent, if the table uses names.
      remarks: The assumptions about the table that a user should check.
    """

    latency_ms: np.ndarray
    bandwidth_mbps: np.ndarray
    source: str = "latency_ms"
    names: tuple[str, ...] = ()
    remarks: tuple[str, ...] = ()

    def describe(self) -> str:
        """Returns how the table was interpreted, as the end of a sentence; it may be empty."""
        facts = []
        if np.isfinite(self.bandwidth_mbps).any():
            facts.append(f"{self.source} also limits the bandwidth of each link")
        if self.names:
            facts.append(f"agents 0 to {len(self.names) - 1} are {_listed(self.names)}")
        return "".join(f"; {fact}" for fact in (*facts, *self.remarks))

    def describe_missing(self, sender: int, receiver: int) -> str:
        """Returns the error message for a link that is used, but not listed."""
        one, other = (self.names[k] if self.names else f"agent {k}" for k in (sender, receiver))
        return (
            f"{self.source} has no link from {one} to {other}, but the run sends messages over it. "
            "Add that link, or use a graph that has only the listed links."
        )


def read(path: str, agents: int, clients: Clients | None = None) -> LinkTable:
    """Reads the table of a run with so many agents and these named clients, or raises ValueError."""
    rows, remarks = _link_file.read(path, clients or ())
    ends = tuple(dict.fromkeys(end for row in rows for end in row.ends))
    are_numbers = all(map(_is_whole_number, ends))
    names: tuple[str, ...] = ()
    if are_numbers and max(map(float, ends)) < agents:
        numbers = {end: int(float(end)) for end in ends}
        if any(list((clients or {}).get(str(k), [k])) != [k] for k in numbers.values()):
            remarks.append("the numbers in the table are those of agents, not the names of clients")
    elif clients and (numbers := _agents_of_clients(path, ends, agents, clients)):
        by_agent = {agent: end for end, agent in numbers.items()}
        names = tuple(by_agent[agent] for agent in range(agents))
    else:
        _check_count(path, ends, agents, are_numbers)
        numbers, names = {end: number for number, end in enumerate(ends)}, ends
        if clients:
            remarks.append(
                f"none of these is the name of a client ({_listed(list(clients))}), so they are "
                "numbered in the order of the table"
            )

    links: dict[tuple[int, int], tuple[float, float]] = {}
    for line, (one, other), latency_ms, bandwidth_mbps in rows:
        values = (latency_ms, bandwidth_mbps)
        if links.setdefault((numbers[one], numbers[other]), values) != values:
            raise ValueError(
                f"{path}, line {line}: The link from {one} to {other} is already listed with other "
                "values. Remove one of the two rows."
            )

    shape = (agents, agents)
    empty = np.full(shape, math.nan), np.full(shape, math.inf)
    table = LinkTable(*empty, path, names, tuple(remarks))
    reversed_links = {link[::-1]: values for link, values in links.items()}
    for link, values in (reversed_links | links).items():
        table.latency_ms[link], table.bandwidth_mbps[link] = values
    return table


def _agents_of_clients(
    path: str, ends: Sequence[str], agents: int, clients: Clients
) -> dict[str, int]:
    """Returns the agent of each name in a table; nothing if none is the name of a client."""
    by_spelling: dict[str, list[int]] = {}
    for name, holders in clients.items():
        by_spelling.setdefault(_spelling(name), []).extend(holders)
    found = {end: clients.get(end) or by_spelling.get(_spelling(end), ()) for end in ends}
    if not any(found.values()):
        return {}
    listed = {agent for holders in found.values() for agent in holders}
    missing = [name for name, holders in clients.items() if listed.isdisjoint(holders)]
    if unknown := [end for end, holders in found.items() if not holders]:
        problem = f"names {_listed(unknown)}, but no agent trains on a client of that name"
        fix = (
            f"Use the clients' names; the table lacks {_listed(missing)}"
            if missing
            else "Remove those rows"
        )
        raise ValueError(f"{path} {problem}. {fix}.")
    if shared := [end for end, holders in found.items() if len(holders) > 1]:
        raise ValueError(
            f"{path} names {_listed(shared)}, but several agents hold the data of each. Set "
            f"--agents={len(clients)}, or write agent numbers from 0 in the table."
        )
    if missing:
        raise ValueError(
            f"{path} has no links of {_listed(missing)}. Add the links of every client."
        )
    if (count := len(set(map(_spelling, ends)))) > agents:
        raise ValueError(
            f"{path} names {count} clients, but they are divided among {agents} agents. Set "
            f"--agents={len(clients)}, or write agent numbers from 0 in the table."
        )
    return {end: holders[0] for end, holders in found.items()}


def _check_count(path: str, ends: Sequence[str], agents: int, are_numbers: bool) -> None:
    if are_numbers:
        raise ValueError(
            f"{path} lists agent {max(map(float, ends)):.0f}, but there are {agents} agents. Number "
            f"them from 0 to {agents - 1}, or change the number of agents."
        )
    if len(ends) != agents:
        raise ValueError(
            f"{path} names {len(ends)} agents ({_listed(ends)}), but the run has {agents}. Use "
            f"{len(ends)} agents, or list the links of exactly {agents}."
        )


def _spelling(name: str) -> str:
    """Returns a form that is equal for "São Paulo" and "sao_paulo", and for "007" and "7.0"."""
    if _is_whole_number(name):
        return f"{float(name):.0f}"
    return "".join(filter(str.isalnum, unicodedata.normalize("NFKD", name.casefold())))


def _is_whole_number(text: str) -> bool:
    """NumPy and pandas often write whole numbers as 2.0 or 2.000e+00."""
    try:
        return float(text).is_integer() and float(text) >= 0
    except ValueError:
        return False


def _listed(names: Sequence[str]) -> str:
    more = f" and {len(names) - _MOST_LISTED:,} more" if len(names) > _MOST_LISTED else ""
    return ", ".join(names[:_MOST_LISTED]) + more
