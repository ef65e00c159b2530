"""Arrays of a user's own in an .npz: layouts and labels, and what is read, noted and refused."""

import dataclasses
import unicodedata

import numpy as np
import pytest

from ccl_jax.data import datasets
from ccl_jax.data.sets.formats import npz
from ccl_jax.runs.adapters.images import selection
from ccl_jax.runs.config import Config
from tests.support.messages import assert_each_mentions


def arrays(count=6, **changes):
    """Grey images of 5 x 4 pixels in three classes, and for testing their negatives."""
    rng = np.random.default_rng(0)
    images, labels = rng.integers(0, 256, (count, 5, 4), np.uint8), np.arange(count) % 3
    made = dict(train_images=images, train_labels=labels)
    return made | dict(test_images=255 - images, test_labels=labels) | changes


def both(**changes):
    """The same images or labels for training and for testing."""
    return {f"{part}_{key}": value for key, value in changes.items() for part in ("train", "test")}


def load(tmp_path, **content):
    np.savez(tmp_path / "own.npz", **content)
    dataset = datasets.load("npz", tmp_path)
    account, *notes = dataset.notes
    assert "used 1 of" in account
    return dataclasses.replace(dataset, notes=tuple(notes))


@pytest.mark.parametrize(
    "names, expected",
    [
        (["a", "b", "ka\u0308fer"], ("a", "b", "k\u00e4fer")),
        ([b"a", b"b", b"k\xc3\xa4fer"], ("a", "b", "k\u00e4fer")),
        ([7, 8, 9], ("7", "8", "9")),
    ],
)
def test_class_names_are_texts_bytes_or_numbers(tmp_path, names, expected):
    assert load(tmp_path, **arrays(), class_names=names).class_names == expected


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        # Images.
        (both(images=np.zeros((6, 5, 32, 32), np.uint8)), r"train_images is .* 5 channels first"),
        (both(images=np.zeros((6, 0, 8, 1), np.uint8)), r"\(6, 0, 8, 1\), which is empty"),
        (both(images=np.zeros((0, 8, 8), np.uint8)), r"\(0, 8, 8, 1\), which is empty"),
        (
            both(images=np.zeros((6, 64), np.uint8)),
            r"uint8 \(6, 64\), expected uint8 \[n, H, W, C\] .* Reshape each row",
        ),
        (
            both(images=np.zeros((1, 6, 8, 8, 3), np.uint8)),
            r"\(1, 6, 8, 8, 3\), expected .* save their slices",
        ),
        (both(images=np.uint8(3)), r"uint8 \(\), expected"),
        (
            both(images=np.full((6, 8, 8), np.nan)),
            "contains NaN or infinite values. Replace them",
        ),
        (
            both(images=np.full((6, 8, 8), -0.5)),
            r"from -0\.5 to -0\.5, .* Rescale them to \[0, 255\]",
        ),
        # Of so few levels rounding would leave little: 2.5 to 2, and 12 bits in 16 to 15 levels.
        (
            both(images=np.full((6, 8, 8), 2.5)),
            r"from 2\.5 to 2\.5, which cannot be converted to 8 bits",
        ),
        (both(images=np.full((6, 8, 8), 4000, np.uint16)), "uint16 with pixels from 4000 to 4000"),
        (both(images=np.full((6, 8, 8), 70_000)), "int64 with pixels from 70000 to 70000"),
        (both(images=np.array([None] * 6)), "Python objects; convert strings with .astype"),
        (dict(test_images=np.zeros((6, 4, 5), np.uint8)), "Resize them to the same shape"),
        # Labels.
        # Several classes an image, or none.
        (
            both(labels=1 - np.eye(6, dtype=int)),
            r"is int64 \(6, 6\), but labels must be integers or strings",
        ),
        (both(labels=np.array([0, 1, 2, 0, 1, 0.5])), "train_labels is float64"),
        (both(labels=np.array([[0, 1, 2, 0, 1, 2]])), r"train_labels is int64 \(1, 6\)"),
        (both(labels=np.array(3)), r"train_labels is int64 \(\)"),
        (
            both(labels=np.array([], int)),
            r"train_labels is int64 \(0,\), but labels must be integers",
        ),
        (both(labels=np.array([0, 1, -1, 0, 1, 2])), "train_labels contains the negative label -1"),
        (dict(test_labels=np.arange(5) % 3), r"test labels are int32 \(5,\), expected int32 \[6\]"),
        (dict(class_names=np.array(["a", "b"])), "train labels range from 0 to 2, expected 0 to 1"),
        (dict(class_names=np.array([["a"], ["b"], ["c"]])), r"class_names is <U1 \(3, 1\)"),
        (dict(class_names=np.array([b"a", b"b", b"\xff"])), "can't decode"),
        (dict(class_names=np.array([0.5, 1, 2])), r"class_names is float64 \(3,\)"),
        # Users.
        (dict(users=np.arange(5)), r"users is int64 \(5,\), expected 6 integers or strings"),
        (dict(users=np.zeros((6, 1), int)), r"users is int64 \(6, 1\), expected"),
        (dict(users=np.full(6, np.nan)), r"users is float64 \(6,\), expected"),
        (dict(users=np.array([None] * 6)), "Python objects; convert strings with .astype"),
    ],
)
def test_what_is_no_image_or_no_label(tmp_path, changes, message):
    with pytest.raises(ValueError, match=r"own\.npz:? .*" + message) as caught:
        load(tmp_path, **(arrays() | changes))
    assert "\n" not in str(caught.value)


def test_a_single_array_is_none(tmp_path):
    np.save(tmp_path / "own.npy", np.zeros((4, 5, 4), np.uint8))
    with pytest.raises(
        ValueError, match=r"own\.npy cannot be loaded \(it is not an \.npz archive\)\. Save"
    ):
        datasets.load("npz", tmp_path / "own.npy")


def test_labels_in_a_column_and_colours(tmp_path):
    colours = np.arange(6 * 5 * 4 * 3, dtype=np.uint8).reshape(6, 5, 4, 3)
    column = np.array([[2], [1], [0], [2], [1], [0]], np.uint8)
    dataset = load(tmp_path, **arrays(**both(images=colours, labels=column)))
    np.testing.assert_array_equal(dataset.test_images, colours)
    assert dataset.train_labels.tolist() == [2, 1, 0, 2, 1, 0]


@pytest.mark.parametrize("users", [np.array([5, 5, -2, 9, 9, 9]), np.array(list("aabccc"))])
def test_users_stay_with_their_images(tmp_path, users):
    dataset = load(tmp_path, **arrays(), users=users)
    assert dataset.users.tolist() == users.tolist() and dataset.notes == ()
    whose = {image.tobytes(): u for image, u in zip(dataset.train_images, users, strict=True)}
    assert len(whose) == 6
    for config in (Config(validation=0.4, seed=1), Config(train_samples=4, seed=1)):
        part = selection.select(config, dataset)
        assert 0 < len(part.users) < 6
        for image, user in zip(part.train_images, part.users, strict=True):
            assert whose[image.tobytes()] == user
    assert load(tmp_path, **arrays()).users is None


def test_arrays_that_are_not_used_are_named(tmp_path):
    parts = {"val_images": np.zeros((2, 5, 4)), "val_labels": np.zeros(2)}
    dataset = load(tmp_path, **arrays(), **parts)
    path = tmp_path / "own.npz"
    assert dataset.notes == (f"{path}: skipped the arrays val_images, val_labels.",)


def test_pixels_of_0_and_1_are_noted(tmp_path):
    # What is left of pixels of 0 to 1 that are made uint8.
    ones = np.random.default_rng(0).random((6, 5, 4)).round().astype(np.uint8)
    (note,) = load(tmp_path, **arrays(train_images=ones, test_images=1 - ones)).notes
    assert "the brightest training pixel is 1 of 255" in note


COUNT = np.arange(6 * 5 * 4).reshape(6, 5, 4)  # Pixels of 0 to 119.


@pytest.mark.parametrize(
    "images",
    [
        COUNT,
        COUNT.astype(np.float32),
        COUNT / 255,
        (COUNT / 255).astype(np.float32),
        (COUNT * 257).astype(np.uint16),
        COUNT + 0.4,
    ],
)
def test_pixels_of_other_types_are_rounded_to_eight_bits(tmp_path, images):
    dataset = load(tmp_path, **arrays(train_images=images))
    assert dataset.train_images.dtype == np.uint8
    np.testing.assert_array_equal(dataset.train_images[..., 0], COUNT)


@pytest.mark.parametrize("white", [1, 255])
def test_resizing_adds_to_white(tmp_path, white):
    """`jax.image.resize` makes 1.0000002 of 1."""
    images = (COUNT / 255 * white).astype(np.float32)
    images[0, 0, 0] = np.float32(1.0000002) * white
    dataset = load(tmp_path, **arrays(train_images=images))
    assert dataset.train_images[0, 0, :3, 0].tolist() == [255, 1, 2]
    np.savez(tmp_path / "shown.npz", images=images)
    assert npz.read_images(tmp_path / "shown.npz").images.max() == white


def test_white_is_the_same_for_training_and_testing(tmp_path):
    # The test images alone could be fractions of 1.
    dark = load(tmp_path, **arrays(train_images=COUNT / 1.0, test_images=np.ones((6, 5, 4))))
    assert dark.test_images.max() == 1
    masks = load(tmp_path, **arrays(train_images=COUNT % 2 == 0))
    assert masks.train_images[0, 0, :, 0].tolist() == [255, 0, 255, 0]


@pytest.mark.parametrize("channels", [1, 3, 4])
def test_channels_may_come_first(tmp_path, channels):
    last = np.random.default_rng(0).integers(0, 256, (6, 9, 8, channels), np.uint8)
    dataset = load(tmp_path, **arrays(**both(images=np.moveaxis(last, -1, 1))))
    np.testing.assert_array_equal(dataset.test_images, last)


def test_samples_may_come_last(tmp_path):
    # As in the files of SVHN.
    first = np.random.default_rng(0).integers(0, 256, (6, 9, 8, 3), np.uint8)
    dataset = load(tmp_path, **arrays(**both(images=np.moveaxis(first, 0, -1))))
    np.testing.assert_array_equal(dataset.test_images, first)


@pytest.mark.parametrize(
    ("labels", "names"),
    [
        (np.eye(3)[[0, 1, 2, 0, 1, 2]], ("0", "1", "2")),
        (np.eye(3, dtype=bool)[[0, 1, 2, 0, 1, 2]], ("0", "1", "2")),
        (np.array([0.0, 1, 2, 0, 1, 2]), ("0", "1", "2")),
        (np.array(list("012012")), ("0", "1", "2")),
        (np.array(["ant", "bee", "cat"] * 2), ("ant", "bee", "cat")),
        (np.array([1049, 30201, 2**40] * 2), ("1049", "30201", str(2**40))),
        (np.array([[b"ant"], [b"bee"], [b"k\xc3\xa4fer"]] * 2), ("ant", "bee", "k\u00e4fer")),
    ],
)
def test_labels_as_people_store_them(tmp_path, labels, names):
    dataset = load(tmp_path, **arrays(**both(labels=labels)))
    assert dataset.train_labels.tolist() == [0, 1, 2, 0, 1, 2]
    assert dataset.class_names == names and dataset.notes == ()


def test_labels_that_are_names_are_those_of_class_names(tmp_path):
    labels = both(labels=np.array(list("577557")))
    dataset = load(tmp_path, **arrays(**labels), class_names=np.array(list("75")))
    assert dataset.train_labels.tolist() == [1, 0, 0, 1, 1, 0] and dataset.class_names == ("7", "5")
    with pytest.raises(
        ValueError, match=r"train_labels contains the class '5', which is not in class_n"
    ):
        load(tmp_path, **arrays(**labels), class_names=np.array(list("78")))


@pytest.mark.parametrize(
    "names",
    [
        ("X_train", "y_train", "X_test", "y_test"),
        ("trainX", "trainY", "testX", "testY"),
        ("train_data", "train_targets", "valid_data", "valid_targets"),
        ("images_train", "labels_train", "images_val", "labels_val"),
    ],
)
def test_arrays_by_other_names(tmp_path, names):
    usual = ("train_images", "train_labels", "test_images", "test_labels")
    content = arrays()
    dataset = load(tmp_path, **{name: content[key] for name, key in zip(names, usual, strict=True)})
    np.testing.assert_array_equal(dataset.test_images[..., 0], content["test_images"])
    assert dataset.train_labels.tolist() == [0, 1, 2, 0, 1, 2] and dataset.notes == ()
    np.testing.assert_array_equal(npz.read_images(tmp_path / "own.npz").images, dataset.test_images)


def test_a_user_in_both_forms_of_accents_is_one(tmp_path):
    forms = [unicodedata.normalize(form, "Zo\u00eb") for form in ("NFC", "NFD")]
    users = load(tmp_path, **arrays(), users=np.array([*forms, "Ann"] * 2)).users
    assert users.tolist() == ["Zo\u00eb", "Zo\u00eb", "Ann"] * 2


def test_volumes_are_named(tmp_path):
    # As MedMNIST's volumes are stored.
    volumes = np.zeros((6, 28, 28, 28), np.uint8)
    notes = load(tmp_path, **arrays(**both(images=volumes + 2))).notes
    assert_each_mentions(notes, ("28 channels", "Volumes"))


def test_damaged_and_missing_npz(tmp_path):
    with pytest.raises(ValueError, match=r"exactly one .npz file, but .* contains 0"):
        datasets.load("npz", tmp_path)
    np.savez(tmp_path / "own.npz", **arrays())
    whole = (tmp_path / "own.npz").read_bytes()
    (tmp_path / "own.npz").write_bytes(whole[:300])
    with pytest.raises(ValueError, match=r"own\.npz cannot be loaded"):
        datasets.load("npz", tmp_path)
    encrypted = bytearray(whole)
    for place in (encrypted.find(b"PK\x03\x04") + 6, encrypted.rfind(b"PK\x01\x02") + 8):
        encrypted[place] |= 1  # the flag of an encrypted member, in both of its headers
    (tmp_path / "own.npz").write_bytes(encrypted)
    with pytest.raises(ValueError, match=r"own\.npz cannot be loaded"):
        datasets.load("npz", tmp_path)
    np.savez(tmp_path / "own.npz", train_images=np.zeros((1, 2, 2), np.uint8))
    with pytest.raises(ValueError, match="missing train_labels; its arrays are train_images"):
        datasets.load("npz", tmp_path)
