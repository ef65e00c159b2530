"""Sets of image files: Imagenette, ImageNet and a user's own; in memory, or as a stream."""

import contextlib
import dataclasses
import pathlib
import re
from collections.abc import Sequence

from ccl_jax.data import images
from ccl_jax.data.dataset import Dataset, ImageStore, StreamedDataset
from ccl_jax.data.fetch import Download, File
from ccl_jax.data.image_readers import describe_copies
from ccl_jax.data.registry import FilesMissing, Request, TfdsName, register
from ccl_jax.data.sets import _imagenette, folders, tfds
from ccl_jax.data.sets.file_names import is_image
from ccl_jax.data.sets.formats import tables
from ccl_jax.data.sets.measuring import with_own_constants

AnyKind = Dataset | StreamedDataset

IMAGENET_MEAN, IMAGENET_STD = (0.485, 0.456, 0.406), (0.229, 0.224, 0.225)
"""Of ImageNet's training pixels; the custom for all sets of photographs."""

IMAGENETTE_CLASSES = tuple(_imagenette.CLASS_NAMES)
"""The WordNet IDs of Imagenette's classes, which are the names of its folders."""

IMAGENETTE_SIZES = (9_469, 3_925)  # Of its second version.

_STREAMED_SAMPLE = 32  # About this many images of a stream are checked before training.

# Address, size and checksum as in TensorFlow Datasets.
_IMAGENETTE_FILE = File(
    "https://s3.amazonaws.com/fast-ai-imageclas/imagenette2-160.tgz",
    99_003_388,
    "64d0c4859f35a461889e0147755a999a48b49bf38a7e0f9bd27003f10db02fe5",
)


@register(
    "imagenette",
    sized=True,
    published=IMAGENETTE_SIZES,
    tfds=TfdsName("imagenette", ("160px-v2", "320px-v2", "full-size-v2"), "validation"),
    download=Download("imagenette2-160", (_IMAGENETTE_FILE,), unpack=True),
)
def load_imagenette(request: Request) -> AnyKind:
    """Imagenette in memory, at 32x32 unless asked otherwise; as a stream at 224x224."""
    (train, test, names), notes = _image_files(
        request,
        ("imagenette2", "imagenette2-320", "imagenette2-160"),
        "Download it from https://github.com/fastai/imagenette, unpack it and pass its folder as "
        f"--data_dir, or run `python -m experiments.prepare --dataset={request.name} "
        "--data_dir=DIR`",
    )
    if names != IMAGENETTE_CLASSES:
        classes = ", ".join(names[:3])
        raise ValueError(
            f"{request.data_dir} is not Imagenette: it has the classes {classes}, "
            f"..., but Imagenette has {', '.join(IMAGENETTE_CLASSES[:3])}, ... For other images, "
            "pass --dataset=folder."
        )
    dataset = _make(request, train, test, tuple(_imagenette.CLASS_NAMES.values()))
    with contextlib.suppress(OSError, ValueError):  # A stream may have images that cannot be read.
        have, shown = min(images.decode(train.read(0)).shape[:2]), dataset.image_shape[0]
        if have in (160, 320) and have < shown:  # One of the small versions.
            notes += (
                f"{request.name}: images of {have} pixels are upscaled to {shown}. Higher "
                "resolutions are available at https://github.com/fastai/imagenette.",
            )
    return dataclasses.replace(dataset, notes=notes)


register(
    "imagenette-full",
    sized=True,
    published=IMAGENETTE_SIZES,
    tfds=TfdsName("imagenette", ("full-size-v2",), "validation"),
)(load_imagenette)


@register(
    "imagenet",
    sized=True,
    published=(1_281_167, 50_000),
    tfds=TfdsName("imagenet2012", test_split="validation"),
)
def load_imagenet(request: Request) -> AnyKind:
    """ImageNet (ILSVRC 2012) as a stream, at 224x224 unless asked otherwise."""
    (train, test, names), notes = _image_files(
        request,
        ("imagenet", "ILSVRC2012", "ILSVRC/Data/CLS-LOC"),
        "Download it from https://image-net.org, unpack the archive of each class into "
        "train/<class>/, the validation images into val/ and the development kit next to them, and "
        "pass their folder as --data_dir, or see `python -m experiments.prepare --help`",
    )
    if len(names) != 1000:
        raise ValueError(
            f"{request.data_dir} has {len(names)} classes, but ImageNet has 1000. For a "
            "subset or another dataset, pass --dataset=folder-full."
        )
    return dataclasses.replace(_make(request, train, test, names), notes=notes)


@register("folder-full", sized=True)
@register("folder", sized=True)
def load_folder(request: Request) -> AnyKind:
    """A user's own images in memory, normalised by their own mean and std; as a stream, as ImageNet."""
    place = request.data_dir
    if place is None or not place.is_dir():
        missing = "--data_dir is not set" if place is None else f"{place} is not a folder"
        raise ValueError(
            f"--dataset={request.name} requires a folder of images, but {missing}. Pass the folder "
            "as --data_dir."
        )
    found = _list_folder(request, place)
    dataset = decode_folder(request, found)
    if isinstance(dataset, Dataset):
        return with_own_constants(dataset, place)
    return dataclasses.replace(dataset, notes=dataset.notes + describe_copies(dataset, place))


def _list_folder(request: Request, place: pathlib.Path) -> "folders.Found":
    columns = (request.label_column, request.group_column, request.site_column)
    layout = folders.Layout(request.labels, *columns, request.skip, request.offer_flags)
    try:
        return folders.find(place, layout)
    except folders.NothingSaid as error:
        if not (request.offer_flags and _is_table_of_images(request, place)):
            raise
        advice = "To read the table with one image per row, pass --dataset=table."
        raise folders.NothingSaid(f"{error} {advice}") from None


def _is_table_of_images(request: Request, place: pathlib.Path) -> bool:
    if request.labels or request.site_column or request.skip:
        return False  # Tables do not accept these flags.
    side, columns = request.image_size or 32, (request.label_column, request.group_column)
    try:
        return bool(tables.read(place, side, None, *columns))
    except ValueError:
        return False


def decode_folder(request: Request, found: "folders.Found") -> AnyKind:
    """Builds the dataset of a folder that has been listed, with ImageNet's normalisation."""
    train, test, names, notes, manifest = found
    dataset = dataclasses.replace(
        _make(request, train, test, names),
        train_origins=train.origins,
        test_origins=test.origins,
        drawn_test=test.drawn,
        test_users=test.sites,
    )
    brightest = int(dataset.train_images.max()) if isinstance(dataset, Dataset) else 255
    on_files = images.reading_notes(train.paths + test.paths, brightest)
    notes += tuple(f"{request.data_dir}: {note}." for note in on_files)
    notes += manifest.account() if manifest else ()
    notes += tuple(f"{request.data_dir}: {note}." for note in _constant_notes(dataset, found))
    return dataclasses.replace(dataset, notes=notes, users=train.sites)


def _constant_notes(dataset: AnyKind, found: "folders.Found") -> tuple[str, ...]:
    paths = found.train.paths + found.test.paths
    if isinstance(dataset, Dataset):
        return images.constant_notes(
            zip(paths, [*dataset.train_images, *dataset.test_images], strict=True)
        )
    sample = []
    for path in paths[:: max(1, len(paths) // _STREAMED_SAMPLE)]:
        with contextlib.suppress(OSError, ValueError):  # The stream reports unreadable images.
            sample.append((path, images.decode(path.read_bytes(), dataset.stored_side)))
    return images.constant_notes(sample, "sampled images")


def _image_files(
    request: Request, below: Sequence[str], remedy: str
) -> tuple["tfds.Images", tuple[str, ...]]:
    """The images of train/ and val/ in data_dir, or in a folder `below` it, or prepared by TFDS."""
    place = request.data_dir
    if place is None:
        raise FilesMissing(
            f"The files of {request.name} are required, but --data_dir is not set. {remedy}."
        )
    roots = [root for root in (place, *(place / b for b in below)) if (root / "train").is_dir()]
    if roots:
        return _with_published_split(request, roots[0])
    if found := tfds.prepared(request):
        return found, ()
    # Beside images, or a file given in place of a folder, none is downloaded.
    doubtful = not place.is_dir() or any(map(is_image, place.glob("*/*")))
    raise (ValueError if doubtful else FilesMissing)(
        f"{place} does not contain the train folder of {request.name}. {remedy}."
    )


def _with_published_split(
    request: Request, root: pathlib.Path
) -> tuple["tfds.Images", tuple[str, ...]]:
    """Accuracies on held-out training images would be mistaken for those on the published split."""
    _check_unpacked(request, root)
    found = folders.find_published(root, folders.FOLDERS)
    # The test images may have been drawn, or selected by a list.
    if found.test.paths[0].is_relative_to(root / "train"):
        own = "folder-full" if _is_streamed(request) else "folder"
        raise ValueError(
            f"{root} has no labelled images in val/, which are the test set of {request.name}. "
            f"Unpack the validation images into {root / 'val'}, or pass --dataset={own} to test on a "
            "part of the training images instead."
        )
    return found[:3], found.notes


def _check_unpacked(request: Request, root: pathlib.Path) -> None:
    """ImageNet's archives have no enclosing folders, and that of the training images is nested."""
    packed = [path for path in root.glob("train/*.tar") if not path.with_suffix("").is_dir()]
    if classes := sorted(path for path in packed if re.fullmatch(r"n\d{8}", path.stem)):
        raise ValueError(
            f"{len(classes):,} classes of {request.name} are still packed. Unpack each archive into a "
            f"folder of its name, for example {classes[0]} into {classes[0].with_suffix('')}."
        )
    if not (root / "val").is_dir() and any(root.glob("ILSVRC2012_val_*.JPEG")):
        raise ValueError(
            f"The validation images of {request.name} lie directly in {root}. Move them into "
            f"{root / 'val'}."
        )


def _is_streamed(request: Request) -> bool:
    return request.name == "imagenet" or request.name.endswith("-full")


def _make(request: Request, train: ImageStore, test: ImageStore, names: Sequence[str]) -> AnyKind:
    """ImageNet and what is called -full is streamed, at 224x224 unless asked otherwise; others not."""
    constants = (IMAGENET_MEAN, IMAGENET_STD, 255.0, tuple(names))
    if not _is_streamed(request):
        side, round_down = request.image_size or 32, request.round_crop_down
        arrays = (
            *images.in_memory(train, side, round_down),
            *images.in_memory(test, side, round_down),
        )
        return Dataset(request.name, *arrays, len(names), *constants, round_crop_down=round_down)
    side = request.image_size or 224
    # The custom for ImageNet: resize to 256 where the model sees 224.
    shape, stored = (side, side, 3), round(side * 256 / 224)
    return StreamedDataset(request.name, train, test, shape, stored, len(names), *constants)
