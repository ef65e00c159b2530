"""Batch sizes with which fast and slow agents take the same time."""

import pytest

from ccl_jax.data.site_batches import balanced_sizes


@pytest.mark.parametrize(
    ("gradient", "fixed", "expected"),
    [
        ([0.3, 0.3, 0.3], [0.1, 0.1, 0.1], [32, 32, 32]),
        ([0.1, 0.2, 0.4], [0, 0, 0], [32, 16, 8]),
        # The fastest step takes 0.33 s, and leaves the slow agent 0.31 s at 0.02 s per example.
        ([0.32, 0.64], [0.01, 0.02], [32, 15]),
        # One example takes 0.5 s, in which the second agent computes 25.
        ([0.1, 0.64, 16], [0, 0, 0], [32, 25, 1]),
        # The slow agent's gradient keeps half of its fixed second, at 0.1 s per example.
        ([0.32, 3.2], [0.1, 1], [32, 5]),
        ([0.01, 0.1], [0.1, 1], [32, 32]),
        ([0, 0], [0, 1], [32, 32]),
    ],
)
def test_every_agent_takes_the_largest_batch_that_fits(gradient, fixed, expected):
    assert balanced_sizes(32, gradient, fixed) == expected
