"""Defaults and preparation of runs on the images of sites.

`experiments.site` and `experiments.site_report` both use this module, so they train the same model
on the same split.
"""

import dataclasses
import functools
import json
import math
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from ccl_jax import algorithms, privacy
from ccl_jax._core.settings import AUTO
from ccl_jax.algorithms import tree_all_reduce
from ccl_jax.data import feeds
from ccl_jax.data.dataset import Dataset
from ccl_jax.devices import hosts
from ccl_jax.devices.parallel import Plan
from ccl_jax.models import finetuning, pretrained
from ccl_jax.privacy import unmet_centring_requirement
from ccl_jax.runs import api, preparation
from ccl_jax.runs.adapters.images import ImageProblem, own_images
from ccl_jax.runs.config import Config
from ccl_jax.runs.preparation import protection, run_data
from ccl_jax.runs.storage.directory import RunDirectory
from ccl_jax.sites import defaults
from ccl_jax.sites.images import description
from ccl_jax.training import gradient_noise
from ccl_jax.training.secure_sums import FEWEST_SITES

DEFAULTS = Config(
    dataset="folder",
    agents=1,
    partition="iid",
    model="resnet8",
    lr=0.05,
    batch_size=0,
    checkpoint_minutes=1.0,  # What all lose when one is lost.
)
"""The settings for training from scratch. `with_defaults` changes them for a pretrained backbone."""

BACKBONE = "hub:facebook/dinov2-small"
_PATCH_SIZE = 14
# The entries of its config.json by which a local copy is recognised.
_BACKBONE_ARCHITECTURE = {
    "model_type": "dinov2",
    "hidden_size": 384,
    "num_hidden_layers": 12,
    "patch_size": _PATCH_SIZE,
}
# A quarter of the pixels of the checkpoint's 224 x 224, and so a quarter of the time.
_IMAGE_SIZE = 112
# A linear classifier on hundreds of features overfits a small site without it.
_LINEAR_WEIGHT_DECAY = 0.1

# The defaults of a private linear classifier, which were chosen on the solar cells (docs/privacy.md).
_PRIVATE_CLIP = 10.0
_PRIVATE_STEPS_PER_SIGNAL = 0.45
_FEWEST_PRIVATE_STEPS = 50
# With the default backbone, these replace the other defaults if the features can be centred.
_CENTRED = {
    "dp_centring": 0.1,
    "dp_clip": 5.0,
    "lr": 4e-3,
    "weight_decay": 0.01,
    "schedule": "late-decay",
}

METHOD = ("algorithm", "secure_sums")
"""The settings that `defaults.with_masks` chooses."""

# The settings that are chosen unless they are given. A resumed run keeps its own.
_CHOSEN = (
    *METHOD,
    "model",
    "train",
    "image_size",
    "lr",
    "schedule",
    "weight_decay",
    "epochs",
    "batch_size",
    "eval_every",
    *vars(privacy.PrivacySettings()),
)


def with_defaults(config: Config, given: Collection[str], sites: int = FEWEST_SITES) -> Config:
    """Chooses the method, the model and its hyperparameters, except for the settings named in `given`.

    The default is a linear classifier on a pretrained backbone. Settings that only make sense for
    training from scratch select ResNet-8 instead. The model and the image size do not depend on the
    number of `sites`, so the images can be read before it is known.
    """
    if config.resume and config.workdir:
        directory = RunDirectory(config.workdir)
        directory.settings()  # Raises if there is no run.
        free = [name for name in _CHOSEN if name not in given]
        return preparation.as_begun(config, directory, free)

    config = defaults.with_masks(config, given, sites)
    choose = functools.partial(_choose, given)
    if "model" not in given and _suits_backbone(config, given):
        config = config.replace(model=BACKBONE)
    if not pretrained.source_of(config.model):
        return config
    if _is_default_backbone(config.model) and config.dataset in ("folder", "table"):
        config = choose(config, image_size=_IMAGE_SIZE)
    if not _has_feature_loss(config):
        config = choose(config, train=finetuning.HEAD)
    config = _with_plain_optimizer(config, given)
    if _is_private_linear(config):
        config = choose(config, dp_clip=_PRIVATE_CLIP)
        if "batch_size" not in given:
            config = choose(config, dp_sample_rate=1.0)
        if _centres_by_default(config, given):
            config = choose(config, **_CENTRED)
    return config


def without_privacy(config: Config, given: Collection[str]) -> Config:
    """Returns the settings that `with_defaults` would have chosen without the privacy flags."""
    plain = config.replace(**vars(privacy.PrivacySettings()))
    if not config.dp_centring:
        return plain
    return _with_plain_optimizer(_choose(given, plain, schedule=DEFAULTS.schedule), given)


def _choose(given: Collection[str], config: Config, **settings: Any) -> Config:
    return config.replace(**{name: settings[name] for name in settings if name not in given})


def _with_plain_optimizer(config: Config, given: Collection[str]) -> Config:
    """Chooses the learning rate and weight decay of a pretrained model without privacy."""
    config = _choose(given, config, lr=finetuning.learning_rate(config.train))
    if config.train == finetuning.HEAD and _has_weight_decay(config):
        config = _choose(given, config, weight_decay=_LINEAR_WEIGHT_DECAY)
    return config


def _centres_by_default(config: Config, given: Collection[str]) -> bool:
    if "dp_centring" in given:
        return config.dp_centring > 0
    return _is_default_backbone(config.model) and unmet_centring_requirement(config) is None


def _is_default_backbone(model: str) -> bool:
    """Whether a model is the default backbone: by name, at some revision, or as a local copy."""
    if model.partition("@")[0] == BACKBONE:
        return True
    try:
        folder = Path(model.removeprefix("hub:")).expanduser()
        settings = dict(json.loads((folder / "config.json").read_bytes()))
    except (OSError, ValueError, TypeError):  # Loading the model reports a damaged folder.
        return False
    return all(settings.get(name) == value for name, value in _BACKBONE_ARCHITECTURE.items())


def _suits_backbone(config: Config, given: Collection[str]) -> bool:
    if "train" in given:
        return config.train != finetuning.ALL
    fits_patches = (config.image_size or _IMAGE_SIZE) % _PATCH_SIZE == 0
    from_scratch = config.norm is not None or _has_feature_loss(config) or not fits_patches
    return config.dataset == "folder" and not from_scratch


def _has_feature_loss(config: Config) -> bool:
    """Feature losses such as CCL have no effect on a frozen backbone."""
    return bool(config.lambda_m or config.lambda_d or config.feature_loss)


def _has_weight_decay(config: Config) -> bool:
    if config.algorithm == tree_all_reduce.NAME:
        return config.hyperparameters().get("optimizer", "sgd") == "sgd"
    method = algorithms.get(config.algorithm)
    return "weight_decay" in method.hyperparameters


def _is_private_linear(config: Config) -> bool:
    return config.dp_epsilon is not None and config.train == finetuning.HEAD


def default_epochs(config: Config, data: run_data.Data) -> int:
    """Returns the number of epochs of a run for which none is given."""
    if config.dp_epsilon is None:
        steps = feeds.steps_per_epoch(data.partition, data.batch_size)
    else:
        units = _count_protected(config, data)
        steps = privacy.steps_per_epoch(config.replace(batch_size=data.batch_size), units)
    if _is_private_linear(config):
        return -(-_private_steps(config, data) // steps)
    return max(own_images.FEWEST_EPOCHS, -(-own_images.STEPS // steps))


def _count_protected(config: Config, data: run_data.Data) -> np.ndarray:
    problem = ImageProblem(api.make_request(config, RunDirectory("")), data.dataset)
    return protection.count_protected(config, problem, data)


def _private_steps(config: Config, data: run_data.Data) -> int:
    """Returns the number of steps of a private linear classifier, from public numbers only.

    At a fixed budget, the noise in the final model grows in proportion to the number of steps. So
    that number is proportional to the signal-to-noise ratio of the agents' mean gradient.
    """
    assert config.dp_epsilon is not None
    one_step = privacy.calibrate(config.dp_epsilon, steps=1, dataset_size=1, delta=config.dp_delta)
    sizes = _count_protected(config, data)
    noise = data.sites.total_noise if isinstance(data.sites, description.Sites) else len(sizes)
    signal = int(sizes.max()) * len(sizes) / math.sqrt(noise) / one_step.noise_multiplier
    steps = round(_PRIVATE_STEPS_PER_SIGNAL * signal)
    return min(max(steps, _FEWEST_PRIVATE_STEPS), own_images.STEPS)


def build(
    config: Config, own: Sequence[Dataset], names: Sequence[str], choose_epochs: bool
) -> preparation.Run:
    """Prepares a run of sites that are all in this process.

    Args:
      config: The settings.
      own: The images of the sites.
      names: The names of the sites.
      choose_epochs: Whether to replace `config.epochs` by `default_epochs`.
    """
    data = description.share(config, own, description.agree(config, own, names))
    return build_on(config, data, choose_epochs, plan=None)


def build_on(
    config: Config, data: run_data.Data, choose_epochs: bool, plan: Plan | None
) -> preparation.Run:
    """Like `build`, for the result of `description.share`."""
    config = config.replace(agents=data.partition.agents)
    if choose_epochs and not config.resume:
        config = config.replace(epochs=default_epochs(config, data))
    if config.eval_every == AUTO:
        config = config.replace(eval_every=description.epochs_between_evaluations(data))
    return api.build(config, plan=plan, data=data)


def with_smaller_batches(run: preparation.Run) -> preparation.Run:
    """Lets the slow sites of a simulation train on a subset of each batch, as real ones do."""
    given, whole = description.sites_of(run).batch_sizes, run.data.padded_batch_size
    sizes = tuple(min(given.get(site, whole), whole) for site in range(run.config.agents))
    if min(sizes) == whole:
        return run
    if not run.parts.keeps_weights:
        hosts.note(f"warning: {gradient_noise.WARNING}")
    return dataclasses.replace(run, data=dataclasses.replace(run.data, agent_batch_sizes=sizes))
