"""Exported parameters: the same bits in every format, and the same function in PyTorch."""

import dataclasses
import errno
import importlib.util
import json
import sys
import types

import flax
import jax
import numpy as np
import orbax.checkpoint as ocp
import pytest

import ccl_jax
from ccl_jax import models
from ccl_jax.models import hub, pretrained
from ccl_jax.models.vit import ViT
from ccl_jax.runs.config import Config
from ccl_jax.runs.reporting import console
from experiments import export, extensions
from experiments._support import commands
from tests.support import saved_run
from tests.support.messages import assert_mentions
from tests.support.tiny import drawn

CONFIG = Config(model="digits-cnn", agents=3, norm="batch", algorithm="dsgd")
FORMATS = ("safetensors", "npz", "orbax")


@pytest.fixture(scope="module")
def saved(tmp_path_factory):
    """With batch statistics, and two checkpoints."""
    path = tmp_path_factory.mktemp("runs") / "run"
    saved_run.save(path, CONFIG, saved_run.facts(), steps=(20, 30))
    return path


def flat(variables) -> dict[str, np.ndarray]:
    found = flax.traverse_util.flatten_dict(jax.device_get(variables), sep="/")
    return {name: np.asarray(x) for name, x in found.items()}


@pytest.mark.slow_except("consensus-safetensors")
@pytest.mark.parametrize("form", FORMATS)
@pytest.mark.parametrize("agent", ["consensus", "1", "all"])
def test_the_line_that_is_printed_loads_the_same_bits(form, agent, saved, capsys):
    argv = ["export", f"--run={saved}", f"--format={form}", f"--agent={agent}"]
    assert export.main(argv) == 0
    written, described, _, load, *_ = capsys.readouterr().out.splitlines()
    namespace = {}
    exec(load, namespace)
    run = ccl_jax.load_run(saved)
    wanted = flat({"consensus": run.consensus, "1": run.variables(1), "all": run.agents}[agent])
    found = flat(namespace["variables"])
    assert found.keys() == wanted.keys()
    assert "params/head/kernel" in found and "batch_stats/norm1/mean" in found
    for name in wanted:
        assert found[name].dtype == np.float32
        np.testing.assert_array_equal(found[name], wanted[name])
    about = json.loads((saved / described.removeprefix(f"described in: {saved}/")).read_text())
    name = {"consensus": "consensus", "1": "agent-1", "all": "agents"}[agent]
    assert written == f"written: {saved}/export/{name}.{form}"
    assert about["whose"] == name and about["step"] == 30 and about["model"] == "digits-cnn"
    assert about["classes"] == [f"class {k}" for k in range(10)]
    assert about["normalisation"]["mean"] == [0.4] and about["normalisation"]["scale"] == 255.0
    kernel = ["float32", *([3] if agent == "all" else []), 64, 10]
    assert about["arrays"]["params/head/kernel"] == kernel
    assert about["run"] == saved.name and about["metrics"]["consensus_accuracy"] == 0.5


def test_the_lines_that_are_printed_know_a_model_of_ones_own(tmp_path, capsys, registries):
    file = tmp_path / "mine.py"
    file.write_text(
        'from ccl_jax import models; models.MODELS["own"] = models.MODELS["digits-cnn"]'
    )
    extensions.load(str(file))
    saved_run.save(tmp_path / "run", CONFIG.replace(model="own"), saved_run.facts())
    argv = ["export", f"--run={tmp_path}/run", "--format=npz", f"--extension={file}"]
    assert export.main([*argv, "--agent=1"]) == 0
    *_, load, shape, predict = capsys.readouterr().out.splitlines()
    assert shape == "To predict from pixels [n, 8, 8, 1] with values 0 to 255:"
    pixels = np.random.default_rng(0).integers(0, 256, (5, 8, 8, 1), np.uint8)
    wanted = ccl_jax.load_run(tmp_path / "run").logits(pixels, agent=1)
    del models.MODELS["own"]  # As in another session.
    namespace = {"pixels": pixels}
    exec(load, namespace)
    exec(predict, namespace)
    np.testing.assert_allclose(namespace["logits"], wanted, rtol=1e-5, atol=1e-5)


@pytest.mark.slow
def test_of_stacked_agents_the_line_loads_one_into_a_pytorch_model(tmp_path, capsys, monkeypatch):
    safetensors = pytest.importorskip("safetensors")
    if importlib.util.find_spec("torch") is None:  # Its arrays are indexed as NumPy's are.
        arrays = pytest.importorskip("safetensors.numpy")
        monkeypatch.setitem(sys.modules, "safetensors.torch", arrays)
        monkeypatch.setattr(safetensors, "torch", arrays, raising=False)
    config = Config(model="lenet5", agents=2, algorithm="dsgd")
    saved_run.save(tmp_path, config, saved_run.facts(7, (28, 28, 1)))
    found = []
    for agent in ("0", "all"):
        argv = ["export", f"--run={tmp_path}", "--format=pytorch", f"--agent={agent}"]
        assert export.main(argv) == 0
        load = capsys.readouterr().out.splitlines()[-1]
        exec(load, {"model": types.SimpleNamespace(load_state_dict=found.append)})
    single, first = found
    assert first.keys() == single.keys()
    for name in single:
        np.testing.assert_array_equal(first[name], single[name])


TORCH = {
    "lenet5": (Config(model="lenet5", agents=2, algorithm="dsgd"), (28, 28, 1)),
    "resnet20": (Config(model="resnet20", agents=2, algorithm="dsgd"), (32, 32, 3)),
    "resnet20-batch": (
        Config(model="resnet20", norm="batch", agents=2, algorithm="dsgd"),
        (32, 32, 3),
    ),
}


@pytest.mark.parametrize("case", TORCH)
def test_pytorch_computes_the_same(case, tmp_path, capsys):
    torch = pytest.importorskip("torch")
    from tests.support import torch_models

    config, shape = TORCH[case]
    saved_run.save(tmp_path, config, saved_run.facts(7, shape))
    model = torch_models.LeNet5(7) if case == "lenet5" else None
    if model is None:
        norm = torch.nn.BatchNorm2d if config.norm else torch_models.EvoNorm
        model = torch_models.ResNet20(7, norm)
    assert export.main(["export", f"--run={tmp_path}", "--format=pytorch", "--agent=1"]) == 0
    load = capsys.readouterr().out.splitlines()[-1]
    exec(load, {"model": model})  # Strictly: every name is there, and no other.
    run = ccl_jax.load_run(tmp_path)
    pixels = np.random.default_rng(0).integers(0, 256, (6, *shape), np.uint8)
    images = torch.from_numpy((pixels.astype(np.float32) / 255 - 0.4) / np.float32(0.3))
    with torch.no_grad():
        theirs = model.eval()(images.permute(0, 3, 1, 2)).numpy()
    ours = np.asarray(run.logits(pixels, agent=1))
    assert ours.std() > 1e-3
    np.testing.assert_allclose(ours, theirs, rtol=1e-3, atol=1e-4 * np.abs(theirs).max())


def test_the_pytorch_model_of_lenet5_has_no_normalisation(tmp_path, capsys):
    saved_run.save(tmp_path, Config(model="lenet5", norm="group"), saved_run.facts(7, (28, 28, 1)))
    assert export.main(["export", f"--run={tmp_path}", "--format=pytorch"]) == 2
    assert "only the paper's models (LeNet-5 only without --norm). Use" in capsys.readouterr().err


@pytest.fixture(scope="module")
def fine_tuned(tmp_path_factory):
    """A run that has fine-tuned a vision transformer, with parameters that are not 0."""
    folder = tmp_path_factory.mktemp("fine-tuned")
    vit = ViT(0, patch_size=4, width=8, depth=2, heads=2, hidden=16)
    variables = {"params": drawn(vit, (8, 8, 3))}
    hub.save(folder / "network", vit, variables, mean=(0.3,) * 3, std=(0.4,) * 3)
    config = Config(model=f"hub:{folder}/network", train="lora:2", agents=2, algorithm="dsgd")
    saved_run.save(folder / "run", config, saved_run.facts()._replace(mean=(0.0,), std=(1.0,)))
    run, rng = ccl_jax.load_run(folder / "run"), np.random.default_rng(0)
    moved = jax.tree.map(lambda x: rng.normal(size=x.shape).astype(np.float32), run.consensus)
    return dataclasses.replace(run, consensus=moved)


@pytest.mark.slow
def test_a_fine_tuned_network_is_exported_whole(fine_tuned, tmp_path):
    path = export.export(fine_tuned, "pretrained", path=tmp_path / "mine")
    network = pretrained.load(str(path))
    assert network.class_names == tuple(f"class {k}" for k in range(10))
    pixels = np.random.default_rng(0).integers(0, 256, (5, 8, 8, 1), np.uint8)
    images = (np.repeat(pixels, 3, axis=-1) / np.float32(255) - 0.3) / np.float32(0.4)
    _, logits = network.module.apply(network.variables, images)
    np.testing.assert_allclose(logits, fine_tuned.logits(pixels), rtol=1e-4, atol=1e-4)
    assert export.export(fine_tuned, "pretrained", path=path) == path  # It is replaced.
    (path / "thesis.tex").touch()
    with pytest.raises(ValueError, match="Choose another --output"):
        export.export(fine_tuned, "pretrained", path=path)


def test_a_run_that_ends_names_the_format_of_its_model(fine_tuned):
    for config, form in ((fine_tuned.config, "pretrained"), (CONFIG, "npz")):
        assert f"--format={form}\n" in console.what_next(fine_tuned.directory, config)


def test_the_lines_that_are_printed_know_a_fine_tuned_network(fine_tuned, tmp_path):
    path = export.export(fine_tuned, "npz", path=tmp_path / "mine.npz")
    pixels = np.random.default_rng(0).integers(0, 256, (5, 8, 8, 1), np.uint8)
    namespace = {"pixels": pixels}
    exec(export.FORMATS["npz"].load.format(str(path)), namespace)
    assert namespace["variables"]["params"]["block0"].keys() == {"lora_b"}  # What was trained.
    exec(export.how_to_predict(fine_tuned), namespace)
    wanted = fine_tuned.logits(pixels)
    np.testing.assert_allclose(namespace["logits"], wanted, rtol=1e-4, atol=1e-4)


@pytest.mark.parametrize(
    ("form", "agent", "message"),
    [
        ("pytorch", None, "or --format=pretrained."),
        ("pretrained", "all", "supports only a single fine-tuned model"),
        ("pretrained", "all", "or --format=pretrained without --agent=all"),
    ],
)
def test_a_format_that_a_fine_tuned_network_does_not_have(fine_tuned, form, agent, message):
    with pytest.raises(ValueError, match=message):
        export.export(fine_tuned, form, agent)


@pytest.mark.parametrize(
    ("flags", "said"),
    [
        (["--format=npz"], "--run is required"),
        (
            ["--run={saved}"],
            "--format is required. Choose one of safetensors, npz, orbax, pytorch, torch, pretrained",
        ),
        (["--run={saved}", "--format=tflite"], "'tflite'"),
        (["--run={empty}", "--format=npz"], "is not a run directory (no config.json)"),
        (["--run={bare}", "--format=npz"], "has no checkpoint yet"),
        (["--run={saved}", "--format=npz", "--checkpoint=7"], "Pass last, best or a step"),
        (["--run={saved}", "--format=npz", "--agent=3"], "Pass consensus or a number from 0 to 2"),
        (["--run={saved}", "--format=npz", "--agent=-1"], "Pass consensus or a number from 0 to 2"),
        (["--run={saved}", "--format=pytorch"], "no mapping to PyTorch's parameter names"),
        (
            ["--run={saved}", "--format=pretrained"],
            "pretrained supports only a single fine-tuned model",
        ),
    ],
)
def test_one_line_and_exit_code_2(flags, said, saved, tmp_path, capsys):
    saved_run.save(tmp_path / "bare", CONFIG, saved_run.facts(), steps=())
    places = {"saved": saved, "bare": tmp_path / "bare", "empty": tmp_path}
    before = set(saved.rglob("*"))
    assert export.main(["export", *(flag.format(**places) for flag in flags)]) == 2
    out, err = capsys.readouterr()
    (line,) = err.splitlines()
    assert out == "" and line.startswith("error: ") and said in line
    assert set(saved.rglob("*")) == before


@pytest.mark.parametrize("form", FORMATS)
def test_a_directory_that_is_no_export_is_left_alone(form, saved, tmp_path, capsys):
    export_to = lambda path: export.main(
        ["export", f"--run={saved}", f"--format={form}", f"--output={path}"]
    )
    mine = tmp_path / "mine"
    mine.mkdir()
    (mine / "thesis.tex").write_text("all of it")
    assert export_to(mine) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert_mentions(line, "error:", mine, "thesis.tex", "--output")
    assert [path.name for path in mine.iterdir()] == ["thesis.tex"]
    assert (mine / "thesis.tex").read_text() == "all of it"
    for _ in range(2):  # An export of its own is replaced.
        assert export_to(tmp_path / "model") == 0


def test_a_file_that_would_be_taken_for_the_description_is_left_alone(saved, capsys):
    settings = (saved / "config.json").read_text()
    assert (
        export.main(["export", f"--run={saved}", "--format=npz", f"--output={saved / 'config'}"])
        == 2
    )
    assert "config.json exists and would be overwritten" in capsys.readouterr().err
    assert (saved / "config.json").read_text() == settings and not (saved / "config").exists()


def test_a_full_disk_is_one_line_and_the_export_before_stays(saved, tmp_path, monkeypatch, capsys):
    target = tmp_path / "model.npz"
    argv = ["export", f"--run={saved}", "--format=npz", f"--output={target}"]
    assert export.main(argv) == 0
    before = target.read_bytes()

    def full(file, **arrays):
        file.write(b"PK")
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(np, "savez", full)
    capsys.readouterr()
    assert export.main(argv) == 1
    assert "No space left on device" in capsys.readouterr().err
    assert target.read_bytes() == before
    assert {path.name for path in tmp_path.iterdir()} == {"model.npz", "model.npz.json"}


def test_where_orbax_fails_the_export_before_stays(saved, tmp_path, monkeypatch, capsys):
    argv = ["export", f"--run={saved}", "--format=orbax", f"--output={tmp_path / 'model'}"]
    assert export.main(argv) == 0
    files = lambda: {path: path.is_file() and path.read_bytes() for path in tmp_path.rglob("*")}
    before = files()

    def full(self, directory, *args, **kwargs):
        (directory / "begun").mkdir(parents=True)
        raise OSError(errno.ENOSPC, "No space left on device")

    with monkeypatch.context() as patch:
        patch.setattr(ocp.Checkpointer, "save", full)
        assert export.main(argv) == 1
    assert "No space left on device" in capsys.readouterr().err
    assert files() == before
    assert export.main(argv) == 0
    assert {path.name for path in tmp_path.iterdir()} == {"model", "model.json"}


@pytest.mark.parametrize("name", ["a", "before"])
def test_what_takes_a_place_is_whole(tmp_path, name):
    folder = tmp_path / name
    for k in range(2):
        with commands.whole(folder) as partial:
            partial.mkdir()
            (partial / str(k)).touch()
        assert [path.name for path in folder.iterdir()] == [str(k)]
        if k == 0:
            folder.chmod(0o700)
    assert folder.stat().st_mode & 0o777 == 0o700
    # A file does not take the place of a directory, and what was not written none.
    with pytest.raises(IsADirectoryError), commands.whole(folder) as partial:
        partial.touch()
    with pytest.raises(FileNotFoundError), commands.whole(folder):
        pass
    # A link stays one, and a private file private.
    (tmp_path / "file").touch(0o600)
    (tmp_path / "link").symlink_to("file")
    with commands.whole(tmp_path / "link") as partial:
        partial.write_text("new")
    assert (tmp_path / "link").is_symlink() and (tmp_path / "file").read_text() == "new"
    assert (tmp_path / "file").stat().st_mode & 0o777 == 0o600
    assert {path.name for path in tmp_path.iterdir()} == {name, "file", "link"}


def test_everybody_who_can_read_the_configuration_can_read_the_weights(fine_tuned, tmp_path):
    path = export.export(fine_tuned, "pretrained", path=tmp_path / "mine")
    assert (path / "model.safetensors").stat().st_mode == (path / "config.json").stat().st_mode
