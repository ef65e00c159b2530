"""From the command line to a Config, for the mains that train."""

import dataclasses
import shlex
import sys
import textwrap
from collections.abc import Callable, Collection, Iterable, Sequence
from pathlib import Path
from typing import Any

from absl import flags

from ccl_jax import algorithms
from ccl_jax._core import launcher, settings
from ccl_jax.devices import hosts
from ccl_jax.models import finetuning, model_files, pretrained
from ccl_jax.runs import api, preparation, trackers
from ccl_jax.runs.config import Config
from ccl_jax.runs.reporting import console
from ccl_jax.runs.storage import saved_settings
from ccl_jax.runs.storage.directory import RunDirectory
from experiments._support import resolver, slurm, text_flags
from experiments._support.commands import FlagValues, define_common, flag_list, guard, parse
from experiments._support.resolver import Layer


def run_main(
    main: Callable[[Config, frozenset[str]], None],
    defaults: Config,
    description: str | None,
    argv: Sequence[str] | None = None,
    default_preset: str | None = None,
) -> int:
    """Parses flags, by default those of `sys.argv`, and runs a main; returns the exit code.

    Args:
      main: `main(config, given)`; `given` has the names of the flags that were on the command line.
      defaults: The settings where no flag is given.
      description: Shown by `--help`; None where Python keeps no docstrings (-OO).
      argv: The command line with the program's name.
      default_preset: The preset of a new run without the flags --preset and --algorithm.
    """

    def body() -> None:
        values = define(defaults)
        parse(values, argv)
        if values.help or values.helpfull:
            print(help_text(defaults, description, full=values.helpfull))
            return
        names = [field.name for field in dataclasses.fields(defaults)]
        passed, preset = given_settings(values, names), values.preset
        if preset is None and not passed.keys() & {"algorithm", "resume"}:
            preset = default_preset
        resolved, given = _merge(passed, preset, defaults)
        config = defaults.replace(**resolved.settings)
        if values.explain:
            print(f"{resolved.explain()}\n\nAll other settings have the command's defaults.")
            return
        trackers.check_installed(config.track)
        if values.slurm is not None:
            _submit(config, values)
            return
        config = slurm.resume_if_requeued(config)
        joined = hosts.join(
            config.coordinator,
            config.num_processes,
            config.process_id,
            find=config.distributed,
            timeout_seconds=config.join_seconds,
        )
        if joined and config.workdir is None:
            raise ValueError(
                "a run with several processes requires a --workdir that all of them can read"
            )
        main(config, given)

    return guard(body)


def resolve(layers: Sequence[Layer]) -> resolver.Resolved:
    """Merges layers of settings, and prints a note for each value that is removed."""
    resolved = resolver.resolve(layers)
    for note in resolved.notes:
        hosts.note(f"note: {note}")
    return resolved


def _merge(
    passed: dict[str, Any], preset: str | None, defaults: Config
) -> tuple[resolver.Resolved, frozenset[str]]:
    """Merges a preset, flags and saved settings. Also returns the names that any of them sets."""
    saved = _stored_settings(passed.get("workdir"), defaults) if passed.get("resume") else {}
    restored = {name: value for name, value in saved.items() if name not in passed}
    model_files.require_named(restored, passed.get("workdir"))
    layers = [Layer("flags", passed), Layer("the resumed run", restored)]
    if preset is not None:
        from experiments import presets  # Only who asks for one pays for loading it.

        data = passed.get("task") or defaults.task or defaults.dataset
        layer = presets.layer_for_command(preset, data, passed, saved)
        if "hparam" in restored:  # The preset may have gained entries since the run was saved.
            layer = layer._replace(settings={**layer.settings, "hparam": ()})
        layers.insert(0, layer)
    given = frozenset(name for layer in layers for name in layer.settings)
    config = defaults.replace(**resolver.resolve(layers).settings)
    # Clipping shrinks private gradients, which therefore keep the higher rate.
    is_open = "lr" not in given and not config.resume and config.dp_epsilon is None
    is_open = is_open and config.task is None  # A task's rate also depends on the optimizer.
    if is_open and pretrained.source_of(config.model) and not pretrained.source_of(defaults.model):
        rate = {"lr": finetuning.learning_rate(config.train)}
        layers.append(Layer("the default for a pretrained model", rate))
    if config.has_own_data:
        adapted: dict[str, Any] = {} if "batch_size" in given else {"batch_size": 0}
        if "train_samples" not in passed | saved:  # A preset's number is for its own dataset.
            adapted["train_samples"] = None
        layers.append(Layer("the defaults for your own data", adapted))
    return resolve(layers), given


def _stored_settings(workdir: str | None, defaults: Config) -> dict[str, Any]:
    """Returns the saved settings of the run that `--resume` continues."""
    if workdir is not None:
        return saved_settings.stored_settings(Path(workdir), defaults)
    recent = saved_settings.most_recent_run()
    flag = f"--workdir={shlex.quote(str(recent))}"
    hint = f"To continue the most recent run, pass {flag}." if recent else ""
    raise ValueError(f"--resume requires --workdir, the directory of the run to continue. {hint}")


def _submit(config: Config, values: flags.FlagValues) -> None:
    """Submits the command to Slurm as one job, and says where to look."""
    api.check_settings(config)
    workdir = config.workdir or preparation.new_workdir(config)
    if not config.resume:
        RunDirectory(workdir).check_free()
    given = slurm.given_flags(values, without=("slurm", "workdir"))
    # A job that is queued again finds its run by the directory.
    arguments = [*console.program(sys.argv[:1])[1:], *given, f"--workdir={workdir}"]
    logs = Path(workdir) / "slurm"
    resume = [f"--workdir={workdir}", "--resume"]
    number = slurm.submit(arguments, Path(workdir).name, values.slurm, 1, logs, resume_flags=resume)
    print(f"submitted job {number}; its log is in {logs}, its run in {workdir}")


def define(defaults: Config) -> flags.FlagValues:
    """Flags for all fields of a Config, in a set of their own."""
    values = FlagValues()
    define_common(values)
    flags.DEFINE_bool("helpfull", False, "show all flags", flag_values=values)
    explain = "print each setting with its source; train nothing"
    flags.DEFINE_bool("explain", False, explain, flag_values=values)
    values.define_texts(
        flagfile="read flags from this file",
        preset="quick, recommended, or a tuned or published setting such as ring16/0.01",
        slurm='submit the run to Slurm with these options of sbatch: "--gpus=1"',
    )
    define_settings(values, defaults, [field.name for field in dataclasses.fields(defaults)])
    return values


# How a flag is defined whose setting may be of this type; the first that fits.
_DEFINE: dict[object, Callable[..., object]] = {
    str: text_flags.define,
    bool: flags.DEFINE_bool,
    int: flags.DEFINE_integer,
    float: flags.DEFINE_float,
    tuple[str, ...]: flags.DEFINE_multi_string,
}


def define_settings(
    values: flags.FlagValues, defaults: Config, names: Collection[str], when: str = ""
) -> None:
    """Adds flags for these fields of a Config; `when` stands before their help."""
    for field in dataclasses.fields(defaults):
        if field.name not in names:
            continue
        default, kinds = getattr(defaults, field.name), settings.kinds(Config)[field.name]
        kind = next(kind for kind in _DEFINE if kind in kinds)
        if kind is str and default is not None:  # Or a number, which the Config reads.
            default = str(default)
        _DEFINE[kind](field.name, default, when + field.metadata["help"], flag_values=values)


def given_settings(values: flags.FlagValues, names: Iterable[str]) -> dict[str, Any]:
    """What was given of these fields of a Config."""
    return {name: settings.as_given(values[name].value) for name in names if values[name].present}


# What `--help` shows; the others are in `--helpfull`.
_COMMON = (
    *("dataset", "task", "data_dir", "partition", "alpha"),
    *("agents", "topology", "compression", "local_steps", "drop"),
    *("algorithm", "momentum", "gossip_rate", "hparam"),
    *("lambda_m", "lambda_d", "distance", "feature_loss", "baseline"),
    *("model", "lr", "schedule", "batch_size", "epochs", "seed", "seeds"),
    *("devices", "workdir", "resume", "eval_every"),
)


def help_text(defaults: Config, description: str | None, full: bool = True) -> str:
    """Flags by group, with their defaults; the common ones, or all."""
    values = define(defaults)
    groups: dict[str, list[str]] = {}
    unused = ("task",) if defaults.task is None else ("dataset", "model", "partition", "alpha")
    for field in dataclasses.fields(defaults):
        if full or (field.name in _COMMON and field.name not in unused):
            groups.setdefault(field.metadata["group"], []).append(field.name)
    groups["Extensions"], groups["Cluster"] = ["extension"], ["slurm"]
    parts = [textwrap.dedent(description or "").strip()]
    parts += [f"{group}:\n{flag_list(values, names)}" for group, names in groups.items()]
    if full:
        known = f"Algorithms: {', '.join(sorted(algorithms.REGISTRY))}"
        parts.append(textwrap.fill(known, width=100, break_on_hyphens=False))
    last = f"""\
Defaults are in brackets. --noNAME turns off a flag. --explain prints the source of each setting.
--preset=quick runs a short experiment; {" ".join(launcher.words("presets"))} lists all presets.
--flagfile=FILE reads flags from a file, one per line. Flags take precedence over a preset."""
    return "\n\n".join([*parts, last if full else f"--helpfull shows all flags.\n{last}"])
