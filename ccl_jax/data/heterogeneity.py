"""Kinds of heterogeneity beside that of labels (`partition`); each can be put on top of the others.

  quantity_skew  agents hold very different numbers of samples.
  label_noise    part of an agent's labels is wrong.
  join           datasets put together, of which `partition.by_domain` gives each agent one.

What images look like to an agent is changed by `feature_shift`.
"""

import dataclasses
from collections.abc import Sequence

import numpy as np
from PIL import Image

from ccl_jax._core.randomness import Stream, generator
from ccl_jax.data import images
from ccl_jax.data.dataset import Dataset, Origins, concatenate
from ccl_jax.data.partition import Partition, check_alpha
from ccl_jax.data.sets import published


def quantity_skew(partition: Partition, alpha: float, seed: int, min_samples: int) -> Partition:
    """Agents keep a part of what they hold: q_i / max q, with q ~ Dir(alpha 1_agents).

    The agent with the largest q keeps everything, and all keep `min_samples` at least, or what they
    hold. What is kept is picked at random, so an agent's mixture of classes stays what it was.
    """
    check_alpha(alpha, "quantity_alpha")
    rng = generator(Stream.HETEROGENEITY, seed, 0)
    q = rng.dirichlet(np.full(partition.agents, alpha))
    if not np.isfinite(q).all() or q.max() <= 0:
        raise ValueError(
            f"--quantity_alpha={alpha} is too small to sample from the Dirichlet distribution. Use "
            "a larger value."
        )
    wanted = np.maximum(np.round(partition.sizes * q / q.max()).astype(int), min_samples)
    kept = [
        np.sort(rng.permutation(held)[:number])
        for held, number in zip(partition.indices, wanted, strict=True)
    ]
    return Partition(f"{partition.name} + quantity", tuple(kept))


def label_noise(
    labels: np.ndarray, partition: Partition, rates: Sequence[float], num_classes: int, seed: int
) -> np.ndarray:
    """Gives part of every agent's samples a wrong label, once and for all (symmetric noise).

    `rates [agents]` are the parts that are wrong, 0 to 1; a wrong label is any of the other classes with
    equal probability. Returns all labels, `[n]` int32.
    """
    if num_classes < 2:
        raise ValueError("Label noise requires at least 2 classes. Omit --label_noise.")
    noisy = np.array(labels)
    for agent, (held, rate) in enumerate(zip(partition.indices, rates, strict=True)):
        rng = generator(Stream.HETEROGENEITY, seed, 1, agent)
        wrong = rng.permutation(held)[: round(rate * len(held))]
        offsets = rng.integers(1, num_classes, len(wrong), dtype=np.int32)
        noisy[wrong] = (noisy[wrong] + offsets) % num_classes
    return noisy


def join(datasets: Sequence[Dataset]) -> tuple[Dataset, np.ndarray]:
    """Puts datasets together: classes of one name are one class, numbered as the first set has it.

    Images of the others are brought to the first one's size (by `images.square`, so the middle of
    what is not square), its number of channels and its scale; they are normalised as the first is.
    The test set has the test images of all.

    Returns:
      The whole, and for each training sample `[n]` the number of the dataset it comes from.
    """
    first, has_groups = datasets[0], any(x.train_groups is not None for x in datasets)

    def like_first(domain: int, dataset: Dataset) -> Dataset:
        numbers = _numbers_of_classes(first, dataset)
        return dataclasses.replace(
            first,
            train_images=_like(first, dataset, dataset.train_images),
            train_labels=numbers[dataset.train_labels],
            test_images=_like(first, dataset, dataset.test_images),
            test_labels=numbers[dataset.test_labels],
            users=None,
            train_origins=_in_domain(domain, dataset) if has_groups else None,
            test_origins=None,
        )

    whole = concatenate([like_first(*pair) for pair in enumerate(datasets)])
    whole = dataclasses.replace(whole, name=" + ".join(x.name for x in datasets), notes=())
    return whole, np.repeat(np.arange(len(datasets)), [len(d.train_labels) for d in datasets])


def _in_domain(domain: int, dataset: Dataset) -> Origins:
    """Returns training origins whose groups no other domain has. Single images form their own."""
    positions = np.arange(len(dataset.train_labels)).astype(str)
    origins = dataset.train_origins or Origins(positions)
    groups, units, identifiers = origins._replace(files=positions).group_columns()
    return Origins(origins.files, np.char.add(f"{domain}/", groups), units, identifiers)


def _numbers_of_classes(first: Dataset, other: Dataset) -> np.ndarray:
    """`[classes]` int32: which class of the first set each class of the other is, by its name."""
    own = published.names_like(first, other.class_names)
    others = published.names_like(other, first.class_names)
    names = {name: number for number, name in enumerate(own)}
    if sorted(names) != sorted(others):
        odd = sorted(set(own) ^ set(others))
        wrong = f"not shared: {_listed(odd)}" if odd else "a class name is duplicated"
        raise ValueError(
            f"All domains must have the same class names, but {first.name} has {_listed(own)} and "
            f"{other.name} has {_listed(others)} ({wrong}). Rename the class folders, or set "
            "class_names in the .npz file."
        )
    return np.array([names[name] for name in others], np.int32)


def _listed(names: Sequence[str]) -> str:
    """As many names as fit into a line."""
    return ", ".join(names[:12]) + (f", ... ({len(names)} in total)" if len(names) > 12 else "")


def _like(first: Dataset, other: Dataset, pixels: np.ndarray) -> np.ndarray:
    """`[n, H, W, C]` images of another dataset, with the size, channels and scale of the first."""
    if other is first:
        return pixels
    height, width, channels = first.image_shape
    if height != width:
        raise ValueError(
            f"--domain requires square images, but the images of {first.name} are {height} x "
            f"{width} pixels. Crop or resize them."
        )
    if pixels.shape[3] != channels:
        if {pixels.shape[3], channels} != {1, 3}:
            raise ValueError(
                f"The images of {other.name} have {pixels.shape[3]} channels, but the images of "
                f"{first.name} have {channels}. Only greyscale and RGB are converted "
                "automatically; save both datasets with the same channels."
            )
        # Grey is the mean of the colours; a grey image has all colours alike.
        mean = pixels.mean(axis=3, keepdims=True).round().astype(np.uint8)
        pixels = np.repeat(mean, channels, axis=3)
    if pixels.shape[1:3] != (height, width):
        resize = lambda plane: np.asarray(images.square(Image.fromarray(plane), height))
        planes = [
            np.stack([resize(image[..., c]) for c in range(channels)], -1) for image in pixels
        ]
        pixels = np.stack(planes)
    if other.scale != first.scale:
        scaled = pixels.astype(np.float32) * (first.scale / other.scale)
        pixels = np.clip(scaled.round(), 0, 255).astype(np.uint8)
    return pixels
