"""Checkpoints in the forms in which people save them."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import jax
import ml_dtypes
import numpy as np
import pytest
from safetensors.numpy import load_file, save_file

from ccl_jax.models import configurations, pretrained
from tests.models.test_pretrained import write


@pytest.fixture
def folder(tmp_path):
    write("vit", tmp_path)
    return tmp_path


def rewrite_weights(folder, change):
    save_file(change(load_file(folder / "model.safetensors")), folder / "model.safetensors")


def update(file, **settings):
    file.write_text(json.dumps(json.loads(file.read_text()) | settings))


def assert_same_variables(first, second):
    jax.tree.map(np.testing.assert_array_equal, first.variables, second.variables)


def test_shards(folder):
    whole = pretrained.load(str(folder))
    arrays = load_file(folder / "model.safetensors")
    (folder / "model.safetensors").unlink()
    shard_of = {name: f"model-{k % 2 + 1}-of-2.safetensors" for k, name in enumerate(arrays)}
    for shard in set(shard_of.values()):
        save_file(
            {name: x for name, x in arrays.items() if shard_of[name] == shard}, folder / shard
        )
    (folder / "model.safetensors.index.json").write_text(json.dumps({"weight_map": shard_of}))
    assert_same_variables(whole, pretrained.load(str(folder)))
    (folder / "model-2-of-2.safetensors").unlink()
    with pytest.raises(ValueError, match=r"has no model-2-of-2\.safetensors, .* copy all shards"):
        pretrained.load(str(folder))


@pytest.mark.parametrize("dtype", [np.float16, ml_dtypes.bfloat16])
def test_half_precision(folder, dtype):
    full = pretrained.load(str(folder))
    rewrite_weights(folder, lambda arrays: {name: x.astype(dtype) for name, x in arrays.items()})
    rounded = jax.tree.map(lambda x: x.astype(dtype).astype(np.float32), full.variables)
    assert_same_variables(full._replace(variables=rounded), pretrained.load(str(folder)))


def in_memory_name(name):
    """The name of a ViT's parameter in transformers 5."""
    name = re.sub(r"attention\.attention\.(.)\w+", r"attention.\1_proj", name)
    name = name.replace("attention.output.dense", "attention.o_proj")
    name = name.replace("intermediate.dense", "mlp.fc1").replace("output.dense", "mlp.fc2")
    return name.replace("encoder.layer.", "layers.")


@pytest.mark.parametrize("rename", [in_memory_name, "module._orig_mod.{}".format])
def test_other_parameter_names(folder, rename):
    usual = pretrained.load(str(folder))
    rewrite_weights(folder, lambda arrays: {rename(name): x for name, x in arrays.items()})
    assert_same_variables(usual, pretrained.load(str(folder)))


@pytest.mark.parametrize(
    "head",
    [
        ["classifier.0.weight", "classifier.0.bias", "classifier.2.weight", "classifier.2.bias"],
        ["classifier.weight"],
        ["decoder.0.weight", "vit.embeddings.mask_token", "vit.pooler.dense.weight"],
        ["my_regressor.weight", "loss.weight"],
    ],
)
def test_a_head_that_is_not_a_linear_classifier_is_discarded(folder, head):
    usual = pretrained.load(str(folder), num_classes=2)
    backbone = load_file(folder / "model.safetensors")
    del backbone["classifier.weight"], backbone["classifier.bias"]
    other = dict.fromkeys(head, np.ones((5, 8), np.float32))
    save_file(backbone | other, folder / "model.safetensors")
    assert_same_variables(usual, pretrained.load(str(folder), num_classes=2))
    bare = pretrained.load(str(folder))
    assert (bare.module.num_classes, bare.class_names) == (0, ())


def test_an_unknown_parameter_of_the_backbone_is_not_discarded(folder):
    adapter = {"vit.encoder.layer.0.adapter.weight": np.ones((8, 8), np.float32)}
    rewrite_weights(folder, lambda arrays: arrays | adapter)
    with pytest.raises(
        ValueError, match=r"'encoder\.layer\.0\.adapter\.weight' is not a parameter"
    ):
        pretrained.load(str(folder))


@pytest.mark.parametrize(
    ("settings", "mean", "std"),
    [
        ({}, 0.5, 0.25),
        ({"do_normalize": False}, 0, 1),
        ({"do_normalize": False, "image_mean": None, "image_std": None}, 0, 1),
        ({"rescale_factor": 0.003921569}, 0.5, 0.25),
        # (2 x - 0.5) / 0.25, where x is pixel / 255.
        ({"rescale_factor": 1 / 127.5}, 0.25, 0.125),
        ({"do_rescale": False, "image_mean": [127.5], "image_std": 51}, 0.5, 0.2),
        ({"do_rescale": False, "do_normalize": False}, 0, 1 / 255),
    ],
)
def test_normalisation(folder, settings, mean, std):
    config = json.loads((folder / "config.json").read_text()) | {"num_channels": 3}
    found = configurations.read(config, {"image_mean": 0.5, "image_std": 0.25} | settings)
    assert found.mean == pytest.approx((mean,) * 3, rel=1e-12)
    assert found.std == pytest.approx((std,) * 3, rel=1e-12)


def test_other_forms_of_the_configuration(folder):
    usual = pretrained.load(str(folder))
    config = json.loads((folder / "config.json").read_text())
    del config["layer_norm_eps"]
    config |= {
        "patch_size": [2, 2],
        "image_size": [4, 4],
        "id2label": {"2": "ů", "0": "a", "1": "b"},
    }
    (folder / "config.json").write_text(json.dumps(config, ensure_ascii=False), "utf-8-sig")
    (folder / "preprocessor_config.json").unlink()
    processor = {
        "image_processor": {"image_processor_type": "ViTImageProcessorFast", "size": [4, 4]}
    }
    (folder / "processor_config.json").write_text(json.dumps(processor))
    other = pretrained.load(str(folder))
    assert (other.module, other.class_names) == (usual.module, ("a", "b", "ů"))
    assert other.pixels == (4, (0.5,) * 3, (0.5,) * 3)


def test_timm_arguments():
    images = {"input_size": [3, 64, 64], "mean": [0.2, 0.3, 0.4], "std": [0.5]}
    config = {"architecture": "resnet18", "pretrained_cfg": images}
    arguments = {"in_chans": 1, "num_classes": 2, "drop_rate": 0.1, "global_pool": "avg"}
    grey = configurations.read(config | {"model_args": arguments}, None)
    assert (grey.mean, grey.std) == (pytest.approx((0.3,)), (0.5,))
    with pytest.raises(
        ValueError, match="output_stride=8 in model_args, but only the standard resnet18"
    ):
        configurations.read(config | {"model_args": {"output_stride": 8}}, None)


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        (
            "model.safetensors",
            "pytorch_model.bin",
            r"pickle format\. Run `pip install torch`, or conv",
        ),
        (
            "model.safetensors",
            "tf_model.h5",
            r"has no model\.safetensors, .*save_pretrained\(DIR\)",
        ),
        ("preprocessor_config.json", "other.json", r"normalisation .* unknown.*AutoImageProcessor"),
        ("config.json", "adapter_config.json", "is a PEFT adapter.*merge_and_unload"),
        ("config.json", "checkpoint-500/config.json", "subfolders, for example .*/checkpoint-500"),
    ],
)
def test_an_unsupported_form_names_its_conversion(folder, old, new, message, monkeypatch):
    monkeypatch.setitem(sys.modules, "torch", None)
    (folder / new).parent.mkdir(exist_ok=True)
    (folder / old).rename(folder / new)
    with pytest.raises(ValueError, match=message):
        pretrained.load(str(folder))


def test_wrong_paths_and_lfs_pointers(folder):
    with pytest.raises(ValueError, match="is a file; pass the folder"):
        pretrained.load(str(folder / "model.safetensors"))
    with pytest.raises(ValueError, match=r"folder .*/nowhere does not exist"):
        pretrained.load(str(folder / "nowhere"))
    (folder / "model.safetensors").write_text("version https://git-lfs.github.com/spec/v1\n")
    with pytest.raises(ValueError, match="run `git lfs install --local && git lfs pull`"):
        pretrained.load(str(folder))


@pytest.mark.slow
@pytest.mark.parametrize("library", ["transformers", "timm"])
def test_checkpoints_that_the_library_saves(library, tmp_path):
    """`CCL_TORCH_PYTHON` names a Python with the library; by default it is that of the tests."""
    python = os.environ.get("CCL_TORCH_PYTHON")
    if python is None:
        pytest.importorskip(library)
    script = Path(__file__).parents[1] / "support" / "torch_checkpoints.py"
    subprocess.run([python or sys.executable, "-P", script, library, tmp_path], check=True)
    folders = sorted(tmp_path.iterdir())
    assert len(folders) >= 2
    for folder in folders:
        checkpoint, recorded = pretrained.load(str(folder)), np.load(folder / "recorded.npz")
        images = checkpoint.pixels.prepare(recorded["pixels"] / np.float32(255))
        features, logits = jax.jit(checkpoint.module.apply)(checkpoint.variables, images)
        ours = logits if checkpoint.module.num_classes else features
        np.testing.assert_allclose(ours, recorded["outputs"], atol=1e-4, err_msg=folder.name)
