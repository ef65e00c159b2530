"""Writes and reads the folders of peft."""

import shutil
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np

from ccl_jax.models import finetuning
from ccl_jax.tasks.text import checkpoint, model, pooling, tokens
from ccl_jax.tasks.text._setup import Setup

# isort: split
# The modules above report a missing extra.
import peft
import torch

# With these options, an adapter's update is not a multiple of B A in all layers.
_UNSUPPORTED = ("alpha_pattern", "use_dora", "alora_invocation_tokens", "layer_replication")
_CLASSIFIER = "base_model.model.classifier"


def write(path: Path, setup: Setup, params: Mapping[str, Any], hides_path: bool) -> None:
    """Writes the tokenizer with the adapter, or without LoRA with the whole model."""
    module, _ = model.build(setup)
    module.load_state_dict({name: torch.tensor(x) for name, x in params.items()}, strict=False)
    if finetuning.rank(setup.train):
        config, location = module.peft_config["default"], checkpoint.locate(setup.model)
        config.base_model_name_or_path, config.revision = location
        if hides_path and not location.commit:
            config.base_model_name_or_path = f"./{Path(location.place).name}"
        module.save_pretrained(path, save_embedding_layers=False)
        (path / "README.md").unlink()  # An empty model card, which reveals local paths.
    else:
        module.save_pretrained(path)
    tokenizer = checkpoint.load_tokenizer(setup.model)
    tokenizer.padding_side = pooling.padding_side(module.config)
    tokenizer.save_pretrained(path)
    for file in path.glob("*.safetensors"):  # safetensors lets only the owner read them.
        shutil.copymode(path / "tokenizer_config.json", file)


def usage(path: Path, setup: Setup) -> str:
    """Returns a line that names the inputs, and Python code that applies an export to them."""
    kind = "SequenceClassification" if setup.classes else "CausalLM"
    options = "".join(f", {name}={value!r}" for name, value in model.options(setup).items())
    source, adapter = "folder", ""
    if finetuning.rank(setup.train):
        source = "{!r}, revision={!r}".format(*checkpoint.locate(setup.model))
        adapter = "model = peft.PeftModel.from_pretrained(model, folder, torch_device='cpu')\n"
    purpose, texts = "To predict from a list of texts", "texts"
    if setup.second:
        purpose, texts = "To predict from the lists texts and second_texts", "texts, second_texts"
    lengths = f"padding=True, truncation=True, max_length={setup.max_length}"
    last = (
        f"inputs = tokenizer({texts}, {lengths}, return_tensors='pt')\n"
        "logits = model(**inputs).logits"
    )
    if setup.prompt:
        purpose = "To answer a prompt"
        last = (
            f"inputs = tokenizer(prompt + {tokens.SEPARATOR!r}, return_tensors='pt')\n"
            f"ids = model.generate(**inputs, max_new_tokens={setup.max_length}, "
            "eos_token_id=tokenizer.eos_token_id)[0, inputs.input_ids.shape[1]:]\n"
            "answer = tokenizer.decode(ids, skip_special_tokens=True)"
        )
    return (
        f"{purpose}:\n"
        f"import peft, transformers; folder = {str(path.absolute())!r}\n"
        f"model = transformers.AutoModelFor{kind}.from_pretrained({source}, dtype='float32'{options})\n"
        f"{adapter}"
        "tokenizer = transformers.AutoTokenizer.from_pretrained(folder)\n"
        f"{last}"
    )


def read(path: Path) -> tuple[dict[str, np.ndarray], str]:
    """Returns the parameters of a LoRA adapter by their names in a run, and the name of its model."""
    try:
        config = peft.PeftConfig.from_pretrained(str(path))
        tensors = peft.load_peft_weights(str(path), device="cpu", local_files_only=True)
    except Exception as error:  # Each file format has its own errors.
        raise ValueError(
            f"peft cannot read the adapter {path} ({error}). Copy it again."
        ) from error
    # Other initializations, such as PiSSA, also change the frozen weights.
    is_plain = getattr(config, "init_lora_weights", None) in (True, False, "gaussian")
    if config.peft_type != "LORA" or not is_plain or any(getattr(config, x) for x in _UNSUPPORTED):
        raise ValueError(
            f"{path} is not a plain LoRA adapter. Merge it into its model with peft's "
            "merge_and_unload, and pass the saved result as --model."
        )
    scale = config.lora_alpha / config.r ** (0.5 if config.use_rslora else 1) / model.SCALE
    arrays = {}
    for name, tensor in tensors.items():
        layer, _, kind = name.rpartition(".")
        if layer.startswith(f"{_CLASSIFIER}."):  # It has several layers, and is copied as a whole.
            layer, kind = _CLASSIFIER, name.removeprefix(f"{_CLASSIFIER}.")
        copy = "default" if layer.endswith(("lora_A", "lora_B")) else model.TRAINED_COPY
        factor = scale if layer.endswith("lora_B") else 1
        arrays[f"{layer}.{copy}.{kind}"] = factor * tensor.float().numpy()
    return arrays, config.base_model_name_or_path or ""
