"""Pretrained networks of the Hugging Face Hub or a folder, and back into such a folder.

The files are those of the packages transformers and timm: config.json, the weights and, for
transformers, preprocessor_config.json.
"""

import json
import math
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from ccl_jax._core import limits
from ccl_jax.models import _checkpoint_files, _checkpoint_weights, configurations
from ccl_jax.models._checkpoint import Checkpoint
from ccl_jax.models._checkpoint_files import Location, MissingFile, locate, sha256
from ccl_jax.models._checkpoint_weights import WEIGHTS
from ccl_jax.models.configurations import Description, parameter_names
from ccl_jax.models.convert import to_torch
from ccl_jax.models.preprocessing import Preprocessing
from ccl_jax.models.resnet import ResNet
from ccl_jax.models.vit import ViT, merge_lora


def image_size(name: str) -> int:
    """Returns the size of the images that a checkpoint expects, without reading its weights."""
    return _describe(locate(name)).image_size


def read(name: str) -> Checkpoint:
    """Reads a checkpoint from a folder or from the Hub.

    Args:
        name: FOLDER, OWNER/NAME (for example "timm/resnet18.a1_in1k") or OWNER/NAME@REVISION, where
            REVISION is a branch, a tag or a commit.

    Raises:
        ValueError: the checkpoint is unavailable, damaged or of an unsupported architecture.
    """
    location = locate(name)
    found = _describe(location)
    family = parameter_names(found.module, found.library)
    variables, checksum = _checkpoint_weights.read(location, family)
    head = variables["params"].get("head")
    num_classes = len(head["bias"]) if head else 0
    return Checkpoint(
        found.module.clone(num_classes=num_classes),
        variables,
        found.image_size,
        found.mean,
        found.std,
        found.class_names if len(found.class_names) == num_classes else (),
        checksum,
        found.library,
    )


def library(name: str) -> str:
    """The library of a checkpoint, "transformers" or "timm". No weights are read."""
    return _describe(locate(name)).library


def pin(name: str) -> str:
    """The name of a checkpoint as an absolute folder or as OWNER/NAME@COMMIT; see `read`."""
    return str(locate(name))


def version(name: str) -> tuple[object, ...]:
    """A value that changes whenever the files of a checkpoint change. No weights are read."""
    return locate(name).version()


def search(name: str, checksum: str, near: Path) -> str | None:
    """Finds the checkpoint on this machine that an unpinned name once referred to.

    Args:
        name: a relative folder or a repository.
        checksum: the beginning of the SHA-256 of its model.safetensors.
        near: a relative folder is searched in the working directory and in the parents of this path.

    Returns:
        The pinned name; None if there is no checkpoint with these weights.
    """
    folders = [(parent / name).resolve() for parent in (Path.cwd(), *near.resolve().parents)]
    names = {folder: str(folder) for folder in folders}
    for folder in _checkpoint_files.downloaded_commits(name):
        names[folder] = f"{name}@{folder.name}"
    for folder, pinned in names.items():
        weights = folder / WEIGHTS
        if weights.is_file() and sha256(weights).startswith(checksum):
            return pinned
    return None


def stated_normalisation(name: str) -> tuple[tuple[float, ...], tuple[float, ...]] | None:
    """A checkpoint's `image_mean` and `image_std`, even if its image processor ignores them."""
    _, preprocessor = _read_configurations(locate(name))
    mean, std = ((preprocessor or {}).get(key) for key in ("image_mean", "image_std"))
    return (tuple(mean), tuple(std)) if isinstance(mean, list) and isinstance(std, list) else None


def save(
    folder: str | Path,
    module: ResNet | ViT,
    variables: Mapping[str, Any],
    *,
    mean: Sequence[float],
    std: Sequence[float],
    class_names: Sequence[str] = (),
    image_size: int | None = None,
    library: str = "transformers",
    preprocessing: Preprocessing | None = None,
) -> None:
    """Writes a network as `load` and other packages read it; low-rank updates are added to the weights.

        transformers.AutoModelForImageClassification.from_pretrained(folder)
        timm.create_model(f"local-dir:{folder}", pretrained=True)  # with library="timm"

    Args:
        folder: made if it is missing; files of the same names are replaced.
        module: a `ViT`, or a `ResNet` with batch norm and ImageNet's stem.
        variables: its variables, of one agent.
        mean: of each channel of pixels / 255, by which images are normalised.
        std: of each channel of pixels / 255.
        class_names: a name for each logit; () for none.
        image_size: height and width of the images in pixels; default: 224. A vision transformer has its
            own.
        library: "transformers"; or "timm", for residual networks.
        preprocessing: how images were resized and cropped in training. By default, the shorter side is
            resized to the image size and the centre is cropped.

    Raises:
        ValueError: the library has no such network, or the number of names is not that of the classes.
    """
    if not isinstance(module, (ResNet, ViT)):
        raise ValueError(
            f"{type(module).__name__} cannot be exported for transformers or timm. Use another format, "
            "for example --format=npz."
        )
    if class_names and len(class_names) != module.num_classes:
        raise ValueError(
            f"class_names has {len(class_names)} entries, but the model has {module.num_classes} "
            "classes. Pass one name per class."
        )
    params, statistics = variables["params"], variables.get("batch_stats")
    size = image_size or configurations.IMAGE_SIZE
    if isinstance(module, ViT):
        params = merge_lora(params)
        tokens = params["embed"]["position_embeddings"].shape[1]
        size = module.patch_size * math.isqrt(tokens - 1)
        if module.dinov2 and module.class_only and module.num_classes:
            # Other packages' classifiers read the patches' mean, too.
            kernel = np.pad(params["head"]["kernel"], [(0, module.width), (0, 0)])
            params["head"] = {**params["head"], "kernel": kernel}
    images = (size, tuple(map(float, mean)), tuple(map(float, std)))
    description = Description(module, library, *images, tuple(class_names))
    files = configurations.write(description, preprocessing)
    names = parameter_names(module, library)
    arrays = to_torch(names, params, norm="batch", batch_stats=statistics)
    # What only training reads, but transformers asks for.
    for name in [name for name in arrays if name.endswith(".running_mean")]:
        arrays[name.replace("running_mean", "num_batches_tracked")] = np.zeros((), np.int64)
    if names == "dinov2":
        arrays["embeddings.mask_token"] = np.zeros((1, module.width), np.float32)
    if library == "transformers" and module.num_classes:
        arrays = {
            name if name.startswith("classifier.") else f"{names}.{name}": array
            for name, array in arrays.items()
        }
    folder = Path(folder)
    folder.mkdir(parents=True, exist_ok=True)
    # In the order of rows: safetensors writes the memory as it lies.
    arrays = {name: np.asarray(array, order="C") for name, array in arrays.items()}
    # `save_file` ignores the umask and makes the file readable only by its owner.
    weights = _checkpoint_weights.safetensors().save(arrays, metadata={"format": "pt"})
    (folder / WEIGHTS).write_bytes(weights)
    for name, content in files.items():
        (folder / name).write_text(json.dumps(content, indent=2) + "\n")


def _describe(location: Location) -> Description:
    """The model and the preprocessing that a checkpoint's configuration files describe."""
    config, preprocessor = _read_configurations(location)
    try:
        return configurations.read(config, preprocessor)
    except ValueError as error:
        raise ValueError(f"{location} cannot be loaded: its {error}") from error
    except (KeyError, TypeError, AttributeError, IndexError) as error:
        raise ValueError(
            f"{location} cannot be loaded: its configuration has a missing or invalid setting "
            f"({type(error).__name__}: {error}); the supported models are "
            f"{configurations.SUPPORTED}"
        ) from error


def _read_configurations(location: Location) -> tuple[dict[str, Any], dict[str, Any] | None]:
    """The model's settings and the image processor's; timm has no image processor."""
    try:
        config = _read_json(location.file("config.json"))
    except MissingFile as error:
        raise ValueError(f"{error}; {_advice_without_config(location)}") from error
    if "architecture" in config:  # Only timm writes it.
        return config, None
    if config.get("model_type") not in configurations.MODEL_TYPES:
        return config, {}  # The architecture is the problem to report.
    try:
        file = location.first_file("preprocessor_config.json", "processor_config.json")
    except MissingFile as error:
        raise ValueError(
            f"{error}, so the normalisation of its images is unknown. Add the file of the model that it "
            'was trained from: python -c "import transformers; transformers.AutoImageProcessor'
            ".from_pretrained('BASE_MODEL').save_pretrained('FOLDER')\""
        ) from error
    preprocessor = _read_json(file)
    return config, preprocessor.get("image_processor", preprocessor)


def _advice_without_config(location: Location) -> str:
    """What to do about a checkpoint without config.json, depending on the files that it does have."""
    folder = Path(location.place)
    if (folder / "adapter_config.json").is_file():
        return (
            'it is a PEFT adapter. Merge it into its base model: python -c "import peft, transformers; '
            "base = transformers.AutoModelForImageClassification.from_pretrained('BASE_MODEL'); "
            f"peft.PeftModel.from_pretrained(base, '{folder}').merge_and_unload()"
            ".save_pretrained('FOLDER'); "
            "transformers.AutoImageProcessor.from_pretrained('BASE_MODEL').save_pretrained('FOLDER')\""
        )
    # The output folder of transformers' Trainer, or a repository in the download cache.
    if inside := sorted([*folder.glob("*/config.json"), *folder.glob("snapshots/*/config.json")]):
        return f"pass one of its subfolders, for example {inside[-1].parent}"
    return (
        f"pass a folder that contains config.json, {WEIGHTS} and, unless timm wrote it, "
        "preprocessor_config.json"
    )


def _read_json(path: Path) -> dict[str, Any]:
    try:
        content = limits.parse(json.loads, path.read_bytes())
    except ValueError as error:
        raise ValueError(f"{path} is damaged: {error}") from error
    if not isinstance(content, dict):
        raise ValueError(f"{path} is damaged: it contains no settings")
    return content
