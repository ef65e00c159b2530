"""In a private run, neither the split nor the list of classes depends on a single image."""

import numpy as np
import pytest

from ccl_jax.runs import api
from ccl_jax.sites.images import description, site_images, site_runs
from tests.support import site_photos

PRIVATE = site_runs.DEFAULTS.replace(dp_epsilon=3, image_size=8)


def held_out(config):
    return {image.tobytes() for image in api.divide(config).dataset.test_images}


def save_arrays(file, chosen=slice(None)):
    rng = np.random.default_rng(0)
    images = rng.integers(0, 256, (500, 4, 4, 3), np.uint8)
    users = np.arange(500)
    images[:, 0, 0, 0] = users % 256
    np.savez(file, images=images[chosen], labels=users[chosen] % 2, users=users[chosen])
    return PRIVATE.replace(dataset="npz", data_dir=str(file), image_size=None)


@pytest.mark.parametrize("validation", [0.0, 0.2])
def test_removing_an_image_moves_no_other_image(validation, tmp_path):
    every = save_arrays(tmp_path / "every.npz").replace(validation=validation)
    fewer = save_arrays(tmp_path / "fewer.npz", slice(1, None)).replace(validation=validation)
    assert held_out(fewer) <= held_out(every) and len(held_out(every) - held_out(fewer)) <= 1
    assert 60 < len(held_out(every)) < 130
    plain = [held_out(config.replace(dp_epsilon=None)) for config in (every, fewer)]
    assert len(plain[0] ^ plain[1]) > 10


def test_users_stay_with_their_images(tmp_path):
    data = api.divide(save_arrays(tmp_path / "every.npz"))
    np.testing.assert_array_equal(
        data.dataset.train_images[:, 0, 0, 0], data.groups.astype(int) % 256
    )
    assert f"{len(data.groups)} training" in " ".join(data.notes)


def test_patients_stay_together_and_a_site_splits_as_its_simulation_does(tmp_path):
    colours = ("red", "green")
    counts = {f"{site}/{colours[k % 2]}/patient_{k}": 2 for site in "ab" for k in range(25)}
    root = site_photos.folders(tmp_path, counts)
    simulated = site_images.read_folder(PRIVATE.replace(data_dir=str(root)))["a"]
    real = site_images.read_site(PRIVATE, root / "a")
    np.testing.assert_array_equal(real.train_images, simulated.train_images)
    assert not set(real.train_origins.groups) & set(real.test_origins.groups)
    assert real.drawn_test and "each patient is held out" in real.notes[-1]


def test_a_given_test_split_is_kept(tmp_path):
    counts = {f"{part}/{colour}": 9 for part in ("train", "test") for colour in ("red", "green")}
    dataset = site_images.read_site(PRIVATE, site_photos.folders(tmp_path, counts))
    assert all("/test/" in file for file in dataset.test_origins.files)
    assert len(dataset.test_labels) == 18


def test_too_few_images_for_an_independent_split_are_refused(tmp_path):
    configs = [save_arrays(tmp_path / f"{k}.npz", slice(k, k + 4)) for k in range(0, 40, 4)]
    with pytest.raises(ValueError, match=r"too few groups to hold out .* separate test examples"):
        list(map(api.divide, configs))


def test_declared_classes_are_all_that_a_site_tells(tmp_path):
    root = site_photos.folders(tmp_path, {"red": 20, "green": 5})
    config = PRIVATE.replace(class_names="red, blue,green")
    dataset = site_images.read_site(config, root)
    assert description.facts_of(config, dataset, len(dataset.train_labels))["classes"] == [
        "red",
        "blue",
        "green",
    ]
    names = [dataset.class_names[label] for label in dataset.train_labels]
    assert names == [file.split("/")[-2] for file in dataset.train_origins.files]
    assert api.divide(config.replace(data_dir=str(root))).dataset.num_classes == 3


@pytest.mark.parametrize(
    "names, message", [("red,blue", "class 'green'"), ("red", "two"), ("red,red", "different")]
)
def test_invalid_class_names_are_refused(names, message, tmp_path):
    root = site_photos.folders(tmp_path, {"red": 5, "green": 5})
    with pytest.raises(ValueError, match=message):
        api.divide(PRIVATE.replace(data_dir=str(root), class_names=names))
