"""The trainer: from a `Config` to trained models and a run directory.

api                               `train`, `prepare` and `load_run`, which choose an adapter
problem, adapters/                what the trainer knows about data, and the kinds of data
config, preparation/              the settings, and the `Run` that is built from them
inputs/                           the checksums of a run's data and code
trainer, fitting                  `execute`, and the connection to the training loop
sweep, pool                       train several seeds or methods
checkpoints, storage/             the files of a run, and their formats
results, summary                  the results of a run, and tables of several
reporting/, trackers/             progress and figures
personal, alone                   personal models, and a site's model without the others
loading, loaded_run, warm_start   use the models of a stored run
"""

from typing import TYPE_CHECKING

from ccl_jax._core import lazy

if TYPE_CHECKING:
    from ccl_jax.runs._result import TrainResult
    from ccl_jax.runs.api import load_run, prepare, train
    from ccl_jax.runs.config import Config
    from ccl_jax.runs.loaded_run import LoadedRun
    from ccl_jax.runs.preparation import Run
    from ccl_jax.runs.sweep import train_seeds
    from ccl_jax.runs.trainer import execute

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

lazy.attach(__name__, optional=("_budget", "loading", "personal", "pool", "warm_start"))
