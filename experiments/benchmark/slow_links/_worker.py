"""One site of the benchmark. The first site prints its progress as JSON lines.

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

SITES, PORT = 3, 9911
WIDTH, HEADS, BLOCKS, BATCH_SIZE = 128, 4, 2, 8
WARMUP_STEPS, STEPS_PER_EVALUATION = 10, 5
B1, B2, WEIGHT_DECAY, CLIP_NORM = 0.9, 0.95, 0.01, 1.0


class Reporter:
    """Evaluates at the first site, with a clock that starts after step 1 and omits the evaluations."""

    def __init__(self, rank: int, folder: Path) -> None:
        self._is_first_site = rank == 0
        self._signals = folder
        self._seconds = 0.0
        self._resumed_at: float | None = None

    def after_step(self, step: int, evaluate: Callable[[], Any]) -> None:
        """Evaluates if that is due. The other sites wait, so that they do no work off the clock."""
        if step > 1 and step % STEPS_PER_EVALUATION:
            return
        if not self._is_first_site:
            with (self._signals / f"arrived {step}").open("a") as file:
                file.write(".")
            self._wait_for(f"evaluated {step}", 1)
            return
        self._wait_for(f"arrived {step}", SITES - 1)
        arrived_at = time.monotonic()
        if self._resumed_at is not None:
            self._seconds += arrived_at - self._resumed_at
        print(json.dumps([step, self._seconds, float(evaluate()), arrived_at]), flush=True)
        self._resumed_at = time.monotonic()
        (self._signals / f"evaluated {step}").write_text(".")

    def _wait_for(self, name: str, sites: int) -> None:
        file = self._signals / name
        while not file.exists() or len(file.read_text()) < sites:
            time.sleep(0.005)


def train_at_site(run: Mapping[str, Any], folder: Path, rank: int) -> None:
    """Trains with `tree-all-reduce`, including TLS and checkpoints."""
    import flax.traverse_util
    import jax
    import optax

    import ccl_jax
    from experiments.benchmark._text_tasks import GPT, next_token_loss

    _, optimizer, compression = run["method"]
    rows, held_out = _read_texts(folder, rank)
    steps = len(rows) // BATCH_SIZE
    model: Callable[..., Any] = GPT(WIDTH).apply
    hyperparameters = ccl_jax.recommended(steps, precondition_frequency=1)["hyperparameters"]
    if optimizer == "adamw":
        hyperparameters = {"optimizer": "adamw", "b1": B1, "b2": B2, "weight_decay": WEIGHT_DECAY}
    _, step = ccl_jax.make_train_step(
        model,
        ccl_jax.graphs.make("ring", SITES),
        "tree-all-reduce",
        learning_rate=optax.linear_schedule(0.0, run["lr"], WARMUP_STEPS),
        hyperparameters=hyperparameters,
        loss_fn=next_token_loss,
        clip_norm=CLIP_NORM,
        compression=compression,
        secure_sums=False,
    )

    @jax.jit
    def validation_loss(stacked: Any) -> jax.Array:
        params = jax.tree.map(lambda x: x[0], stacked)
        return next_token_loss(model(params, held_out[:, :-1]), held_out[:, 1:]).mean()

    reporter = Reporter(rank, folder)
    weights = flax.traverse_util.unflatten_dict(dict(np.load(folder / "weights.npz")), sep="/")
    ccl_jax.train_at_site(
        step,
        {"params": weights},
        (rows[:, :-1], rows[:, 1:]),
        batch_size=BATCH_SIZE,
        steps=steps,
        sites=folder / "sites.toml",
        name=f"site{rank}",
        workdir=folder / f"site{rank}",
        on_step=lambda state, _: reporter.after_step(
            int(state.step), lambda: validation_loss(state.params)
        ),
        progress=False,
        trust_peers=True,
        ledger=folder / "ledger.jsonl",
    )


def train_with_torch(run: Mapping[str, Any], folder: Path, rank: int) -> None:
    """Trains with DistributedDataParallel over Gloo, without TLS or checkpoints."""
    import torch
    from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook

    class Model(torch.nn.ParameterDict):
        __call__ = torch.nn.Module.__call__
        forward = _torch_loss

    torch.set_num_threads(1)
    address = f"tcp://{run['address']}:{PORT}"
    torch.distributed.init_process_group("gloo", init_method=address, rank=rank, world_size=SITES)
    weights = np.load(folder / "weights.npz")
    model = Model({name: torch.from_numpy(_for_torch(name, x)) for name, x in weights.items()})
    # One bucket needs the fewest round trips.
    parallel = torch.nn.parallel.DistributedDataParallel(model, bucket_cap_mb=100)
    hook, _, matrix_rank = run["method"][2].partition(":")
    if hook == "float16":
        parallel.register_comm_hook(None, default_hooks.fp16_compress_hook)
    else:
        state = powerSGD_hook.PowerSGDState(None, int(matrix_rank), start_powerSGD_iter=2)
        parallel.register_comm_hook(state, powerSGD_hook.powerSGD_hook)
    optimizer = torch.optim.AdamW(
        model.parameters(), run["lr"], (B1, B2), weight_decay=WEIGHT_DECAY, fused=True
    )
    schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda t: min(1, t / WARMUP_STEPS))
    rows, held_out = (torch.from_numpy(x).long() for x in _read_texts(folder, rank))
    reporter = Reporter(rank, folder)
    for step, batch in enumerate(rows.split(BATCH_SIZE), 1):
        optimizer.zero_grad()
        parallel(batch).backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), CLIP_NORM)
        optimizer.step()
        schedule.step()
        with torch.no_grad():
            reporter.after_step(step, lambda: model(held_out))


def _for_torch(name: str, weights: np.ndarray) -> np.ndarray:
    """Merges the axes of attention heads, so that PowerSGD sees the usual matrices."""
    if name.endswith("bias"):
        return weights.ravel()
    return weights.reshape(WIDTH, WIDTH) if weights.ndim == 3 else weights


def _torch_loss(weights: Any, rows: Any) -> Any:
    """The loss of `_text_tasks.GPT`. Step 1 has the rate 0, so both libraries report the same value."""
    from torch.nn import functional

    def dense(name: str, x: Any) -> Any:
        return functional.linear(x, weights[f"{name}/kernel"].T, weights[f"{name}/bias"])

    def normalize(number: int, x: Any) -> Any:
        scale, bias = (weights[f"LayerNorm_{number}/{part}"] for part in ("scale", "bias"))
        return functional.layer_norm(x, (WIDTH,), scale, bias, eps=1e-6)

    x = (
        functional.embedding(rows[:, :-1], weights["Embed_0/embedding"])
        + weights["Embed_1/embedding"]
    )
    for block in range(BLOCKS):
        attention, inputs = f"MultiHeadAttention_{block}", normalize(2 * block, x)
        projections = [dense(f"{attention}/{part}", inputs) for part in ("query", "key", "value")]
        heads = [y.unflatten(2, (HEADS, -1)).transpose(1, 2) for y in projections]
        attended = functional.scaled_dot_product_attention(*heads, is_causal=True)
        x = x + dense(f"{attention}/out", attended.transpose(1, 2).flatten(2))
        hidden = dense(f"Dense_{2 * block + 1}", normalize(2 * block + 1, x))
        x = x + dense(f"Dense_{2 * block}", functional.gelu(hidden, approximate="tanh"))
    logits = dense(f"Dense_{2 * BLOCKS}", normalize(2 * BLOCKS, x))
    return functional.cross_entropy(logits.flatten(0, 1), rows[:, 1:].flatten())


def _read_texts(folder: Path, rank: int) -> tuple[np.ndarray, np.ndarray]:
    with np.load(folder / "texts.npz") as texts:
        return texts["rows"][:, rank], texts["held_out"]


def main() -> None:
    """Trains until the benchmark ends this process."""
    folder, rank = Path(sys.argv[1]), int(sys.argv[2])
    run = json.loads((folder / "run.json").read_text())
    train = train_with_torch if run["method"][0] == "PyTorch" else train_at_site
    train(run, folder, rank)


if __name__ == "__main__":
    main()
