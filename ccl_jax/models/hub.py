"""Pretrained networks of the Hugging Face Hub or a folder, and back into such a folder.

The files are those of the packages transformers and timm: config.json, model.safetensors and, of
transformers, preprocessor_config.json.
"""

import hashlib
import json
import math
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from ccl_jax.data import fetch
from ccl_jax.models import configurations, pretrained
from ccl_jax.models.configurations import Description, parameter_names
from ccl_jax.models.convert import from_torch, to_torch
from ccl_jax.models.preprocessing import Preprocessing
from ccl_jax.models.pretrained import Checkpoint
from ccl_jax.models.resnet import ResNet
from ccl_jax.models.vit import ViT, merge_lora

_WEIGHTS = "model.safetensors"
_INSTALL = "pip install huggingface_hub safetensors"
# What pretraining put in place of hidden patches, and a layer that no classifier reads.
_UNUSED = ("embeddings.mask_token", "pooler.dense.weight", "pooler.dense.bias")


@pretrained.register("hub", image_size=lambda name: _describe(name).image_size)
def read(name: str) -> Checkpoint:
    """Reads a network, given its name on the Hub, e.g. "timm/resnet18.a1_in1k", or a folder.

    Raises:
        ValueError: it cannot be had, is damaged or of another kind.
    """
    found, path = _describe(name), _file(name, _WEIGHTS)
    variables = _read_weights(path, parameter_names(found.module, found.library))
    head = variables["params"].get("head")
    return Checkpoint(
        found.module.clone(num_classes=len(head["bias"]) if head else 0),
        variables,
        found.image_size,
        found.mean,
        found.std,
        found.class_names,
        _sha256(path),
        found.library,
    )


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
            f"transformers and timm have no {type(module).__name__}; take another format, as npz"
        )
    if class_names and len(class_names) != module.num_classes:
        raise ValueError(
            f"there are {len(class_names)} names for {module.num_classes} classes; give one for each"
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
    (folder / _WEIGHTS).write_bytes(_safetensors().save(arrays, metadata={"format": "pt"}))
    for name, content in files.items():
        (folder / name).write_text(json.dumps(content, indent=2) + "\n")


def _describe(name: str) -> Description:
    """What a checkpoint's configurations say."""
    config = _read_json(_file(name, "config.json"))
    preprocessor = None
    if "architecture" not in config:  # Which timm writes.
        preprocessor = _read_json(_file(name, "preprocessor_config.json"))
    try:
        return configurations.read(config, preprocessor)
    except ValueError as error:
        raise ValueError(f"{name} cannot be loaded: its {error}") from error
    except (KeyError, TypeError, AttributeError) as error:
        raise ValueError(
            f"{name} cannot be loaded: a setting is missing or wrong in its configuration "
            f"({type(error).__name__}: {error}); supported are {configurations.SUPPORTED}"
        ) from error


def _file(name: str, file: str) -> Path:
    """The path of a checkpoint's file, which is downloaded unless it was before."""
    folder = Path(name).expanduser()
    if not folder.is_dir():
        return _download(name, file)
    if not (folder / file).is_file():
        raise ValueError(
            f"{folder} has no {file}; give a folder with config.json, {_WEIGHTS} and, unless timm "
            "wrote it, preprocessor_config.json"
        )
    return folder / file


def _download(name: str, file: str) -> Path:
    try:
        from huggingface_hub import errors, hf_hub_download  # An optional dependency.
    except ImportError as error:
        raise ValueError(
            f"{name} is not a folder; to load it from the Hugging Face Hub, {_INSTALL}"
        ) from error
    allowed = fetch.is_allowed()
    try:
        return Path(hf_hub_download(name, file, local_files_only=not allowed))
    except errors.HFValidationError as error:
        raise ValueError(
            f"{name} is neither a folder nor a name on the Hugging Face Hub, OWNER/NAME"
        ) from error
    except errors.GatedRepoError as error:
        raise ValueError(
            f"{name} is only for users whom its owner accepts: ask on its page on the Hugging Face Hub, "
            "then run `hf auth login`"
        ) from error
    except errors.RepositoryNotFoundError as error:
        raise ValueError(
            f"{name} is neither a folder nor a public network on the Hugging Face Hub; check the name"
        ) from error
    except errors.LocalEntryNotFoundError as error:
        why = "the Hugging Face Hub cannot be reached" if allowed else f"{fetch.SWITCH}=0"
        raise ValueError(
            f"{name} was not downloaded before, and {why}; give a folder with its files, or allow the "
            "connection"
        ) from error
    except errors.EntryNotFoundError as error:
        raise ValueError(
            f"{name} has no {file} on the Hugging Face Hub; supported are {configurations.SUPPORTED}"
        ) from error
    except Exception as error:  # Of the package's HTTP client, which depends on its version.
        if getattr(error, "errno", None) is not None:  # Of this machine's disk.
            raise
        reason = str(error).partition("\n")[0]
        raise ValueError(
            f"{file} of {name} could not be downloaded ({reason}); run the same command again"
        ) from error


def _read_json(path: Path) -> dict[str, Any]:
    try:
        content = json.loads(path.read_text())
    except ValueError as error:
        raise ValueError(f"{path} is damaged: {error}") from error
    if not isinstance(content, dict):
        raise ValueError(f"{path} is damaged: it contains no settings")
    return content


def _read_weights(path: Path, names: str) -> dict[str, Any]:
    """The variables in a file, whose parameters are called as in a table of `convert`."""
    safetensors = _safetensors()
    try:
        arrays = safetensors.load_file(path)
    except Exception as error:
        raise ValueError(f"{path} cannot be read: {error}") from error
    # A network with a classifier has its type before the other names.
    arrays = {name.removeprefix(f"{names}."): array for name, array in arrays.items()}
    arrays = {name: array for name, array in arrays.items() if name not in _UNUSED}
    try:
        params, statistics = from_torch(names, arrays, norm="batch", batch_stats=True)
    except ValueError as error:
        raise ValueError(f"{path}: {error}") from error
    return {"params": params} | ({"batch_stats": statistics} if statistics else {})


def _safetensors() -> Any:
    try:
        import safetensors.numpy  # An optional dependency.
    except ImportError as error:
        raise ValueError(f"pretrained networks need the package safetensors: {_INSTALL}") from error
    return safetensors.numpy


def _sha256(path: Path) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()
