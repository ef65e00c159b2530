"""Reduces the resolution of a dataset that is stored as arrays, such as CIFAR-10."""

import dataclasses

import numpy as np

from ccl_jax.data.dataset import Dataset


def downsample(dataset: Dataset, side: int) -> Dataset:
    """Returns the dataset with images of `side` x `side` pixels, each the mean of a square block.

    Raises:
      ValueError: If the images are not square, or if `side` does not divide their size.
    """
    height, width, _ = dataset.image_shape
    if height != width or height % side:
        allowed = [str(n) for n in range(1, height + 1) if height % n == 0 and height == width]
        remedy = f"Choose one of {', '.join(allowed)}." if allowed else "Omit the flag."
        raise ValueError(
            f"--image_size={side} must divide the size of the images of {dataset.name}, which are "
            f"{height} x {width} pixels. {remedy}"
        )
    return dataclasses.replace(
        dataset,
        train_images=_block_means(dataset.train_images, side),
        test_images=_block_means(dataset.test_images, side),
    )


def _block_means(images: np.ndarray, side: int) -> np.ndarray:
    count, height, _, channels = images.shape
    block = height // side
    blocks = images.reshape(count, side, block, side, block, channels)
    return np.rint(blocks.mean(axis=(2, 4), dtype=np.float32)).astype(np.uint8)
