"""A run records which checkpoint it started from, and loads exactly that one."""

import json
import shutil

import huggingface_hub.constants
import jax
import numpy as np
import pytest

import ccl_jax
from ccl_jax.models import _checkpoint_files, hub, pretrained
from ccl_jax.models.vit import ViT
from ccl_jax.runs import api
from ccl_jax.runs.fine_tuning import backbones
from ccl_jax.runs.preparation import provenance, run_inputs
from tests.models.test_checkpoint_forms import update
from tests.support import saved_run
from tests.support.tiny import drawn

MODULE = ViT(0, patch_size=4, width=8, depth=1, heads=2, hidden=8)
CONFIG = ccl_jax.Config(train="head", agents=2, algorithm="dsgd", partition="iid", batch_size=8)
CONFIG = CONFIG.replace(train_samples=40, test_samples=10, eval_every=1, compile_cache="none")
FIRST, SECOND = "a" * 40, "b" * 40


def write(folder, factor=1.0):
    params = jax.tree.map(lambda x: x * np.float32(factor), drawn(MODULE, (8, 8, 3)))
    hub.save(folder, MODULE, {"params": params}, mean=(0.3,) * 3, std=(0.4,) * 3)
    return f"hub:{folder}"


@pytest.fixture
def upload(tmp_path, monkeypatch):
    """Puts a commit of owner/model into a download cache of the test, and points `main` at it."""
    monkeypatch.setattr(huggingface_hub.constants, "HF_HUB_CACHE", str(tmp_path / "hub"))
    repository = tmp_path / "hub" / "models--owner--model"

    def upload(commit, factor, branch="main"):
        write(repository / "snapshots" / commit, factor)
        (repository / "refs").mkdir(exist_ok=True)
        (repository / "refs" / branch).write_text(commit)

    return upload


def store(path, model, earlier_release=False):
    """A run directory with the records of this release, or with those of the previous one."""
    run = ccl_jax.prepare(CONFIG.replace(model=model, workdir=str(path)))
    saved_run.save(path, run.config, saved_run.facts())
    record = run.inputs | run.problem.inputs_of_model()
    update(path / "config.json", made_with={"inputs": record})
    if earlier_release:
        data = record["data"] | {"weights": record["pretrained"]["weights"]}
        update(path / "config.json", model=model, made_with={"data": data})
    return path


def resume(path, model):
    config = CONFIG.replace(model=model, workdir=str(path), resume=True)
    api.check_settings(config)
    run = ccl_jax.prepare(config)
    run_inputs.check_resumed(run)
    return run


@pytest.mark.parametrize("earlier_release", [False, True])
def test_a_new_upload_does_not_change_a_run(upload, tmp_path, earlier_release):
    upload(FIRST, 1.0)
    path = store(tmp_path / "run", "hub:owner/model", earlier_release)
    upload(SECOND, 2.0)
    assert ccl_jax.load_run(path).config.model == f"hub:owner/model@{FIRST}"
    for name in ("hub:owner/model", f"hub:owner/model@{FIRST}"):
        assert resume(path, name).config.model == f"hub:owner/model@{FIRST}"
    with pytest.raises(ValueError, match=f"started with --model=hub:owner/model@{FIRST}, and"):
        resume(path, "hub:owner/model@main")
    new = store(tmp_path / "new", "hub:owner/model")
    assert json.loads((new / "config.json").read_text())["model"] == f"hub:owner/model@{SECOND}"


def test_revisions(upload):
    upload(FIRST, 1.0, branch="v1")
    upload(SECOND, 2.0)
    checksums = [
        pretrained.load(f"hub:owner/model{at}").checksum for at in ("@v1", f"@{FIRST}", "")
    ]
    assert checksums[0] == checksums[1] != checksums[2]
    with pytest.raises(ValueError, match="owner/model@v2 was not downloaded before"):
        pretrained.load("hub:owner/model@v2")


def test_the_hub_is_asked_once_and_weights_are_read_once(upload, monkeypatch):
    upload(FIRST, 1.0)
    monkeypatch.setenv("CCL_DOWNLOAD", "1")
    monkeypatch.setattr(_checkpoint_files, "_looked_up", set())
    download, requests = huggingface_hub.hf_hub_download, []

    def recorded(repository, file, revision, local_files_only):
        requests.append((file, revision, local_files_only))
        return download(repository, file, revision=revision, local_files_only=True)

    monkeypatch.setattr(huggingface_hub, "hf_hub_download", recorded)
    backbones._load_once.cache_clear()
    for _ in range(3):
        backbones.make_model(CONFIG.replace(model="hub:owner/model"), 10)
    assert requests.count(("config.json", None, False)) == 1
    assert [file for file, *_ in requests].count("model.safetensors") == 1


@pytest.mark.parametrize("earlier_release", [False, True])
def test_a_relative_folder_is_found_from_elsewhere(tmp_path, monkeypatch, earlier_release):
    absolute = write(tmp_path / "models" / "tiny")
    monkeypatch.chdir(tmp_path)
    path = store(tmp_path / "runs" / "first", "hub:models/tiny", earlier_release)
    assert resume(path, "hub:models/tiny").config.model == absolute
    monkeypatch.chdir(tmp_path / "runs")
    assert ccl_jax.load_run("first").config.model == absolute


def test_a_moved_folder(tmp_path):
    path = store(tmp_path / "run", write(tmp_path / "here"))
    (tmp_path / "here").rename(tmp_path / "there")
    with pytest.raises(
        ValueError, match=f"needs the pretrained model in {tmp_path}/here, and that"
    ):
        ccl_jax.load_run(path)
    assert resume(path, f"hub:{tmp_path}/there").config.model == f"hub:{tmp_path}/there"
    update(path / "config.json", model=f"hub:{tmp_path}/there")
    assert ccl_jax.load_run(path).step == 30


@pytest.mark.parametrize(
    ("file", "settings", "message"),
    [
        (
            "preprocessor_config.json",
            {"image_mean": 0.9},
            r"image_mean was \[0.3, 0.3, 0.3\], now \[0.9",
        ),
        ("preprocessor_config.json", {"do_normalize": False}, r"image_std was \[0.4"),
        ("preprocessor_config.json", {"crop_size": 16}, "image_size was 8, now 16"),
        ("config.json", {"layer_norm_eps": 0.1}, "epsilon was 1e-06, now 0.1"),
        ("config.json", {"num_attention_heads": 4}, "heads was 2, now 4"),
    ],
)
def test_changed_settings_are_refused(tmp_path, file, settings, message):
    model = write(tmp_path / "model")
    path = store(tmp_path / "run", model)
    update(tmp_path / "model" / file, transformers_version="9.9")  # This changes no result.
    ccl_jax.load_run(path)
    update(tmp_path / "model" / file, **settings)
    with pytest.raises(ValueError, match=f"whose settings have changed since .*{message}"):
        ccl_jax.load_run(path)
    with pytest.raises(ValueError, match=message):
        resume(path, model)


def test_an_earlier_run_keeps_the_normalisation_that_it_was_trained_with(tmp_path):
    """Earlier releases normalised in spite of `do_normalize`."""
    model = write(tmp_path / "model")
    path = store(tmp_path / "run", model, earlier_release=True)
    before = resume(path, model).problem.seen.dataset.train_images
    update(tmp_path / "model" / "preprocessor_config.json", do_normalize=False)
    assert ccl_jax.load_run(path).preprocessing.mean == (0.3,) * 3
    np.testing.assert_array_equal(resume(path, model).problem.seen.dataset.train_images, before)
    assert ccl_jax.load_run(store(tmp_path / "new", model)).preprocessing.mean == (0.0,) * 3


def first_token(model):
    fine_tuned = backbones.make_model(CONFIG.replace(model=model), 10)
    return fine_tuned.frozen["params"]["embed"]["cls_token"]


def test_replaced_weights_are_read_again(tmp_path):
    before = first_token(write(tmp_path, 1.0))
    np.testing.assert_array_equal(first_token(write(tmp_path, 2.0)), 2 * before)


def test_a_source_of_a_user_is_read_again(tmp_path, monkeypatch):
    monkeypatch.setattr(pretrained, "REGISTRY", dict(pretrained.REGISTRY))
    pretrained.register("mine")(lambda name: hub.read(str(tmp_path)))
    write(tmp_path, 1.0)
    before = first_token("mine:latest")
    write(tmp_path, 2.0)
    np.testing.assert_array_equal(first_token("mine:latest"), 2 * before)


def test_sites_compare_content_and_not_paths(tmp_path):
    def compared(folder, classes):
        config = CONFIG.replace(model=f"hub:{tmp_path / folder}")
        model = provenance.shared_model(backbones.identity(config, classes))
        return provenance.shared_settings(config) | model

    write(tmp_path / "north")
    shutil.copytree(tmp_path / "north", tmp_path / "south")
    assert compared("north", 2) == compared("south", 3)
    update(tmp_path / "south" / "preprocessor_config.json", image_std=0.5)
    north, south = compared("north", 2), compared("south", 3)
    assert [name for name in north if north[name] != south[name]] == [
        "the pretrained model's image_std"
    ]
