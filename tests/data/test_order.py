"""Agents of different sizes spread their samples over the epoch."""

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import ccl_jax
from ccl_jax._core.randomness import Stream, generator
from ccl_jax.data import datasets, feeds, image_readers
from ccl_jax.data.partition import Partition
from ccl_jax.runs.preparation import run_data


def of_sizes(*sizes):
    return Partition("test", tuple(np.split(np.arange(sum(sizes)), np.cumsum(sizes)[:-1])))


@settings(derandomize=True, deadline=None)
@given(st.lists(st.integers(1, 300), min_size=1, max_size=5), st.integers(1, 400))
def test_every_sample_is_used_once_and_every_step_has_its_share(sizes, batch_size):
    partition = of_sizes(*sizes)
    rows, mask = feeds.Shuffler(partition, batch_size, seed=3).rows_and_mask(epoch=2)
    is_balanced = len({-(-size // batch_size) for size in sizes}) == 1
    for agent, shard in enumerate(partition.indices):
        shuffled = generator(Stream.BATCHES, 3, 2, agent).permutation(shard)
        assert rows[:, agent][mask[:, agent]].tolist() == shuffled.tolist()
        counts = mask[:, agent].sum(axis=1)
        if is_balanced:
            assert (counts[:-1] == batch_size).all()
        else:
            even = np.arange(1, len(rows) + 1) * len(shard) / len(rows)
            assert (abs(counts.cumsum() - even) < 1).all()
        for batch in map(set, rows[:, agent]):
            assert batch <= set(shard) and len(batch) == min(batch_size, len(shard))


def test_tiny_agents_do_not_all_train_in_the_same_step():
    _, mask = feeds.Shuffler(of_sizes(100, *[1] * 50), 10, seed=0).rows_and_mask(1)
    assert mask[:, 1:].sum(axis=(1, 2)).max() < 15


def test_the_trainer_and_the_library_show_the_same_images_including_the_padding():
    data, partition = datasets.load("digits"), of_sizes(40, 9, 2)
    expected = list(ccl_jax.batches(data.train_images, data.train_labels, partition, 8))
    sampler = feeds.Shuffler(partition, 8, 0, repeats_last_batch=True)
    examples, _ = image_readers.examples_of(data)
    for feed in (feeds.OnDevice(*examples.arrays, sampler), feeds.OnHost(examples, sampler)):
        for item, batch in zip(feed.epoch(1), expected, strict=True):
            images, labels, mask = feed.fetch(feed.constants, item)
            np.testing.assert_array_equal(images, batch.inputs)
            np.testing.assert_array_equal(labels[mask], batch.labels[batch.mask])
            np.testing.assert_array_equal(mask, batch.mask)


@pytest.mark.parametrize(("sizes", "chosen"), [((1039, 100, 30), 32), ((60, 3), 8), ((32, 31), 4)])
def test_the_smallest_agent_does_not_limit_the_default_batch(sizes, chosen):
    assert run_data.choose_batch_size(0, of_sizes(*sizes))[0] == chosen
