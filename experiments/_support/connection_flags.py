"""The flags of experiments.site that connect a real site to the others."""

import contextlib
import dataclasses
import math
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from absl import flags

from ccl_jax._core.launcher import without_password
from ccl_jax._core.settings import AUTO
from ccl_jax.runs.checkpoints import Stopped
from ccl_jax.runs.storage import saved_settings
from ccl_jax.runs.storage.directory import RunDirectory
from ccl_jax.sites import site_file
from ccl_jax.sites.driver import run_identity
from ccl_jax.sites.driver.connection import (
    PATIENCE_SECONDS,
    Connection,
    check_options,
    default_key_path,
    from_site_file,
)
from experiments._support import site_batch_flag

_TEXTS = {
    "sites": "site file with the names, addresses and certificates of all sites, and the graph",
    "name": "name of this site in the site file",
    "key": "private key of this site; default: NAME.key, next to the site file or in the current folder",
    "listen": "local HOST:PORT to listen on; default: the port of this site's address",
    "proxy": "HTTP proxy through which this site dials its neighbours, as http://HOST:PORT or "
    "http://USER:PASSWORD@HOST:PORT; the password is not saved",
    "site_batch_size": site_batch_flag.HELP,
    "ledger": "file in which this site records what it sends, one for each set of patients; default: "
    "~/.local/state/ccl_jax/ledgers/NAME.jsonl",
}
_PATHS = ("sites", "key")
_NAMES = (
    *_TEXTS,
    "check",
    "serve",
    "patience",
    "min_sites",
    "trust_peers",
    "dp_total_epsilon",
    "early_stopping",
    "alone",
)
_NOT_OF_LINKS = {"site_batch_size", "early_stopping", "alone"}
_ADVICE = {
    "Repeat the call": "Repeat the command",
    "Restore the original program, or pass a new workdir": (
        "Pass the original flags, including --epochs, or pass a new --workdir"
    ),
    "pass more steps": "pass more --epochs",
    "another --workdir and without --resume": "a new --workdir at every site",
}
_OF_REAL_SITES = {
    *("name", "key", "listen", "proxy", "check", "serve", "min_sites"),
    *("trust_peers", "ledger", "dp_total_epsilon"),
}


def define(values: flags.FlagValues) -> None:
    """Adds the flags."""
    for name, text in _TEXTS.items():
        flags.DEFINE_string(name, None, text, flag_values=values)
    text = "test this site, its connections and the settings, and print what the run would send"
    flags.DEFINE_bool("check", False, text, flag_values=values)
    text = "at a finished site: offer the result to a neighbour that missed the end of the run"
    flags.DEFINE_bool("serve", False, text, flag_values=values)
    text = (
        "seconds to wait for a neighbour that has failed, and with --min_sites for any disconnected "
        "neighbour; inf waits forever; also the timeout of --check"
    )
    flags.DEFINE_float("patience", PATIENCE_SECONDS, text, flag_values=values)
    text = (
        "the number of connected sites that continue without the others after --patience; must be a "
        "majority; default: wait for all sites"
    )
    flags.DEFINE_integer("min_sites", None, text, flag_values=values)
    text = (
        "accept that the other sites could recover this site's examples; every site must pass it, "
        "unless differential privacy covers all messages"
    )
    flags.DEFINE_bool("trust_peers", False, text, flag_values=values)
    text = "refuse a run with which all runs in the ledger would exceed this epsilon; default: no limit"
    flags.DEFINE_float("dp_total_epsilon", None, text, flag_values=values)
    text = (
        "end after this many epochs without a lower pooled validation loss, and keep the "
        "best model; holds out the fraction --validation of the training examples, by default 0.2"
    )
    flags.DEFINE_integer("early_stopping", None, text, lower_bound=1, flag_values=values)
    text = "for a task: afterwards also train on this site's examples alone, and compare the scores"
    flags.DEFINE_bool("alone", True, text, flag_values=values)


def given(values: flags.FlagValues) -> dict[str, Any]:
    """Returns the flags that were passed."""
    passed: dict[str, Any] = {name: values[name].value for name in _NAMES if values[name].present}
    check_options(passed.get("patience", PATIENCE_SECONDS), passed.get("listen"))
    if passed.get("check") and passed.get("serve"):
        raise ValueError("--check cannot be combined with --serve. Remove one of them.")
    return passed


def run_directory(settings: Mapping[str, Any], connecting: Mapping[str, Any]) -> dict[str, Any]:
    """Returns `workdir` and `resume` for a site, so that repeating its command continues the run."""
    if "name" not in connecting and "workdir" not in settings:
        return {}
    workdir = Path(settings.get("workdir") or Path("runs") / connecting["name"])
    has_run = saved_settings.holds_run(workdir)
    return {"workdir": str(workdir), "resume": has_run and settings.get("resume", True)}


def with_saved(workdir: Path, connecting: Mapping[str, Any]) -> dict[str, Any]:
    """Adds the saved flags of a resumed site, except those that the command no longer has."""
    saved = run_identity.saved_flags(RunDirectory(workdir))
    if saved.get("patience", 0) is None:  # JSON has no infinity.
        saved["patience"] = math.inf
    return {name: saved[name] for name in _NAMES if name in saved} | dict(connecting)


def read_site_file(
    settings: Mapping[str, Any], connecting: Mapping[str, Any]
) -> site_file.SiteFile | None:
    """Reads the file of --sites, if there is one, and checks that the other flags fit."""
    if "sites" not in connecting:
        for name in sorted(connecting.keys() & _OF_REAL_SITES):
            raise ValueError(f"--{name} requires --sites. Pass the site file, or remove --{name}.")
        return None
    file = site_file.read(Path(connecting["sites"]))
    topology = file.topology or settings.get("topology", "")
    if settings.get("topology", topology) != topology:
        raise ValueError(
            f"The site file specifies the graph {topology}, but this run uses {settings['topology']}. "
            "Remove --topology, or restore the graph with which the run was started."
        )
    return file


def connection(file: site_file.SiteFile, connecting: Mapping[str, Any]) -> Connection:
    """Returns the connection of the site that --name selects."""
    if "name" not in connecting:
        names = ", ".join(entry.name for entry in file.entries)
        raise ValueError(f"--name is required with --sites. Pass this site's name, one of {names}.")
    default = default_key_path(Path(connecting["sites"]), connecting["name"])
    connecting = {"key": str(default), **connecting}
    saved = {name: value for name, value in connecting.items() if name not in ("check", "serve")}
    found = from_site_file(**{name: saved[name] for name in saved.keys() - _NOT_OF_LINKS})
    saved |= {name: str(Path(saved[name]).absolute()) for name in _PATHS if name in saved}
    if "ledger" in saved:
        saved["ledger"] = str(found.ledger)
    if "proxy" in saved:
        saved["proxy"] = without_password(saved["proxy"])
    text = connecting.get("site_batch_size")
    size = site_batch_flag.of_real_site(text)
    return dataclasses.replace(found, flags=saved, site_batch_size=size, balances=text == AUTO)


def arguments(connection: Connection, connecting: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the flags that connect a site as arguments of `train_at_site`."""
    given = {name: value for name, value in connecting.items() if name not in ("check", "alone")}
    return given | {"site_batch_size": AUTO if connection.balances else connection.site_batch_size}


@contextlib.contextmanager
def rewording_advice() -> Iterator[None]:
    """Rewords the advice of `train_at_site` and of the trainer for a site's command."""
    try:
        yield
    except (Stopped, ValueError) as error:
        for advice, for_command in _ADVICE.items():
            error.args = (str(error).replace(advice, for_command),)
        raise
