"""One site of the benchmark, which prints the times at which its exchanges end as JSON.

    python -P _worker.py FOLDER RANK

PyTorch may be installed in another environment, so each library is imported only where it is needed.
"""

import json
import sys
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import numpy as np

PORT, BATCH_SIZE, EXCHANGES, DILOCO_STEPS = 9911, 8, 14, 2

# The number of square matrices, and their side.
MODELS = {"8 layers, 2 MB": (8, 256), "1 layer, 2 MB": (1, 724), "8 layers, 100 kB": (8, 56)}
RESNET, _IMAGE_SHAPE, _CLASSES = "ResNet-8, 312 kB", (16, 16, 3), 10


def _perceptron(name: str) -> tuple[Callable[..., Any], Any]:
    import jax

    def model(weights: list[jax.Array], x: jax.Array) -> jax.Array:
        for matrix in weights:
            x = jax.numpy.tanh(x @ matrix)
        return x

    layers, side = MODELS[name]
    weights = np.random.default_rng(0).standard_normal((layers, side, side), np.float32)
    return model, list(weights / np.float32(side**0.5))


def _resnet(images: np.ndarray) -> tuple[Callable[..., Any], Any]:
    import jax

    import ccl_jax

    module = ccl_jax.models.make("resnet8", _CLASSES)
    params = jax.jit(module.init)(jax.random.key(0), images[:1])
    return lambda params, x: module.apply(params, x)[1], params


def train_at_site(
    case: Mapping[str, Any], folder: Path, rank: int, x: np.ndarray, tick: Callable[[], None]
) -> None:
    """Trains with Adam, including TLS and checkpoints."""
    import optax

    import ccl_jax

    model, params = _resnet(x) if case["model"] == RESNET else _perceptron(case["model"])
    targets = x.reshape(len(x), -1)[:, :_CLASSES] if case["model"] == RESNET else x

    def on_step(state: Any, _: Any) -> None:
        if int(state.step) % local_steps == 0:
            tick()

    local_steps = DILOCO_STEPS if case["algorithm"] == "diloco" else 1
    _, step = ccl_jax.make_train_step(
        model,
        ccl_jax.graphs.make(case["graph"], case["sites"]),
        case["algorithm"],
        hyperparameters={"optimizer": optax.adam(1e-3)},
        loss_fn=lambda outputs, targets: optax.squared_error(outputs, targets).mean(axis=-1),
        compression=case["compression"],
        local_steps=local_steps,
        secure_sums=False,
    )
    ccl_jax.train_at_site(
        step,
        params,
        (x, targets),
        batch_size=BATCH_SIZE,
        steps=EXCHANGES * local_steps,
        sites=folder / "sites.toml",
        name=f"site{rank}",
        workdir=folder / f"site{rank}",
        on_step=on_step,
        progress=False,
        trust_peers=True,
        ledger=folder / "ledger.jsonl",
    )


def train_with_torch(
    case: Mapping[str, Any], folder: Path, rank: int, x: np.ndarray, tick: Callable[[], None]
) -> None:
    """Trains with DistributedDataParallel over Gloo, without TLS or checkpoints."""
    import torch

    torch.set_num_threads(1)
    torch.distributed.init_process_group(
        "gloo", init_method=f"file://{folder}/store", rank=rank, world_size=case["sites"]
    )
    layers, side = MODELS[case["model"]]
    model = torch.nn.Sequential()
    for _ in range(layers):
        model.extend([torch.nn.Linear(side, side, bias=False), torch.nn.Tanh()])
    parallel = torch.nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.Adam(parallel.parameters(), 1e-3)
    batch = torch.from_numpy(x[:BATCH_SIZE])
    for _ in range(EXCHANGES):
        optimizer.zero_grad()
        torch.nn.functional.mse_loss(parallel(batch), batch).backward()
        optimizer.step()
        tick()
    torch.distributed.barrier()
    torch.distributed.destroy_process_group()


def main() -> None:
    """Prints a pair of the time and the processor time for each exchange."""
    folder, rank = Path(sys.argv[1]), int(sys.argv[2])
    case = json.loads((folder / "case.json").read_text())
    shape = _IMAGE_SHAPE if case["model"] == RESNET else MODELS[case["model"]][1:]
    x = np.random.default_rng(rank + 1).standard_normal((8 * BATCH_SIZE, *shape), np.float32)
    times: list[tuple[float, float]] = []
    train = train_with_torch if case["algorithm"] == "PyTorch" else train_at_site
    train(case, folder, rank, x, lambda: times.append((time.monotonic(), time.process_time())))
    print(json.dumps(times))


if __name__ == "__main__":
    main()
