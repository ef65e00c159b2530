"""Adds LoRA to a Hugging Face model, selects the parameters to train, and converts it to JAX."""

import functools
import math
from typing import Any

import jax
import jax.numpy as jnp
import peft
import torch
import transformers
from transformers.pytorch_utils import Conv1D

from ccl_jax.models import finetuning
from ccl_jax.tasks.text import checkpoint, pooling
from ccl_jax.tasks.text._setup import Setup
from ccl_jax.training import FunctionalModel
from ccl_jax.training.library.torch_models import from_torch

# LoRA's update is multiplied by this number, which is peft's lora_alpha / r.
SCALE = 2
# peft inserts this into the names of the head's parameters.
TRAINED_COPY = "modules_to_save.default"
_DEVIATION_OF_HEAD = 0.02


def options(setup: Setup) -> dict[str, Any]:
    """Returns the arguments of `from_pretrained` that give the base model its classifier."""
    if not setup.classes:
        return {}
    return {
        "id2label": dict(enumerate(setup.classes)),
        "label2id": {name: number for number, name in enumerate(setup.classes)},
        "problem_type": "single_label_classification",
        # A decoder classifies at the last token before the padding.
        "pad_token_id": checkpoint.load_tokenizer(setup.model).pad_token_id,
        "ignore_mismatched_sizes": True,
    }


def build(setup: Setup) -> tuple[Any, list[str]]:
    """Returns the PyTorch model, and the names of the layers that a run initializes as its head.

    The parameters of a run require gradients. They include LoRA's factor A, even if it is not trained.
    """
    form = finetuning.parse(setup.train)
    loader: Any = transformers.AutoModelForSequenceClassification
    loader = loader if setup.classes else transformers.AutoModelForCausalLM
    # A checkpoint could otherwise name an attention kernel that is downloaded and run.
    fixed = {"dtype": torch.float32, "attn_implementation": "eager", "output_loading_info": True}
    module, report = checkpoint.load(loader, setup.model, **fixed, **options(setup))
    blocks = _blocks(module)
    missing = {*report["missing_keys"], *(name for name, *_ in report["mismatched_keys"])}
    for name in sorted(missing):
        if not setup.classes or "embed" in name or name.startswith(tuple(blocks)):
            kind = "classifier" if setup.classes else "causal language model"
            raise ValueError(
                f"{setup.model} lacks the weights {name} of a {kind}. Pass another --model"
                f"{'' if setup.classes else ', or --label_column to train a classifier'}."
            )
    if not setup.classes:
        _check_causal(module, setup.model)
    head = {name.rpartition(".")[0] for name in missing}
    head |= {_last_linear(module)} if setup.classes else set()
    for name in head:  # peft keeps a frozen copy of the head, which must be equal in all processes.
        if (weight := module.get_submodule(name).weight).ndim == 2:  # `init` draws only matrices.
            torch.nn.init.zeros_(weight)

    count = int(form["last"] or form["blocks"] or len(blocks))
    if count > len(blocks):
        raise ValueError(
            f"--train={setup.train} selects more than the {len(blocks)} blocks of the model. Select "
            "fewer blocks."
        )
    chosen = () if setup.train == finetuning.HEAD else tuple(blocks[-count:])
    if form["rank"]:
        return _with_lora(module, int(form["rank"]), chosen, sorted(head)), sorted(head)
    for name, parameter in module.named_parameters():
        is_chosen = name.startswith(chosen) or name.rpartition(".")[0] in head
        parameter.requires_grad = is_chosen or setup.train == finetuning.ALL
    return module, sorted(head)


def _blocks(module: Any) -> list[str]:
    """Returns the prefix of the names in each transformer block, with an encoder's first."""
    lists = [x for x in module.named_modules() if isinstance(x[1], torch.nn.ModuleList)]
    prefixes = []
    for stack in ("encoder.", "decoder.") if module.config.is_encoder_decoder else ("",):
        inside = [x for x in lists if stack in x[0]]
        name, blocks = max(inside, key=lambda x: sum(y.numel() for y in x[1].parameters()))
        prefixes += [f"{name}.{number}." for number in range(len(blocks))]
    return prefixes


def _last_linear(module: Any) -> str:
    return [name for name, x in module.named_modules() if isinstance(x, torch.nn.Linear)][-1]


@torch.no_grad()
def _check_causal(module: Any, model: str) -> None:
    """transformers also loads an encoder as a language model, which then sees its targets."""
    first, second = module(torch.tensor([[5, 6], [5, 7]])).logits[:, 0]
    if not torch.allclose(first, second, rtol=1e-4, atol=1e-5):
        raise ValueError(
            f"{model} is not a causal language model, because it attends to later tokens. Pass "
            "another --model, or --label_column to train a classifier."
        )


def _with_lora(module: Any, rank: int, blocks: tuple[str, ...], head: list[str]) -> Any:
    """Adapts the layers that peft chooses for the architecture, or else all linear layers."""
    usual = peft.utils.TRANSFORMERS_MODELS_TO_LORA_TARGET_MODULES_MAPPING
    names = usual.get(module.config.model_type)
    layers = {
        name: layer
        for name, layer in module.named_modules()
        if name.startswith(blocks) and isinstance(layer, torch.nn.Linear | Conv1D)
        if names is None or name.rpartition(".")[2] in names
    }
    config = peft.LoraConfig(
        task_type="SEQ_CLS" if head else "CAUSAL_LM",
        r=rank,
        lora_alpha=SCALE * rank,
        target_modules=list(layers),
        fan_in_fan_out=any(isinstance(layer, Conv1D) for layer in layers.values()),
        # peft always saves the whole classifier, and cannot also save a layer inside it.
        modules_to_save=[x for x in head if not x.startswith("classifier.")] or None,
    )
    return peft.get_peft_model(module, config)


@functools.lru_cache(maxsize=1)
def _converted(setup: Setup, version: object) -> tuple[FunctionalModel, dict[str, Any], list[str]]:
    """Runs share the frozen weights until the files have another `version`."""
    module, head = build(setup)
    module.config.use_cache = False
    if setup.classes:
        pooling.adapt(module.get_base_model() if finetuning.rank(setup.train) else module)
    # Without dropout, steps are faster, and CCL compares models instead of dropout masks.
    converted, params, buffers = from_torch(module.eval(), head=_last_linear(module))

    def evaluate(params: dict[str, Any], state: Any, inputs: dict[str, Any]) -> tuple[Any, Any]:
        features, logits = converted.evaluate(params, buffers, inputs)
        if features.ndim == 3:  # A decoder has features for each token, including the padding.
            mask = inputs["attention_mask"][..., None].astype(features.dtype)
            features = (mask * features).sum(axis=1) / jnp.maximum(mask.sum(axis=1), 1)
        return features, logits

    trains_a = finetuning.parse(setup.train)["both"] is not None
    model = FunctionalModel(
        train=lambda params, state, inputs, key: (evaluate(params, state, inputs), state),
        evaluate=evaluate,
        per_sample=True,
        trainable={name: trains_a or ".lora_A." not in name for name in params},
        check=converted.check,
    )
    return model, params, head


def init(setup: Setup, key: jax.Array) -> tuple[FunctionalModel, dict[str, Any], Any]:
    """Returns `(model, params, model_state)`, with LoRA's factor A and the head drawn from the key."""
    model, params, head = _converted(setup, checkpoint.locate(setup.model).version())

    def draw(number: int, name: str, x: jax.Array) -> jax.Array:
        own_key = jax.random.fold_in(key, number)
        if ".lora_A." in name:
            return jax.random.uniform(own_key, x.shape, minval=-1) / math.sqrt(x.shape[1])
        path = f".{name}".replace(f".{TRAINED_COPY}.", ".")
        if x.ndim == 2 and any(f".{layer}." in path for layer in head):
            return _DEVIATION_OF_HEAD * jax.random.normal(own_key, x.shape)
        return x

    return model, {x: draw(k, x, params[x]) for k, x in enumerate(sorted(params))}, {}
