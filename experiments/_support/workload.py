"""What the benchmark runs and how it is measured: programs, alternating clocks, operations, memory."""

import dataclasses
import resource
import statistics
import sys
import time
from collections.abc import Callable, Mapping
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from ccl_jax import Batch
from ccl_jax.data.dataset import Dataset
from ccl_jax.devices.parallel import Plan
from ccl_jax.runs import api, preparation
from ccl_jax.runs.config import Config
from ccl_jax.runs.fitting import Fitter
from ccl_jax.runs.preparation import Run
from experiments import flops

# The settings of a method, by its name in tables.
CCL = {"algorithm": "qg-dsgdm-n", "lambda_m": 0.1, "lambda_d": 0.1}
METHODS = {
    "dsgdm-n": {"algorithm": "dsgdm-n"},
    "qg-dsgdm-n": {"algorithm": "qg-dsgdm-n"},
    "ccl": CCL,
}
# The learning rate is small, as random labels cannot be learned.
STEP = Config(model="lenet5", partition="iid", lr=0.01, schedule="constant", compile_cache="none")
CLASSES = 10
_IMAGE_SHAPES = {"digits-cnn": (8, 8, 1), "lenet5": (28, 28, 1)}
_IMAGE_SHAPES |= dict.fromkeys(("resnet18", "resnet34", "resnet50"), (224, 224, 3))


def image_shape(model: str) -> tuple[int, int, int]:
    """`(H, W, C)` of the images that a model was made for."""
    return _IMAGE_SHAPES.get(model, (32, 32, 3))


def noise(model: str, samples: int, classes: int = CLASSES) -> Dataset:
    """So many training images of noise, of the size that a model was made for."""
    rng, shape = np.random.default_rng(0), image_shape(model)
    make = lambda n: rng.integers(0, 256, (n, *shape), np.uint8)
    return Dataset(
        name="noise",
        train_images=make(samples),
        train_labels=np.arange(samples) % classes,
        test_images=make(CLASSES),
        test_labels=np.zeros(CLASSES, int),
        num_classes=classes,
        mean=(0.5,) * shape[2],
        std=(0.3,) * shape[2],
        scale=255.0,
        class_names=tuple(map(str, range(classes))),
    )


def prepare(config: Config, plan: Plan | None = None, classes: int = CLASSES) -> Run:
    """A run on noise in place of its data, of which there is enough for one step."""
    dataset = noise(config.model, config.agents * config.batch_size, classes)
    return api.prepare(config, dataset, plan)


def lower(run: Run, *arguments: Any) -> jax.stages.Lowered:
    """The step of a run, ready to be compiled for a state, a batch and the frozen arrays."""
    with preparation.precision(run.config):
        return jax.jit(Fitter(run).make_step(), donate_argnums=0).lower(*arguments)


class Program:
    """The compiled step of a run, which it takes on one batch of its images.

    Args:
      prepared: The run.
      apart: Standard deviation of what the agents' models are first apart, as in a run that has begun.
    """

    def __init__(self, prepared: Run, apart: float = 0.01) -> None:
        self.prepared = prepared
        plan, learner = prepared.plan, prepared.problem.learner
        shape = (prepared.config.agents, prepared.config.batch_size)
        assert learner.train.arrays is not None and learner.prepare is not None
        stored, labels = map(jnp.asarray, learner.train.arrays)
        images, labels = learner.prepare(stored, None), labels.reshape(shape)
        self.batch = Batch(images.reshape(*shape, *images.shape[1:]), labels, jnp.ones(shape, bool))
        rng = np.random.default_rng(1)
        move = lambda x: x + np.float32(apart) * rng.standard_normal(x.shape, np.float32)
        state = Fitter(prepared).first_state()
        self._state = plan.put(state._replace(params=jax.tree.map(move, state.params)))
        self._given = (plan.put(self.batch), learner.frozen)
        began = time.perf_counter()
        lowered = lower(prepared, self._state, *self._given)
        traced = time.perf_counter()
        self._step = lowered.compile()
        self._seconds = (traced - began, time.perf_counter() - traced)

    def facts(self) -> dict[str, Any]:
        """Seconds from Python to XLA's input and of XLA's own, and bytes that are needed.

        Those of the program are arguments, results and temporary buffers of a step on all devices.
        """
        needed = program_bytes(self._step) * self.prepared.plan.devices
        trace, compiling = self._seconds
        seconds = {"seconds_trace": trace, "seconds_compile": compiling}
        return seconds | {"program_bytes": needed} | memory()

    def text(self) -> str:
        """The compiled step as XLA writes it."""
        return self._step.as_text() or ""

    def run(self, steps: int) -> jax.Array:
        """Takes steps, each dispatched while the last one runs; the agents' losses in the last."""
        last = None
        for _ in range(steps):
            self._state, metrics = self._step(self._state, *self._given)
            jax.block_until_ready(last)
            last = metrics
        jax.block_until_ready((self._state, metrics))
        return metrics.cross_entropy

    def restart(self) -> None:
        """Returns to the state before the run's first step, in which all models are equal."""
        self._state = self.prepared.plan.put(Fitter(self.prepared).first_state())
        jax.block_until_ready(self._state)

    def parameters(self) -> dict:
        """The agents' parameters as they are now, on the host."""
        return jax.device_get(self._state.params)


@dataclasses.dataclass(frozen=True)
class Seconds:
    """Times of one contender, one a round.

    Attributes:
      wall: Seconds on the clock.
      cpu: Seconds of processor time of this process, all threads: what a busy machine changes least.
    """

    wall: list[float]
    cpu: list[float]

    @property
    def median(self) -> float:
        """Median of the wall times."""
        return statistics.median(self.wall)

    def ratio_to(self, other: "Seconds") -> float:
        """Median over the rounds of this one's time over the other's in the same round."""
        return statistics.median(a / b for a, b in zip(self.wall, other.wall, strict=True))

    def row(self) -> dict[str, Any]:
        """Median, quartiles, extremes and all times, for a JSON line."""
        names = ("min", "q1", "median", "q3", "max")
        shares = np.percentile(self.wall, (0, 25, 50, 75, 100)).tolist()
        return {
            **{f"seconds_{name}": share for name, share in zip(names, shares, strict=True)},
            "cpu_seconds_median": statistics.median(self.cpu),
            "seconds": self.wall,
        }


def alternate(
    contenders: Mapping[str, Callable[[int], Any]], repeats: int, steps: int
) -> dict[str, Seconds]:
    """Times contenders in turns, A B C A B C ..., so that a slow moment hits all of them.

    Args:
      contenders: `run(steps)`, returning when the steps are done; each is warmed up by one step.
      repeats: Rounds.
      steps: Steps that one measurement takes.

    Returns:
      Seconds a step.
    """
    for run in contenders.values():
        run(1)
    times = {name: Seconds([], []) for name in contenders}
    for _ in range(repeats):
        for name, run in contenders.items():
            wall, cpu = time.perf_counter(), time.process_time()
            run(steps)
            times[name].wall.append((time.perf_counter() - wall) / steps)
            times[name].cpu.append((time.process_time() - cpu) / steps)
    return times


def matmul_gflops(dtype: str, repeats: int = 4) -> float:
    """The machine's own rate: the best of some products of square matrices, on one JAX device."""
    size = 2048 if jax.default_backend() == "cpu" else 8192
    matrix = jnp.ones((size, size), dtype)
    product = jax.jit(jnp.matmul)
    run = lambda steps: jax.block_until_ready([product(matrix, matrix) for _ in range(steps)])
    return 2e-9 * size**3 / min(alternate({"": run}, repeats, 1)[""].wall)


def step_gflop(run: Run) -> float:
    """Model arithmetic of one step of all agents, in GFLOP: what could run at a matrix product's rate.

    Forward and backward are three forward passes (`flops.forward`), and with cross-features every
    neighbour's model adds one.
    """
    config = run.config
    forward = flops.forward(config.model, CLASSES, image_shape(config.model))
    crossed = config.lambda_m > 0 or config.lambda_d > 0
    degrees = run.network.topology.mask[0].sum(axis=1)
    neighbors = int(degrees.clip(0, config.cross_neighbors).sum()) if crossed else 0
    return 1e-9 * forward * config.batch_size * (3 * config.agents + neighbors)


def program_bytes(compiled: jax.stages.Compiled) -> int:
    """What XLA says that a compiled program needs on each device."""
    parts = compiled.memory_analysis()
    assert parts is not None
    needed = parts.argument_size_in_bytes + parts.output_size_in_bytes + parts.temp_size_in_bytes
    return needed - parts.alias_size_in_bytes


def memory() -> dict[str, int | None]:
    """Peaks since this process began: of the first device, where it keeps count, and resident."""
    stats = jax.local_devices()[0].memory_stats() or {}
    resident = peak_bytes(resource.getrusage(resource.RUSAGE_SELF))
    return {"device_peak_bytes": stats.get("peak_bytes_in_use"), "rss_peak_bytes": resident}


def peak_bytes(used: resource.struct_rusage) -> int:
    """Resident memory of a process, where macOS counts bytes, and Linux KiB."""
    return used.ru_maxrss * (1 if sys.platform == "darwin" else 1024)
