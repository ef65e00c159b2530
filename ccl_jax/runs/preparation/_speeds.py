"""The speeds of a run, with the names in its table of links matched to the clients of its data."""

import dataclasses
from typing import Any

import numpy as np

from ccl_jax.data.partition import Partition
from ccl_jax.network import Speeds, link_file, link_table
from ccl_jax.runs.config import BY_CLIENT, Config
from ccl_jax.runs.problem import Problem


def may_name_clients(config: Config) -> bool:
    """Returns whether a run has a table of links whose meaning may depend on its data."""
    return config.partition in BY_CLIENT and isinstance(config.latency_ms, str)


def without_data(config: Config) -> Speeds | None:
    """Returns the speeds. A table that may need the data is only checked for its form."""
    if (speeds := config.speeds()) is None or not may_name_clients(config):
        return speeds
    link_file.read(str(config.latency_ms))
    return dataclasses.replace(speeds, latency_ms=0.0)


def of(config: Config, problem: Problem, shards: Partition) -> Speeds | None:
    """Returns the speeds of the agents that hold these shards."""
    if (speeds := config.speeds()) is None or not may_name_clients(config):
        return speeds
    clients = _agents_by_client(problem, shards)
    table: Any = link_table.read(str(config.latency_ms), config.agents, clients)
    return dataclasses.replace(speeds, latency_ms=table)


def _agents_by_client(problem: Problem, shards: Partition) -> dict[str, list[int]]:
    """Returns the agents that hold the examples of each named client, site or user."""
    agents: dict[str, list[int]] = {}
    if (clients := problem.train.clients) is None:
        return agents
    for agent, shard in enumerate(shards.indices):
        for client in np.unique(clients[shard[shard < len(clients)]]).tolist():
            name = problem.client_names[client] if problem.client_names else client
            text = name.decode(errors="replace") if isinstance(name, bytes) else str(name)
            agents.setdefault(text, []).append(agent)
    return agents
