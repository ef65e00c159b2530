"""The information with which a real site connects, and the node that is built from it."""

import dataclasses
import functools
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import networkx as nx
import numpy as np

from ccl_jax import sites
from ccl_jax.data.dataset import Dataset
from ccl_jax.devices import hosts
from ccl_jax.runs import preparation
from ccl_jax.runs.config import MAY_DIFFER, Config
from ccl_jax.runs.directory import plain
from ccl_jax.settings import AUTO
from ccl_jax.sites import _routing
from ccl_jax.sites._site_log import SiteLog
from ccl_jax.sites._transport import authority, frames, identity, site_file
from ccl_jax.sites._transport.link import Link
from ccl_jax.sites._transport.node import Node
from ccl_jax.sites._transport.rendezvous import Rendezvous
from ccl_jax.sites._transport.roster import Roster
from ccl_jax.sites._transport.session import Process
from ccl_jax.sites._transport.site_file import Entry

PATIENCE_SECONDS = 60.0


@dataclasses.dataclass(frozen=True)
class Connection:
    """The information that a site needs to connect to the others.

    Attributes:
      entries: All sites.
      agents: The number of agents of each site.
      site: The number of this site.
      key: Its private key.
      flags: The flags from which this connection was made, which are saved for --resume.
      listen: The local HOST:PORT, if it differs from the site's address.
      patience_seconds: How long to wait for a disconnected neighbour, also in a check.
      is_temporary: Whether addresses and keys are valid for these processes only.
    """

    entries: Sequence[Entry]
    agents: Sequence[int]
    site: int
    key: bytes = dataclasses.field(repr=False)
    flags: dict[str, Any] = dataclasses.field(default_factory=dict)
    listen: str | None = None
    patience_seconds: float = PATIENCE_SECONDS
    is_temporary: bool = False


def from_site_file(file: site_file.SiteFile, name: str, key_path: Path, agents: int) -> Connection:
    """Returns the connection of the site `name`, after checking its key and certificate."""
    site = file.number_of(name)
    certificate = file.entries[site].certificate
    key = identity.read_key(key_path, name, certificate)
    if problem := identity.validity_problem(name, certificate):
        raise ValueError(problem)
    return Connection(file.entries, [agents] * len(file.entries), site, key)


def from_coordinator(
    config: Config, certificates: authority.Certificates | None
) -> tuple[Connection, Dataset]:
    """Finds the other sites through process 0, reads this site's images, and compares the settings."""
    hosts.check_flags(config.coordinator, config.num_processes, config.process_id)
    assert config.coordinator and config.num_processes and config.process_id is not None
    place = (config.coordinator, config.num_processes, config.process_id)

    def is_valid(value: Any) -> bool:
        return frames.has_fields(value, {"agents": int, "settings": dict}) and value["agents"] > 0

    with Rendezvous(*place, config.join_seconds, certificates) as rendezvous:
        entries = rendezvous.entries()
        (dataset,) = sites.read(config, [Path(config.data_dir or "")])
        own = {"agents": config.agents, "settings": _settings(config, dataset, with_epochs=True)}
        values = rendezvous.exchange(own, is_valid)
    hosts.check_equal({x.name: v["settings"] for x, v in zip(entries, values, strict=True)})
    agents = [value["agents"] for value in values]
    return Connection(
        entries, agents, config.process_id, rendezvous.key, is_temporary=True
    ), dataset


def make_node(
    config: Config,
    dataset: Dataset | None,
    connection: Connection,
    with_epochs: bool,
    log: SiteLog,
    is_valid_entry: Callable[[Any], bool],
) -> tuple[Node, nx.Graph]:
    """Returns a site's node, which is not open yet, and the graph of the sites."""
    entries, site = connection.entries, connection.site
    site_of_agent = np.repeat(np.arange(len(entries)), connection.agents)
    topology = preparation.make_topology(config.replace(agents=len(site_of_agent)))
    graph = _routing.graph_of_sites(topology, site_of_agent)
    settings = _settings(config, dataset, with_epochs)
    settings |= {"the list of sites": [x.name for x in entries], "agents": list(connection.agents)}
    links = {neighbor: Link(entries[neighbor].name) for neighbor in sorted(graph[site])}
    # A neighbour with a problem reconnects every second, so each warning is shown only once.
    warn = functools.lru_cache(maxsize=64)(log.note)
    roster = Roster(len(entries), is_valid_entry)
    process = Process(entries[site].name, settings, roster, links, warn, log=log.write)
    return Node(entries, site, connection.key, process, connection.listen), graph


def _settings(config: Config, dataset: Dataset | None, with_epochs: bool) -> dict[str, Any]:
    """The settings that must be equal, without those that are chosen once all sites are known."""
    is_open = {
        "epochs": not with_epochs,
        "batch_size": config.batch_size == 0,
        "eval_every": config.eval_every == AUTO,
    }
    shared = sites.must_agree(config, dataset)
    return plain({k: v for k, v in shared.items() if k not in MAY_DIFFER and not is_open.get(k)})
