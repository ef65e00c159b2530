"""Flags of the commands for sites, whose defaults depend on the model and the images."""

from collections.abc import Collection

from absl import flags

from ccl_jax.sites import _site_runs
from experiments import cli

# The help of the settings that `_site_runs` chooses.
_HELP = {
    "model": "hub:NAME or hub:FOLDER for a pretrained backbone, or a model to train from scratch, such "
    f"as resnet8; default: {_site_runs.BACKBONE}, or resnet8 if a feature loss is set without --train",
    "train": "part of a pretrained model to train: head (a linear classifier), last:N (blocks), "
    "lora:RANK or all; default: head, or all if a feature loss is set",
    "image_size": "image side in pixels; default: 112 for the default backbone, the checkpoint's size "
    "for other backbones, 32 for training from scratch",
    "lr": "peak learning rate; default: chosen for --model and --train",
    "weight_decay": "weight decay; default: 0.1 for a linear classifier, otherwise the method's own",
    "epochs": "number of epochs; default: enough for 400 steps, and at least 10",
}


def define_settings(values: flags.FlagValues, names: Collection[str]) -> None:
    """Adds flags for these fields of a Config."""
    cli.define_settings(values, _site_runs.DEFAULTS, names)
    for name, text in _HELP.items():
        values[name].help = text
        values.set_default(name, None)
