"""Times a step of models that a user writes, compared with PyTorch.

    pip install torch
    taskset -c 0 python -m experiments.benchmark.own_models --output=own_models.jsonl

A step is decentralized SGD on a ring, on random examples. `make_train_step` and PyTorch are timed in
alternating rounds, and the faster of PyTorch's eager loop and its `vmap` counts. `torch.compile` of the
`vmap`, which needs a C++ compiler, has a ratio of its own. The model is then trained as a task. The
peak is the rate of a large matrix product in JAX.
"""

import dataclasses
import warnings
from collections.abc import Callable, Sequence
from typing import Any

import jax
import numpy as np
import optax
import torch
from absl import flags

import ccl_jax
from ccl_jax.devices import memory
from experiments import flops
from experiments._support import commands, machine, workload
from experiments.benchmark import record
from experiments.benchmark.own_models import _flax, _torch

LEARNING_RATE, ROUNDS, SECONDS_PER_ROUND, TASK_SECONDS = 0.01, 9, 0.1, 3.0
BATCHES_PER_AGENT = 20
COLUMNS = (
    ("ms per step", "ms", 1, ".1f"),
    ("as a task", "task_ms", 1, ".1f"),
    ("PyTorch", "torch_ms", 1, ".1f"),
    ("ratio", "ratio", 1, ".2f"),
    ("to compiled", "ratio_to_compiled", 1, ".2f"),
    ("of the peak", "share_of_peak", 1, ".0%"),
)


@dataclasses.dataclass(frozen=True)
class Case:
    """A model and the sizes of its step."""

    model: str
    agents: int
    batch_size: int
    width: int


CASES = (
    Case("perceptron", 16, 32, 128),
    Case("perceptron", 256, 8, 64),
    Case("perceptron", 8, 64, 1024),
    Case("convolutional", 8, 32, 32),
    Case("convolutional", 64, 4, 16),
    Case("transformer", 8, 16, 64),
    Case("transformer", 4, 16, 256),
    Case("LSTM", 8, 16, 128),
)


def _examples(case: Case) -> tuple[np.ndarray, np.ndarray]:
    """Returns one batch for each agent."""
    generator, size = np.random.default_rng(0), (case.agents, case.batch_size)
    labels = generator.integers(_flax.CLASSES, size=size, dtype=np.int32)
    shapes = {"perceptron": (_flax.FEATURES,), "convolutional": (_flax.PIXELS, _flax.PIXELS, 3)}
    if case.model in shapes:
        return generator.standard_normal((*size, *shapes[case.model]), np.float32), labels
    return generator.integers(_flax.VOCABULARY, size=(*size, _flax.TOKENS), dtype=np.int32), labels


def _library_steps(model: Any, params: Any, batch: tuple[np.ndarray, ...]) -> Callable[[int], None]:
    ring = ccl_jax.graphs.make("ring", len(batch[0]))
    init, step = ccl_jax.make_train_step(model.apply, ring, "dsgd", learning_rate=LEARNING_RATE)
    state, compiled, on_device = init(params, batch[0][0]), jax.jit(step), jax.device_put(batch)

    def run(steps: int) -> None:
        for _ in range(steps):
            jax.block_until_ready(compiled(state, on_device))

    return run


def _task_seconds(case: Case, model: Any, batch: tuple[np.ndarray, ...], steps: int) -> float:
    """Returns the seconds per step that the trainer reports."""
    inputs, labels = (np.concatenate([*x] * BATCHES_PER_AGENT) for x in batch)
    data = ccl_jax.tasks.TaskData(train=(inputs, labels), test=(inputs[:8], labels[:8]))
    name = "-".join(map(str, dataclasses.astuple(case))).lower()
    ccl_jax.tasks.register(name, model=model)(lambda data_dir: data)
    config = ccl_jax.Config(
        task=name,
        agents=case.agents,
        batch_size=case.batch_size,
        partition="iid",
        algorithm="dsgd",
        lr=LEARNING_RATE,
        epochs=1,
        steps_per_epoch=steps,
        quiet=True,
    )
    return float(ccl_jax.train(config)["seconds_per_step"])


def _operations(model: Any, params: Any, batch: tuple[np.ndarray, ...]) -> int:
    """Counts the floating-point operations in the products and convolutions of all agents."""
    inputs, labels = batch

    def loss(params: Any) -> jax.Array:
        logits = model.apply(params, inputs[0])
        return optax.softmax_cross_entropy_with_integer_labels(logits, labels[0]).mean()

    return len(inputs) * flops.count(jax.make_jaxpr(jax.grad(loss))(params))


def measure(case: Case) -> dict[str, Any]:
    """Returns the times of one case."""
    model, batch = _flax.MODELS[case.model](case.width), _examples(case)
    params = jax.jit(model.init)(jax.random.key(0), batch[0][0])
    ours = {"ours": _library_steps(model, params, batch)}
    estimate = workload.alternate(ours, 3, 1)["ours"].median
    module = torch.nn.Sequential(*_torch.layers_of(case.model, case.width))
    theirs = _torch.steps(module, *batch, LEARNING_RATE)
    times = workload.alternate(ours | theirs, ROUNDS, max(1, round(SECONDS_PER_ROUND / estimate)))
    fastest = min(theirs.keys() - {"compiled"}, key=lambda form: times[form].median)
    ratios = {form: np.median(np.divide(times["ours"].wall, times[form].wall)) for form in theirs}
    peak_gflops = workload.matmul_gflops("float32")
    task_seconds = _task_seconds(case, model, batch, max(10, round(TASK_SECONDS / estimate)))
    return {
        "ms": 1e3 * times["ours"].median,
        "task_ms": 1e3 * task_seconds,
        "torch_ms": 1e3 * times[fastest].median,
        "torch_form": fastest,
        "ratio": ratios[fastest],
        "ratio_to_compiled": ratios.get("compiled"),
        "peak_gflops": peak_gflops,
        "share_of_peak": _operations(model, params, batch)
        / times["ours"].median
        / 1e9
        / peak_gflops,
    }


def main(argv: Sequence[str] | None = None) -> int:
    """Measures and prints a table; returns the exit code."""
    values = commands.FlagValues()
    flags.DEFINE_string("output", "own_models.jsonl", "The file of results.", flag_values=values)

    def body() -> None:
        path, cores, rows = record.writable(values.output), memory.usable_cores(), {}
        jax.config.update("jax_num_cpu_devices", cores)  # The trainer would choose this, too.
        torch.set_num_threads(cores)
        warnings.filterwarnings("ignore", module="torch")
        about = machine.describe() | {
            "cores": cores,
            "jax": jax.__version__,
            "torch": torch.__version__,
        }
        for case in CASES:
            rows[", ".join(map(str, dataclasses.astuple(case)))] = row = measure(case)
            record.append(path, dataclasses.asdict(case) | row | about)
        print(record.table("model, agents, batch, width", rows, COLUMNS))
        mean = np.exp(np.mean(np.log([row["ratio"] for row in rows.values()])))
        print(f"The geometric mean of the ratios is {mean:.2f}.")

    return commands.run(body, values, argv, __doc__)
