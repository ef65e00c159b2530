"""Gives each client of a task to one agent."""

import dataclasses

import numpy as np

from ccl_jax.data import partition
from ccl_jax.data.partition import Partition
from ccl_jax.runs.config import BY_CLIENT, Config
from ccl_jax.tasks import TaskDataset


def divide(config: Config, dataset: TaskDataset) -> Partition:
    """Returns the partition that keeps the examples of each client together."""
    train = dataset.train
    if train.clients is None:
        raise ValueError(
            f"--partition={config.partition} needs clients, but the task {dataset.name} has none. "
            "Remove --partition, or return train_clients in its TaskData."
        )
    by_client = list(train.by_client().values())
    if config.agents > len(by_client):
        subject = f"The task {dataset.name} has"
        if config.train_samples is not None:
            subject = f"With --train_samples={config.train_samples}, the task {dataset.name} has"
        raise ValueError(
            f"{subject} training examples of {len(by_client)} clients, but there are "
            f"{config.agents} agents. Set --agents to at most {len(by_client)}. To ignore the "
            "clients, set --partition to iid."
        )
    if config.agents == len(by_client):
        return Partition("clients", tuple(rows.astype(np.int32) for rows in by_client))
    unlabelled = np.zeros(train.size, np.int32)
    shards = partition.by_user(unlabelled, config.agents, train.clients, config.seed)
    return dataclasses.replace(shards, name="clients")


def agent_by_client(config: Config, dataset: TaskDataset, shards: Partition) -> dict[str, int]:
    """Returns the agent of each client in this process; nothing if the partition ignores the clients."""
    clients = dataset.train.clients
    if clients is None or config.partition not in BY_CLIENT:
        return {}
    here = [(agent, x) for agent, x in enumerate(shards.indices) if x.max() < len(clients)]
    pairs = ((client, agent) for agent, shard in here for client in set(clients[shard]))
    return {dataset.client_names[client]: agent for client, agent in sorted(pairs)}


def notes(config: Config, dataset: TaskDataset) -> list[str]:
    """Returns remarks on clients that share an agent, or lack training or test examples."""
    if dataset.train.clients is None:
        return []
    if config.partition not in BY_CLIENT:
        return [f"--partition={config.partition} ignores the clients of the task {dataset.name}."]
    found, trained = [], set(dataset.train.by_client())
    if len(trained) > config.agents > 1:
        found.append(
            f"The {len(trained):,} clients are divided among {config.agents} agents, so that these "
            "hold about equally many examples."
        )
    if dataset.test.clients is None:
        return found
    tested, kind = set(dataset.test.by_client()), "validation" if config.validation else "test"
    if untested := trained - tested:
        found.append(
            f"There are no {kind} examples of {_listed(dataset, untested)}, which the metrics by client "
            "therefore omit."
        )
    if untrained := tested - trained:
        found.append(
            f"There are no training examples of {_listed(dataset, untrained)}, which the metrics on own "
            "data therefore omit. The consensus model is evaluated on them instead."
        )
    return found


def _listed(dataset: TaskDataset, clients: set[int]) -> str:
    names = [dataset.client_names[client] for client in sorted(clients)]
    more = f" and {len(names) - 5:,} more" if len(names) > 5 else ""
    return f"the client{'s' * (len(names) > 1)} {', '.join(names[:5])}{more}"
