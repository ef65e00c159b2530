"""Reads a CSV file with the latency, and optionally the bandwidth, of each link.

    a,b,latency_ms,gbit_per_s
    Oregon,Virginia,33.5,0.79

The first two columns are the ends of a link. They are agent numbers from 0, or names, which are numbered
in the order in which they first appear. A row applies to both directions, unless the other direction
has its own row.
"""

import csv
import math
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

import numpy as np

from ccl_jax import ranges

# The factors that convert a column to one-way milliseconds, and to Mbit/s.
_LATENCY_COLUMNS = {"latency_ms": 1.0, "delay_ms": 1.0, "round_trip_ms": 0.5}
_BANDWIDTH_COLUMNS = {"bandwidth_mbps": 1.0, "gbit_per_s": 1000.0}


class LinkTable(NamedTuple):
    """The links between all agents.

    Attributes:
      latency_ms: `[sender, receiver]`, the one-way latency; NaN for a missing link.
      bandwidth_mbps: `[sender, receiver]`, the bandwidth; infinite if only the agents limit it.
      source: The name of the table in messages.
      names: The name of each agent, if the table uses names.
      is_ambiguous: Whether the column's name leaves open if it holds round trips.
    """

    latency_ms: np.ndarray
    bandwidth_mbps: np.ndarray
    source: str = "latency_ms"
    names: tuple[str, ...] = ()
    is_ambiguous: bool = False

    def describe(self) -> str:
        """Returns how the table was interpreted, as the end of a sentence; it may be empty."""
        facts = []
        if np.isfinite(self.bandwidth_mbps).any():
            facts.append(f"{self.source} also limits the bandwidth of each link")
        if self.is_ambiguous:
            facts.append("if the column delay_ms holds round trips, rename it to round_trip_ms")
        if self.names:
            facts.append(f"agents 0 to {len(self.names) - 1} are {', '.join(self.names)}")
        return "".join(f"; {fact}" for fact in facts)

    def describe_missing(self, sender: int, receiver: int) -> str:
        """Returns the error message for a link that is used, but not listed."""
        one, other = (self.names[k] if self.names else f"agent {k}" for k in (sender, receiver))
        return (
            f"{self.source} has no link from {one} to {other}, but the run sends messages over it. "
            "Add that link, or use a graph that has only the listed links."
        )


def read(path: str, agents: int) -> LinkTable:
    """Reads the table of a run with so many agents, or raises ValueError."""
    header, rows = _read_rows(path)
    latency_column, bandwidth_column = _find_columns(path, header)
    numbers, names = _number_agents(path, [end for row in rows.values() for end in row[:2]], agents)

    links: dict[tuple[int, int], tuple[float, float]] = {}
    for line, row in rows.items():
        where, cells = f"{path}, line {line}", dict(zip(header[2:], row[2:], strict=True))
        latency_ms = _number(where, latency_column, cells, ranges.NOT_NEGATIVE)
        latency_ms *= _LATENCY_COLUMNS[latency_column]
        bandwidth_mbps = math.inf
        if bandwidth_column is not None and cells[bandwidth_column]:
            bandwidth_mbps = _number(where, bandwidth_column, cells, ranges.POSITIVE)
            bandwidth_mbps *= _BANDWIDTH_COLUMNS[bandwidth_column]
        values = (latency_ms, bandwidth_mbps)
        if links.setdefault((numbers[row[0]], numbers[row[1]]), values) != values:
            raise ValueError(
                f"{where}: The link from {row[0]} to {row[1]} is already listed with other values. "
                "Remove one of the two rows."
            )

    shape = (agents, agents)
    empty = np.full(shape, math.nan), np.full(shape, math.inf)
    table = LinkTable(*empty, path, names, is_ambiguous=latency_column == "delay_ms")
    reversed_links = {link[::-1]: values for link, values in links.items()}
    for link, values in (reversed_links | links).items():
        table.latency_ms[link], table.bandwidth_mbps[link] = values
    return table


def _read_rows(path: str) -> tuple[list[str], dict[int, list[str]]]:
    """Returns the header, and the other rows by their line numbers."""
    try:
        lines = Path(path).read_text("utf-8-sig").splitlines()
    except (OSError, UnicodeDecodeError) as error:
        reason = error.strerror if isinstance(error, OSError) else "it is not UTF-8 text"
        raise ValueError(
            f"latency_ms is {path!r}, which is neither a number nor a readable file ({reason}). Pass "
            "one number, or for different latencies a CSV file with the columns a, b and latency_ms."
        ) from None
    lines = ["" if line.lstrip().startswith("#") else line for line in lines]
    delimiter = max(",;\t", key=next(filter(str.strip, lines), "").count)
    rows = {
        line: [cell.strip() for cell in row]
        for line, row in enumerate(csv.reader(lines, delimiter=delimiter), 1)
        if any(cell.strip() for cell in row)
    }
    if len(rows) < 2:
        raise ValueError(f"{path} lists no links. Write a header and one row per link.")
    header = [name.lower() for name in rows.pop(min(rows))]
    for line, row in rows.items():
        if len(row) != len(header):
            raise ValueError(
                f"{path}, line {line} has {len(row)} values, but the header has {len(header)}. Give "
                "every row a value in each column."
            )
    return header, rows


def _find_columns(path: str, header: Sequence[str]) -> tuple[str, str | None]:
    """Returns the names of the latency column and of the optional bandwidth column."""
    latency = [name for name in header[2:] if name in _LATENCY_COLUMNS]
    bandwidth = [name for name in header[2:] if name in _BANDWIDTH_COLUMNS]
    if len(latency) != 1 or len(bandwidth) > 1 or len(header) != 3 + len(bandwidth):
        raise ValueError(
            f"{path} has the columns {', '.join(header)}. Use two columns for the ends of a link, then "
            "latency_ms or round_trip_ms, and optionally bandwidth_mbps or gbit_per_s."
        )
    return latency[0], next(iter(bandwidth), None)


def _number_agents(
    path: str, ends: Sequence[str], agents: int
) -> tuple[dict[str, int], tuple[str, ...]]:
    """Returns the agent at each end of a link, and the agents' names if the ends are not numbers."""
    names = tuple(dict.fromkeys(ends))
    if all(map(_is_agent_number, names)):
        numbers = {name: int(float(name)) for name in names}
        if (largest := max(numbers.values())) >= agents:
            raise ValueError(
                f"{path} lists agent {largest}, but there are {agents} agents. Number them from 0 to "
                f"{agents - 1}, or change the number of agents."
            )
        return numbers, ()
    if len(names) != agents:
        raise ValueError(
            f"{path} names {len(names)} agents ({', '.join(names)}), but the run has {agents}. Use "
            f"{len(names)} agents, or list the links of exactly {agents}."
        )
    return {name: number for number, name in enumerate(names)}, names


def _is_agent_number(text: str) -> bool:
    """NumPy and pandas often write whole numbers as 2.0 or 2.000e+00."""
    try:
        return float(text).is_integer() and float(text) >= 0
    except ValueError:
        return False


def _number(where: str, column: str, cells: Mapping[str, str], allowed: ranges.Range) -> float:
    try:
        value = float(cells[column])
    except ValueError:
        value = math.nan
    if not allowed.holds(value):
        raise ValueError(f"{where}: {column} is {cells[column]!r}; it must be {allowed.allowed}.")
    return value
