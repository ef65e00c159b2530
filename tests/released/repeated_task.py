"""The task of ccb07e04/repeated.tar.xz, a run of one epoch whose split has ignored copies."""

import numpy as np
from flax import linen as nn

import ccl_jax

INPUTS = np.tile(np.sin(np.arange(120, dtype=np.float32) ** 2).reshape(30, 4).round(4), (3, 1))


def register():
    data = ccl_jax.tasks.TaskData((INPUTS, INPUTS[:, 0] > 0))
    ccl_jax.tasks.register("repeated", model=nn.Dense(2))(lambda _: data)
