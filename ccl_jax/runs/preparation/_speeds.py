"""The speeds of a run, for its agents' batch sizes and for the clients that its table of links names."""

import dataclasses
from typing import Any

import numpy as np

from ccl_jax.network import Speeds, link_file, link_table
from ccl_jax.runs.config import Config
from ccl_jax.runs.preparation.run_data import Data

_BY_NAME = ("users", "sites")

# An update of ResNet-8 takes as long as the gradients of so many images, according to
# experiments/results/equal_time/step_times.json.
_UPDATE_IN_EXAMPLES = {"soap": 44, "muon": 10}
_OTHER_UPDATES = 3


def optimizer_share(config: Config) -> float:
    """Returns the share of `seconds_per_step` that does not depend on the batch."""
    if config.optimizer_share is not None:
        return config.optimizer_share
    optimizer = config.hyperparameters().get("optimizer", config.algorithm)
    examples = _UPDATE_IN_EXAMPLES.get(optimizer, _OTHER_UPDATES)
    return round(examples / (examples + config.batch_size), 2)


def gradient_and_fixed_seconds(config: Config) -> tuple[np.ndarray, np.ndarray]:
    """Divides each agent's `seconds_per_step` into the gradient of a whole batch and the rest."""
    seconds = Speeds(config.seconds_per_step or 0).for_agents(config.agents).seconds_per_step
    fixed = optimizer_share(config) * seconds
    return seconds - fixed, fixed


def may_name_clients(config: Config) -> bool:
    """Returns whether a run has a table of links whose meaning may depend on its data."""
    has_clients = config.task is not None or config.partition in _BY_NAME
    return has_clients and isinstance(config.latency_ms, str)


def of(config: Config, data: Data | None) -> Speeds | None:
    """Returns the speeds. Without the data, a table that may need them is only checked for its form."""
    speeds = config.speeds()
    if speeds is not None and data is not None and data.agent_batch_sizes:
        gradient, fixed = gradient_and_fixed_seconds(config)
        seconds = fixed + gradient * data.agent_batch_sizes / data.padded_batch_size
        speeds = dataclasses.replace(speeds, seconds_per_step=seconds.round(9))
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
