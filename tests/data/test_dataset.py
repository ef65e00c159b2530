"""Datasets as values: what they refuse, parts that are taken or held out, and classes left out."""

import dataclasses

import numpy as np
import pytest

from ccl_jax.data import datasets
from ccl_jax.data.dataset import Dataset, StreamedDataset, check_images, renumber
from ccl_jax.runs import api
from ccl_jax.runs.adapters.images import selection
from ccl_jax.runs.config import Config

TOY = Dataset(
    name="toy",
    train_images=np.zeros((4, 8, 8, 1), np.uint8),
    train_labels=np.zeros(4, np.int32),
    test_images=np.zeros((2, 8, 8, 1), np.uint8),
    test_labels=np.zeros(2, np.int32),
    num_classes=2,
    mean=(0.5,),
    std=(0.5,),
    scale=255.0,
    class_names=("a", "b"),
)


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"train_images": np.zeros((4, 8, 8, 1), np.float32)}, "train images are float32"),
        ({"train_images": np.zeros((4, 8, 8), np.uint8)}, r"uint8 \(4, 8, 8\), expected .*C\]"),
        ({"train_images": np.zeros((4, 0, 8, 1), np.uint8)}, "train images .* is empty"),
        ({"test_images": np.zeros((2, 8, 8, 0), np.uint8)}, "test images .* is empty"),
        (
            {"train_images": np.zeros((4, 3, 32, 32), np.uint8)},
            r"train images are uint8 \(4, 3, 32, 32\), .* with 3 channels first\. .*transpose",
        ),
        ({"test_images": np.zeros((2, 13, 64, 48), np.uint8)}, "with 13 channels first"),
        ({"test_images": np.zeros((2, 8, 9, 1), np.uint8)}, "the same shape"),
        ({"train_labels": np.zeros(3, np.int32)}, r"train labels are int32 \(3,\)"),
        ({"train_labels": np.zeros(4)}, "train labels are float64"),
        ({"train_labels": np.full(4, 2**32)}, "train labels are int64"),
        (
            {"test_labels": np.array([0, 2], np.int32)},
            "test labels range from 0 to 2, expected 0 to 1",
        ),
        ({"train_labels": np.full(4, -1, np.int32)}, "from -1 to -1"),
        ({"mean": (0.5, 0.5)}, "2 means and 1 stds for 1 channels"),
        ({"std": (0.0,)}, "must be positive"),
        ({"class_names": ("one",)}, "1 class names for 2 classes"),
    ],
)
def test_dataset_checks_itself(change, message):
    with pytest.raises(ValueError, match="toy: .*" + message):
        dataclasses.replace(TOY, **change)


@pytest.mark.parametrize("dtype", [np.int64, np.uint8])
def test_labels_of_any_integer_type_become_int32(dtype):
    dataset = dataclasses.replace(TOY, train_labels=np.array([0, 1, 1, 0], dtype))
    assert dataset.train_labels.dtype == np.int32
    assert dataset.train_labels.tolist() == [0, 1, 1, 0]


@pytest.mark.parametrize("shape", [(64, 64, 13), (9, 9, 200), (3, 5, 3), (1, 8, 1), (32, 32, 32)])
def test_images_of_few_rows_or_many_channels(shape):
    """Satellites see in more than three colours, and small cut-outs have more colours than rows."""
    check_images("images are", np.zeros((2, *shape), np.uint8))


class Store:
    """Images that are their own positions, as bytes."""

    def __init__(self, labels=range(10)):
        self.labels = np.array(labels, np.int32)

    def read(self, index):
        return bytes([index])

    def name(self, index):
        return f"image {index}"


def with_labels(train, test, classes, names):
    """A set of black pixels."""
    images = lambda labels: np.zeros((len(labels), 1, 1, 1), np.uint8)
    split = (images(train), np.array(train, np.int32), images(test), np.array(test, np.int32))
    return Dataset("toy", *split, classes, (0.5,), (0.5,), 255.0, names)


def test_renumbering_leaves_out_classes_that_no_image_shows():
    gaps = with_labels([5, 1, 3, 3], [4, 1], 7, tuple("abcdefg"))
    dense = renumber(gaps)
    assert dense.train_labels.tolist() == [3, 0, 1, 1] and dense.test_labels.tolist() == [2, 0]
    assert dense.num_classes == 4 and dense.class_names == ("b", "d", "e", "f")
    assert dense.train_labels.dtype == np.int32
    stores = [Store(labels) for labels in (gaps.train_labels, gaps.test_labels)]
    constants = ((0.5,) * 3, (0.5,) * 3, 255.0, gaps.class_names)
    streamed = StreamedDataset("toy", *stores, (8, 8, 3), 8, 7, *constants)
    streamed = renumber(streamed)
    assert streamed.train_labels.tolist() == [3, 0, 1, 1] and streamed.num_classes == 4
    assert streamed.test_labels.tolist() == [2, 0] and streamed.class_names == dense.class_names
    again = renumber(dense)
    assert again.train_labels.tolist() == [3, 0, 1, 1] and again.class_names == dense.class_names


def pair(images, labels):
    return {(x.tobytes(), int(y)) for x, y in zip(images, labels, strict=True)}


def select(dataset, **settings):
    return selection.select(Config(**settings), dataset)


def test_the_two_parts_are_the_training_set():
    digits = datasets.load("digits")
    held = select(digits, validation=0.25, seed=3)
    # 1437 / 4 = 359.25
    assert (len(held.train_labels), len(held.test_labels)) == (1078, 359)
    rows = lambda *parts: sorted(x.tobytes() for part in parts for x in part)
    assert rows(held.train_images, held.test_images) == rows(digits.train_images)
    whole = pair(digits.train_images, digits.train_labels)
    assert pair(held.test_images, held.test_labels) <= whole
    assert pair(held.train_images, held.train_labels) <= whole
    same, other = (select(digits, validation=0.25, seed=seed) for seed in (3, 4))
    np.testing.assert_array_equal(held.test_images, same.test_images)
    assert not np.array_equal(held.test_images, other.test_images)


def test_every_user_keeps_a_training_image():
    users = np.repeat(np.arange(40), [1] * 20 + [2] * 10 + [30] * 10)
    digits = datasets.load("digits").select(np.arange(len(users)))
    dataset = dataclasses.replace(digits, users=users)
    plain = select(dataset, validation=0.5)
    kept = select(dataset, validation=0.5, partition="users")
    lost = 40 - len(set(plain.users))
    assert lost > 0 and len(set(kept.users)) == 40
    assert len(kept.test_labels) == len(plain.test_labels) - lost
    with pytest.raises(ValueError, match="every client keeps at least one"):
        select(dataset.select(np.arange(20)), validation=0.5, partition="users")


@pytest.mark.parametrize(
    "settings, sizes",
    [
        ({"validation": 0.3}, (7, 3)),
        ({"train_samples": 4}, (4, 10)),
        ({"test_samples": 4}, (10, 4)),
    ],
)
def test_parts_of_a_stream_keep_their_labels(settings, sizes):
    constants = ((0.5,), (0.5,), 255.0, tuple("abcdefghij"))
    part = select(StreamedDataset("s", Store(), Store(), (2, 2, 1), 2, 10, *constants), **settings)
    assert (len(set(part.train.labels)), len(set(part.test.labels))) == sizes
    assert {*part.train.labels, *part.test.labels} == set(range(10))
    for store in (part.train, part.test):
        for index, label in enumerate(store.labels):
            assert store.read(index) == bytes([label]) and store.name(index) == f"image {label}"


def test_a_part_of_the_training_images_is_taken():
    digits = datasets.load("digits")
    part = select(digits, train_samples=100, seed=3)
    assert len(part.train_labels) == 100 and len(part.test_labels) == len(digits.test_labels)
    whole = pair(digits.train_images, digits.train_labels)
    pairs = pair(part.train_images, part.train_labels)
    assert len(pairs) == 100 and pairs <= whole
    same, other = (select(digits, train_samples=100, seed=seed) for seed in (3, 4))
    np.testing.assert_array_equal(part.train_images, same.train_images)
    assert not np.array_equal(part.train_images, other.train_images)
    with pytest.raises(
        ValueError, match="--train_samples is 1,438, but there are only 1,437 images"
    ):
        select(digits, train_samples=1438)


def test_a_part_of_the_test_images_is_taken():
    digits = datasets.load("digits")
    part = select(digits, test_samples=50)
    assert len(part.test_labels) == 50 and part.train_images is digits.train_images
    pairs = pair(part.test_images, part.test_labels)
    assert len(pairs) == 50 and pairs <= pair(digits.test_images, digits.test_labels)
    with pytest.raises(ValueError, match="--test_samples is 361, but there are only 360 images"):
        select(digits, test_samples=361)


def test_runs_of_all_seeds_are_tested_on_the_same_part():
    data = [api.divide(Config(test_samples=20, seed=seed)).dataset for seed in (0, 1)]
    assert data[0].test_images.shape == (20, 8, 8, 1)
    np.testing.assert_array_equal(data[0].test_images, data[1].test_images)


def test_what_is_held_out_is_of_the_part_that_was_taken():
    config = Config(model="digits-cnn", agents=3, partition="iid", validation=0.25)
    found = api.divide(config.replace(train_samples=400))
    assert (len(found.dataset.train_labels), len(found.dataset.test_labels)) == (300, 100)
    assert found.partition.sizes.sum() == 300
    with pytest.raises(ValueError, match="train_samples is 0; it must be at least 1"):
        config.replace(train_samples=0)


@pytest.mark.parametrize("fraction", [1e-6, 1 - 1e-6])
def test_nothing_to_train_or_evaluate_on(fraction):
    with pytest.raises(ValueError, match="holds out none or all of the 1,437 training images"):
        select(datasets.load("digits"), validation=fraction)
