"""Runs: from settings to a trained model and the directory that tells of it."""

from ccl_jax.runs._result import TrainResult
from ccl_jax.runs.config import Config
from ccl_jax.runs.loading import LoadedRun, load_run
from ccl_jax.runs.preparation import Run, prepare
from ccl_jax.runs.sweep import train_seeds
from ccl_jax.runs.trainer import execute, train

__all__ = [
    "Config",
    "LoadedRun",
    "Run",
    "TrainResult",
    "execute",
    "load_run",
    "prepare",
    "train",
    "train_seeds",
]
