"""Connects a real site to its neighbours, agrees on the run, and trains it."""

import contextlib
import dataclasses
import functools
import hashlib
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import networkx as nx
import numpy as np
from tqdm import tqdm

from ccl_jax import privacy, sites
from ccl_jax.data.dataset import Dataset
from ccl_jax.devices import hosts
from ccl_jax.runs import preparation
from ccl_jax.runs.config import MAY_DIFFER, Config
from ccl_jax.runs.directory import RunDirectory, plain
from ccl_jax.runs.preparation import Run
from ccl_jax.settings import AUTO
from ccl_jax.sites import _real_site, _routing, _site_runs
from ccl_jax.sites._checkpoints import SiteCheckpoints
from ccl_jax.sites._neighbors import Neighbors
from ccl_jax.sites._transport import authority, diagnosis, frames, identity, site_file
from ccl_jax.sites._transport.link import Link
from ccl_jax.sites._transport.node import Node
from ccl_jax.sites._transport.rendezvous import Rendezvous
from ccl_jax.sites._transport.roster import Roster
from ccl_jax.sites._transport.session import Process
from ccl_jax.sites._transport.site_file import Entry

PATIENCE_SECONDS = 60.0

SITE_FILE = "site.json"
"""In the run directory of a real site: the flags that connect it, and the agreed roster."""

_FACTS = {
    "classes": "the list of classes",
    "images": "the number of training images",
    "tests": "the number of test images",
    "class_counts": "the number of images per class",
}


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


def check(
    config: Config, dataset: Dataset | None, connection: Connection, with_epochs: bool
) -> dict[str, str | None]:
    """Tests the links and settings without training; returns a problem or None for each site."""
    node, _ = _make_node(config, dataset, connection, with_epochs)
    node.process.is_check = True
    with node:
        return diagnosis.check(node, connection.patience_seconds)


@contextlib.contextmanager
def prepared(
    config: Config, dataset: Dataset, connection: Connection, choose_epochs: bool
) -> Iterator[_real_site.RealSite]:
    """Waits for all sites, and yields this site's training. The links are open inside the context."""
    config = config.replace(num_processes=len(connection.entries), process_id=connection.site)
    node, graph = _make_node(config, dataset, connection, not choose_epochs or config.resume)
    neighbors = Neighbors(node, graph, connection.patience_seconds, connection.is_temporary, _note)
    with node:
        roster = _agree(config, dataset, connection, neighbors)
        names = [entry.name for entry in connection.entries]
        if not connection.is_temporary:
            names = [f"site {number} ({name})" for number, name in enumerate(names)]
        facts = [entry["facts"] for entry in roster]
        known = sites.from_facts(config, names, facts, here=[connection.site])
        run = _site_runs.build_for(config, [dataset], known, choose_epochs, sites.make_plan(known))
        shared = {
            "epochs": run.config.epochs,
            "batch_size": run.config.batch_size,
            "the checksum of the graph": run.checksums["data"]["graph"],
            "the checksum of all sites' classes and sizes": _checksum(facts),
        }

        def on_open(saved: SiteCheckpoints) -> None:
            run.directory.write_json(SITE_FILE, {"flags": connection.flags, "roster": roster})
            _keep_common_checkpoints(saved, roster)

        run = privacy.with_secret(_with_supported_recovery(run))
        yield _real_site.RealSite(run, neighbors, shared, _note, on_open)


def saved_flags(workdir: Path) -> dict[str, Any]:
    """Returns the flags that connected the site of a run directory; {} if none are saved."""
    return _read_site_file(workdir).get("flags", {})


def _read_site_file(workdir: Path) -> dict[str, Any]:
    try:
        return RunDirectory(workdir).read_json(SITE_FILE)
    except (OSError, ValueError):  # Its content can also be had from the flags and the neighbours.
        return {}


def _make_node(
    config: Config, dataset: Dataset | None, connection: Connection, with_epochs: bool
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
    warn = functools.lru_cache(maxsize=64)(_note)
    process = Process(
        entries[site].name, settings, Roster(len(entries), _is_valid_entry), links, warn
    )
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


def _agree(
    config: Config, dataset: Dataset, connection: Connection, neighbors: Neighbors
) -> list[dict[str, Any]]:
    """Returns the roster, and checks that this site's images are those that it describes."""
    directory = RunDirectory(config.workdir or "")
    saved, old_checkpoints = None, []
    if config.resume:
        saved = _read_site_file(directory.path).get("roster")
        old_checkpoints = SiteCheckpoints(directory.checkpoints).steps_without_logs()
    if saved is not None and len(saved) != len(connection.entries):
        raise ValueError(
            f"{directory.path} holds a run of {len(saved)} sites, but there are now "
            f"{len(connection.entries)}. To start a new run, pass a new --workdir at every site."
        )
    facts = sites.facts_of(config, dataset)
    roster = neighbors.agree({"facts": facts, "old_checkpoints": old_checkpoints}, saved)
    _check_agents(roster, connection)
    agreed = roster[connection.site]["facts"]
    changes = [
        f"{_FACTS[key]} was {agreed[key]} and is now {facts[key]}"
        for key in _FACTS
        if facts[key] != agreed[key]
    ]
    if changes:
        raise ValueError(
            f"This site's images have changed since the run began: {'; '.join(changes)}. Pass the "
            "original images as --data_dir, or start a new run with a new --workdir at every site."
        )
    return roster


def _check_agents(roster: Sequence[dict[str, Any]], connection: Connection) -> None:
    """Raises ValueError if the number of agents of a site has changed since the run began."""
    # This site comes first, because a site file applies its --agents to all sites.
    for site in (connection.site, *range(len(roster))):
        before, now = roster[site]["facts"]["agents"], connection.agents[site]
        if before != now:
            raise ValueError(
                f"The run began with --agents={before} at {connection.entries[site].name}, but it is "
                f"now {now}. Pass --agents={before} at that site."
            )


def _is_valid_entry(entry: Any) -> bool:
    return (
        frames.has_fields(entry, {"facts": dict, "old_checkpoints": list})
        and sites.is_valid_facts(entry["facts"])
        and all(type(step) is int for step in entry["old_checkpoints"])
    )


def _keep_common_checkpoints(saved: SiteCheckpoints, roster: Sequence[dict[str, Any]]) -> None:
    """Checkpoints without logs can only be resumed from the same step at all sites."""
    if not (own := saved.steps_without_logs()):
        return
    steps_by_site = [entry["old_checkpoints"] for entry in roster]
    if not (common := set(own).intersection(*steps_by_site)):
        raise ValueError(
            f"The sites have no checkpoint in common (steps by site: {steps_by_site}). Restore the "
            "missing run directory, or start every site with a new --workdir and without --resume."
        )
    for step in saved.steps():
        if step > max(common):
            saved.drop(step)


def _with_supported_recovery(run: Run) -> Run:
    """A site can skip a step only if the method tolerates loss, and it cannot roll back alone."""
    recovery = run.config.on_divergence
    if recovery == "rollback" or (recovery == "skip" and not _real_site.tolerates_loss(run)):
        condition = " with this method" if recovery == "skip" else ""
        _note(
            f"warning: --on_divergence={recovery} is not supported at real sites{condition}. This site "
            "stops if its loss is not finite."
        )
        return dataclasses.replace(
            run, config=run.config.replace(on_divergence=Config.on_divergence)
        )
    return run


def _checksum(value: Any) -> str:
    return hashlib.sha256(frames.encode_json(value)).hexdigest()[:12]


def _note(text: str) -> None:
    tqdm.write(text, file=sys.stderr)  # Above the progress bar, if there is one.
