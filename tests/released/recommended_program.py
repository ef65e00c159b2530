"""The program whose run ad3ce27e/train_at_site.tar.xz holds. Both sites failed after step 6."""

from pathlib import Path
from typing import Any

import numpy as np
import optax

import ccl_jax


def train(folder: Path, name: str, steps: int = 16, **arguments: Any) -> Any:
    x = np.random.default_rng(ord(name)).normal(size=(20, 3)).astype(np.float32)
    _, step = ccl_jax.make_train_step(
        lambda w, x: x @ w,
        ccl_jax.graphs.make("ring", 2),
        loss_fn=lambda outputs, targets: optax.squared_error(outputs, targets).sum(-1),
        **ccl_jax.recommended(steps),
    )
    return ccl_jax.train_at_site(
        step,
        np.eye(3, dtype=np.float32),
        (x, x[:, ::-1] * np.float32([1, 2, 3])),
        trust_peers=True,
        batch_size=8,
        steps=steps,
        sites=folder / "sites.toml",
        name=name,
        workdir=folder / "recommended" / name,
        progress=False,
        **arguments,
    )
