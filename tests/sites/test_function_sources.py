"""Data sources at a site: epochs, weights, reading ahead and unseeded randomness."""

import itertools
import sqlite3
import threading

import grain
import numpy as np
import pytest

import ccl_jax
from ccl_jax.sites.arrays._data import SiteData
from tests.support.array_sites import Crash, X, Y, at_all_sites, classifier, crash_at, train

RANGE = grain.MapDataset.range


def batches(source, steps, weights=None, threads=1, privacy=None):
    data = SiteData(source, weights, None, 16, 0, privacy, threads)
    return data.batches([len(source)], 0, steps)


def with_noise(source):
    return source.random_map(lambda i, random: (i + random.random(), 0), seed=1)


@pytest.mark.parametrize("threads", [0, 1, 3])
def test_each_epoch_has_the_elements_of_grains_own_epoch(threads):
    source = with_noise(grain.MapDataset.mix([RANGE(8), RANGE(8, 100).shuffle(0)]))
    expected = np.sort(np.reshape([x for x, _ in source.repeat(12)], (12, 16)))
    assert len(np.unique(expected.astype(int))) == 100
    for start in (0, 7):
        read = [batch.inputs[0] for batch in batches(source, range(start, 12), threads=threads)]
        np.testing.assert_array_equal(np.sort(read), expected[start:])


def test_a_split_of_a_shuffled_dataset_never_yields_the_held_out_examples():
    split = RANGE(20).shuffle(0)[:16]
    with pytest.warns(UserWarning, match="slice of a shuffled"):
        read = batches(with_noise(split), range(5))
    assert {int(x) for batch in read for x in batch.inputs[0]} == set(split)


@pytest.mark.parametrize(
    "source",
    [
        grain.MapDataset.concatenate([RANGE(10), RANGE(10, 20)]),
        grain.experimental.ZipMapDataset([RANGE(20), RANGE(20)]).map(max),
        RANGE(10).repeat(2),
    ],
    ids=["concatenate", "zip", "repeat"],
)
def test_a_slice_of_a_dataset_in_a_fixed_order_is_augmented_anew(source):
    read = np.sort([batch.inputs[0] for batch in batches(with_noise(source[:16]), range(3))])
    assert len(np.unique(read)) == 48
    assert read.astype(int).tolist() == [sorted(source[:16])] * 3


def test_a_slice_of_an_endless_dataset_keeps_its_examples():
    with pytest.warns(UserWarning, match="Only the first epoch"):
        read = batches(with_noise(RANGE(20).repeat()[:16]), range(3))
    assert {int(x) for batch in read for x in batch.inputs[0]} == set(range(16))


def test_weights_stay_with_their_examples():
    first, second = batches(with_noise(RANGE(20)[:16].seed(3)), range(2), weights=np.arange(16))
    assert not np.isin(first.inputs, second.inputs).any()
    shuffled = RANGE(16).shuffle(0)
    (of_source,) = batches(shuffled.map(lambda i: (i, 0, i)), range(1, 2))
    with pytest.warns(UserWarning, match="Only the first epoch"):
        (by_position,) = batches(with_noise(shuffled), range(1, 2), weights=list(shuffled))
    for batch in (second, of_source, by_position):
        np.testing.assert_array_equal(batch.mask, batch.inputs.astype(int))


def test_a_private_run_augments_anew_but_never_reads_beyond_its_calibrated_examples():
    privacy = ccl_jax.privacy.Mechanism(noise_multiplier=1.0, steps=3, dataset_size=16)

    def distinct(source):
        read = batches(with_noise(source), range(3), privacy=privacy)
        return len({x for batch in read for x in batch.inputs[batch.mask]})

    assert distinct(RANGE(16)) == 48
    with pytest.warns(UserWarning, match="Only the first epoch"):
        assert distinct(grain.MapDataset.mix([RANGE(8), RANGE(8, 100)])) == 16


def test_the_next_batch_is_read_before_it_is_requested():
    second_epoch = threading.Event()

    def read(index, element):
        if index >= 16:
            second_epoch.set()
        return element, 0

    iterator = batches(RANGE(16).map_with_index(read), range(5))
    assert not second_epoch.is_set()
    next(iterator)
    assert second_epoch.wait(30)


def test_a_source_that_is_bound_to_its_thread_is_read_there():
    database = sqlite3.connect(":memory:")
    source = RANGE(16).map(lambda i: database.execute("select ?, 0", (i,)).fetchone())
    (batch,) = batches(source, range(1))
    database.close()
    assert sorted(batch.inputs[0]) == list(range(16))


def test_a_run_resumes_although_one_example_is_random(folder):
    program, counter = classifier(), itertools.count()
    source = RANGE(20).map(lambda i: (X[i] + (i == 13) * next(counter) / 1000, Y[i]))

    def run(site):
        if site == "b":
            with pytest.raises(Crash):
                train(program, folder, site, data=source, validation=source, on_step=crash_at(5))
        return train(program, folder, site, data=source, validation=source)

    with pytest.warns(UserWarning, match="changes each time it is read"):
        assert all(result.summary["complete"] for result in at_all_sites(run))
        relabelled = source.map(lambda pair: (pair[0], 1 - pair[1]))
        with pytest.raises(ValueError, match="examples or labels have changed"):
            train(program, folder, "a", data=relabelled, validation=source)
        with pytest.raises(ValueError, match="the validation data is not the same"):
            train(program, folder, "a", data=source, validation=relabelled)
