"""What a dataset is: a frozen value with images, labels, and how to normalise them.

A `Dataset` holds its images as one array and lives on the device; a `StreamedDataset` holds only the
way to its images, which are decoded while training runs (`feeds`).
"""

import abc
import dataclasses
import operator
import unicodedata
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple, Protocol, Self, TypeVar

import numpy as np

from ccl_jax.data.missing_values import refuse_masked

IMAGE, PATIENT = "image", "patient"
"""Values of `Origins.units`: an image without a known patient, and a patient."""


class Origins(NamedTuple):
    """Where the images of a split come from.

    Attributes:
      files: `[n]` the path of each image file, or the name or number of an image in an array.
      groups: `[n]` the group of each image, for example the patient; None if there are no groups.
      units: `[n]` what each image's group is, for example "patient" or "study"; None for patients.
      identifiers: `[n]` each group's identifier at its own site, which a private split hashes; None for
        the names of the groups. Unlike these names, it may come from a DICOM header, so never show it.
    """

    files: np.ndarray
    groups: np.ndarray | None = None
    units: np.ndarray | None = None
    identifiers: np.ndarray | None = None

    def __repr__(self) -> str:
        return f"Origins(files={self.files!r}, groups={self.groups!r})"

    def select(self, positions: np.ndarray) -> "Origins":
        """Returns the origins of the images at some positions."""
        return Origins(self.files[positions], *(_at(x, positions) for x in self[1:]))

    def group_columns(self) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
        """Returns the groups, units and identifiers. Without groups, each file is its own group."""
        size = len(self.files)
        if self.groups is None:
            return self.files, np.full(size, IMAGE), np.full(size, "")
        units = np.full(size, PATIENT) if self.units is None else self.units
        return self.groups, units, self.groups if self.identifiers is None else self.identifiers

    @staticmethod
    def concatenate(parts: Sequence["Origins | None"]) -> "Origins | None":
        """Returns the origins of several sets of images, one after another; None if any are unknown."""
        known = [part for part in parts if part is not None]
        if len(known) < len(parts):
            return None
        files = np.concatenate([part.files for part in known])
        if all(part.groups is None for part in known):
            return Origins(files)
        columns = zip(*(part.group_columns() for part in known), strict=True)
        return Origins(files, *map(np.concatenate, columns))


def _at(column: np.ndarray | None, positions: np.ndarray) -> np.ndarray | None:
    return None if column is None else column[positions]


class _Splits(abc.ABC):
    """The selection of images with their users and origins. `Dataset` documents the attributes."""

    users: np.ndarray | None
    train_origins: Origins | None
    test_origins: Origins | None
    test_users: np.ndarray | None

    @abc.abstractmethod
    def _images(self, source: str, positions: np.ndarray, target: str) -> dict[str, Any]:
        """Returns the fields of the split `target`, for some images of the split `source`."""

    @property
    def train_groups(self) -> np.ndarray | None:
        """`[n]` strings, the group (for example the patient) of each training image; None if unknown."""
        return None if self.train_origins is None else self.train_origins.groups

    @property
    def test_groups(self) -> np.ndarray | None:
        """`[m]` strings, the group of each test image; None if unknown."""
        return None if self.test_origins is None else self.test_origins.groups

    def select(self, train: np.ndarray, test: np.ndarray | None = None) -> Self:
        """Keeps the training images at positions `train`; those at `test` replace the test images."""
        kept = self._part("train", train, "train") | {"users": _at(self.users, train)}
        if test is not None:
            kept |= self._part("train", test, "test") | {"drawn_test": False, "test_users": None}
        return self._with(kept)

    def select_test(self, test: np.ndarray) -> Self:
        """Keeps the test images at some positions."""
        users = _at(self.test_users, test)
        return self._with(self._part("test", test, "test") | {"test_users": users})

    def _part(self, source: str, positions: np.ndarray, target: str) -> dict[str, Any]:
        origins = getattr(self, f"{source}_origins")
        images = self._images(source, positions, target)
        return images | {f"{target}_origins": origins and origins.select(positions)}

    def _with(self: Any, fields: Mapping[str, Any]) -> Any:
        return dataclasses.replace(self, **fields)


@dataclasses.dataclass(frozen=True, eq=False)
class Dataset(_Splits):
    """A labelled image dataset in memory. Models see the pixels as `(pixel / scale - mean) / std`.

    Attributes:
      name: The name shown in results.
      train_images: `[n, H, W, C]` uint8.
      train_labels: `[n]` integers from 0 to `num_classes - 1`, stored as int32.
      test_images: `[m, H, W, C]` uint8.
      test_labels: `[m]` integers, stored as int32.
      num_classes: The number of classes.
      mean: The mean of each channel, in units of `pixel / scale`.
      std: The standard deviation of each channel, in the same units; greater than 0.
      scale: The pixel value that is mapped to 1.
      class_names: The name of each class.
      notes: One-line remarks about the files, which are shown to the user.
      users: `[n]` integers or strings, the user of each training image; None if unknown.
      train_origins: The files and groups of the training images; None if neither is known.
      test_origins: The same for the test images.
      round_crop_down: Whether the offset of the centre crop was rounded down when the files were read.
      measured_constants: Whether `mean` and `std` were measured on the training images. Private runs
        replace such constants by fixed ones.
      drawn_test: Whether the test images were held out at random, because the data had no test split.
      test_users: `[m]`, the users of the test images, which a private run needs to draw its own.

    Raises:
      ValueError: If the shapes, types or labels are inconsistent.

    Example:
      >>> images, labels = np.zeros((4, 8, 8, 3), np.uint8), np.array([0, 1, 0, 1])
      >>> dataset = ccl_jax.data.datasets.Dataset(
      ...     "mine", images, labels, images, labels, num_classes=2,
      ...     mean=(0.5,) * 3, std=(0.25,) * 3, scale=255.0, class_names=("cat", "dog"),
      ... )
      >>> dataset.image_shape
      (8, 8, 3)
    """

    name: str
    train_images: np.ndarray
    train_labels: np.ndarray
    test_images: np.ndarray
    test_labels: np.ndarray
    num_classes: int
    mean: tuple[float, ...]
    std: tuple[float, ...]
    scale: float
    class_names: tuple[str, ...]
    notes: tuple[str, ...] = ()
    users: np.ndarray | None = None
    train_origins: Origins | None = None
    test_origins: Origins | None = None
    round_crop_down: bool = False
    measured_constants: bool = False
    drawn_test: bool = False
    test_users: np.ndarray | None = None

    def __post_init__(self) -> None:
        train, test = self.train_images, self.test_images
        refuse_masked(self.name, (train, test, self.train_labels, self.test_labels, self.users))
        for split, images in (("train", train), ("test", test)):
            check_images(f"{self.name}: {split} images are", images)
            labels = getattr(self, f"{split}_labels")
            if labels.dtype.kind in "iu" and np.array_equal(labels, labels.astype(np.int32)):
                object.__setattr__(self, f"{split}_labels", labels.astype(np.int32, copy=False))
            origins = getattr(self, f"{split}_origins")
            if origins is not None and len(origins.files) != len(images):
                # `dataclasses.replace` has put other images in their place.
                object.__setattr__(self, f"{split}_origins", None)
        _check(self, len(train), len(test))
        if train.shape[1:] != test.shape[1:]:
            raise ValueError(
                f"{self.name}: training images have shape {train.shape[1:]}, but test images have "
                f"shape {test.shape[1:]}. Resize them to the same shape."
            )
        users = self.users
        if users is not None and (users.shape != (len(train),) or users.dtype.kind not in "iuUS"):
            raise ValueError(
                f"{self.name}: users is {users.dtype} {users.shape}, expected {len(train)} "
                "integers or strings, one per training image."
            )

    @property
    def image_shape(self) -> tuple[int, int, int]:
        """(H, W, C) of one image."""
        return self.train_images.shape[1:]

    def _images(self, source: str, positions: np.ndarray, target: str) -> dict[str, Any]:
        kinds = ("images", "labels")
        return {f"{target}_{x}": getattr(self, f"{source}_{x}")[positions] for x in kinds}

    def pooled(self) -> Self:
        """Returns a dataset whose training images are the training and then the test images.

        :meta private:
        """
        users = None
        if self.users is not None and self.test_users is not None:
            users = np.concatenate([self.users, self.test_users])
        return dataclasses.replace(
            self,
            train_images=np.concatenate([self.train_images, self.test_images]),
            train_labels=np.concatenate([self.train_labels, self.test_labels]),
            users=users,
            test_users=None,
            train_origins=Origins.concatenate([self.train_origins, self.test_origins]),
        )

    def with_labels(self, train: np.ndarray, test: np.ndarray | None = None) -> Self:
        """The same images with other labels, `[n]` and `[m]` int32; None keeps the test labels."""
        test = self.test_labels if test is None else test
        return dataclasses.replace(self, train_labels=train, test_labels=test)


def check_images(subject: str, images: np.ndarray) -> None:
    """Raises ValueError unless images are `[n, H, W, C]` uint8, none of them 0.

    The error begins with the subject, as "toy: train images are".
    """
    found = f"{subject} {images.dtype} {images.shape}"
    if images.dtype != np.uint8 or images.ndim != 4:
        remedy = {
            2: ". Reshape each row into an image",
            5: ". Volumes are not supported: save their slices as separate images",
        }.get(images.ndim, "")
        if images.dtype.kind == "f":
            remedy = ". Rescale the pixels, round them and convert them to uint8"
        raise ValueError(f"{found}, expected uint8 [n, H, W, C] with pixels from 0 to 255{remedy}.")
    if 0 in images.shape:
        raise ValueError(
            f"{found}, which is empty. Provide an array [n, H, W, C] with no axis of size 0."
        )
    if channels_come_first(images.shape[1:]):
        raise ValueError(
            f"{found}, which looks like [n, C, H, W] with {images.shape[1]} channels first. "
            "Convert it to [n, H, W, C] with transpose(0, 2, 3, 1)."
        )


def channels_come_first(shape: tuple[int, int, int]) -> bool:
    """Whether what should be (H, W, C) of an image must be (C, H, W)."""
    height, width, channels = shape
    # No picture of more than red, green, blue and alpha has less rows than columns and channels.
    return channels > 4 and height < min(width, channels)


class ImageStore(Protocol):
    """Encoded images (JPEG, PNG ...) and their labels, one split of a streamed set."""

    @property
    def labels(self) -> np.ndarray:
        """`[n]` int32."""
        ...

    def read(self, index: int) -> bytes:
        """The encoded image; an OSError or ValueError if it cannot be read."""
        ...

    def name(self, index: int) -> str:
        """What to call the image in an error."""
        ...


class _View(NamedTuple):
    """An `ImageStore` with the images of another at `indices [n]`, and with `labels [n]`."""

    store: ImageStore
    indices: np.ndarray
    labels: np.ndarray

    def read(self, index: int) -> bytes:
        return self.store.read(int(self.indices[index]))

    def name(self, index: int) -> str:
        return self.store.name(int(self.indices[index]))


@dataclasses.dataclass(frozen=True, eq=False)
class StreamedDataset(_Splits):
    """A labelled image set that is read and decoded as it is used.

    Images are brought to `stored_side` x `stored_side` on the host (`images.decode`); in the step the
    augmentation crops `image_shape` out of them, in an evaluation it is the centre.

    Attributes:
      name: What to call it in results.
      train: Training images.
      test: Test images.
      image_shape: (H, W, C) of what the model sees.
      stored_side: Height and width in pixels of what the host decodes to, at least H and W.
      num_classes: As in `Dataset`, and so are the others.
    """

    name: str
    train: ImageStore
    test: ImageStore
    image_shape: tuple[int, int, int]
    stored_side: int
    num_classes: int
    mean: tuple[float, ...]
    std: tuple[float, ...]
    scale: float
    class_names: tuple[str, ...]
    notes: tuple[str, ...] = ()
    users: np.ndarray | None = None
    train_origins: Origins | None = None
    test_origins: Origins | None = None
    drawn_test: bool = False
    test_users: np.ndarray | None = None

    def __post_init__(self) -> None:
        _check(self, len(self.train_labels), len(self.test_labels))
        if self.stored_side < max(self.image_shape[:2]):
            raise ValueError(
                f"{self.name}: stored_side is {self.stored_side}, but it must be at least the "
                f"image size, {max(self.image_shape[:2])}."
            )

    @property
    def train_labels(self) -> np.ndarray:
        """`[n]` int32."""
        return self.train.labels

    @property
    def test_labels(self) -> np.ndarray:
        """`[m]` int32."""
        return self.test.labels

    def _images(self, source: str, positions: np.ndarray, target: str) -> dict[str, Any]:
        store = getattr(self, source)
        return {target: _View(store, positions, store.labels[positions])}

    def with_labels(self, train: np.ndarray, test: np.ndarray | None = None) -> Self:
        """As `Dataset.with_labels`."""
        view = lambda store, labels: _View(store, np.arange(len(store.labels)), labels)
        kept = self.test if test is None else view(self.test, test)
        return dataclasses.replace(self, train=view(self.train, train), test=kept)


AnyDataset = TypeVar("AnyDataset", Dataset, StreamedDataset)


def concatenate(datasets: Sequence[Dataset]) -> Dataset:
    """Joins datasets of the same classes and shapes, without their users. The first names the result."""
    fields: dict[str, Any] = {"users": None, "test_users": None}
    for name in ("train_images", "train_labels", "test_images", "test_labels"):
        fields[name] = np.concatenate([getattr(x, name) for x in datasets])
    for name in ("train_origins", "test_origins"):
        fields[name] = Origins.concatenate([getattr(x, name) for x in datasets])
    return dataclasses.replace(
        datasets[0], **fields, drawn_test=all(x.drawn_test for x in datasets)
    )


def is_grouped_by_user(dataset: Dataset | StreamedDataset) -> bool:
    """Whether the groups of the training images are their users, because no patients are known."""
    groups, users = dataset.train_groups, dataset.users
    return groups is not None and users is not None and np.array_equal(groups, users.astype(str))


def renumber(dataset: AnyDataset) -> AnyDataset:
    """Leaves out classes that no image shows, as class 0 of labels that count from 1."""
    occurring = np.union1d(dataset.train_labels, dataset.test_labels)
    labels = (dataset.train_labels, dataset.test_labels)
    dense = dataset.with_labels(*(np.searchsorted(occurring, y).astype(np.int32) for y in labels))
    names = tuple(dataset.class_names[k] for k in occurring)
    return dataclasses.replace(dense, num_classes=len(names), class_names=names)


class DatasetInfo(NamedTuple):
    """What is known of a dataset without its images, in `dataset.json`: a trained model needs no more.

    Attributes:
      side: Height and width in pixels that image files are brought to, of which the model sees the
        middle `image_shape`.
      has_grey_images: Whether some training images are greyscale; None if unknown.
      mean: As in `Dataset`, and so are the others.
    """

    name: str
    class_names: tuple[str, ...]
    image_shape: tuple[int, int, int]
    side: int
    mean: tuple[float, ...]
    std: tuple[float, ...]
    scale: float
    round_crop_down: bool = False
    has_grey_images: bool | None = None

    @property
    def num_classes(self) -> int:
        """Number of classes."""
        return len(self.class_names)

    @classmethod
    def of(cls, dataset: Dataset | StreamedDataset) -> "DatasetInfo":
        """That of a dataset."""
        side = max(dataset.image_shape[:2])
        if isinstance(dataset, StreamedDataset):
            side = dataset.stored_side
        constants = (tuple(dataset.mean), tuple(dataset.std), dataset.scale)
        info = cls(dataset.name, tuple(dataset.class_names), dataset.image_shape, side, *constants)
        if not isinstance(dataset, Dataset):
            return info
        sample = dataset.train_images[:: max(1, len(dataset.train_images) // 200), ::4]
        has_grey_images = any((image == image[..., :1]).all() for image in sample)
        return info._replace(
            round_crop_down=dataset.round_crop_down, has_grey_images=has_grey_images
        )

    @classmethod
    def from_json(cls, value: Mapping[str, Any]) -> "DatasetInfo":
        """What `_asdict` gave to a JSON file; a TypeError or ValueError if it is something else."""
        info = cls(**value)
        height, width, channels = map(operator.index, info.image_shape)
        return info._replace(
            # Stored names may have separate accents, as macOS writes them.
            class_names=tuple(unicodedata.normalize("NFC", name) for name in info.class_names),
            image_shape=(height, width, channels),
            side=operator.index(info.side),
            mean=tuple(map(float, info.mean)),
            std=tuple(map(float, info.std)),
            scale=float(info.scale),
        )


def _check(dataset: Dataset | StreamedDataset, train: int, test: int) -> None:
    """Raises ValueError unless labels and constants fit each other and the numbers of images."""
    name, classes = dataset.name, dataset.num_classes
    for split, labels, number in (
        ("train", dataset.train_labels, train),
        ("test", dataset.test_labels, test),
    ):
        if labels.dtype != np.int32 or labels.shape != (number,) or labels.size == 0:
            raise ValueError(
                f"{name}: {split} labels are {labels.dtype} {labels.shape}, expected int32 "
                f"[{number}]: one label per image, and at least one image."
            )
        if labels.min() < 0 or labels.max() >= classes:
            raise ValueError(
                f"{name}: {split} labels range from {labels.min()} to {labels.max()}, expected 0 "
                f"to {classes - 1}."
            )
    means, stds, channels = len(dataset.mean), len(dataset.std), dataset.image_shape[2]
    if not means == stds == channels:
        raise ValueError(
            f"{name}: got {means} means and {stds} stds for {channels} channels. Pass one mean and "
            "one std per channel."
        )
    if min(dataset.std) <= 0 or dataset.scale <= 0:
        raise ValueError(f"{name}: std {dataset.std} and scale {dataset.scale} must be positive.")
    if (named := len(dataset.class_names)) != classes:
        raise ValueError(
            f"{name}: got {named} class names for {classes} classes. Pass one name per class."
        )
