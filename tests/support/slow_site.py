"""A site with a slow model or source: python -m tests.support.slow_site FOLDER NAME CAUSE [BATCH]."""

import sys
import time
from pathlib import Path

import jax
import numpy as np
import optax

import ccl_jax

BATCH_SIZE, WIDTH, SECONDS_PER_EXAMPLE = 16, 200, 0.025
X = np.random.default_rng(0).normal(size=(BATCH_SIZE, WIDTH)).astype(np.float32)


def train(folder, name, cause, site_batch_size=BATCH_SIZE, algorithm="tree-all-reduce", steps=12):
    class Source:
        def __len__(self):
            return len(X)

        def __getitem__(self, index):
            time.sleep(SECONDS_PER_EXAMPLE)
            return X[index], X[index, 0]

    def delay(x):
        time.sleep(SECONDS_PER_EXAMPLE * len(x) * (cause == "computing"))
        return x

    def model(w, x):
        x = jax.pure_callback(delay, jax.ShapeDtypeStruct(x.shape, x.dtype), x)
        return (x @ w).mean(axis=1)

    chain = ccl_jax.graphs.make("chain", 3)
    _, step = ccl_jax.make_train_step(
        model, chain, algorithm, learning_rate=0.01, loss_fn=optax.squared_error, secure_sums=False
    )
    ccl_jax.train_at_site(
        step,
        np.zeros((WIDTH, WIDTH), np.float32),
        Source() if cause == "reading" else (X, X[:, 0]),
        batch_size=BATCH_SIZE,
        site_batch_size=int(site_batch_size),
        steps=int(steps),
        sites=Path(folder) / "sites.toml",
        name=name,
        workdir=Path(folder) / name,
        devices=1,
        trust_peers=True,
    )


if __name__ == "__main__":
    train(*sys.argv[1:])
