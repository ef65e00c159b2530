"""Pretrained networks: small checkpoints in the form of the libraries, with parameters by a formula.

What PyTorch computes with them was recorded with transformers 5.27 and torch 2.13.
"""

import json

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from ccl_jax.models import hub, load_pretrained, pretrained

pytest.importorskip("safetensors")
from safetensors.numpy import save_file  # An optional dependency.

PIXELS = {"image_mean": [0.5, 0.4, 0.3], "image_std": [0.25, 0.2, 0.1]}
LINEAR = {"weight": (8, 8), "bias": (8,)}
NORM = {"weight": (8,), "bias": (8,)}


def batch_norm(channels: int) -> dict[str, tuple[int, ...]]:
    leaves = ("weight", "bias", "running_mean", "running_var")
    return dict.fromkeys(leaves, (channels,)) | {"num_batches_tracked": ()}


def transformer(block: dict[str, dict], features: int) -> dict[str, dict]:
    """Of two blocks, for images of 4 x 4 pixels in patches of 2 x 2; a classifier of 3 classes."""
    return {
        "embeddings": {"cls_token": (1, 1, 8), "position_embeddings": (1, 5, 8)},
        "embeddings.patch_embeddings.projection": {"weight": (8, 3, 2, 2), "bias": (8,)},
        **{
            f"encoder.layer.{i}.{name}": leaves
            for i in range(2)
            for name, leaves in {
                "attention.attention.query": LINEAR,
                "attention.attention.key": LINEAR,
                "attention.attention.value": LINEAR,
                "attention.output.dense": LINEAR,
                **block,
            }.items()
        },
        "layernorm": NORM,
        "classifier": {"weight": (3, features), "bias": (3,)},
    }


FC1, FC2 = {"weight": (16, 8), "bias": (16,)}, {"weight": (8, 16), "bias": (8,)}
NETWORKS = {
    "vit": (
        {
            "image_size": 4,
            "patch_size": 2,
            "hidden_size": 8,
            "num_hidden_layers": 2,
            "num_attention_heads": 2,
            "intermediate_size": 16,
            "layer_norm_eps": 1e-12,
        },
        transformer(
            {
                "layernorm_before": NORM,
                "layernorm_after": NORM,
                "intermediate.dense": FC1,
                "output.dense": FC2,
            },
            features=8,
        ),
    ),
    "dinov2": (
        {
            "image_size": 4,
            "patch_size": 2,
            "hidden_size": 8,
            "num_hidden_layers": 2,
            "num_attention_heads": 2,
            "mlp_ratio": 2,
            "layer_norm_eps": 1e-6,
        },
        transformer(
            {
                "norm1": NORM,
                "norm2": NORM,
                "mlp.fc1": FC1,
                "mlp.fc2": FC2,
                "layer_scale1": {"lambda1": (8,)},
                "layer_scale2": {"lambda1": (8,)},
            },
            features=16,
        ),
    ),
    "resnet": (
        {
            "embedding_size": 4,
            "hidden_sizes": [4, 8, 16, 32],
            "depths": [1, 1, 1, 1],
            "layer_type": "basic",
        },
        {
            "embedder.embedder.convolution": {"weight": (4, 3, 7, 7)},
            "embedder.embedder.normalization": batch_norm(4),
            **{
                f"encoder.stages.{stage}.layers.0.{layer}.{name}": leaves
                for stage in range(4)
                for layer, inputs, size in (
                    ("layer.0", max(2 * 2**stage, 4), 3),
                    ("layer.1", 4 * 2**stage, 3),
                    ("shortcut", 2 * 2**stage, 1),
                )
                if (stage, layer) != (0, "shortcut")
                for name, leaves in (
                    ("convolution", {"weight": (4 * 2**stage, inputs, size, size)}),
                    ("normalization", batch_norm(4 * 2**stage)),
                )
            },
            "classifier.1": {"weight": (3, 32), "bias": (3,)},
        },
    ),
}


def formula(number: int, name: str, shape: tuple[int, ...]) -> np.ndarray:
    if name.endswith("num_batches_tracked"):
        return np.array(7)
    wave = np.cos(0.7 * number + 0.37 * np.arange(np.prod(shape))).reshape(shape)
    if len(shape) > 1:
        return np.float32(wave * np.sqrt(2 / np.prod(shape[1:])))
    return np.float32(0.3 * wave + (not name.endswith(("bias", "running_mean"))))


def images(side: int) -> jax.Array:
    k = np.arange(2 * side * side * 3)
    pixels = np.sin(0.11 * k) + 0.3 * np.cos(0.37 * k)
    return jnp.asarray(pixels.reshape(2, side, side, 3), jnp.float32)


def write(family, folder, **changed):
    """A checkpoint of a family, as transformers saves it."""
    settings, layers = NETWORKS[family]
    labels = {"id2label": {"0": "cat", "1": "dog", "2": "cow"}}
    config = {"model_type": family, **settings, **labels, **changed}
    flat = {
        f"{layer}.{leaf}": shape
        for layer, leaves in layers.items()
        for leaf, shape in leaves.items()
    }
    arrays = {
        name if name.startswith("classifier") else f"{family}.{name}": formula(i, name, shape)
        for i, (name, shape) in enumerate(flat.items())
    }
    (folder / "config.json").write_text(json.dumps(config))
    (folder / "preprocessor_config.json").write_text(json.dumps(PIXELS | {"size": 4}))
    save_file(arrays, folder / "model.safetensors")
    return str(folder)


@pytest.mark.parametrize(
    ("family", "side", "features", "logits"),
    [
        ("vit", 6, [1.80996, 0.18342], [0.68688, -1.47156, 1.26191]),
        ("dinov2", 6, [0.90242, -0.48034], [0.08601, 0.14416, 0.18266]),
        ("resnet", 32, [1.31491, 1.58878], [1.21202, -0.27038, -1.57659]),
    ],
)
def test_computes_what_pytorch_does_layer_after_layer(family, side, features, logits, tmp_path):
    """Position embeddings are interpolated, from 2 x 2 patches to 3 x 3.

    A layer reads the parameters that `layers` names and gives [batch, height, width, channels].
    """
    module, variables = load_pretrained(write(family, tmp_path), side)
    last, between = len(module.layers) - 1, []

    def in_parts(variables, x):
        for i, names in enumerate(module.layers):
            own = {
                kind: {name: tree[name] for name in names if name in tree}
                for kind, tree in variables.items()
            }
            x = module.clone(first=i, stop=None if i == last else i + 1).apply(own, x)
            between.append(jax.tree.map(jnp.shape, x))
        return x

    both = jax.jit(lambda *args: (module.apply(*args), in_parts(*args)))
    for ours in both(variables, images(side)):
        np.testing.assert_allclose(ours[0][0, :2], features, atol=2e-5)
        np.testing.assert_allclose(ours[1][0], logits, atol=2e-5)
    assert all(len(shape) == 4 for shape in between[:last])
    assert between[last - 1] == (2, 1, 1, ours[0].shape[1])


def saved(network, folder):
    hub.save(
        folder,
        network.module,
        network.variables,
        mean=network.mean,
        std=network.std,
        class_names=network.class_names,
        image_size=network.image_size,
        library=network.library,
    )
    return pretrained.load(str(folder))


def assert_same(a, b):
    """All but the checksum, which the order of a file's arrays decides."""
    jax.tree.map(np.testing.assert_array_equal, a.variables, b.variables)
    alike = lambda network: network._replace(variables={}, checksum="")
    assert alike(a) == alike(b)


@pytest.mark.parametrize("family", NETWORKS)
def test_what_is_saved_can_be_loaded(family, tmp_path):
    network = pretrained.load(write(family, tmp_path))
    assert (network.image_size, network.class_names) == (4, ("cat", "dog", "cow"))
    assert (network.mean, network.std) == ((0.5, 0.4, 0.3), (0.25, 0.2, 0.1))
    assert_same(network, saved(network, tmp_path / "saved"))


def test_low_rank_updates_start_at_zero_and_are_saved_in_the_weights(tmp_path):
    plain = pretrained.load(write("vit", tmp_path))
    network = pretrained.load(str(tmp_path), lora=2)
    blocks = [network.variables["params"][name] for name in ("block0", "block1")]
    assert [np.unique(block["lora_b"]).tolist() for block in blocks] == [[0], [0]]
    assert_same(plain, saved(network, tmp_path / "same"))

    blocks[1]["lora_b"][0, 1, 3] = 2  # Of the query, from the second direction to channel 3.
    blocks[1]["lora_b"][1, 0, 5] = 3  # Of the value.
    merged = saved(network, tmp_path / "merged")
    features = [
        jax.jit(each.module.apply)(each.variables, images(4))[0]
        for each in (network, merged, plain)
    ]
    np.testing.assert_allclose(features[0], features[1], rtol=1e-5, atol=1e-5)
    assert np.abs(features[0] - features[2]).max() > 0.01


def test_a_new_classifier_starts_at_zero(tmp_path):
    network = pretrained.load(write("dinov2", tmp_path), num_classes=5)
    head = network.variables["params"]["head"]
    np.testing.assert_array_equal(head["kernel"], np.zeros((16, 5)))
    np.testing.assert_array_equal(head["bias"], np.zeros(5))
    assert network.class_names == ()


@pytest.mark.parametrize(
    ("family", "changed", "arguments", "message"),
    [
        ("vit", {}, {"image_size": 5}, "5 x 5 pixels do not divide into patches of 2 x 2"),
        ("vit", {}, {"num_classes": 0}, "num_classes must be at least 1, got 0"),
        (
            "vit",
            {"model_type": "swin"},
            {},
            "model_type is 'swin'; the supported models are ResNet, ViT and",
        ),
        ("vit", {"hidden_act": "relu"}, {}, "hidden_act is 'relu', but only 'gelu' is supported"),
        ("vit", {"patch_size": None}, {}, "configuration of .* does not describe a valid model"),
        (
            "vit",
            {"intermediate_size": 9},
            {},
            r"block0/fc1/bias is \(16,\) in the weights and \(9,\) in",
        ),
        ("vit", {"num_hidden_layers": 3}, {}, "block2/fc1/bias is missing in the weights"),
        ("resnet", {}, {"lora": 2}, r"requires a vision transformer, .* Use train=.last:N"),
        ("vit", {"architecture": "vgg11"}, {}, "architecture is vgg11; the supported"),
    ],
)
def test_what_does_not_fit_is_refused(family, changed, arguments, message, tmp_path):
    with pytest.raises(ValueError, match=message):
        pretrained.load(write(family, tmp_path, **changed), **arguments)


def test_images_of_another_size_are_refused(tmp_path):
    module, variables = load_pretrained(write("vit", tmp_path), 6)
    with pytest.raises(ValueError, match="4 x 4 pixels, but the model was loaded for 6 x 6"):
        jax.eval_shape(module.apply, variables, images(4))


def test_damaged_and_missing_files(tmp_path):
    folder = write("vit", tmp_path)
    weights = tmp_path / "model.safetensors"
    weights.write_bytes(weights.read_bytes()[:-1])
    with pytest.raises(ValueError, match=r"model\.safetensors cannot be read"):
        pretrained.load(folder)
    (tmp_path / "config.json").write_text("{")
    with pytest.raises(ValueError, match=r"config\.json is damaged"):
        pretrained.load(folder)
    (tmp_path / "config.json").unlink()
    with pytest.raises(ValueError, match=r"has no config\.json; pass a folder that contains"):
        pretrained.load(folder)


def test_names_that_are_not_there():
    """Tests do not download, see conftest.py."""
    pytest.importorskip("huggingface_hub")
    with pytest.raises(ValueError, match="was not downloaded before, and CCL_DOWNLOAD=0"):
        pretrained.load("nobody/nothing")
    with pytest.raises(ValueError, match=r"neither a folder .* Hub"):
        pretrained.load("no/such/folder")


def test_resnet18_of_the_hub(monkeypatch, tmp_path):
    """Its 47 MB are downloaded. Both images look to it like class 904, a window screen."""
    pytest.importorskip("huggingface_hub")
    monkeypatch.setenv("CCL_DOWNLOAD", "1")
    try:
        network = pretrained.load("timm/resnet18.a1_in1k", 64)
    except ValueError as error:
        if "cannot be reached" not in str(error):
            raise
        pytest.skip(str(error))
    _, logits = jax.jit(network.module.apply)(network.variables, images(64))
    assert logits.argmax(axis=1).tolist() == [904, 904]
    np.testing.assert_allclose(logits[0, :3], [-4.23345, -6.64593, -6.31116], atol=1e-4)
    assert_same(network, saved(network, tmp_path))


def test_features_may_be_the_class_token_alone(tmp_path):
    """Without the other tokens of the last block it is the same, and so are logits that are saved."""
    whole = pretrained.load(write("dinov2", tmp_path), num_classes=3)
    short = pretrained.load(str(tmp_path), num_classes=3, lora=2, class_only=True)
    short.variables["params"]["head"]["kernel"] = np.arange(24, dtype=np.float32).reshape(8, 3)
    short.variables["params"]["block1"]["lora_b"] += 0.3
    other = saved(short, tmp_path / "saved")
    results = [
        jax.jit(each.module.apply)(each.variables, images(4)) for each in (short, other, whole)
    ]
    np.testing.assert_allclose(results[0][0], results[1][0][:, :8], rtol=1e-5, atol=1e-5)
    np.testing.assert_allclose(results[0][1], results[1][1], rtol=1e-5, atol=1e-4)
    assert results[2][0].shape == (len(images(4)), 16)
