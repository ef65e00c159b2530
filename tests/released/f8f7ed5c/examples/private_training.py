"""Differentially private training of a linear classifier; requires the package dp-accounting."""

import jax
import numpy as np
import optax

import ccl_jax

x = np.random.default_rng(0).normal(size=(2000, 5)).astype(np.float32)
y, shards = (x[:, 0] > 0).astype(int), np.arange(2000).reshape(4, 500)

mechanism = ccl_jax.privacy.calibrate(3.0, steps=50, dataset_size=500)
ring = ccl_jax.graphs.make("ring", 4)
init, step = ccl_jax.make_train_step(
    lambda w, x: (x, x @ w), ring, optax.sgd(0.5), privacy=mechanism
)
state, step = init(np.zeros((5, 2), np.float32), x[:1]), jax.jit(step)
for batch in ccl_jax.private_batches(x, y, shards, mechanism):
    state, metrics = step(state, batch)
print(f"epsilon {mechanism.epsilon():.2f} after {state.step} steps")
