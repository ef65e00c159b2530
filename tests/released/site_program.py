"""The program whose interrupted runs 753723fb/train_at_site.tar.xz holds, one folder per method.

Site a saved after step 8, and site b after step 5. Both failed after step 10. In f8f7ed5c's archive,
the same holds, the runs have the arguments `VALIDATION`, and early stopping is due after step 12.

01d0b0fe's archive has runs with the arguments `CHECKPOINTS`. Its folders hold site a as if killed after
step 10, and site b after step 6. The folder `finished` holds the same runs at their end.
"""

from pathlib import Path
from typing import Any

import numpy as np
import optax

import ccl_jax

STEPS = 16
METHODS: dict[str, dict[str, Any]] = {
    "tree-all-reduce": {"hyperparameters": {"optimizer": "adam"}},
    "diloco": {"local_steps": 2},
    "qg-dsgdm-n": {},
    "dsgd": {"compression": "int8"},
}
PARAMS = {"base": np.eye(3, dtype=np.float32) + 0.5, "head": np.zeros(3, np.float32)}
# Training increases the loss on this example, so the first validation is the best one.
VALIDATION = {
    "validation": (np.float32([[1, -1, 0]]), np.float32([-1])),
    "validate_every": 2,
    "early_stopping": 5,
}
CHECKPOINTS = VALIDATION | {"early_stopping": None, "checkpoint_every": 4}


def train(method: str, folder: Path, name: str, passes_state: bool = True, **arguments: Any) -> Any:
    x = np.random.default_rng(ord(name)).normal(size=(20, 3)).astype(np.float32)
    init, step = ccl_jax.make_train_step(
        lambda params, x: x @ params["base"] @ params["head"],
        ccl_jax.graphs.make("ring", 2),
        method,
        learning_rate=0.02,
        loss_fn=optax.squared_error,
        trainable={"base": False, "head": True},
        **METHODS[method],
    )
    return ccl_jax.train_at_site(
        step,
        init(PARAMS, x[:1]) if passes_state else PARAMS,
        (x, x[:, 0] - x[:, 1]),
        batch_size=8,
        sites=folder / "sites.toml",
        name=name,
        workdir=folder / method / name,
        progress=False,
        **{"steps": STEPS, "trust_peers": True} | arguments,
    )
