"""Fine-tuning: agents train a part of a pretrained network, and share the rest."""

import dataclasses
import hashlib
import json
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import traverse_util
from PIL import Image

import ccl_jax
from ccl_jax import Config
from ccl_jax.data import datasets
from ccl_jax.models import hub
from ccl_jax.models.finetuning import Pixels
from ccl_jax.models.vit import ViT
from ccl_jax.runs.adapters.images import own_images
from ccl_jax.runs.api import check_settings, prepare
from ccl_jax.runs.fine_tuning import backbones
from ccl_jax.runs.preparation import check_directory
from ccl_jax.runs.storage.directory import RunDirectory
from ccl_jax.runs.trainer import notes
from experiments import cli, solar
from tests.support import saved_run
from tests.support.tiny import drawn_variables

pytest.importorskip("safetensors")  # An optional dependency.

NETWORK = ViT(0, patch_size=4, width=8, depth=2, heads=2, hidden=16)


@pytest.fixture(scope="module")
def config(tmp_path_factory):
    """Two agents with a vision transformer of two blocks, for digits of 8 x 8 pixels."""
    folder = tmp_path_factory.mktemp("network")
    variables = drawn_variables(NETWORK, jnp.zeros((1, 8, 8, 3)))
    hub.save(folder, NETWORK, variables, mean=(0.3,) * 3, std=(0.4,) * 3)
    return Config(
        dataset="digits",
        train_samples=300,
        model=f"hub:{folder}",
        agents=2,
        partition="iid",
        algorithm="qg-dsgdm-n",
        lambda_m=0.1,
        lambda_d=0.1,
        epochs=1,
        devices=1,
        compile_cache="none",
        figures=False,
        quiet=True,
    )


def names(tree):
    return sorted(traverse_util.flatten_dict(tree, sep="/"))


@pytest.mark.parametrize(
    ("train", "trained"),
    [
        ("last:1", {"block1", "norm", "head"}),
        pytest.param("lora:2", {"block0", "block1", "head"}, marks=pytest.mark.slow),
    ],
)
def test_a_run_stores_what_is_trained_and_predicts_with_all(config, train, trained, tmp_path):
    summary = ccl_jax.train(config.replace(train=train, workdir=str(tmp_path / "run")))
    run, digits = ccl_jax.load_run(tmp_path / "run"), datasets.load("digits")
    assert set(run.agents["params"]) == trained
    if train == "lora:2":
        assert names(run.agents["params"]["block0"]) == ["lora_b"]
        assert np.abs(run.agents["params"]["block0"]["lora_b"]).max() > 0
    # Layers below were computed once an image in training, and are computed again here.
    right = run.predict(digits.test_images).argmax(-1) == digits.test_labels
    assert right.sum() == round(360 * summary["consensus_accuracy"])
    assert summary["parameters"] == sum(x[0].size for x in jax.tree.leaves(run.agents["params"]))


@pytest.mark.slow
def test_training_sees_what_frozen_layers_make_of_images(config, tmp_path):
    run = prepare(config.replace(train="last:1", workdir=str(tmp_path)))
    model, dataset = run.problem.seen
    assert dataset.train_images.shape == (300, 1, 5, 8)  # Four patches and the class token.
    images = run.dataset.train_images[:5] / 16
    for ours, whole in zip(
        model.apply({"params": model.start}, dataset.train_images[:5]),
        run.model.apply({"params": run.model.start}, jnp.asarray(images)),
        strict=True,
    ):
        np.testing.assert_allclose(ours, whole, atol=1e-5)


@pytest.mark.parametrize("augment", [pytest.param("none", marks=pytest.mark.slow), "flip-turn"])
def test_training_is_the_same_on_images_and_on_what_frozen_layers_make_of_them(
    config, tmp_path, monkeypatch, augment
):
    settings = config.replace(train="last:1", lr=0.001, augment=augment)

    def curve(name):
        ccl_jax.train(settings.replace(workdir=str(tmp_path / name)))
        rows = (tmp_path / name / "metrics.jsonl").read_text().splitlines()
        return [json.loads(row)["cross_entropy"] for row in rows]

    kept = curve("kept")
    monkeypatch.setattr(backbones, "MOST_BYTES", 0)
    np.testing.assert_allclose(kept, curve("images"), rtol=1e-4)


def test_what_frozen_layers_have_made_is_kept_for_a_part_of_the_images(config, tmp_path, capsys):
    settings = config.replace(train="last:1", compile_cache=str(tmp_path / "cache"), quiet=False)
    seen = lambda name, **changes: (
        prepare(settings.replace(workdir=str(tmp_path / name), **changes)).problem.seen.dataset
    )
    whole = seen("whole")
    assert "Computing the frozen backbone's features" in capsys.readouterr().err
    part = seen("part", validation=0.2)
    assert "frozen backbone" not in capsys.readouterr().err
    both = np.concatenate([part.train_images, part.test_images])
    assert sorted(both.sum((1, 2, 3))) == sorted(whole.train_images.sum((1, 2, 3)))


def test_images_that_change_pass_all_layers(config, tmp_path):
    settings = {"train": "last:1", "augment": "flip-crop", "workdir": str(tmp_path / "run")}
    ccl_jax.train(config.replace(**settings, lambda_m=0.0, lambda_d=0.0))
    rows = (tmp_path / "run/metrics.jsonl").read_text().splitlines()
    assert np.isfinite(json.loads(rows[-1])["local_loss_mean"])


def test_a_run_is_not_loaded_with_other_weights_than_it_has_fine_tuned(config, tmp_path):
    saved_run.save(tmp_path, config.replace(train="head"), saved_run.facts())
    checksum = hashlib.sha256(
        Path(config.model.removeprefix("hub:"), "model.safetensors").read_bytes()
    ).hexdigest()
    file = tmp_path / "config.json"
    settings = json.loads(file.read_text())
    started_from = lambda weights: file.write_text(
        json.dumps(settings | {"made_with": {"data": {"weights": weights}}})
    )
    started_from(checksum[:12])
    ccl_jax.load_run(tmp_path)
    started_from("0123456789ab")
    with pytest.raises(ValueError, match="whose weights have changed since"):
        ccl_jax.load_run(tmp_path)


@pytest.mark.parametrize(
    ("changed", "message"),
    [
        ({"train": "lora"}, r"--train=lora is invalid. Use head, last:N \(blocks\), lora:RANK,"),
        ({"train": "last:3"}, "--train=last:3 selects more than the 2 blocks"),
        ({"norm": "evonorm"}, "cannot be used with the pretrained model"),
        ({"model": "lenet5", "train": "head"}, "lenet5 is not pretrained. Remove --train"),
    ],
)
def test_what_cannot_be_trained_is_refused(config, changed, message):
    with pytest.raises(ValueError, match=message):
        check_settings(config.replace(**changed))


def test_image_files_are_read_in_the_size_of_the_network(config, tmp_path):
    for name in ("cat", "dog"):
        (tmp_path / name).mkdir()
        for k in range(10):
            Image.new("L", (30, 30), 20 * k).save(tmp_path / name / f"{k}.png")
    folder = {"dataset": "folder", "data_dir": str(tmp_path), "train_samples": None}
    settings = config.replace(**folder, train="head", lr=0.1, batch_size=4)
    assert prepare(settings.replace(workdir=str(tmp_path / "a"))).dataset.image_shape[:2] == (8, 8)
    larger = prepare(settings.replace(image_size=16, workdir=str(tmp_path / "b")))
    assert larger.dataset.image_shape[:2] == (16, 16)
    said = "".join(notes(larger))
    assert "agents have the same features" in said and "lr is 0.1: " in said


def test_solar_compares_the_sites_of_a_folder(config, tmp_path, capsys):
    """Sites alone send nothing; together they do."""
    for site in ("north", "south"):
        for name, grey in (("ok", 20), ("defective", 230)):
            (tmp_path / "data" / site / name).mkdir(parents=True)
            for k in range(5):
                Image.new("L", (8, 8), grey + k).save(tmp_path / "data" / site / name / f"{k}.png")
    own = (f"--data_dir={tmp_path}/data", f"--workdir={tmp_path}/run", f"--model={config.model}")
    few = ("--image_size=8", "--epochs=1", "--compile_cache=none", "--nofigures", "--quiet")
    few += ("--devices=1",)
    assert cli.run_main(solar.main, solar.DEFAULTS, None, ["solar", *own, *few]) == 0
    assert "all images in one place" in capsys.readouterr().out
    found = json.loads((tmp_path / "run/comparison.json").read_text())
    sent = [each["bytes_sent_per_agent"] > 0 for each in found.values()]
    assert sent == [False, True, True]
    assert found["each site alone"]["agents"] == 2


@pytest.mark.parametrize("train", ["head", "last:1", "lora:2", None])
def test_logits_of_all_agents_are_those_of_each_model(config, train, tmp_path):
    settings = config.replace(train=train) if train else config.replace(model="digits-cnn")
    saved_run.save(tmp_path, settings, saved_run.facts()._replace(side=10))
    run = ccl_jax.load_run(tmp_path)
    images = np.random.default_rng(0).integers(0, 256, (27, 10, 10, 1), np.uint8)
    consensus, agents = run.logits_of_all_agents(images)
    assert agents.shape == (2, 27, 10) and np.abs(agents[0] - agents[1]).max() > 0.01
    for agent, logits in ((None, consensus), *enumerate(agents)):
        np.testing.assert_allclose(logits, run.logits(images, agent), atol=1e-5)


def test_the_backbone_runs_once_for_all_agents(config, tmp_path, monkeypatch):
    saved_run.save(tmp_path, config.replace(train="head"), saved_run.facts())
    run, prepare_pixels, passes = ccl_jax.load_run(tmp_path), Pixels.prepare, []

    def counted(self, images):
        jax.debug.callback(lambda: passes.append(len(images)))
        return prepare_pixels(self, images)

    monkeypatch.setattr(Pixels, "prepare", counted)
    run.logits_of_all_agents(np.zeros((50, 8, 8, 1), np.uint8))
    jax.effects_barrier()
    assert sum(passes) == 50


@pytest.mark.parametrize(("dp_epsilon", "lr"), [(None, 0.001), (3.0, 0.1)])
def test_own_images_get_the_default_rate_of_fine_tuning(config, dp_epsilon, lr):
    config = config.replace(train="lora:2:1", dp_epsilon=dp_epsilon, lambda_m=0.0, lambda_d=0.0)
    assert own_images.fit(config, {"lr"})[0].lr == lr


def test_the_default_rate_keeps_the_features_and_a_stored_run_keeps_its_rate(config, tmp_path):
    config = config.replace(train="lora:2:1", workdir=str(tmp_path))
    assert prepare(config).config.lr == 0.001
    explicit = prepare(config.replace(lr=0.1)).config
    assert explicit.lr == 0.1
    (tmp_path / "config.json").write_text(json.dumps(dataclasses.asdict(explicit)))
    resumed = config.replace(resume=True)
    assert check_directory(resumed, RunDirectory(tmp_path), backbones.identity).lr == 0.1
