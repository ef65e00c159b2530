"""Chooses how a run rounds the offset of the centre crop."""

from ccl_jax.models import hub, pretrained
from ccl_jax.runs.config import Config
from ccl_jax.runs.directory import RunDirectory


def rounds_crop_down(config: Config) -> bool:
    """Returns whether a run crops as transformers does, so that its export sees the same pixels.

    A stored run keeps the rounding that it was trained with.
    """
    if pretrained.source_of(config.model) != "hub":
        return False
    if config.workdir is not None:
        workdir = RunDirectory(config.workdir)
        for place in ("", *workdir.below()):
            stored = RunDirectory(workdir.path / place)
            if (stored.path / "config.json").exists() and (stored.path / "dataset.json").exists():
                return bool(stored.read_json("dataset.json").get("round_crop_down"))
    return hub.library(config.model.removeprefix("hub:")) == "transformers"
