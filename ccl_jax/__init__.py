"""Decentralized deep learning on heterogeneous data, in JAX.

There are three levels, each usable without the ones above it:

1. Pure functions of stacked pytrees, for a training step of your own: `replicate`, `gossip`,
   `compute_cross_features`, `ccl_losses` and `consensus`.
2. A ready-made step for a training loop of your own: `make_train_step`, `batches` and `shard_step`.
3. The trainer, which also handles data, evaluation and checkpoints: `Config`, `train` and `load_run`.

`train_at_site` runs the step of level 2 at real sites, and `sum_over_sites` adds their statistics.
Every name is imported on first use. docs/library.md is the tutorial, and
docs/api.md lists the public API.
"""

import sys
from typing import TYPE_CHECKING

if sys.platform == "win32":  # Runs are locked, ended and forked as on POSIX systems.
    raise ImportError("ccl_jax needs a POSIX system such as Linux; on Windows use it in WSL")

try:
    import jax
except ValueError as error:
    if sys.argv[0].rpartition("/")[2] not in ("-m", "ccl_jax"):  # That is, unless it is a command.
        raise
    print(f"error: JAX cannot start: {error}; correct that variable or unset it", file=sys.stderr)
    raise SystemExit(2) from None

from ccl_jax._core import launcher, lazy
from ccl_jax.devices import memory as _memory
from ccl_jax.version import __version__ as __version__

if TYPE_CHECKING:
    from ccl_jax import (
        algorithms,
        data,
        devices,
        graphs,
        losses,
        models,
        network,
        privacy,
        runs,
        tasks,
        training,
    )
    from ccl_jax._core.batch import Batch
    from ccl_jax.graphs import Topology
    from ccl_jax.network import Clock, Faults, Speeds
    from ccl_jax.runs import (
        Config,
        LoadedRun,
        Run,
        TrainResult,
        execute,
        load_run,
        prepare,
        train,
        train_seeds,
    )
    from ccl_jax.sites.arrays import (
        SiteResult,
        StopTraining,
        load_site_model,
        sum_over_sites,
        train_at_site,
    )
    from ccl_jax.training import FunctionalModel
    from ccl_jax.training.library.batching import batches, private_batches
    from ccl_jax.training.library.equinox_models import from_equinox
    from ccl_jax.training.library.evaluation import evaluate, evaluation_params
    from ccl_jax.training.library.flax_models import from_linen, from_nnx
    from ccl_jax.training.library.functions import (
        CrossFeatures,
        ccl_losses,
        compute_cross_features,
        consensus,
        consensus_distance,
        gossip,
        replicate,
    )
    from ccl_jax.training.library.matrices import matrix_axes
    from ccl_jax.training.library.personalization import personalize
    from ccl_jax.training.library.sharding import shard_step
    from ccl_jax.training.library.speed import vmap_agents, with_fast_convolutions
    from ccl_jax.training.library.torch_models import from_torch
    from ccl_jax.training.library.train_step import make_train_step
    from ccl_jax.training.metrics import Metric
    from ccl_jax.training.recipe import recommended
    from ccl_jax.training.state import TrainState
    from ccl_jax.training.step_metrics import StepMetrics

__all__ = [
    "Batch",
    "Clock",
    "Config",
    "CrossFeatures",
    "Faults",
    "FunctionalModel",
    "LoadedRun",
    "Metric",
    "Run",
    "SiteResult",
    "Speeds",
    "StepMetrics",
    "StopTraining",
    "Topology",
    "TrainResult",
    "TrainState",
    "algorithms",
    "batches",
    "ccl_losses",
    "compute_cross_features",
    "consensus",
    "consensus_distance",
    "data",
    "devices",
    "evaluate",
    "evaluation_params",
    "execute",
    "from_equinox",
    "from_linen",
    "from_nnx",
    "from_torch",
    "gossip",
    "graphs",
    "load_run",
    "load_site_model",
    "losses",
    "make_train_step",
    "matrix_axes",
    "models",
    "network",
    "personalize",
    "prepare",
    "privacy",
    "private_batches",
    "recommended",
    "replicate",
    "runs",
    "shard_step",
    "sum_over_sites",
    "tasks",
    "train",
    "train_at_site",
    "train_seeds",
    "training",
    "vmap_agents",
    "with_fast_convolutions",
]

lazy.attach(__name__)
sys.meta_path.append(launcher.Finder)
_memory.share_main_heap_on_few_cores()
