"""GPT-2 with LoRA adapters, as a function of the weights in a transformers checkpoint.

lora_sites.py fine-tunes this model. It has no dropout.
"""

import json
from pathlib import Path
from typing import Any

import huggingface_hub
import jax
import jax.numpy as jnp
import safetensors

Arrays = dict[str, jax.Array]

FILES = ("config.json", "vocab.json", "merges.txt", "model.safetensors")
ADAPTED_LAYERS = ("attn.c_attn", "attn.c_proj", "mlp.c_fc", "mlp.c_proj")

# Other values of these settings would need another forward pass.
SUPPORTED = {
    "model_type": "gpt2",
    "activation_function": "gelu_new",
    "scale_attn_weights": True,
    "scale_attn_by_inverse_layer_idx": False,
    "tie_word_embeddings": True,
}


def find_checkpoint(name: str) -> Path:
    """Returns a local folder, or downloads a model from the Hugging Face Hub into its cache."""
    folder = Path(name)
    if not folder.is_dir():
        try:
            files = [huggingface_hub.hf_hub_download(name, file) for file in FILES]
        except (OSError, ValueError, huggingface_hub.errors.EntryNotFoundError) as error:
            raise ValueError(
                f"{name} is not a folder, and its download failed ({type(error).__name__}). Check "
                "the name and the connection, or pass the folder of a GPT-2 checkpoint."
            ) from error
        folder = Path(files[0]).parent
    if missing := [file for file in FILES if not (folder / file).is_file()]:
        raise ValueError(f"{folder} has no {missing[0]}. Pass a folder with {', '.join(FILES)}.")
    return folder


def load_config(folder: Path) -> dict[str, Any]:
    config = json.loads((folder / "config.json").read_text())
    for key, value in SUPPORTED.items():
        if config.get(key, value) != value:
            raise ValueError(f"The model's {key} is {config[key]!r}. Use a model with {value!r}.")
    return config


def load_weights(folder: Path) -> Arrays:
    """Returns the weights in float32, by names such as "h.0.attn.c_attn.weight"."""
    with safetensors.safe_open(folder / "model.safetensors", "flax") as file:
        # Older checkpoints also store the causal mask of each block.
        names = [name for name in file.keys() if not name.endswith(".attn.bias")]  # noqa: SIM118
        return {
            name.removeprefix("transformer."): file.get_tensor(name).astype(jnp.float32)
            for name in names
        }


def init_adapters(weights: Arrays, rank: int, key: jax.Array) -> Arrays:
    """Returns LoRA's factors A and B, which add A B to a layer's matrix. B starts at zero."""
    layers = sorted({name.removesuffix(".weight") for name in weights})
    adapters = {}
    for number, layer in enumerate(x for x in layers if x.endswith(ADAPTED_LAYERS)):
        inputs, outputs = weights[f"{layer}.weight"].shape
        normal = jax.random.normal(jax.random.fold_in(key, number), (inputs, rank))
        adapters[f"{layer}.lora_a"] = normal / inputs**0.5
        adapters[f"{layer}.lora_b"] = jnp.zeros((rank, outputs))
    return adapters


def apply(config: dict[str, Any], params: dict[str, Arrays], tokens: jax.Array) -> jax.Array:
    """Maps tokens `[batch, length]` to the logits of the next ones, `[batch, length, vocabulary]`.

    `params` has the entries "weights" and "adapters".
    """
    weights, adapters = params["weights"], params["adapters"]
    epsilon = config["layer_norm_epsilon"]

    def linear(layer: str, x: jax.Array) -> jax.Array:
        update = x @ adapters[f"{layer}.lora_a"] @ adapters[f"{layer}.lora_b"]
        return x @ weights[f"{layer}.weight"] + weights[f"{layer}.bias"] + update

    def norm(layer: str, x: jax.Array) -> jax.Array:
        x = jax.nn.standardize(x, variance=x.var(-1, keepdims=True), epsilon=epsilon)
        return x * weights[f"{layer}.weight"] + weights[f"{layer}.bias"]

    def attention(layer: str, x: jax.Array) -> jax.Array:
        heads = linear(f"{layer}.c_attn", x).reshape(*tokens.shape, 3, config["n_head"], -1)
        query, key, value = jnp.unstack(heads, axis=2)
        mixed = jax.nn.dot_product_attention(query, key, value, is_causal=True)
        return linear(f"{layer}.c_proj", mixed.reshape(x.shape))

    def mlp(layer: str, x: jax.Array) -> jax.Array:
        return linear(f"{layer}.c_proj", jax.nn.gelu(linear(f"{layer}.c_fc", x)))

    x = weights["wte.weight"][tokens] + weights["wpe.weight"][: tokens.shape[1]]
    for block in range(config["n_layer"]):
        x += attention(f"h.{block}.attn", norm(f"h.{block}.ln_1", x))
        x += mlp(f"h.{block}.mlp", norm(f"h.{block}.ln_2", x))
    return jnp.einsum("blw,vw->blv", norm("ln_f", x), weights["wte.weight"])
