"""Times a step of PyTorch modules through `from_torch`, compared with eager PyTorch.

    pip install '.[torch]'
    taskset -c 0 python -m experiments.benchmark.own_models.converted --output=torch_models.jsonl

A step is decentralized SGD on a ring, on random examples. Both sides are timed in alternating rounds.
The time to the first step includes the conversion, its comparison with PyTorch, and the compilation.
"""

import time
import warnings
from collections.abc import Sequence
from typing import Any, NamedTuple

import jax
import numpy as np
import torch
import transformers
from absl import flags
from torch import nn

import ccl_jax
from experiments._support import commands, machine, workload
from experiments.benchmark import record
from experiments.benchmark.own_models import _torch
from experiments.benchmark.own_models._flax import CLASSES, VOCABULARY

LEARNING_RATE, ROUNDS, WIDTH = 0.01, 9, 128
COLUMNS = (
    ("seconds to the first step", "first_step_seconds", 1, ".0f"),
    ("ms per step", "ms", 1, ".0f"),
    ("PyTorch", "torch_ms", 1, ".0f"),
    ("ratio", "ratio", 1, ".2f"),
)


class Case(NamedTuple):
    """A model and the sizes of its step; `size` is the side of an image, or the number of tokens."""

    model: str
    agents: int
    batch_size: int
    size: int


CASES = (
    Case("six convolutions", 4, 32, 32),
    Case("ResNet-18", 3, 8, 64),
    Case("MobileNetV2", 3, 8, 64),
    Case("LSTM", 4, 32, 80),
    Case("transformer", 4, 16, 64),
)


def _image_layers(name: str) -> list[nn.Module]:
    if name == "six convolutions":
        layers: list[nn.Module] = []
        for before, after in zip((3, 16, 16, 32, 32, 64), (16, 16, 32, 32, 64, 64), strict=True):
            convolution = nn.Conv2d(
                before, after, 3, 2 if after == 2 * before else 1, 1, bias=False
            )
            layers += [convolution, nn.BatchNorm2d(after), nn.ReLU()]
        return [*layers, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(64, CLASSES)]
    config = transformers.MobileNetV2Config(classifier_dropout_prob=0.0)
    if name == "ResNet-18":
        stages = {"depths": [2, 2, 2, 2], "hidden_sizes": [64, 128, 256, 512]}
        config = transformers.ResNetConfig(layer_type="basic", **stages)
    config.num_labels = CLASSES
    classifier = transformers.AutoModelForImageClassification.from_config(config)
    return [classifier, _torch.Apply(lambda outputs: outputs.logits)]


def _sequence_layers(name: str) -> list[nn.Module]:
    if name == "LSTM":
        body = [nn.LSTM(WIDTH, WIDTH, 2, batch_first=True), _torch.Apply(lambda y: y[0][:, -1])]
    else:
        body = [
            nn.TransformerEncoderLayer(WIDTH, 4, 4 * WIDTH, 0.0, batch_first=True) for _ in range(2)
        ]
        body.append(_torch.Apply(lambda y: y.mean(dim=1)))
    return [nn.Embedding(VOCABULARY, WIDTH), *body, nn.Linear(WIDTH, CLASSES)]


def measure(case: Case) -> dict[str, Any]:
    """Returns the times of one case."""
    generator, rows = np.random.default_rng(0), (case.agents, case.batch_size)
    labels = generator.integers(CLASSES, size=rows, dtype=np.int32)
    inputs: np.ndarray
    if case.model in ("LSTM", "transformer"):
        module = nn.Sequential(*_sequence_layers(case.model))
        inputs = generator.integers(VOCABULARY, size=(*rows, case.size), dtype=np.int32)
    else:
        module = nn.Sequential(*_image_layers(case.model))
        inputs = generator.standard_normal((*rows, 3, case.size, case.size), np.float32)

    start = time.perf_counter()
    model, params, model_state = ccl_jax.from_torch(module)
    ring = ccl_jax.graphs.make("ring", case.agents)
    init, step = ccl_jax.make_train_step(model, ring, "dsgd", learning_rate=LEARNING_RATE)
    state, compiled = init(params, inputs[0], model_state), jax.jit(step)
    batch = jax.device_put((inputs, labels))

    def ours(steps: int) -> None:
        for _ in range(steps):
            jax.block_until_ready(compiled(state, batch))

    ours(1)
    first_step_seconds = time.perf_counter() - start
    theirs = _torch.steps(module, inputs, labels, LEARNING_RATE)["loop"]
    times = workload.alternate({"ours": ours, "theirs": theirs}, ROUNDS, 1)
    return {
        "first_step_seconds": first_step_seconds,
        "ms": 1e3 * times["ours"].median,
        "torch_ms": 1e3 * times["theirs"].median,
        "ratio": np.median(np.divide(times["ours"].wall, times["theirs"].wall)),
    }


def main(argv: Sequence[str] | None = None) -> int:
    """Measures and prints a table; returns the exit code."""
    values = commands.FlagValues()
    flags.DEFINE_string("output", "torch_models.jsonl", "The file of results.", flag_values=values)

    def body() -> None:
        path, rows = record.writable(values.output), {}
        torch.set_num_threads(1)
        warnings.filterwarnings("ignore", "Batch norm uses")
        about = machine.describe() | {"jax": jax.__version__, "torch": torch.__version__}
        for case in CASES:
            rows[", ".join(map(str, case))] = row = measure(case)
            record.append(path, case._asdict() | row | about)
        print(record.table("model, agents, batch, size", rows, COLUMNS))
        mean = np.exp(np.mean(np.log([row["ratio"] for row in rows.values()])))
        print(f"The geometric mean of the ratios is {mean:.2f}.")

    return commands.run(body, values, argv, __doc__)


if __name__ == "__main__":
    raise SystemExit(main())
