"""The speeds of a run, with the names in its table of links matched to the clients of its data."""

import dataclasses
from typing import Any

import numpy as np

from ccl_jax.network import Speeds, link_file, link_table
from ccl_jax.runs.config import Config
from ccl_jax.runs.preparation.run_data import Data

_BY_NAME = ("users", "sites")


def may_name_clients(config: Config) -> bool:
    """Returns whether a run has a table of links whose meaning may depend on its data."""
    has_clients = config.task is not None or config.partition in _BY_NAME
    return has_clients and isinstance(config.latency_ms, str)


def of(config: Config, data: Data | None) -> Speeds | None:
    """Returns the speeds. Without the data, a table that may need them is only checked for its form."""
    speeds = config.speeds()
    if not may_name_clients(config):
        return speeds
    assert speeds is not None and isinstance(config.latency_ms, str)
    if data is None:
        link_file.read(config.latency_ms)
        return dataclasses.replace(speeds, latency_ms=0.0)
    clients = _agents_by_client(data)
    table: Any = link_table.read(config.latency_ms, config.agents, clients)
    return dataclasses.replace(speeds, latency_ms=table)


def _agents_by_client(data: Data) -> dict[str, list[int]]:
    """Returns the agents that hold the examples of each named client, site or user."""
    if "agent_by_client" in data.report:
        return {name: [agent] for name, agent in data.report["agent_by_client"].items()}
    agents: dict[str, list[int]] = {}
    if (users := getattr(data.dataset, "users", None)) is not None:
        for agent, shard in enumerate(data.partition.indices):
            for name in np.unique(users[shard]).tolist():
                text = name.decode(errors="replace") if isinstance(name, bytes) else str(name)
                agents.setdefault(text, []).append(agent)
    return agents
