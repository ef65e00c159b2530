"""Flags of the commands for sites, whose defaults depend on the model and the images."""

from collections.abc import Collection
from pathlib import Path
from typing import Any

from absl import flags

from ccl_jax._core.settings import listed
from ccl_jax.runs.storage import saved_settings
from ccl_jax.sites.images import site_runs
from ccl_jax.training import schedules
from experiments import cli, presets
from experiments._support import connection_flags, saved_flags
from experiments._support.resolver import Layer

# The help of the settings that `site_runs` chooses.
_HELP = {
    "algorithm": "method, as listed by `python -m experiments.methods`; default: tree-all-reduce, or "
    "qg-dsgdm-n if another flag excludes masks",
    "secure_sums": "mask each site's values, so that the other sites learn only their totals; default: "
    "on with at least three sites, if the method allows it",
    "model": "hub:NAME or hub:FOLDER for a pretrained backbone, a model to train from scratch, such "
    f"as resnet8, or FILE.py:NAME for your own; default: {site_runs.BACKBONE}, or resnet8 if a "
    "feature loss is set without --train",
    "train": "part of a pretrained model to train: head (a linear classifier), last:N (blocks), "
    "lora:RANK or all; default: head, or all if a feature loss is set",
    "image_size": "image side in pixels; default: 112 for the default backbone, the checkpoint's size "
    "for other backbones, 32 for training from scratch",
    "lr": "peak learning rate; default: chosen for --model and --train",
    "weight_decay": "weight decay; default: 0.1 for a linear classifier, 0.01 with --dp_centring, "
    "otherwise the method's own",
    "schedule": f"learning-rate schedule: {listed(schedules.SCHEDULES)}; default: step, or late-decay "
    "with --dp_centring",
    "dp_centring": "fraction of the privacy budget to spend on the mean of the features, which is then "
    "subtracted before gradients are clipped; default: 0.1 for a linear classifier on the default "
    "backbone, if the other settings permit it, otherwise 0",
    "epochs": "number of epochs; default: enough for 400 steps, and at least 10; for a private linear "
    "classifier, 50 to 400 steps, depending on the budget and the number of images",
    "dp_clip": "largest l2 norm of the gradient of one image; default: 10 for a linear classifier, "
    "5 with --dp_centring, otherwise 1",
    "dp_sample_rate": "probability that an image is in a batch, in (0, 1]; default: 1 (full batches) "
    "for a linear classifier without --batch_size, otherwise --batch_size / the largest site's images",
}


def define_settings(values: flags.FlagValues, names: Collection[str]) -> None:
    """Adds flags for these fields of a Config, and --preset."""
    text = (
        "recommended: exact averages with SOAP, to train from scratch; other flags take precedence"
    )
    flags.DEFINE_string("preset", None, text, flag_values=values)
    cli.define_settings(values, site_runs.DEFAULTS, names)
    for name, text in _HELP.items():
        values[name].help = text
        values.set_default(name, None)


def given_settings(values: flags.FlagValues, names: Collection[str]) -> dict[str, Any]:
    """Returns the settings that were passed as flags or by a preset."""
    given = cli.given_settings(values, names)
    if values.preset is None:
        return given
    preset = presets.layer_for_command(
        values.preset, "sites", given, _saved_settings(values, given)
    )
    return cli.resolve([preset, Layer("flags", given)]).settings


def _saved_settings(values: flags.FlagValues, given: dict[str, Any]) -> dict[str, Any]:
    """Returns the settings in the command's run directory; {} for a new run."""
    connecting = connection_flags.given(values) if "sites" in values else {}
    workdir = connection_flags.run_directory(given, connecting).get("workdir")
    if workdir is None:
        return {}
    return saved_flags.load(Path(workdir)) or saved_settings.stored_settings(Path(workdir))
