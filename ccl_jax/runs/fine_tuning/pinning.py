"""Ties a run to one pretrained checkpoint: records it, finds it again and detects changes.

A run stores `model` as `hub:/ABSOLUTE/FOLDER` or `hub:OWNER/NAME@COMMIT`, and the checkpoint's
identity as the input "pretrained". An *unpinned* run has the name as it was typed, and
only a checksum of the weights.
"""

import dataclasses
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path

from ccl_jax.models import finetuning, hub
from ccl_jax.runs import inputs
from ccl_jax.runs.config import Config
from ccl_jax.runs.storage.directory import RunDirectory

_HUB = "hub:"

Identify = Callable[[Config], Mapping[str, str]]
"""The `Problem.identify_model` of a run."""


def pin(config: Config) -> Config:
    """The settings with a checkpoint named by its absolute folder, or by its repository and commit."""
    if not config.model.startswith(_HUB):
        return config
    return config.replace(model=_HUB + hub.pin(config.model.removeprefix(_HUB)))


def _recorded_model(directory: RunDirectory) -> str:
    """The model of a stored run. An unpinned checkpoint is searched by the checksum of its weights."""
    model: str = directory.settings().get("model", Config.model)
    if model.startswith(_HUB) and _is_unpinned(directory):
        weights = _recorded_identity(directory)["weights"]
        if pinned := hub.search(model.removeprefix(_HUB), weights, directory.path):
            return _HUB + pinned
    return model


def is_compared_by_content(config: Config, directory: RunDirectory) -> bool:
    """Whether a stored run can be resumed with a checkpoint of another name but the same content."""
    if not config.model.startswith(_HUB) or not directory.settings_file.exists():
        return False
    return bool(_recorded_identity(directory)) and directory.settings()["model"].startswith(_HUB)


def pin_for_resume(config: Config, directory: RunDirectory, identify: Identify) -> Config:
    """The settings with the checkpoint that the stored run started from.

    Raises:
      ValueError: The settings name another checkpoint.
    """
    recorded = _recorded_model(directory)
    # A repository without a revision means the recorded commit, whatever has been uploaded since.
    repository = recorded if _is_folder(recorded) else recorded.partition("@")[0]
    if config.model in (directory.settings()["model"], repository):
        return pin(config.replace(model=recorded))
    config = pin(config)
    if config.model != recorded and (changes := _changes(directory, identify(config))):
        raise ValueError(
            f"{directory.path} was started with --model={recorded}, and {config.model} is another "
            f"checkpoint ({_listed(changes)}). Pass the original model, or start a new run with "
            "another --workdir and without --resume."
        )
    return config


def locate(config: Config, directory: RunDirectory) -> Config:
    """Returns the settings of a stored run, with a name under which its checkpoint is found now."""
    if not config.model.startswith(_HUB):
        return config
    config = config.replace(model=_recorded_model(directory))
    folder = config.model.removeprefix(_HUB)
    if _is_folder(config.model) and not Path(folder).is_dir():
        raise ValueError(
            f"{directory.path} needs the pretrained model in {folder}, and that folder does not exist. "
            f'Restore it, or set "model" in {directory.settings_file} to its new location, '
            "written as hub:/ABSOLUTE/FOLDER."
        )
    return config


def check_unchanged(directory: RunDirectory, identity: Mapping[str, str]) -> None:
    """Raises ValueError if a checkpoint with this identity is not the one that a run started from."""
    if changes := _changes(directory, identity):
        what = "weights" if any(change.part == "weights" for change in changes) else "settings"
        raise ValueError(
            f"{directory.path} was trained from {directory.settings()['model']}, whose {what} have "
            f'changed since ({_listed(changes)}). Restore the original files, or set "model" in '
            f"{directory.settings_file} to a copy of them (hub:/ABSOLUTE/FOLDER or "
            "hub:OWNER/NAME@COMMIT), or retrain."
        )


def with_recorded_normalisation(
    model: finetuning.Model, config: Config, directory: RunDirectory
) -> finetuning.Model:
    """The model of a stored run, normalising images as it did in training.

    An unpinned run ignores `do_normalize`, `do_rescale` and `rescale_factor` of a checkpoint.
    """
    if not isinstance(model, finetuning.FineTuned) or model.pixels is None:
        return model
    if not config.model.startswith(_HUB) or not _is_unpinned(directory):
        return model
    if stated := hub.stated_normalisation(config.model.removeprefix(_HUB)):
        return dataclasses.replace(model, pixels=finetuning.Pixels(model.pixels.side, *stated))
    return model


def _is_folder(model: str) -> bool:
    return model.startswith(f"{_HUB}/")


def _is_unpinned(directory: RunDirectory) -> bool:
    return _recorded_identity(directory).keys() == {"weights"}


def _recorded_identity(directory: RunDirectory) -> dict[str, str]:
    return directory.inputs().get("pretrained", {})


def _changes(directory: RunDirectory, identity: Mapping[str, str]) -> list[inputs.Change]:
    """Another release may describe a checkpoint by other settings, so only common ones count."""
    found = inputs.changes(directory.inputs(), {"pretrained": dict(identity)})
    return [change for change in found if change.now is not None]


def _listed(changes: Iterable[inputs.Change]) -> str:
    return "; ".join(f"{x.part} was {x.before}, now {x.now}" for x in changes)
