"""Feeds: the order of samples, and the images that are decoded while training runs."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import linen as nn

from ccl_jax.data import augment, datasets, feeds, image_readers, partition
from ccl_jax.data.dataset import Dataset
from ccl_jax.data.partition import Partition
from ccl_jax.training import metrics
from tests.training.evaluators import evaluation_of, evaluator_of


def make_partition(sizes):
    order = np.random.default_rng(0).permutation(sum(sizes)).astype(np.int32)
    return Partition("test", tuple(np.split(order, np.cumsum(sizes)[:-1])))


def epoch_indices(split, batch_size, epoch, seed):
    rows, mask = feeds.Shuffler(split, batch_size, seed).rows_and_mask(epoch)
    return np.where(mask, rows, -1)


def test_order_depends_on_seed_epoch_and_agent_only():
    split = make_partition([20, 30, 25])
    indices = epoch_indices(split, 5, epoch=3, seed=7)
    np.testing.assert_array_equal(indices, epoch_indices(split, 5, epoch=3, seed=7))
    # Neither the other agents nor the batch size play a part.
    alone = Partition("alone", split.indices[:1])
    np.testing.assert_array_equal(
        epoch_indices(alone, 20, 3, 7).ravel(), indices[:, 0][indices[:, 0] != -1]
    )
    for other in (dict(epoch=4, seed=7), dict(epoch=3, seed=8)):
        assert not np.array_equal(indices, epoch_indices(split, 5, **other))
    # Two agents with equal samples would see them in different orders.
    same = Partition("same", (np.arange(50), np.arange(50, 100)))
    first, second = epoch_indices(same, 50, 0, 0)[0]
    assert not np.array_equal(first, second - 50)


def test_shuffles_are_uniform():
    split = Partition("one", (np.arange(4),))
    firsts = [epoch_indices(split, 4, epoch, 0)[0, 0, 0] for epoch in range(400)]
    # 100 expected of each; the standard deviation is sqrt(400 * 1/4 * 3/4) = 8.7.
    assert np.all(np.abs(np.bincount(firsts, minlength=4) - 100) < 40)


def test_bad_batch_sizes():
    split = make_partition([20, 3, 50])
    with pytest.raises(ValueError, match="batch_size must be 1 or more, got 0"):
        feeds.steps_per_epoch(split, 0)


@pytest.mark.parametrize("here", [None, [1]])
def test_the_last_batch_of_images_is_padded_with_its_own_images(here):
    # The outputs of frozen layers are not uint8.
    images, labels = np.arange(10, dtype=np.float32).reshape(10, 1, 1, 1) / 2, np.arange(1, 11)
    examples = image_readers.InMemory("train", images, labels.astype(np.int32))
    sampler = feeds.Shuffler(make_partition([6, 4]), 3, seed=0, repeats_last_batch=True)
    feed = (
        feeds.OnHost(examples, sampler, here) if here else feeds.OnDevice(*examples.arrays, sampler)
    )
    (item,) = feed.epoch(1, start=1)
    last = epoch_indices(sampler.partition, 3, 1, 0)[1, 1, 0]
    batch = jax.tree.map(lambda x: x[-1].ravel().tolist(), feed.fetch(feed.constants, item))
    assert (batch.inputs, batch.mask) == ([last / 2] * 3, [True, False, False])
    assert batch.labels[0] == last + 1
    assert jax.eval_shape(feed.fetch, feed.constants, feed.item).inputs.dtype == np.float32


SIDE = 14  # What the model sees; 16 is decoded.


@pytest.fixture
def folder(tmp_path, write_folder):
    write_folder(tmp_path, ("ant", "bee", "cat"), train=9, val=3, size=(16, 16))
    return tmp_path


def load(folder):
    """The streamed set and the same images in memory."""
    streamed = datasets.load("folder-full", folder, image_size=SIDE)
    assert streamed.stored_side == 16
    return streamed, datasets.load("folder", folder, image_size=16)


def stream(dataset, split, batch_size, max_unreadable=0):
    examples, _ = image_readers.examples_of(dataset, 3, max_unreadable)
    return feeds.OnHost(examples, feeds.Shuffler(split, batch_size, seed=0))


def test_stream_is_the_set_in_memory_and_resumes_exactly(folder):
    streamed, held = load(folder)
    split = partition.dirichlet(held.train_labels, 3, 0.5, seed=1, min_samples=4)
    feed = stream(streamed, split, 4)
    plain = feeds.OnDevice(held.train_images, held.train_labels, feeds.Shuffler(split, 4, seed=0))
    assert (feed.agents, feed.steps) == (3, plain.steps)
    for epoch in (1, 2):
        items = list(feed.epoch(epoch))
        assert len(items) == feed.steps
        for item, indices in zip(items, plain.epoch(epoch), strict=True):
            assert jax.tree.map(lambda x: (x.shape, x.dtype), item) == jax.tree.map(
                lambda x: (x.shape, x.dtype), feed.item
            )
            expected = plain.fetch(plain.constants, indices)
            unpadded = item._replace(labels=item.labels * item.mask)
            jax.tree.map(np.testing.assert_array_equal, unpadded, expected)
        for start in range(feed.steps + 1):
            tail = list(feed.epoch(epoch, start))
            jax.tree.map(np.testing.assert_array_equal, tail, items[start:])
    assert len(feed.unreadable) == 0


def test_unreadable_images_are_skipped_counted_and_in_the_end_an_error(folder):
    streamed, _ = load(folder)
    bad = [folder / "train" / "bee" / f"{k}.png" for k in (2, 5)]
    bad[0].write_bytes(b"not an image")
    bad[1].write_bytes(bad[1].read_bytes()[:200])
    split = partition.iid(streamed.train_labels, 3, seed=0)
    feed = stream(streamed, split, 9, max_unreadable=2)
    for epoch in (1, 2):
        (pixels, labels, mask), *_ = feed.epoch(epoch)
        assert (~mask).sum() == 2 and np.all(labels[~mask] == 0)
        # In their place stands another image of the same batch.
        for agent, place in np.argwhere(~mask):
            repeated = (pixels[agent] == pixels[agent, place]).all(axis=(1, 2, 3))
            assert repeated[mask[agent]].any()
    # Nine images a class, in alphabetical order: the bees are 9 to 17.
    assert feed.unreadable == {9 + 2, 9 + 5}

    (folder / "train" / "cat" / "0.png").unlink()
    with pytest.raises(
        ValueError, match=r"\.png: .*unreadable image number 3, but max_unreadable is 2"
    ):
        list(feed.epoch(3))


def test_a_stream_can_be_left_early(folder):
    streamed, _ = load(folder)
    split = partition.iid(streamed.train_labels, 3, seed=0)
    for _ in range(3):
        assert next(stream(streamed, split, 2).epoch(1))[0].shape[1] == 2


def test_fill_gaps():
    pixels = np.arange(2 * 4, dtype=np.uint8).reshape(2, 4, 1, 1, 1)
    mask = np.array([[False, True, False, True], [False] * 4])
    feeds.fill_gaps(pixels, mask)
    np.testing.assert_array_equal(pixels.reshape(2, 4), [[1, 1, 3, 3], [4, 5, 6, 7]])


class Linear(nn.Module):
    @nn.compact
    def __call__(self, images):
        features = images.mean(axis=(1, 2))
        return features, nn.Dense(3)(features)


@pytest.mark.parametrize("batch_size", [4, 500])
def test_streamed_evaluation_is_that_of_the_centre_crops_in_memory(folder, batch_size, monkeypatch):
    sure = lambda logits, labels: float(logits[np.arange(len(labels)), labels].mean())
    monkeypatch.setitem(metrics.REGISTRY, "sure", sure)
    streamed, held = load(folder)
    crop = lambda images: np.ascontiguousarray(images[:, 1:15, 1:15])
    cropped = Dataset(
        "cropped",
        crop(held.train_images),
        held.train_labels,
        crop(held.test_images),
        held.test_labels,
        3,
        streamed.mean,
        streamed.std,
        255.0,
        held.class_names,
    )
    model = Linear()
    keys = jax.random.split(jax.random.key(0), 2)
    params = jax.vmap(lambda k: model.init(k, jnp.zeros((1, SIDE, SIDE, 3)))["params"])(keys)
    ours = evaluation_of(evaluator_of(model, streamed, batch_size), 2)((params, {}))
    expected = evaluation_of(evaluator_of(model, cropped), 2)((params, {}))
    assert "consensus_sure" in ours and ours == pytest.approx(expected, rel=1e-5)

    # An image that cannot be read leaves the sum and the count.
    (folder / "val" / "ant" / "0.png").write_bytes(b"")
    fewer = evaluation_of(evaluator_of(model, streamed, batch_size), 2)((params, {}))
    images = augment.normalize(cropped.test_images, cropped.mean, cropped.std, 255.0)
    logits = np.asarray(jax.vmap(lambda p: model.apply({"params": p}, images)[1])(params))
    hits = logits.argmax(axis=-1) == cropped.test_labels
    accuracies = [fewer["local_accuracy_min"], fewer["local_accuracy_max"]]
    np.testing.assert_allclose(accuracies, np.sort(hits[:, 1:].mean(axis=1)))
    readable = [sure(x[1:], cropped.test_labels[1:]) for x in logits]
    assert fewer["local_sure_mean"] == pytest.approx(np.mean(readable), rel=1e-5)
    with pytest.raises(ValueError, match=r"val/ant/0\.png: "):
        evaluator_of(model, streamed, batch_size, max_unreadable=0)((params, {})).of_consensus()


def test_images_that_a_run_knew_of_count_when_it_goes_on(folder):
    streamed, _ = load(folder)
    for name in ("ant", "bee"):
        (folder / "train" / name / "0.png").write_bytes(b"")
    split = partition.iid(streamed.train_labels, 3, seed=0)
    make = lambda: stream(streamed, split, 9, max_unreadable=2)
    first = make()
    list(first.epoch(1))
    assert first.unreadable == {0, 9}
    # What is met again counts once.
    again = make()
    again.unreadable.update(first.unreadable)
    list(again.epoch(2))
    assert again.unreadable == {0, 9}
    # A third one is too much, although this process has met no other.
    for name in ("ant", "bee"):
        (folder / "train" / name / "0.png").write_bytes(
            (folder / "train" / "cat" / "0.png").read_bytes()
        )
    (folder / "train" / "cat" / "1.png").write_bytes(b"")
    list(make().epoch(2))
    again = make()
    again.unreadable.update(first.unreadable)
    with pytest.raises(ValueError, match=r"cat/1\.png: .*unreadable image number 3"):
        list(again.epoch(2))
