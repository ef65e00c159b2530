"""Pretrained networks by name: sources of them, and how a network is brought into the form of a run.

    network = load("hub:facebook/dinov2-small", image_size=98, num_classes=10)
    images = (pixels / 255 - network.mean) / network.std  # [batch, 98, 98, 3]
    features, logits = network.module.apply(network.variables, images)

`ccl_jax.models.hub` is one source. Another one is a function that `register` gives a name.
"""

import hashlib
from collections.abc import Callable, Mapping
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from flax import linen as nn
from flax import traverse_util

from ccl_jax import lowering
from ccl_jax._core import messages, signatures
from ccl_jax._core.names import check_free
from ccl_jax.models import hub, vit
from ccl_jax.models._checkpoint import Checkpoint
from ccl_jax.models.finetuning import HEAD

Source = Callable[[str], Checkpoint]
"""Reads the network that is called NAME in `--model=SOURCE:NAME`."""

REGISTRY: dict[str, tuple[Source, Callable[[str], int]]] = {}
"""By name: the source, and what gives a network's image size."""


def register(
    name: str, *, image_size: Callable[[str], int] | None = None
) -> Callable[[Source], Source]:
    """Registers a source of pretrained models, for `--model=SOURCE:NAME` and `load_pretrained`.

    The decorated function maps NAME to a `Checkpoint`.

    Args:
        name: The name of the source.
        image_size: A function that maps NAME to the image size, if that is faster than loading.

    Returns:
        A decorator that returns the function unchanged.

    Raises:
        ValueError: If another module has registered the name, or the function has another signature.

    Example:
        >>> @ccl_jax.models.pretrained.register("seed")
        ... def from_seed(name):
        ...     module = ccl_jax.models.make("digits-cnn", num_classes=10)
        ...     variables = jax.jit(module.init)(jax.random.key(int(name)), jnp.zeros((1, 8, 8, 1)))
        ...     return ccl_jax.models.pretrained.Checkpoint(module, variables, 8, (0.5,), (0.5,))
        >>> module, variables = ccl_jax.models.load_pretrained("seed:7")
    """

    def enter(read: Source) -> Source:
        there = {key: source for key, (source, _) in REGISTRY.items()}
        check_free("source of networks", name, read.__module__, there)
        signatures.check_callable(f"source of networks {name}", read, "name")
        REGISTRY[name] = (read, image_size or (lambda name: read(name).image_size))
        return read

    return enter


@register("hub", image_size=lambda name: hub.image_size(name))
def _from_hub(name: str) -> Checkpoint:
    return hub.read(name)


def source_of(model: str) -> str | None:
    """The source of a pretrained network, "hub" of "hub:NAME"; None for the name of another model."""
    source, colon, _ = model.partition(":")
    return source if colon and source in REGISTRY else None


def _divide(name: str) -> tuple[str, str]:
    """The source, and what it calls the network; without a source it is the Hub's."""
    source = source_of(name)
    return (source, name.removeprefix(f"{source}:")) if source else ("hub", name)


@messages.python_names()
def load(
    name: str,
    image_size: int | None = None,
    num_classes: int | None = None,
    lora: int = 0,
    dtype: jnp.dtype = jnp.float32,
    class_only: bool = False,
) -> Checkpoint:
    """Loads a pretrained network.

    Args:
        name: as for `--model`; of the Hugging Face Hub or a folder also without "hub:".
        image_size: height and width of the images in pixels; default: the checkpoint's. A vision
            transformer's position embeddings are interpolated to it.
        num_classes: replaces the classifier by one for so many classes, which starts at 0; None keeps
            the checkpoint's, without which there are no logits, [batch, 0].
        lora: rank of a low-rank update of a vision transformer's attention, see `ViT`; 0 for none.
        dtype: compute type, e.g. bfloat16; parameters, features and logits are float32.
        class_only: take a vision transformer's class token as features and nothing else, see `ViT`; only
            with `num_classes`, as a DINOv2's own classifier reads more.

    Raises:
        ValueError: the checkpoint cannot be had, is damaged or of another kind, or does not fit the
            other arguments.
    """
    for what, number in (("image_size", image_size), ("num_classes", num_classes)):
        if number is not None and number < 1:
            raise ValueError(
                f"{what} must be at least 1, got {number}. Pass None to use the checkpoint's value."
            )
    if lora < 0:
        raise ValueError(
            f"lora must not be negative, got {lora}. Pass the LoRA rank, or 0 to disable LoRA."
        )
    source, own = _divide(name)
    found = REGISTRY[source][0](own)
    if not isinstance(found, Checkpoint):
        raise ValueError(
            f"Source {source} returned {found!r:.40}, but it must return a Checkpoint."
        )
    for field in ("num_classes", "dtype"):
        if not hasattr(found.module, field):
            raise ValueError(f"The model of {name} has no field {field}. Add it to the module.")
    if lora and not isinstance(found.module, vit.ViT):
        instead = "--train=last:N to train its last blocks"
        if not hasattr(found.module, "layers"):
            instead = "--train=head or --train=all"
        raise ValueError(
            f"LoRA requires a vision transformer, but {name} is not one. Use {instead} instead."
        )
    flat = traverse_util.flatten_dict(found.variables)
    flat = {at: np.asarray(x, np.float32) for at, x in flat.items()}
    variables = traverse_util.unflatten_dict(flat)
    params = variables.setdefault("params", {})
    if num_classes is not None:
        params.pop(HEAD, None)
    classes = found.module.num_classes if num_classes is None else num_classes
    module = found.module.clone(num_classes=classes, dtype=dtype)
    if isinstance(module, vit.ViT):
        module = module.clone(lora=lora, class_only=class_only)
    size = image_size or found.image_size
    expected = _shapes(name, module, (size, size, len(found.mean)))
    _complete(params, expected["params"])
    _check(name, variables, expected)
    return found._replace(
        module=module,
        variables=variables,
        image_size=size,
        class_names=found.class_names if num_classes is None else (),
        checksum=found.checksum or _checksum(flat),
    )


def image_size(name: str) -> int:
    """Height and width of the images for a network, by its own preprocessing; see `load`."""
    source, own = _divide(name)
    return REGISTRY[source][1](own)


@messages.python_names()
def load_pretrained(name: str, image_size: int | None = None) -> tuple[nn.Module, dict[str, Any]]:
    """Loads a pretrained model as a Flax Linen module and its variables.

    A checkpoint consists of config.json, the weights and, for transformers, preprocessor_config.json.
    The weights are in model.safetensors or, if PyTorch is installed, in pytorch_model.bin. Both may be
    sharded into several files.

    Args:
        name: A model on the Hugging Face Hub, such as "facebook/dinov2-small"; a directory with such a
            model; or "SOURCE:NAME" for a registered source.
        image_size: The height and width of the images, in pixels. The default is the checkpoint's. A
            vision transformer's position embeddings are interpolated to it.

    Returns:
        `(module, variables)`. `module.apply(variables, images)` maps normalized images
        `[batch, size, size, channels]` to `(features, logits)`. If the checkpoint has no classifier,
        the logits are `[batch, 0]`.

    Raises:
        ValueError: If the checkpoint is unavailable, damaged or of an unsupported architecture.

    Example:
        This example uses a registered source, so that it needs no download.

        >>> @ccl_jax.models.pretrained.register("seed")
        ... def from_seed(name):
        ...     module = ccl_jax.models.make("digits-cnn", num_classes=10)
        ...     variables = jax.jit(module.init)(jax.random.key(int(name)), jnp.zeros((1, 8, 8, 1)))
        ...     return ccl_jax.models.pretrained.Checkpoint(module, variables, 8, (0.5,), (0.5,))
        >>> module, variables = ccl_jax.models.load_pretrained("seed:7")
        >>> features, _ = jax.jit(module.apply)(variables, jnp.zeros((2, 8, 8, 1)))
        >>> features.shape
        (2, 64)
    """
    network = load(name, image_size)
    return network.module, dict(network.variables)


def _shapes(name: str, module: nn.Module, image_shape: tuple[int, ...]) -> dict[str, Any]:
    """The variables of a module, with shapes in place of arrays."""
    images = jax.ShapeDtypeStruct((1, *image_shape), jnp.float32)
    try:
        # Shapes are the same everywhere, and JAX need not start.
        with lowering.compiled_for("cpu"):
            return jax.eval_shape(lambda images: module.init(jax.random.key(0), images), images)
    except (TypeError, ArithmeticError) as error:
        reason = str(error).partition("\n")[0]
        raise ValueError(
            f"The configuration of {name} does not describe a valid model: {reason}"
        ) from error


def _complete(params: dict[str, Any], expected: Mapping[str, Any]) -> None:
    """Adds a classifier and low-rank updates where they lack; fits positions to the images' size."""
    zeros = lambda shapes: {leaf: np.zeros(x.shape, np.float32) for leaf, x in shapes.items()}
    if "head" in expected:
        params.setdefault("head", zeros(expected["head"]))
    for name, layer in expected.items():
        if name in params and "lora_a" in layer:
            fixed = vit.lora_a(int(name.removeprefix("block")), *layer["lora_a"].shape[1:])
            params[name] |= {"lora_a": fixed, **zeros({"lora_b": layer["lora_b"]})}
    embed = params.get("embed", {})
    if "position_embeddings" in embed:
        tokens = expected["embed"]["position_embeddings"].shape[1]
        embed["position_embeddings"] = vit.resize_positions(embed["position_embeddings"], tokens)


def _check(name: str, variables: Mapping[str, Any], expected: Mapping[str, Any]) -> None:
    """Raises ValueError unless these are the variables of a module."""
    found, needed = (
        {name: x.shape for name, x in traverse_util.flatten_dict(tree, sep="/").items()}
        for tree in (variables, expected)
    )
    for leaf in sorted(found | needed):
        if found.get(leaf) != needed.get(leaf):
            has, needs = (shapes.get(leaf, "missing") for shapes in (found, needed))
            raise ValueError(
                f"The weights of {name} do not match its configuration: {leaf} is {has} in the weights "
                f"and {needs} in the model. Both must belong to the same model, whose last layer must "
                f"be named {HEAD}."
            )


def _checksum(flat: Mapping[tuple[str, ...], np.ndarray]) -> str:
    found = hashlib.sha256()
    for at, x in sorted(flat.items()):
        found.update(f"{at} {x.shape}".encode() + x.tobytes())
    return found.hexdigest()
