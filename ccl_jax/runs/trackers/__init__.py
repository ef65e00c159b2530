"""Experiment trackers, for `--track`; one a file, `base` the contract."""

# First, so that a tracker written as an extension also works as a module of this package.
from ccl_jax.runs.trackers.base import (
    REGISTRY,
    Tracked,
    Tracker,
    Trackers,
    check_installed,
    numbers,
    register,
)

# isort: split
from ccl_jax.runs.trackers.mlflow import MLflow
from ccl_jax.runs.trackers.tensorboard import EventFile, TensorBoard
from ccl_jax.runs.trackers.wandb import WandB

__all__ = ["Tracker", "register"]
