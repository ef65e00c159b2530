"""Downsampling of datasets that are stored as arrays."""

import dataclasses

import numpy as np
import pytest
from PIL import Image

from ccl_jax.data import datasets
from ccl_jax.data._downsampling import downsample


@pytest.fixture
def noise():
    images = np.random.default_rng(0).integers(0, 256, (6, 32, 32, 3), np.uint8)
    labels, constants = np.arange(6) % 2, ((0.5,) * 3, (0.25,) * 3, 255.0)
    return datasets.Dataset(
        "noise", images, labels, images[:2], labels[:2], 2, *constants, ("a", "b")
    )


@pytest.mark.parametrize("side", [32, 16, 8])
def test_pixels_are_the_block_means_that_pillow_computes(noise, side):
    small = downsample(noise, side)
    expected = [np.asarray(Image.fromarray(x).reduce(32 // side)) for x in noise.train_images]
    # Pillow rounds halves up, and NumPy to even.
    np.testing.assert_allclose(small.train_images.astype(int), expected, atol=1)
    np.testing.assert_array_equal(small.test_images, small.train_images[:2])


def test_a_size_that_does_not_divide_the_images_is_refused(noise):
    with pytest.raises(ValueError, match=r"--image_size=20 must divide.*1, 2, 4, 8, 16, 32"):
        downsample(noise, 20)


def test_a_published_dataset_accepts_an_image_size(noise, monkeypatch):
    source = datasets.Source(lambda request: dataclasses.replace(noise), published=(6, 2))
    monkeypatch.setitem(datasets.REGISTRY, "noise", source)
    assert datasets.load("noise", image_size=16).image_shape == (16, 16, 3)
