"""Trains a model together with other sites, without sharing any images.

Start this command at every site, with the same settings and its own --process_id and --data_dir:

    python -m experiments.site --data_dir=OWN_IMAGES --coordinator=HOST:PORT --num_processes=3 \\
        --process_id=1 --workdir=OWN_RUN

--simulate trains the same run on one machine, from folders DIR/<site>/<class>/ or a label file with
a site column:

    python -m experiments.site --simulate=DIR

The default model is a linear classifier on a pretrained DINOv2 backbone. With --model=resnet8, or
with --lambda_m or --lambda_d, a model is trained from scratch. --agents is the number of agents
per site.

experiments.site_report tells whether training together pays off, with the same defaults and split.
docs/sites.md has an example, and lists what other sites can learn.
"""

import contextlib
import dataclasses
import ipaddress
import socket
import sys
import time
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path
from typing import Any

import jax
from absl import flags

from ccl_jax import sites
from ccl_jax.data.dataset import Dataset
from ccl_jax.devices import certificates, hosts, parallel, watch
from ccl_jax.models import pretrained
from ccl_jax.runs import _resume, console, preparation, signals, sweep, trainer
from ccl_jax.runs.checkpoints import Stopped
from ccl_jax.runs.config import Config
from ccl_jax.runs.directory import RunDirectory
from ccl_jax.runs.summary import seeds_table
from ccl_jax.sites import _site_images, _site_runs
from ccl_jax.training.divergence import Diverged
from experiments import _saved_flags, _site_flags, cli, commands

# Settings where no flag is given.
USUAL = _site_runs.DEFAULTS

# Settings of simulated heterogeneity and of several runs or devices, which sites do not have.
_WITHOUT = (
    *("partition", "alpha", "classes_per_agent", "shards_per_agent", "quantity_alpha"),
    *("domain", "feature_shift", "label_noise", "train_samples", "test_samples"),
    *("renumber_labels", "verify_checksums", "download", "mirror", "workers", "max_unreadable"),
    *("devices", "batch_devices", "spmd", "distributed", "pack_seeds", "baseline"),
)
SETTINGS = [f.name for f in dataclasses.fields(Config) if f.name not in _WITHOUT]

# Settings that suit the images unless they are given; a run that is resumed keeps its own.
_CHOSEN = {"epochs", "batch_size", "eval_every"}


def main(argv: Sequence[str] | None = None) -> int:
    """Reads the flags; returns the exit code."""
    values = commands.FlagValues().define_texts(
        simulate="folder with one subfolder per site; trains all sites in this process",
        certificates="folder with cert.pem, key.pem and ca.pem; sites then need a certificate to join",
        flagfile="read flags from this file",
    )
    text = "allow a coordinator with a public address, although traffic is not encrypted"
    flags.DEFINE_bool("unencrypted", False, text, flag_values=values)
    _site_flags.define_settings(values, SETTINGS)

    def body() -> None:
        given = cli.given_settings(values, SETTINGS)
        config = dataclasses.replace(USUAL, **given)
        if values.simulate is not None and (config.coordinator or config.data_dir):
            raise ValueError(
                "--simulate cannot be combined with --coordinator or --data_dir. Remove them."
            )
        is_simulation = values.simulate is not None
        if is_simulation:
            given["data_dir"] = values.simulate
        if config.resume and config.workdir:
            saved, was_simulation = _saved_settings(Path(config.workdir))
            given = saved | given
            is_simulation |= was_simulation and config.coordinator is None
        config = dataclasses.replace(USUAL, **given)
        if is_simulation:
            _simulate(config, given.keys())
            return
        if config.seeds > 1:
            raise ValueError(
                "--seeds requires --simulate. At real sites, start one run per --seed."
            )
        if config.coordinator is None:
            if config.resume:
                raise ValueError(
                    "--coordinator is required to resume a site. Pass it again, with --num_processes, "
                    "--process_id and any --certificates; the other settings are saved."
                )
            raise ValueError(
                "--coordinator is required. Pass the address of process 0 as --coordinator=HOST:PORT "
                "at every site, or pass --simulate=DIR to train on one machine."
            )
        if not values.unencrypted:
            check_private(config.coordinator)
        config, free = _with_defaults(config, given.keys()), _CHOSEN - given.keys()
        join(config, free, values.certificates and certificates.read(Path(values.certificates)))

    return commands.run(body, values, argv, __doc__)


def _saved_settings(workdir: Path) -> tuple[dict[str, Any], bool]:
    """Returns the settings with which to resume, as flags, and whether they are of a simulation.

    The connection between real sites is not restored: the run does not record its certificates, and
    must not continue without them.
    """
    if saved := _saved_flags.load(workdir):
        return saved, True
    directory = RunDirectory(workdir)
    if not (workdir / "config.json").exists():
        return {}, False
    stored = _resume.stored_settings(workdir)
    settings = {name: stored[name] for name in SETTINGS if name in stored and name != "agents"}
    was_simulation = directory.settings().get("coordinator") is None
    if agents := directory.own_agents():  # The stored setting counts the agents of all sites.
        sites_here = len(directory.read_json("partition.json")["domains"]) if was_simulation else 1
        settings["agents"] = len(agents) // sites_here
    return settings, was_simulation


def _with_defaults(config: Config, given: Collection[str]) -> Config:
    """Chooses the defaults; without access to the default backbone, trains from scratch."""
    chosen = _site_runs.with_defaults(config, given)
    if config.resume or chosen.model == config.model or "train" in given:
        return chosen
    try:
        pretrained.image_size(chosen.model)
    except (OSError, ValueError) as error:
        hosts.note(
            f"warning: The default backbone is not available ({error}). Training {config.model} from "
            "scratch instead, which is much less accurate on photographs. Pass --model=hub:FOLDER "
            "to use a local copy of a backbone."
        )
        return config
    return chosen


def _simulate(config: Config, given: Collection[str]) -> None:
    """Trains all sites in this process, once for each seed."""
    if config.seeds == 1:
        _simulate_seed(config, given)
        return
    workdir = Path(config.workdir or preparation.new_workdir(config))
    if not config.resume:
        RunDirectory(workdir).check_free()
    _saved_flags.save(workdir, {name: getattr(config, name) for name in given})
    summaries = []
    with signals.resumable(console.resume_command(workdir)):
        for place, run in sweep.by_seed(config).items():
            started = (workdir / place / "config.json").exists()
            run = run.replace(workdir=str(workdir / place), resume=config.resume and started)
            summaries.append(_simulate_seed(run, given, suggest_commands=False))
    hosts.tell(seeds_table([summaries]))
    hosts.tell("Accuracies are means over the sites, each tested on its own test images.")
    hosts.tell(f"run directory: {workdir}")


def _simulate_seed(
    config: Config, given: Collection[str], suggest_commands: bool = True
) -> dict[str, Any]:
    config = _with_defaults(config, given)
    images = _site_images.read_several(config)
    names = [f"site {number} ({name})" for number, name in enumerate(images)]
    own = list(images.values())
    return _train(config, own, names, "epochs" not in given, suggest_commands)


def is_private(address: str) -> bool:
    """Whether an address is one of a private network, such as Tailscale's, not of the Internet."""
    return not ipaddress.ip_address(address.partition("%")[0]).is_global


def check_private(coordinator: str) -> None:
    """Raises ValueError if HOST:PORT is on a public network, where others see the traffic."""
    host = coordinator.rpartition(":")[0].strip("[]")
    try:
        found = [str(entry[4][0]) for entry in socket.getaddrinfo(host, None)]
    except OSError:
        return  # Who joins it says so.
    if public := [address for address in found if not is_private(address)]:
        raise ValueError(
            f"The coordinator {host} has the public address {public[0]}, but traffic between sites is "
            "not encrypted. Connect the sites through a private network (see docs/sites.md), or pass "
            "--unencrypted."
        )


def join(config: Config, free: set[str], secured_by: certificates.Certificates | None) -> None:
    """Trains the agents of this site, with those of the others; else as `train`."""
    if config.data_dir is None:
        raise ValueError("--data_dir is required. Pass the folder with this site's images.")
    coordinator = config.coordinator or ""
    host, address = coordinator.rpartition(":")[0], hosts.own_address(coordinator)
    local = (address or "").startswith("127.") and host not in ("localhost", "127.0.0.1")
    if config.process_id == 0 and local:
        raise ValueError(
            f"{host} resolves to {address} on this machine, which other machines cannot reach. Pass "
            "this machine's network address as --coordinator at every site."
        )
    hosts.join(
        config.coordinator,
        config.num_processes,
        config.process_id,
        timeout_seconds=config.join_seconds,
        sites=True,
        secured_by=secured_by,
    )
    parallel.request_cpu_devices(config.agents)
    with _watched(address or "127.0.0.1") as name:
        train(config, [Path(config.data_dir)], [name], free)


@contextlib.contextmanager
def _watched(address: str) -> Iterator[str]:
    """Ends this process when another site is gone; gives the name of this one, at `address`."""
    me = jax.process_index()
    own = watch.Watch(me, address)
    told = hosts.exchange([address, own.port])
    names = [f"site {k} ({where})" for k, (where, _) in enumerate(told)]
    own.begin(names, *told[0])
    try:
        yield names[me]
    except (Stopped, Diverged):  # In which all end alike.
        own.end()
        raise
    except (jax.errors.JaxRuntimeError, ValueError) as error:
        if "gloo" in str(error).lower():
            # The connection to a site is lost, and the watch is about to say to which.
            time.sleep(watch.SILENT_SECONDS + 2 * watch.OWN_WORDS_SECONDS)
        raise
    own.end()


def train(config: Config, places: Sequence[Path], names: Sequence[str], free: set[str]) -> None:
    """Trains the agents of the sites that are here; these have images in `places`, and names.

    `config.agents` are those of one site; `free` has the names of settings that were not given.
    """
    with hosts.together():
        if config.resume and config.workdir:
            directory = RunDirectory(config.workdir)
            directory.settings()  # Raises where there is none.
            config = preparation.as_begun(config, directory, sorted(free))
        own = sites.read(config, places)
    _train(config, own, names, "epochs" in free)


def _train(
    config: Config,
    own: Sequence[Dataset],
    names: Sequence[str],
    choose_epochs: bool,
    suggest_commands: bool = True,
) -> dict[str, Any]:
    """Trains on images that have been read, prints the results, and returns the summary."""
    run = _site_runs.build(config, own, names, choose_epochs)
    for note in _site_images.overlap_notes(own, names):
        print(f"warning: {note}", file=sys.stderr)  # At every site, not only at the first.
    known = run.data.sites
    assert isinstance(known, sites.Sites)
    if not run.config.quiet:
        hosts.note(sites.classes(known))
    with signals.resumable(console.resume_command(run.directory.path)):
        summary = trainer.execute(run)
    hosts.tell(sites.results(summary, known))
    if suggest_commands:
        sweep.tell_next(run.config, run.directory)
    return summary


if __name__ == "__main__":
    sys.exit(main())
