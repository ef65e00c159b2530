"""The computations of the checks. Each starts JAX, and therefore runs in its own process."""

import importlib.metadata
import math
from pathlib import Path
from typing import Any, NamedTuple

import jax
import numpy as np

from ccl_jax import lowering
from ccl_jax.runs import api
from ccl_jax.runs.config import Config
from ccl_jax.runs.fitting import Fitter
from ccl_jax.runs.preparation import provenance
from experiments import presets
from experiments._support import machine, traces, trajectories, workload

_MAIN_RUN = "cifar10/ring16/0.01"
_SECONDS_PER_ROUND = 1.0


class Trained(NamedTuple):
    """The result of a short run.

    Attributes:
      update: The change of all agents' parameters since the first step, as one vector.
      test_loss: The mean test loss of the agents' models.
      first_epoch: The metrics of the first epoch, including its duration.
    """

    update: np.ndarray
    test_loss: float
    first_epoch: dict[str, Any]


def describe() -> dict[str, Any]:
    """Returns the devices and the versions of the software."""
    versions = provenance.made_with()
    del versions["command"]  # It contains paths.
    device = jax.devices()[0]
    plugins = {
        package.name: package.version
        for package in importlib.metadata.distributions()
        if str(package.name).replace("_", "-").startswith(("libtpu", "jax-cuda", "jax-rocm"))
    }
    return {
        "platform": lowering.platform(),
        "platform_version": device.client.platform_version,
        "devices": jax.device_count(),
        "device_bytes": (device.memory_stats() or {}).get("bytes_limit"),
        "plugins": plugins,
        **machine.describe(),
        **versions,
    }


def replay(recording: str) -> dict[str, Any]:
    """Replays a run of the authors' code, like `experiments.parity`."""
    return trajectories.replay(
        traces.load(Path(__file__).with_name("recordings") / f"{recording}.npz")
    )


def train(config: Config) -> Trained:
    """Trains or resumes a run."""
    start = Fitter(api.prepare(config)).first_state().params
    result = api.train(config)
    update = _as_vector(result.params) - _as_vector(start)
    return Trained(update, result.history[-1]["local_loss_mean"], result.history[0])


def _as_vector(params: Any) -> np.ndarray:
    return np.concatenate([np.asarray(x, np.float64).ravel() for x in jax.tree.leaves(params)])


def measure_speed() -> dict[str, Any]:
    """Times the step of the paper's main run, like `experiments.benchmark`."""
    config = workload.STEP.replace(**presets.PRESETS[_MAIN_RUN] | {"lr": workload.STEP.lr})
    program = workload.Program(workload.prepare(config))
    first = workload.alternate({"step": program.run}, repeats=1, steps=1)["step"].median
    steps = math.ceil(_SECONDS_PER_ROUND / first)
    seconds = workload.alternate({"step": program.run}, repeats=3, steps=steps)["step"].median
    if not np.isfinite(program.run(1)).all():
        raise ArithmeticError("The loss is not finite at the default precision.")
    images = next(x.train_images for x in presets.SETTINGS if x.main == "cifar10")
    total_steps = config.epochs * math.ceil(images / (config.agents * config.batch_size))
    return program.facts() | {
        "devices": program.prepared.plan.devices,
        "agents_at_once": program.prepared.agents_at_once,
        "seconds_per_step": seconds,
        "main_run_hours": total_steps * seconds / 3600,
    }
