"""The seeds of randomized tests."""

import pytest


def parametrize(metafunc, fast, slow):
    """Parametrizes a test's argument `seed`. With --seeds=N, the seeds below N replace the slow ones."""
    if "seed" not in metafunc.fixturenames:
        return
    if count := metafunc.config.getoption("seeds"):
        slow = range(count)
    marked = [pytest.param(seed, marks=pytest.mark.slow) for seed in slow if seed not in fast]
    metafunc.parametrize("seed", [*fast, *marked])
