"""Images that a trained model is shown, as it knows them: a run's test set, or a user's own."""

import collections
import concurrent.futures
import os
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import numpy as np
from PIL import Image

from ccl_jax.data import augment, dicom, images
from ccl_jax.data.dataset import Dataset, DatasetInfo, StreamedDataset
from ccl_jax.data.sets import folders, published
from ccl_jax.data.sets.file_names import suffixes
from ccl_jax.data.sets.formats import arrays, npz, tables
from ccl_jax.models.preprocessing import Preprocessing
from ccl_jax.runs.config import OWN

_LIGHT_ON_DARK = ("digits", "mnist", "mnist1800", "fmnist")

CHUNK = 500  # Images that are in memory at a time.


class Shown:
    """Images by number, brought to the size, the channels and the range of pixels that a run knows.

    Attributes:
      names: `[n]` what the images are called.
      labels: `[n]` int32 classes of the run; None where they are not known.
      left_out: Why images could not be read, by number; they are black.
      description: Which images these are, for example "images in photos/".
      groups: `[n]` the group of each image, for example the patient; None if there are none.

    Args:
      pixels: `pixels(k)` is an image `[H, W, C]`; OSError or ValueError where it cannot be read.
      facts: Of the run's dataset.
      white: The largest value of a pixel.
      known: Notes that are known before any image is read.
      unreadable: How many images of the run's test set may be; None for a user's own.
    """

    def __init__(
        self,
        names: Sequence[object],
        labels: np.ndarray | None,
        pixels: Callable[[int], np.ndarray],
        facts: DatasetInfo,
        white: float = 255,
        known: Sequence[str] = (),
        unreadable: int | None = None,
    ) -> None:
        self.names, self.labels = names, labels
        self.description = "images"
        self.groups: np.ndarray | None = None
        self.left_out: dict[int, str] = {}
        self._pixels, self._facts, self._white, self._known = pixels, facts, white, known
        self._are_own = unreadable is None
        self._most_left_out = len(names) - 1 if unreadable is None else unreadable
        # Height and width of what is read. Only streamed images have a margin that the model cuts off.
        side, size = facts.side, facts.image_shape[:2]
        self._size = size if side == max(size) else (side, side)
        self._changed: dict[str, set[int]] = collections.defaultdict(set)

    def chunks(self) -> Iterator[tuple[np.ndarray, np.ndarray]]:
        """All numbers and images, as many at a time as fit in memory."""
        every = np.arange(len(self.names))
        for indices in np.split(every, every[CHUNK::CHUNK]):
            yield indices, self.read(indices)

    def read(self, indices: np.ndarray) -> np.ndarray:
        """`[k, H, W, C]`, as the run's `predict` takes them."""
        with concurrent.futures.ThreadPoolExecutor(os.cpu_count()) as pool:
            return np.stack(list(pool.map(self._convert, map(int, indices))))

    def _convert(self, index: int) -> np.ndarray:
        facts, channels = self._facts, self._facts.image_shape[2]
        try:
            pixels = self._pixels(index)
        except (OSError, ValueError) as error:
            self.left_out[index] = f"{self.names[index]} {error}"
            if len(self.left_out) > self._most_left_out:
                raise ValueError(
                    f"{self.left_out[index]}. Replace or remove this image."
                ) from error
            return np.zeros((*self._size, channels), np.uint8)
        if pixels.shape[2] != channels and {pixels.shape[2], channels} != {1, 3}:
            raise ValueError(
                f"The images have {pixels.shape[2]} channels, but the model expects {channels}. "
                "Convert them to the channels of the training images."
            )
        if pixels.shape[:2] != self._size:
            size = " x ".join(map(str, self._size))
            what = (
                f"were resized to {size} pixels (scaled by the shorter side, then centre-cropped)"
            )
            self._changed[what].add(index)
            pixels = augment.centre_crop(_square(pixels, facts), self._size)
        is_grey = (pixels == pixels[..., :1]).all()
        if channels == 1 and not is_grey:
            self._changed["were converted to greyscale"].add(index)
        elif channels > 1 and is_grey and _has_colour_images(facts):
            self._changed["are greyscale, but the model was trained on colour images"].add(index)
        if channels == 1 < pixels.shape[2]:
            grey = (pixels @ np.array(Preprocessing.of(facts).grey_weights))[..., None]
            whole = pixels.dtype == np.uint8
            pixels = grey.round().astype(np.uint8) if whole else grey.astype(np.float32)
        if channels > pixels.shape[2]:
            pixels = np.repeat(pixels, channels, axis=2)
        if self._white == facts.scale:
            return pixels
        return pixels.astype(np.float32) * np.float32(facts.scale / self._white)

    def notes(self) -> list[str]:
        """What was done to the images that have been read, one line each."""
        notes, number = list(self._known), len(self.names)
        if self.left_out:
            named = [text for _, text in sorted(self.left_out.items())]
            which = "; ".join(named[:3]) + ("; ..." if len(named) > 3 else "")
            notes.append(f"{len(named)} of {number} images were skipped: {which}")
        if self._are_own:
            notes += [f"{len(k)} of {number} images {what}" for what, k in self._changed.items()]
        if self._white != self._facts.scale:
            notes.append(
                f"pixel values were scaled to the training range, 0 to {self._facts.scale:g}"
            )
        return notes


def _has_colour_images(facts: DatasetInfo) -> bool:
    """Whether a dataset with three channels is known to be in colour. All files are decoded to RGB."""
    is_from_files = facts.name.startswith(("folder", "table", "hub"))
    return not is_from_files or facts.has_grey_images is False


def test_set(dataset: Dataset | StreamedDataset, facts: DatasetInfo, max_unreadable: int) -> Shown:
    """A dataset's test images; its classes must be those of the run."""
    if published.names_like(dataset, facts.class_names) != facts.class_names:
        raise ValueError(
            f"The test set has the classes {_listed(dataset.class_names)}, but the run was trained on "
            f"{_listed(facts.class_names)}. Pass the run's original dataset as --data_dir."
        )
    if isinstance(dataset, StreamedDataset):
        store = dataset.test
        names = [store.name(k) for k in range(len(dataset.test_labels))]
        pixels = lambda k: images.decode(store.read(k), facts.side)  # As in the evaluation.
    else:
        names, pixels = range(len(dataset.test_images)), dataset.test_images.__getitem__
    if (origins := dataset.test_origins) is not None:
        names = origins.files.tolist()
    notes = dataset.notes if dataset.name in OWN else ()  # They account for the user's files.
    about = (facts, facts.scale, notes, max_unreadable)
    shown = Shown(names, dataset.test_labels, pixels, *about)
    shown.groups = dataset.test_groups
    return shown


def given(path: Path, facts: DatasetInfo, label_column: str | None = None) -> Shown:
    """A user's own images, as the run whose dataset has these `facts` knows them.

    They are a folder of images, a folder with a folder of images for each class, an image, a .npz, or a
    table, whose labels are in `label_column` if it has them.
    """
    shown = _read_given(path, facts, label_column)
    shown.description = f"images in {path}"
    return shown


def _read_given(path: Path, facts: DatasetInfo, label_column: str | None) -> Shown:
    if not path.exists():
        raise ValueError(
            f"{path} does not exist. Set --images to a folder of images, an image, a .npz file or a "
            "table."
        )
    if path.suffix.lower() == ".npz" and path.is_file():
        return _of_arrays(path, npz.read_images(path), facts)
    if tables.is_table(path):
        return _of_arrays(path, tables.read_images(path, facts.side, label_column), facts)
    if path.is_dir():
        store, known, notes = folders.find_all(path, facts.class_names)
        names, labels = [str(file.relative_to(path)) for file in store.paths], store.labels
    elif path.suffix.lower() in suffixes() or dicom.is_dicom(path):
        store, known, notes = folders.FolderImages((path,), np.zeros(1, np.int32)), False, ()
        names, labels = [path.name], None
    else:
        raise ValueError(
            f"{path} is not a folder of images, an image, a .npz file or a table. Convert photographs "
            "in unsupported formats, such as camera raw files, to .jpg."
        )
    pixels = lambda k: images.decode(store.read(k))
    return Shown(names, labels if known else None, pixels, facts, known=notes)


def _of_arrays(path: Path, read: arrays.Shown, facts: DatasetInfo) -> Shown:
    found, labels, class_names = read
    if labels is not None:
        labels = _as_classes(path, labels, class_names, facts)
    if found.min() < 0 or found.max() > facts.scale:
        raise ValueError(
            f"{path} has pixel values from {found.min():g} to {found.max():g}, but the model expects 0 "
            f"to {facts.scale:g}. Rescale them to that range; normalisation is applied automatically."
        )
    notes = []
    if found.dtype != np.uint8 and found.max() <= 1 < facts.scale:
        found = found * np.float32(facts.scale)  # Fractions of white, as training reads them.
    elif found.max() <= 1 < facts.scale:
        notes.append(
            f"the largest pixel value is {found.max():g}, but the model expects values from 0 to "
            f"{facts.scale:g}; check the scale of the images"
        )
    return Shown(range(len(found)), labels, found.__getitem__, facts, facts.scale, notes)


def _as_classes(
    path: Path, labels: np.ndarray, names: Sequence[str] | None, facts: DatasetInfo
) -> np.ndarray:
    """The labels of a file as classes of the run: by name, or else by number.

    One without names was read in training with its numbers as names, of which a run with
    `--renumber_labels` has only some.
    """
    own, occurring = facts.class_names, np.unique(labels).tolist()
    if names is None:
        numbers = all(name.isdecimal() and name == str(int(name)) for name in own)
        names = tuple(map(str, range(occurring[-1] + 1))) if numbers else own
    called = {k: names[k] if k < len(names) else str(k) for k in occurring}
    if others := [name for name in called.values() if name not in own]:
        raise ValueError(
            f"{path} has the classes {_listed(others)}, but the run was trained on {_listed(own)}. "
            "Use only the run's classes, or remove the labels from the file."
        )
    return np.array([own.index(called[k]) for k in labels.tolist()], np.int32)


def inverted(images: np.ndarray, facts: DatasetInfo) -> np.ndarray:
    """Which images `[n, H, W, C]` are dark on light although the run's dataset is light on dark.

    Only datasets with one known polarity are checked. A user's own data can have both, and inverting
    such images made the predictions worse.
    """
    if facts.name not in _LIGHT_ON_DARK:
        return np.zeros(len(images), bool)
    grey = images.mean(axis=-1)
    corners = grey[:, [0, 0, -1, -1], [0, -1, 0, -1]].mean(axis=1)
    return corners > grey.mean(axis=(1, 2))


def _listed(names: Sequence[object]) -> str:
    return ", ".join(map(str, names[:10])) + (f" ... ({len(names)})" if len(names) > 10 else "")


def _square(image: np.ndarray, facts: DatasetInfo) -> np.ndarray:
    """As `images.square`, of any type and number of channels.

    Photographs, and images of other domains, are made smaller bilinearly in training.
    """
    by_area = Preprocessing.of(facts).interpolation == "box"
    square = lambda image: np.asarray(
        images.square(Image.fromarray(image), facts.side, by_area, facts.round_crop_down)
    )
    if image.dtype == np.uint8 and image.shape[2] == 3:
        return square(image)
    planes = np.moveaxis(image.astype(np.float32), -1, 0)
    pixels = np.stack([square(plane) for plane in planes], axis=-1)
    return pixels.round().astype(np.uint8) if image.dtype == np.uint8 else pixels
