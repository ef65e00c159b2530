"""The floor of masked totals, compared with the batches that the sites really draw."""

import numpy as np
import pytest

from ccl_jax.data import feeds, floor


@pytest.mark.parametrize(
    ("counts", "absent", "holds"),
    [
        ([8, 8, 8], 0, True),
        ([100, 8, 7], 0, False),
        ([100, 100, 0], 0, False),
        ([100, 100], 0, False),
        ([100, 15, 1], 0, True),
        ([100, 100, 8, 8], 1, True),
        ([100, 100, 100, 0], 1, False),
    ],
)
def test_every_site_sees_16_examples_of_two_others(counts, absent, holds):
    assert floor.holds(counts, absent) == holds


@pytest.mark.parametrize("seed", range(20))
def test_the_advised_batch_size_meets_the_floor_in_every_step(seed):
    rng = np.random.default_rng(seed)
    sizes = rng.choice([9, 33, 40, 100, 513], rng.integers(3, 6)).tolist()
    size = floor.batch_size_from(int(rng.integers(1, 64)), [[x] for x in sizes])
    for epoch in (1, 2, 3):
        masks = [feeds.order_of_agent(sizes, k, size, epoch, seed)[1] for k in range(len(sizes))]
        counts = np.sum(masks, axis=2)
        assert (counts.sum(axis=0) - counts).min() >= 16
        assert np.count_nonzero(counts, axis=0).min() >= 3


def test_a_batch_size_changes_only_if_it_must():
    assert floor.batch_size_from(32, [[512], [512], [16]]) == 32
    # Batches of 32 would end each epoch with 4 examples per site.
    assert floor.batch_size_from(32, [[100], [100], [100]]) == 34
    assert floor.batch_size_from(32, [[512], [7], [8]]) is None
