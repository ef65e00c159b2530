"""examples/lora_sites.py: its model and tokenizer against transformers, and the whole command."""

import importlib
import json
import os
import subprocess
import sys
from pathlib import Path

import huggingface_hub
import jax
import numpy as np
import pytest
import safetensors.numpy

from tests.test_examples import ROOT, default_promotion  # noqa: F401 (a fixture)

pytestmark = pytest.mark.usefixtures("default_promotion")

WIDTH = 16
MERGES = ["Ġ t", "h e", "Ġt he", "e r", "Ġ Ġ"]
TEXT = "Here's the  theme_1:\n\té 日本 42 🙂"


@pytest.fixture
def example(monkeypatch):
    monkeypatch.syspath_prepend(ROOT / "examples")
    return importlib.import_module("lora_sites")


@pytest.fixture
def tiny(example, tmp_path):
    """A checkpoint with two blocks and random weights."""
    symbols = [*example.gpt2_text.byte_symbols(), *(x.replace(" ", "") for x in MERGES)]
    symbols.append("<|endoftext|>")
    shapes = {"wte.weight": (len(symbols), WIDTH), "wpe.weight": (64, WIDTH)}
    layers = {"ln_f": (WIDTH,)}
    for block in ("h.0", "h.1"):
        layers[f"{block}.ln_1"] = layers[f"{block}.ln_2"] = (WIDTH,)
        layers[f"{block}.attn.c_attn"] = (WIDTH, 3 * WIDTH)
        layers[f"{block}.attn.c_proj"] = (WIDTH, WIDTH)
        layers[f"{block}.mlp.c_fc"] = (WIDTH, 4 * WIDTH)
        layers[f"{block}.mlp.c_proj"] = (4 * WIDTH, WIDTH)
    for layer, shape in layers.items():
        shapes |= {f"{layer}.weight": shape, f"{layer}.bias": shape[-1:]}
    rng = np.random.RandomState(0)  # Its numbers are the same in all versions of NumPy.
    weights = {f"transformer.{k}": np.float32(rng.normal(0, 0.5, v)) for k, v in shapes.items()}
    config = {"model_type": "gpt2", "n_embd": WIDTH, "n_head": 2, "n_layer": 2, "n_positions": 64}
    config |= {"vocab_size": len(symbols), "layer_norm_epsilon": 0.01}

    folder = tmp_path / "tiny"
    folder.mkdir()
    safetensors.numpy.save_file(weights, folder / "model.safetensors")
    (folder / "config.json").write_text(json.dumps(config))
    (folder / "vocab.json").write_text(json.dumps({x: number for number, x in enumerate(symbols)}))
    (folder / "merges.txt").write_text("\n".join(["#version: 0.2", *MERGES, ""]), "utf-8")
    return folder


def logits_of(example, folder, tokens):
    model, params = example.load_model(folder)
    return np.asarray(jax.jit(model)(params, np.array([tokens])))


def test_a_tiny_model_gives_the_recorded_results_of_transformers(example, tiny):
    """The numbers are from support/torch_gpt2.py, with transformers 5.27.1."""
    tokens = example.gpt2_text.tokenize(tiny, TEXT)
    assert tokens[:12] == [72, 259, 101, 39, 115, 258, 32, 258, 109, 101, 95, 49]
    assert bytes(tokens[12:]).decode() == TEXT[TEXT.index(":") :]
    expected = [
        [-0.61206, -0.34683, -2.53008],
        [-0.51326, -0.36619, -2.52821],
        [-0.56731, -0.24107, -2.56211],
        [-0.33765, -0.71721, -2.37736],
    ]
    # The recording has five decimals, and float32 adds errors of a few millionths.
    np.testing.assert_allclose(logits_of(example, tiny, tokens)[0, ::10, :3], expected, atol=2e-5)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["tiny", "distilbert/distilgpt2"])
def test_tokens_and_logits_agree_with_transformers(name, example, tiny, tmp_path):
    """`CCL_TORCH_PYTHON` names a Python with transformers; by default it is that of the tests."""
    python = os.environ.get("CCL_TORCH_PYTHON")
    if python is None:
        pytest.importorskip("transformers")
    folder = tiny
    if name != "tiny":
        cached = huggingface_hub.try_to_load_from_cache(name, "model.safetensors")
        if not isinstance(cached, str):
            pytest.skip(f"Tests do not download {name}. Run examples/lora_sites.py once.")
        folder = Path(cached).parent
    text = TEXT + "".join(text[:20_000] for text in example.gpt2_text.installed_texts().values())
    (tmp_path / "text.txt").write_text(text, "utf-8")
    script = ROOT / "tests/support/torch_gpt2.py"
    command = [python or sys.executable, "-P", script, folder, "text.txt", "results.npz"]
    subprocess.run(command, cwd=tmp_path, check=True)
    with np.load(tmp_path / "results.npz") as results:
        tokens, expected = results["tokens"].tolist(), results["logits"]
    assert example.gpt2_text.tokenize(folder, text) == tokens
    error = abs(logits_of(example, folder, tokens[:64]) - expected).max()
    print(f"{len(tokens)} tokens; error {error:.2g} in logits of up to {abs(expected).max():.0f}")
    # DistilGPT2's logits are about 100, at which float32 has a resolution of 1e-5.
    assert error < 1e-5 * abs(expected).max()


def test_adapters_add_their_product_to_the_weights(example, tiny):
    model, params = example.load_model(tiny)
    rng = np.random.default_rng(0)
    adapters = {k: np.float32(rng.normal(0, 0.2, x.shape)) for k, x in params["adapters"].items()}
    merged = dict(params["weights"])
    for layer in {name.rpartition(".")[0] for name in adapters}:
        merged[f"{layer}.weight"] += adapters[f"{layer}.lora_a"] @ adapters[f"{layer}.lora_b"]
    assert len(adapters) == 2 * 8
    model, tokens = jax.jit(model), np.arange(20).reshape(2, 10)
    np.testing.assert_allclose(
        model(params | {"adapters": adapters}, tokens),
        model(params | {"weights": merged}, tokens),
        atol=1e-4,  # The two sums are rounded differently in float32.
    )


def test_held_out_rows_are_not_trained_on(example):
    rows = example.make_rows("a", list(range(100 * 65)), steps=50)
    assert rows.train.shape == (400, 65) and rows.held_out.shape == (10, 65)
    assert rows.train.max() < 90 * 65 <= rows.held_out.min()


TWO_TEXTS = "--text=a=long.txt --text=b=long.txt"


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ("--steps=0", "--steps is 0"),
        ("--text=a=short.txt", "one --text with --sites"),
        ("--sites=sites.toml", "one --text with --sites"),
        (f"{TWO_TEXTS} --text=short.txt", "Pass NAME=FILE"),
        (f"{TWO_TEXTS} --text=a=short.txt", "a new name for each site"),
        (f"{TWO_TEXTS} --text=c=absent.txt", "Cannot read absent.txt"),
        (f"{TWO_TEXTS} --text=c=tiny/model.safetensors", "Pass a text file in UTF-8"),
        (f"{TWO_TEXTS} --text=c=short.txt", "The text of c has 2 tokens"),
        ("--text=a=long.txt --sites=absent.toml", "Cannot read the site file"),
        (f"{TWO_TEXTS} --text=d=long.txt --workdir=.", "has the sites a, b, c"),
        (TWO_TEXTS, "pass --trust_peers"),
        ("--model=.", "has no config.json"),
    ],
)
def test_bad_input(flags, message, example, tiny, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("short.txt").write_text("ab")
    Path("long.txt").write_text("ab " * 1000)
    Path("sites.toml").write_text("".join(f'[[site]]\nname = "{name}"\n' for name in "abc"))
    with pytest.raises(ValueError, match=message):
        example.main(example.make_parser().parse_args(["--model=tiny", *flags.split()]))


@pytest.mark.slow
def test_the_command_learns_and_saves_only_adapters(tiny, tmp_path):
    command = [sys.executable, ROOT / "examples/lora_sites.py", f"--model={tiny}", "--steps=20"]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=280)
    assert result.returncode == 0, result.stderr
    header, *lines, _ = result.stdout.splitlines()
    names = header.split()[2:]
    table = {line[:24].strip(): np.array(line[24:].split(), float) for line in lines}
    assert names == ["code", "licences", "manual"]
    assert all(table["together"] < table["before training"])
    for column, name in enumerate(names):
        assert table[f"{name} alone"][column] < table["before training"][column]

    runs = tmp_path / "runs/lora_sites"
    saved = [safetensors.numpy.load_file(runs / name / "together.safetensors") for name in names]
    np.testing.assert_equal(saved[1:], saved[:2])
    assert all("lora" in key for key in saved[0])
    embedding = safetensors.numpy.load_file(tiny / "model.safetensors")["transformer.wte.weight"]
    files = [file for file in runs.rglob("*") if file.is_file()]
    assert [file for file in files if embedding[0].tobytes() in file.read_bytes()] == []


@pytest.mark.slow
def test_two_sites_train_with_consent(tiny, tmp_path):
    (tmp_path / "long.txt").write_text("ab " * 1000)
    command = [sys.executable, ROOT / "examples/lora_sites.py", f"--model={tiny}", "--steps=2"]
    command += [*TWO_TEXTS.split(), "--trust_peers"]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=280)
    assert result.returncode == 0, result.stderr
    assert "together" in result.stdout
