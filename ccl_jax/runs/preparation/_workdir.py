"""Chooses the directory of a run, and checks that the run can start or resume there."""

import dataclasses
import datetime
from collections.abc import Sequence
from pathlib import Path

from ccl_jax._core import settings
from ccl_jax.models import model_files, pretrained
from ccl_jax.runs.checkpoints import check_utf8
from ccl_jax.runs.config import IN_MEMORY, MAY_DIFFER, Config
from ccl_jax.runs.fine_tuning import pinning
from ccl_jax.runs.storage import formats, personal_file
from ccl_jax.runs.storage.directory import RunDirectory

_OF_PRIVACY = ("dp_delta", "dp_unit", "dp_secret")

# Settings that are chosen when a run begins, each with the value that requests this.
_CHOSEN = {
    "eval_every": settings.AUTO,
    "batch_size": 0,
    "weights": settings.AUTO,
    "gossip_rate": None,
    "regression": None,
    "time_column": None,
    **dict.fromkeys(_OF_PRIVACY),
}


def new_workdir(config: Config) -> str:
    """Returns an unused directory name: runs/<dataset>-<date>-<time>."""
    stamp = datetime.datetime.now().strftime("%Y%m%d-%H%M%S")
    data = Path(config.source).name  # Datasets of the Hub have a "/".
    name = Path("runs") / f"{data}-{stamp}"
    others = (Path(f"{name}-{k}") for k in range(2, 1000))
    return str(name if not name.exists() else next(p for p in others if not p.exists()))


def needs_fine_tuning_rate(config: Config) -> bool:
    """Whether a pretrained model has the default rate, which may destroy its features."""
    # `replace` passes on the object of the default, whereas an equal rate from the user is another one.
    return config.lr is Config.lr and bool(pretrained.source_of(config.model))


def stored_run(config: Config) -> RunDirectory | None:
    """Returns the run in `config.workdir`, or the first run below it; None if there is none."""
    if config.workdir is None:
        return None
    places = (Path(config.workdir, place) for place in ("", *RunDirectory(config.workdir).below()))
    return next((RunDirectory(x) for x in places if (x / "config.json").exists()), None)


def check_directory(config: Config, directory: RunDirectory, identify: pinning.Identify) -> Config:
    """Checks that a run can start or resume here, and returns its settings with earlier choices.

    In the result, a checkpoint of the source `hub` is pinned to a commit or an absolute folder.
    """
    check_utf8(directory.path)
    if not config.resume:
        directory.check_free()
        return pinning.pin(config)
    chosen = [name for name, auto in _CHOSEN.items() if getattr(config, name) == auto]
    if needs_fine_tuning_rate(config):
        chosen.append("lr")
    stored = directory.settings("remove --resume to start a new run")
    config = as_begun(config, directory, chosen)
    config = config.replace(**formats.implied_settings(stored, vars(config)))
    if (directory.path / personal_file.NAME).exists():  # An extension must renew these models.
        config = config.replace(personalize=True)
    more = more_epochs(directory, config)
    if more and config.final_merge:
        raise ValueError(
            f"{directory.path} merges its models after {more} epochs (--final_merge), so it cannot "
            f"be extended to {config.epochs}. Remove --epochs, or start a new run."
        )
    if more and config.budget_seconds is not None:
        raise ValueError(
            f"{directory.path} divides its --budget_seconds into {more} epochs, so it cannot be "
            f"extended to {config.epochs}. Remove --epochs, or start a new run with a larger budget."
        )
    if more and (budget := stored.get("dp_epsilon")):
        raise ValueError(
            f"{directory.path} spends its privacy budget (epsilon {budget:g}) in {more} epochs, so it "
            f"cannot be extended to {config.epochs}. Remove --epochs, or start a new run; the budgets "
            "of runs on the same images add up."
        )
    may_differ = MAY_DIFFER | ({"epochs"} if more else set())
    if config.dp_epsilon is None:
        may_differ |= set(_OF_PRIVACY)
    # Arrays are compared by their checksums, and a list of runs is checked before its data are known.
    if IN_MEMORY in (config.dataset, stored.get("dataset")):
        may_differ |= {"dataset"}
    # A file may have moved, so `run_inputs` compares its code.
    if all(map(model_files.is_file, (config.model, stored.get("model", "")))):
        may_differ |= {"model"}
    defaults = {field.name: field.default for field in dataclasses.fields(config)}
    if pinning.is_compared_by_content(config, directory):
        directory.check_same(dataclasses.asdict(config), may_differ | {"model"}, defaults)
        return pinning.pin_for_resume(config, directory, identify)
    directory.check_same(dataclasses.asdict(config), may_differ, defaults)
    return config


def as_begun(config: Config, directory: RunDirectory, names: Sequence[str]) -> Config:
    """Returns the settings, with the stored run's values for `names`.

    Use it for settings that were not passed, whose defaults may have changed since the run began.
    """
    if not names or not directory.settings_file.exists():
        return config
    there = directory.settings()
    if "model" in names:
        model_files.require_named(there, directory.path)
    return config.replace(**{name: there[name] for name in names if name in there})


def more_epochs(directory: RunDirectory, config: Config) -> int:
    """Returns the stored run's number of epochs if `config` extends it, and otherwise 0."""
    if not directory.settings_file.exists():
        return 0
    epochs = directory.settings().get("epochs", config.epochs)
    return epochs if config.epochs > epochs else 0
