"""Three sites that call `train_at_site` in threads, and the simulation of the same training."""

import functools
import itertools

import jax
import jax.numpy as jnp
import numpy as np

import ccl_jax
from tests.support import real_sites

NAMES, STEPS, BATCH_SIZE = "abc", 12, 8
RING = ccl_jax.graphs.make("ring", 3)
SHARDS = np.split(np.arange(60), [37, 57])  # The last site is smaller than a batch.
X = np.random.default_rng(0).normal(size=(60, 10)).astype(np.float32)
Y = (X[:, 0] > 0).astype(int)


def mlp(params, x):
    features = jnp.tanh(x @ params["hidden"])
    return features, features @ params["head"]


def mlp_params(seed=0):
    normal = np.random.default_rng(seed).normal
    return {
        "hidden": np.float32(normal(0, 0.3, (10, 6))),
        "head": np.float32(normal(0, 0.3, (6, 2))),
    }


def classifier(algorithm="tree-all-reduce", params=None, **arguments):
    arguments = {"learning_rate": 0.05 if isinstance(algorithm, str) else None, **arguments}
    init, step = ccl_jax.make_train_step(mlp, RING, algorithm, **arguments)
    return step, init(params or mlp_params(), X[:1]), (X, Y)


def train(program, folder, site, **arguments):
    step, state, arrays = program
    inputs, targets, *weights = jax.tree.map(lambda x: x[SHARDS[NAMES.index(site)]], arrays)
    usual = {
        "step": step,
        "state": state,
        "data": (inputs, targets),
        "weights": next(iter(weights), None),
    }
    usual |= {"sites": folder / "sites.toml", "name": site, "workdir": folder / site}
    usual["trust_peers"] = True
    usual["devices"] = 1  # Compiling for all virtual devices is slower.
    return ccl_jax.train_at_site(**usual | {"steps": STEPS, "batch_size": BATCH_SIZE} | arguments)


def at_all_sites(function, *positional, **arguments):
    return real_sites.map_in_threads(functools.partial(function, *positional, **arguments), NAMES)


def simulate(program, steps=STEPS, last_step=None):
    step, state, (inputs, targets, *weights) = program
    batches = ccl_jax.batches(
        inputs, targets, SHARDS, BATCH_SIZE, epochs=steps, weights=next(iter(weights), None)
    )
    for number, batch in enumerate(itertools.islice(batches, steps), 1):
        state, _ = jax.jit(last_step if last_step and number == steps else step)(state, batch)
    return state


def assert_close(found, wanted, atol=1e-5):
    assert jax.tree.structure(found) == jax.tree.structure(wanted)
    for x, y in zip(jax.tree.leaves(found), jax.tree.leaves(wanted), strict=True):
        assert (x.shape, x.dtype) == (y.shape, y.dtype)
        if not jnp.issubdtype(x.dtype, jax.dtypes.prng_key):
            np.testing.assert_allclose(np.float64(x), np.float64(y), rtol=0, atol=atol)


class Crash(Exception):
    pass


def crash_at(step):
    def on_step(state, _):
        if state.step == step:
            raise Crash

    return on_step
