"""Trains a model together with other sites, without sharing any examples.

Create a key at each site with experiments.site_key, and combine the entries into one site file. Then
start this command at every site, with the same settings and its own --name and --data_dir:

    python -m experiments.site --sites=sites.toml --name=berlin --data_dir=OWN_IMAGES --trust_peers

With --trust_peers, a site accepts that the others could recover its examples. Without it, the run must
be differentially private: pass --dp_epsilon, and declare the classes with --class_names. The site
records everything that it sends in a ledger, which --show_ledger prints.

Add --check to test the site and its connections, and to see what the run would send. After an
interruption, the same command continues the run. At a finished site, --serve offers the result to a
neighbour that missed the end. --simulate trains the same run on one machine, from folders
DIR/<site>/<class>/ or a label file with a site column:

    python -m experiments.site --simulate=DIR

With --task=NAME, the command trains a registered task, and accepts the flags of experiments.train. The
task reads this site's own --data_dir. With --simulate, it reads DIR, and each client is a site.
At the end, the site also trains alone, and compares the two models.

At real sites, --early_stopping=N keeps the model with the best pooled validation loss.

For images, the default model is a linear classifier on a pretrained DINOv2 backbone. With
--model=resnet8, or with --lambda_m or --lambda_d, a model is trained from scratch. By default, three or
more sites average their gradients with masked sums.

experiments.site_report measures whether each site benefits from training together, with the same
defaults and split.
docs/sites.md describes the setup, and docs/site_reference.md lists what other sites can learn.
"""

import dataclasses
import sys
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Any

from ccl_jax._core.settings import AUTO
from ccl_jax.devices import hosts, parallel, sharing
from ccl_jax.models import model_files, pretrained
from ccl_jax.runs import preparation, sweep, trainer
from ccl_jax.runs.config import Config
from ccl_jax.runs.preparation import Run
from ccl_jax.runs.reporting import console
from ccl_jax.runs.storage import formats, saved_settings, signals, site_task_file
from ccl_jax.runs.storage.directory import RunDirectory
from ccl_jax.runs.summary import seeds_table
from ccl_jax.sites import identity
from ccl_jax.sites.driver import absences, consent
from ccl_jax.sites.driver.connection import Connection
from ccl_jax.sites.driver.rehearsal import Findings
from ccl_jax.sites.images import description, joint_training, site_images, site_runs
from ccl_jax.sites.joint_run import stopping
from ccl_jax.training.secure_sums import FEWEST_SITES
from experiments import train as train_command
from experiments._support import (
    commands,
    connection_flags,
    saved_flags,
    site_batch_flag,
    site_flags,
    site_ledger,
    site_task,
)

# Settings where no flag is given.
USUAL = site_runs.DEFAULTS

# Settings of simulated heterogeneity and of several runs or devices, which sites do not have.
_WITHOUT = (
    *("partition", "alpha", "classes_per_agent", "shards_per_agent", "quantity_alpha"),
    *("domain", "feature_shift", "label_noise", "train_samples", "test_samples"),
    *("renumber_labels", "verify_checksums", "download", "mirror", "workers", "max_unreadable"),
    *("devices", "batch_devices", "spmd", "distributed", "baseline"),
    *("coordinator", "num_processes", "process_id", "join_seconds", "eval_all_agents"),
    *("seconds_per_step", "bandwidth_mbps", "latency_ms", "budget_seconds", "optimizer_share"),
    "site_batch_size",  # Sites have a flag of this name, which may differ between them.
)
SETTINGS = [f.name for f in dataclasses.fields(Config) if f.name not in _WITHOUT]

_ONLY_OF_SIMULATIONS = ("eval_every", "keep", "chunk_steps", "tensorboard", "track")


def main(argv: Sequence[str] | None = None) -> int:
    """Reads the flags; returns the exit code."""
    values = commands.FlagValues().define_texts(
        simulate="folder with the data of all sites, which then train in this process",
        flagfile="read flags from this file",
    )
    connection_flags.define(values)
    site_ledger.define(values)
    site_flags.define_settings(values, SETTINGS)
    values["agents"].help = "not supported, because each site trains one model"
    for name in (*_ONLY_OF_SIMULATIONS, "seeds", "on_divergence"):
        values[name].help = f"only with --simulate: {values[name].help}"
    values["workdir"].help = "run directory; default: runs/NAME with --name, otherwise a new one"

    def body() -> None:
        given = site_flags.given_settings(values, SETTINGS)
        if values.show_ledger:
            site_ledger.show(given, connection_flags.given(values))
        else:
            _run(given, connection_flags.given(values), values.simulate)

    return commands.run(body, values, argv, __doc__)


def _run(given: dict[str, Any], connecting: dict[str, Any], simulate: str | None) -> None:
    """Chooses between a simulation and a real site; `connecting` has the flags that connect sites."""
    if "agents" in given:
        raise ValueError(
            "--agents is not supported, because each site trains one model. Omit it. Do not run "
            "several sites instead: the sites of one owner would count as colluding."
        )
    is_simulation = simulate is not None
    if is_simulation and "data_dir" in given:
        raise ValueError("--simulate cannot be combined with --data_dir. Remove one of them.")
    if is_simulation and connecting.get("serve"):
        raise ValueError("--serve cannot be combined with --simulate. Remove one of them.")
    if is_simulation:
        given["data_dir"] = simulate
    elif "sites" in connecting:
        given |= connection_flags.run_directory(given, connecting)
    if given.get("resume") and given.get("workdir"):
        workdir = Path(given["workdir"])
        saved, was_simulation = _saved_settings(workdir)
        model_files.require_named(saved, workdir, given.get("model"))
        if "site_batch_size" in saved:
            connecting = {"site_batch_size": saved.pop("site_batch_size")} | connecting
        is_simulation |= was_simulation and "sites" not in connecting
        given, connecting = saved | given, connection_flags.with_saved(workdir, connecting)
    file = connection_flags.read_site_file(given, connecting)
    if file is not None and file.topology is not None:
        given["topology"] = file.topology
    if file is not None and consent.obstacles_to_masks(file.entries, (), is_wanted=None):
        given.setdefault("secure_sums", False)
    if file is not None and not is_simulation:
        sharing.share_if_local([entry.address for entry in file.entries])
    is_task = given.get("task") is not None
    if "early_stopping" in connecting and is_simulation:
        raise ValueError(
            "--early_stopping requires real sites. Remove it, and compare numbers of --epochs with "
            "--validation=0.2."
        )
    config = (train_command.DEFAULTS if is_task else USUAL).replace(**given)
    if is_simulation and not connecting.get("check"):
        if connecting.get("site_batch_size") == AUTO:
            hosts.note(site_batch_flag.NO_SPEEDS)
            del connecting["site_batch_size"]
        names = file and [entry.name for entry in file.entries]
        (site_task.simulate if is_task else _simulate)(config, given.keys(), names, connecting)
    elif config.seeds > 1:
        raise ValueError(
            "--seeds requires --simulate. At real sites, start one run per --seed, each with its own "
            "--workdir."
        )
    elif file is not None:
        connection = connection_flags.connection(file, connecting)
        with connection_flags.rewording_advice():
            _run_real_site(config, given.keys(), connection, connecting)
    elif config.resume:
        raise ValueError(f"{config.workdir} does not record a site file. Pass --sites and --name.")
    else:
        raise ValueError(
            "--sites is required. Pass the site file (see docs/sites.md) with --name at every site, or "
            "pass --simulate=DIR to train on one machine."
        )


def _run_real_site(
    config: Config, given: Collection[str], connection: Connection, connecting: Mapping[str, Any]
) -> None:
    if config.on_divergence != "stop":
        raise ValueError(
            f"--on_divergence={config.on_divergence} is not supported at real sites, which stop if "
            "training diverges. Remove --on_divergence."
        )
    is_task = config.task is not None
    if connecting.get("check"):
        findings = (site_task.check if is_task else _check)(config, given, connection)
        _print_check(findings, connection)
        return
    if not config.resume and (ignored := [x for x in _ONLY_OF_SIMULATIONS if x in given]):
        flags = ", ".join(f"--{name}" for name in ignored)
        hosts.note(
            f"note: A real site tests its models once, at the end, and does not use {flags}."
        )
    arguments = connection_flags.arguments(connection, connecting)
    (site_task.train if is_task else _train)(config, given, connection, arguments)


def _saved_settings(workdir: Path) -> tuple[dict[str, Any], bool]:
    """Returns the settings with which to resume, as flags, and whether they are of a simulation."""
    directory = RunDirectory(workdir)
    if saved := saved_flags.load(workdir):
        if saved.pop("agents", 1) > 1:
            raise _cannot_continue(workdir / "seed-N", "has several agents per site")
        return saved, True
    if not saved_settings.holds_run(workdir):
        return {}, False
    if formats.has_own_site_trainer(directory.settings()):
        raise _cannot_continue(workdir, "was started by a release with another trainer for images")
    agents = directory.own_agents()
    if agents and len(agents) > len(directory.read_json("partition.json")["domains"]):
        raise _cannot_continue(workdir, "has several agents per site")
    stored = saved_settings.stored_settings(workdir)
    settings = {name: stored[name] for name in SETTINGS if name in stored and name != "agents"}
    return settings, not site_task_file.exists(directory)


def _cannot_continue(run: Path, reason: str) -> ValueError:
    return ValueError(
        f"{run} {reason}, so this release cannot continue it. predict and export still read it. To "
        f"train its model further, start a new run with another --workdir and --init_from={run}. If a "
        "real site has not finished, export its model with --format=npz, and pass that file as "
        "--init_from at all sites."
    )


def _with_defaults(config: Config, given: Collection[str], sites: int = FEWEST_SITES) -> Config:
    """Chooses the defaults, and checks that the default backbone is available if it is chosen."""
    chosen = site_runs.with_defaults(config, given, sites)
    if config.resume or chosen.model == config.model or "train" in given:
        return chosen
    try:
        pretrained.image_size(chosen.model)
    except (OSError, ValueError) as error:
        raise ValueError(
            f"The default backbone is not available ({error}). Pass a local copy of it as "
            f"--model=hub:FOLDER, or pass --model={config.model} to train from scratch."
        ) from None
    return chosen


def _simulate(
    config: Config,
    given: Collection[str],
    names: Sequence[str] | None,
    connecting: Mapping[str, Any],
) -> None:
    """Trains all sites in this process, once for each seed; `names` are those of a site file."""
    if config.seeds == 1:
        run, _ = _simulate_seed(config, given, names, connecting)
        sweep.tell_next(run.config, run.directory)
        return
    workdir = Path(config.workdir or preparation.new_workdir(config))
    if not config.resume:
        RunDirectory(workdir).check_free()
    flags = {name: getattr(config, name) for name in given}
    if "site_batch_size" in connecting:
        flags["site_batch_size"] = connecting["site_batch_size"]
    saved_flags.save(workdir, flags)
    first = RunDirectory(workdir / next(iter(sweep.by_seed(config))))
    if config.resume and (first.path / "config.json").exists():
        # The default method may have changed since the first seed was trained.
        config = preparation.as_begun(
            config, first, [x for x in site_runs.METHOD if x not in given]
        )
        given = {*given, *site_runs.METHOD}
    summaries = []
    with signals.resumable(console.resume_command(workdir)):
        for place, seed in sweep.by_seed(config).items():
            started = (workdir / place / "config.json").exists()
            seed = seed.replace(workdir=str(workdir / place), resume=config.resume and started)
            summaries.append(_simulate_seed(seed, given, names, connecting)[1])
    hosts.tell(seeds_table([summaries]))
    hosts.tell("Accuracies are means over the sites, each tested on its own test images.")
    sweep.tell_personal(summaries)
    hosts.tell(f"run directory: {workdir}")


def _simulate_seed(
    config: Config,
    given: Collection[str],
    expected_names: Sequence[str] | None,
    connecting: Mapping[str, Any],
) -> tuple[Run, dict[str, Any]]:
    # Choosing the defaults may download the backbone, so a mistyped path is reported first.
    site_images.check_not_empty(config)
    images = site_images.read_several(_with_defaults(config, given))
    config = site_runs.with_defaults(config, given, len(images))
    found = [name if config.dataset == "folder" else Path(name).stem for name in images]
    if expected_names is not None and found != list(expected_names):
        raise ValueError(
            f"The site file lists {', '.join(expected_names)}, but {config.data_dir} contains "
            f"{', '.join(found)}. Name the sites in both places identically."
        )
    names = [f"site {number} ({name})" for number, name in enumerate(images)]
    own = list(images.values())
    sizes = site_batch_flag.of_simulation(connecting.get("site_batch_size"), found, config)
    known = description.agree(config, own, names)
    known = dataclasses.replace(known, batch_sizes=sizes, min_sites=connecting.get("min_sites"))
    data = description.share(config, own, known)
    run = site_runs.build_on(config, data, "epochs" not in given, parallel.Plan(1))
    run = site_runs.with_smaller_batches(run)
    description.show_classes(run)
    with signals.resumable(console.resume_command(run.directory.path)):
        summary = trainer.execute(run)
    _tell_results(run, summary)
    return run, summary


def _train(
    config: Config, given: Collection[str], connection: Connection, arguments: Mapping[str, Any]
) -> None:
    if config.data_dir is None:  # Before the backbone is downloaded.
        raise ValueError("--data_dir is required. Pass the folder with this site's images.")
    config, connection = _for_real_site(config, given, connection)
    dataset = site_images.read_site(config, Path(config.data_dir or ""))
    chooses_epochs = "epochs" not in given
    run, summary = joint_training.train(config, dataset, connection, arguments, chooses_epochs)
    if "early_stopping" in arguments:
        hosts.tell(f"The validation has selected the model after epoch {summary['epoch']}.")
    _tell_results(run, summary)
    hosts.tell(absences.describe(summary))
    if "measured_bytes" in summary:
        hosts.tell(_describe_traffic(summary["measured_bytes"]))
    hosts.tell(f"run directory: {run.directory.path}")
    if not config.quiet:
        hosts.tell(console.what_next_with_model(run.directory.path, run.config))


def _check(config: Config, given: Collection[str], connection: Connection) -> Findings:
    config, connection = _for_real_site(config, given, connection)
    dataset = site_images.read_site(config, Path(config.data_dir)) if config.data_dir else None
    return joint_training.check(config, dataset, connection, "epochs" not in given)


def _for_real_site(
    config: Config, given: Collection[str], connection: Connection
) -> tuple[Config, Connection]:
    sites = len(connection.entries)
    return stopping.apply(_with_defaults(config, given, sites).replace(agents=sites), connection)


def _tell_results(run: Run, summary: dict[str, Any]) -> None:
    hosts.tell(description.results(summary, description.sites_of(run)))
    sweep.tell_personal([summary])


def _describe_traffic(measured: Mapping[str, Mapping[str, int]]) -> str:
    parts = [
        f"{counts['sent'] / 1e6:,.2f} MB to and {counts['received'] / 1e6:,.2f} MB from {name}"
        for name, counts in measured.items()
    ]
    return f"Measured traffic, without TLS and TCP headers: {'; '.join(parts) or 'none'}."


def _print_check(findings: Findings, connection: Connection) -> None:
    """Prints the state of each connection; raises ValueError if there is a problem."""
    problems, facts, refusal = findings
    for entry in connection.entries:
        if entry.name in problems:
            state = "FAILED" if problems[entry.name] else "ok"
            fingerprint = identity.fingerprint(entry.certificate)
            hosts.tell(f"{state:6}  {entry.name}  {entry.address or 'dials out'}  {fingerprint}")
    if failures := dict.fromkeys(filter(None, [refusal, *problems.values()])):
        raise ValueError(" ".join(failures))
    images = "" if facts else " Pass --data_dir to also check the images."
    hosts.tell(f"All neighbours are reachable and have the same settings.{images}")
    if facts and (unknown := [name for name in connection.names if name not in facts]):
        hosts.tell(
            f"The classes and sizes of {', '.join(unknown)} did not arrive, so they were not compared "
            "and the run was not built. Training makes these checks before it begins."
        )


if __name__ == "__main__":
    sys.exit(main())
