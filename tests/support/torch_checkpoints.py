"""Saves small checkpoints with the real transformers or timm, each with its outputs for one image.

python torch_checkpoints.py LIBRARY FOLDER
"""

import sys
from pathlib import Path

import numpy as np
import torch
from PIL import Image

PIXELS = np.random.default_rng(0).integers(0, 256, (32, 32, 3), np.uint8)


def record(folder, pixels, outputs):
    np.savez(folder / "recorded.npz", pixels=np.atleast_3d(pixels)[None], outputs=outputs.numpy())


def save_with_transformers(root):
    import transformers

    sizes = dict(image_size=32, patch_size=8, hidden_size=16, num_hidden_layers=2)
    sizes |= dict(num_attention_heads=2, initializer_range=0.2)
    vit = transformers.ViTConfig(**sizes, intermediate_size=24, encoder_stride=8)
    dinov2 = transformers.Dinov2Config(**sizes, mlp_ratio=2)
    resnet = transformers.ResNetConfig(
        embedding_size=4, hidden_sizes=[16, 32, 64, 128], depths=[1] * 4
    )
    in_memory = {"save_original_format": False}
    # By name: the model, options for saving it, and options of its image processor.
    forms = {
        "vit": (transformers.ViTForImageClassification(vit), in_memory, {"do_normalize": False}),
        "backbone": (transformers.ViTModel(vit), {"max_shard_size": "8KB"}, {"image_mean": 0.4}),
        "masked": (transformers.ViTForMaskedImageModeling(vit), {}, {"rescale_factor": 1 / 127.5}),
        "dinov2": (transformers.Dinov2ForImageClassification(dinov2), in_memory, {}),
        "resnet": (transformers.ResNetForImageClassification(resnet), {}, {}),
        "bfloat16": (transformers.ViTForImageClassification(vit).bfloat16(), {}, {}),
    }
    for name, (model, options, settings) in forms.items():
        processor = transformers.ViTImageProcessor(size={"height": 32, "width": 32}, **settings)
        model.save_pretrained(root / name, **options)
        processor.save_pretrained(root / name)
        model, inputs = (
            model.float().eval(),
            processor(Image.fromarray(PIXELS), return_tensors="pt"),
        )
        if hasattr(model, "classifier"):
            record(root / name, PIXELS, model(**inputs).logits)
        else:
            record(root / name, PIXELS, model.base_model(**inputs).last_hidden_state[:, 0])


def save_with_timm(root):
    import timm

    forms = {
        "classifier": {"num_classes": 5, "drop_rate": 0.1},
        "grey backbone": {"num_classes": 0, "in_chans": 1},
    }
    for name, arguments in forms.items():
        model = timm.create_model("resnet18", zero_init_last=False, **arguments).eval()
        channels = arguments.get("in_chans", 3)
        images = {"input_size": (channels, 32, 32), "crop_pct": 1.0}
        timm.models.save_for_hf(model, root / name, safe_serialization=True, data_config=images)
        saved = timm.create_model(f"local-dir:{root / name}", pretrained=True).eval()
        transform = timm.data.create_transform(**timm.data.resolve_model_data_config(saved))
        pixels = PIXELS if channels == 3 else PIXELS[..., 0]
        record(root / name, pixels, model(transform(Image.fromarray(pixels))[None]))


if __name__ == "__main__":
    torch.manual_seed(0)
    save = {"transformers": save_with_transformers, "timm": save_with_timm}[sys.argv[1]]
    with torch.no_grad():
        save(Path(sys.argv[2]))
