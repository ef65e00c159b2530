"""ONNX exports compute in onnxruntime what `predict` computes."""

import dataclasses
import json
import subprocess
import sys

import jax
import jax.numpy as jnp
import numpy as np
import pandas as pd
import pytest
from flax import linen as nn
from PIL import Image

import ccl_jax
from ccl_jax import models
from ccl_jax.models import hub
from ccl_jax.models.resnet import ResNet
from ccl_jax.models.vit import ViT
from ccl_jax.runs.adapters.images.predictor import ImagePredictor
from experiments import export, shown
from experiments._support import onnx_export
from tests.support import hospital_table, reports, saved_run
from tests.support.tiny import drawn, drawn_variables

pytest.importorskip("jax2onnx")
onnxruntime = pytest.importorskip("onnxruntime")
onnxruntime.disable_telemetry_events()

CONFIG = ccl_jax.Config(model="digits-cnn", agents=2, algorithm="dsgd")


def saved(folder, config=CONFIG, shape=(8, 8, 1), scale=255.0):
    saved_run.save(folder / "run", config, saved_run.facts(3, shape, scale))
    return ccl_jax.load_run(folder / "run")


def assert_equal_logits(run, path, agent=None):
    session = onnxruntime.InferenceSession(path)
    shape = run.dataset.image_shape
    assert session.get_inputs()[0].shape == ["batch", *shape]
    pixels = np.random.default_rng(1).uniform(0, run.dataset.scale, (5, *shape)).astype(np.float32)
    logits, probabilities = session.run(["logits", "probabilities"], {"pixels": pixels})
    expected = np.asarray(run.logits(pixels, agent))
    tolerance = 1e-4 * np.abs(expected).max()
    assert np.ptp(expected, axis=0).max() > 5 * tolerance, "the images must make a difference"
    np.testing.assert_allclose(logits, expected, atol=tolerance)
    np.testing.assert_allclose(probabilities, jax.nn.softmax(logits), atol=1e-6)


def test_the_printed_script_classifies_files_as_predict_does(tmp_path, capsys):
    """For one agent of a run whose white is 16, in a process that cannot import JAX."""
    run = saved(tmp_path, scale=16.0)
    assert export.main(["export", f"--run={run.directory}", "--format=onnx", "--agent=1"]) == 0
    written, _, _, script = capsys.readouterr().out.split("\n", 3)
    path = run.directory / "export" / "agent-1.onnx"
    assert written == f"written: {path}"
    assert_equal_logits(run, path, agent=1)
    metadata = onnxruntime.InferenceSession(path).get_modelmeta().custom_metadata_map
    assert json.loads(metadata["classes"]) == ["class 0", "class 1", "class 2"]
    assert json.loads(metadata["preprocessing"])["shorter_side"] == 8

    photos, rng = tmp_path / "photos", np.random.default_rng(0)
    photos.mkdir()
    for index, shape in enumerate([(9, 16, 3), (20, 12), (8, 8, 3)]):
        Image.fromarray(rng.integers(0, 256, shape, np.uint8)).save(photos / f"{index}.png")
    expected = np.asarray(run.predict(shown.given(photos, run.dataset).read(np.arange(3)), 1))
    without_jax = "import sys; sys.modules['jax'] = None\n"
    command = [sys.executable, "-c", without_jax + script, *sorted(photos.iterdir())]
    lines = subprocess.check_output(command, text=True).splitlines()
    _, classes, probabilities = zip(*(line.split("\t") for line in lines), strict=True)
    assert list(classes) == [f"class {index}" for index in expected.argmax(axis=1)]
    np.testing.assert_allclose(np.float32(probabilities), expected.max(axis=1), atol=1e-4)


def loaded(folder, name, norm=None, dtype=jnp.float32):
    """A run of a built-in model as it is initialized, for images whose sides pooling does not divide."""
    model, info = models.make(name, 3, norm=norm, dtype=dtype), saved_run.facts(3, (33, 38, 3))
    params, state = models.init(model, jax.random.key(0), info.image_shape)
    variables = {"params": params, **jax.tree.map(lambda x: x + 0.1, state)}
    config = CONFIG.replace(model=name, norm=norm)
    return ccl_jax.LoadedRun(folder, config, ImagePredictor(model, info), 1, None, {}, variables)


# Other test files register models when they are imported.
BUILT_IN_MODELS = [name for name in models.MODELS if models.is_built_in(models.make(name, 3))]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "norm"),
    [(name, None) for name in BUILT_IN_MODELS] + [("resnet8", norm) for norm in models.NORMS[1:]],
)
def test_built_in_models(name, norm, tmp_path):
    run = loaded(tmp_path, name, norm)
    assert_equal_logits(run, export.export(run, "onnx"))


@pytest.mark.slow
def test_a_bfloat16_run_is_exported_in_float32(tmp_path):
    path = export.export(loaded(tmp_path, "digits-cnn", dtype=jnp.bfloat16), "onnx")
    assert_equal_logits(loaded(tmp_path, "digits-cnn"), path)


VIT = ViT(0, patch_size=8, width=16, depth=2, heads=2, hidden=32)
RESNET = ResNet(0, blocks=(1, 1, 1, 1), width=4, imagenet_stem=True, norm="batch")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("module", "channels", "train", "shape"),
    [
        (VIT, 3, "lora:2", (32, 32, 3)),
        (VIT, 3, "head", (20, 20, 1)),  # Enlarged, and repeated for RGB.
        (VIT, 1, "all", (48, 40, 3)),  # Shrunk with antialiasing, and averaged to grey.
        (VIT.clone(dinov2=True), 3, "last:1", (32, 32, 3)),
        (RESNET, 3, "last:1", (32, 32, 3)),
    ],
    ids=["lora", "enlarged", "shrunk", "dinov2", "resnet"],
)
def test_fine_tuned_models(module, channels, train, shape, tmp_path):
    variables = drawn_variables(module, jnp.zeros((1, 32, 32, channels)))
    variables = jax.tree.map(np.abs, variables)  # Variances must be positive.
    variables["params"] = drawn(module, (32, 32, channels))
    mean, std = (0.5, 0.4, 0.3)[:channels], (0.2, 0.25, 0.3)[:channels]
    hub.save(tmp_path / "base", module, variables, mean=mean, std=std, image_size=32)
    run = saved(tmp_path, CONFIG.replace(model=f"hub:{tmp_path}/base", train=train), shape)
    assert_equal_logits(run, export.export(run, "onnx"))


class FlaxModel(nn.Module):
    num_classes: int = 3
    calls_python: bool = False

    @nn.compact
    def __call__(self, x, *, train=False):
        x = nn.relu(nn.Conv(4, (3, 3), strides=2)(x))
        x = nn.Dropout(0.5, deterministic=not train)(nn.max_pool(x, (2, 2), (2, 2)))
        features = x.reshape(len(x), -1)
        if self.calls_python:
            features = jax.pure_callback(np.tanh, features, features, vmap_method="expand_dims")
        return features, nn.Dense(self.num_classes)(features)


@pytest.mark.slow
def test_a_model_of_flax_layers(tmp_path):
    variables = {"params": drawn(FlaxModel(), (33, 38, 3))}
    run = loaded(tmp_path, "digits-cnn")
    run = dataclasses.replace(
        run, predictor=ImagePredictor(FlaxModel(), run.dataset), consensus=variables
    )
    assert_equal_logits(run, export.export(run, "onnx"))
    calling_python = ImagePredictor(FlaxModel(calls_python=True), run.dataset)
    with pytest.raises(ValueError, match="jax2onnx cannot convert model"):
        export.export(dataclasses.replace(run, predictor=calling_python), "onnx")


@pytest.mark.slow
def test_a_wrong_conversion_is_not_written(tmp_path, monkeypatch):
    convert = onnx_export.convert

    def convert_wrongly(forward, *arguments):
        return convert(lambda pixels: forward(255 - pixels), *arguments)

    monkeypatch.setattr(onnx_export, "convert", convert_wrongly)
    with pytest.raises(ValueError, match="logits of the converted model differ"):
        export.export(loaded(tmp_path, "digits-cnn"), "onnx")
    assert not list((tmp_path / "export").iterdir())


def test_all_agents_and_a_missing_extra_are_refused(tmp_path, capsys, monkeypatch):
    argv = ["export", f"--run={saved(tmp_path).directory}", "--format=onnx"]
    assert export.main([*argv, "--agent=all"]) == 2
    assert "--format=onnx exports one model" in capsys.readouterr().err
    monkeypatch.setitem(sys.modules, "jax2onnx", None)
    assert export.main(argv) == 2
    assert "pip install jax2onnx onnxruntime" in capsys.readouterr().err


@pytest.mark.parametrize("label", ["ill", "age"])
def test_a_table_is_predicted_from_its_raw_columns(label, tmp_path, capsys):
    run = hospital_table.train(tmp_path, label)
    assert export.main(["export", f"--run={run.directory}", "--format=onnx"]) == 0
    exec(capsys.readouterr().out.partition("this code:")[2], {})
    wards = ["Große Halle", " GROSSE  halle", "A+B (x)", "ab x", "2", "2.0", "20", "", "N/A", "icu"]
    new = hospital_table.patients(len(wards), 1).assign(ward=wards)
    with pytest.warns(UserWarning, match="has 3 of 8 values other than"):
        expected = run.predict(new, check_scale=False)
    session = onnxruntime.InferenceSession(run.directory / "export/consensus.onnx")
    types = {"tensor(float)": np.float32, "tensor(string)": object}
    columns = {x.name: new[x.name].to_numpy(types[x.type]) for x in session.get_inputs()}
    assert columns.keys() == {"age", "chol", "ward", "ill"} - {label}
    (found,) = session.run(["probabilities" if label == "ill" else "prediction"], columns)
    np.testing.assert_allclose(found, expected, rtol=1e-5, atol=1e-6)


@pytest.mark.parametrize("model", [{}, {"model": "linear"}], ids=["default", "linear"])
def test_a_time_to_an_event_is_exported_as_risks_at_chosen_times(model, tmp_path):
    (rows := reports.gbsg()[:240]).to_csv(tmp_path / "t.csv", index=False)
    data = {"data_dir": str(tmp_path / "t.csv"), "label_column": "relapse", "time_column": "days"}
    config = ccl_jax.Config(task="tabular", agents=2, devices=1, **data, **model)
    run = ccl_jax.train(
        config.replace(workdir=str(tmp_path / "run"), quiet=True, figures=False)
    ).run
    flags = [f"--run={run.directory}", "--format=onnx", "--times=365,730"]
    assert export.main(["export", *flags]) == 0
    session = onnxruntime.InferenceSession(run.directory / "export/consensus.onnx")
    assert session.get_modelmeta().custom_metadata_map["times"] == "[365.0, 730.0]"
    feeds = {name: rows[name].to_numpy(np.float32) for name in reports.NUMBERS}
    (risks,) = session.run(["risks"], feeds | {"size": rows["size"].to_numpy(object)})
    np.testing.assert_allclose(risks, run.at_times([365, 730]).predict(rows), atol=1e-5)


def test_a_table_is_exported_with_the_spellings_of_its_schema(tmp_path):
    (tmp_path / "schema.toml").write_text("""
        ill = ["no", "yes"]
        gene = ["AA", ["Aa", "mixed"], "aa", "NA", 1.5]
        probabilities = { min = 0, max = 9, missing = [99] }
    """)
    genes = ["AA", "Aa", "MIXED", "aa", "aA", "NA", "", "1.50"]
    table = pd.DataFrame({"gene": genes, "probabilities": [1, 2, 99, 4, 5, np.nan, 7, 8]})
    rows = pd.concat([table] * 10).assign(ill=["no", "yes"] * 40, patient_id=range(80))
    rows.to_csv(tmp_path / "t.csv", index=False)
    data = {"data_dir": str(tmp_path / "t.csv"), "schema": str(tmp_path / "schema.toml")}
    config = ccl_jax.Config(
        task="tabular", label_column="ill", agents=2, epochs=5, devices=1, **data
    )
    run = ccl_jax.train(
        config.replace(workdir=str(tmp_path / "run"), quiet=True, figures=False)
    ).run
    with pytest.warns(UserWarning, match="'aA'"):
        expected = run.predict(table)
    feeds = {"gene": np.array(genes, object), "probabilities": np.float32(table.probabilities)}
    session = onnxruntime.InferenceSession(export.export(run, "onnx"))
    np.testing.assert_allclose(session.run(["probabilities_"], feeds)[0], expected, atol=1e-6)


@pytest.mark.parametrize("has_columns", [True, False])
def test_a_task_is_exported_with_its_preprocessing(has_columns, registries, tmp_path):
    x = np.random.default_rng(0).normal(100, 10, (60, 2)).astype(np.float32)
    inputs = pd.DataFrame(x, columns=["blood pressure", "input0"]) if has_columns else x
    data = ccl_jax.tasks.TaskData((inputs, x[:, 0] > 100), preprocessing={"mean": x.mean(axis=0)})
    centre = lambda x, mean: (x - mean) / 10
    ccl_jax.tasks.register("clinic", model=nn.Dense(2), preprocess=centre)(lambda _: data)
    config = ccl_jax.Config(task="clinic", agents=2, epochs=1, devices=1, quiet=True, figures=False)
    run = ccl_jax.train(config.replace(workdir=str(tmp_path))).run
    session = onnxruntime.InferenceSession(export.export(run, "onnx"))
    feeds = {name: inputs[name].to_numpy() for name in inputs} if has_columns else {"inputs": x}
    params = run.consensus["params"]
    expected = centre(x, x.mean(axis=0)) @ np.asarray(params["kernel"]) + np.asarray(params["bias"])
    np.testing.assert_allclose(session.run(["logits"], feeds)[0], expected, atol=1e-5)
