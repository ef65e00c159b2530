"""Everything that can change a result changes the identity or the input checksums of a run."""

import copy
import dataclasses
import shutil
import sys

import numpy as np
import pytest
from PIL import Image

from ccl_jax.runs.config import Config
from ccl_jax.runs.inputs import changes, digest
from experiments import extensions
from experiments.study import inputs, run_identity

CANNOT_AFFECT_RESULTS = {
    "only locate or check the data, whose content is compared": (
        "data_dir download mirror verify_checksums max_unreadable"
    ),
    "divide the computation, which changes at most the rounding": (
        "devices batch_devices spmd chunk_steps compile_cache workers coordinator "
        "num_processes process_id distributed join_seconds agents_at_once"
    ),
    "select the output": (
        "workdir progress quiet figures method_name tensorboard track track_project track_group"
    ),
    "control checkpoints, and a plan cannot roll back to one": (
        "resume checkpoint_every checkpoint_minutes keep"
    ),
    "request further runs": "seeds baseline",
}


def replace_unchecked(config, **changes):
    changed = copy.copy(config)
    vars(changed).update(changes)
    return changed


@pytest.mark.parametrize("name", [field.name for field in dataclasses.fields(Config)])
def test_every_setting_gives_a_new_run_or_is_listed(name, monkeypatch):
    monkeypatch.setattr(Config, "replace", replace_unchecked)
    config = Config(dp_epsilon=1.0, dp_secret=False)
    changed = config.replace(**{name: "another value"})
    is_listed = name in " ".join(CANNOT_AFFECT_RESULTS.values()).split()
    assert (run_identity.identity(changed) == run_identity.identity(config)) == is_listed


def measure(config):
    inputs.forget_datasets()
    return inputs.of(config)


def changed_parts(before, config):
    return [change.part for change in changes(before, measure(config))]


@pytest.mark.parametrize("dataset", ["folder", "folder-full"])
def test_a_folder_is_compared_by_its_content(tmp_path, dataset):
    folder = tmp_path / "a/photos"
    folder.mkdir(parents=True)
    rows = ["file,label,site,split"]
    for i in range(24):
        Image.new("RGB", (8, 8), (10 * i, 0, 0)).save(folder / f"{i}.png")
        rows.append(f"{i}.png,c{i % 2},s{i % 3},{'train' if i < 18 else 'test'}")
    table = "\n".join(rows)
    (folder / "labels.csv").write_text(table)
    config = Config(dataset=dataset, data_dir=str(folder), image_size=8)
    before = measure(config)

    moved = shutil.copytree(folder, tmp_path / "b/photos")
    assert measure(config.replace(data_dir=str(moved))) == before
    (folder / "labels.csv").write_text(table.replace("23.png,c1", "23.png,c0"))
    assert "labels" in changed_parts(before, config)
    (folder / "labels.csv").write_text(table.replace("17.png,c1,s2", "17.png,c1,s0"))
    assert "sites and groups" in changed_parts(before, config)
    (folder / "labels.csv").write_text(table)
    Image.new("RGB", (8, 8), (0, 99, 0)).save(folder / "5.png")
    assert changed_parts(before, config) == ["images"]


def test_graphs_initial_models_and_further_domains_are_inputs(tmp_path):
    def save(edges, value):
        (tmp_path / "graph.txt").write_text(edges)
        np.savez(tmp_path / "model.npz", kernel=value)
        images = np.random.default_rng(value).integers(0, 255, (40, 8, 8, 1), "uint8")
        np.savez(tmp_path / "more.npz", images=images, labels=np.arange(40) % 2)

    config = Config(
        agents=3,
        weights="metropolis",
        topology=f"file:{tmp_path}/graph.txt",
        init_from=f"{tmp_path}/model.npz",
        domain=(f"npz:{tmp_path}/more.npz",),
    )
    save("0 1\n1 2\n", 1)
    before = measure(config)
    save("0 1\n0 2\n", 2)
    assert changed_parts(before, config) == ["images", "edges and weights", "weights"]


def test_a_changing_graph_from_a_file_keeps_the_checksum_of_stored_records(tmp_path):
    (tmp_path / "graph.txt").write_text("0 1\n1 2\n")
    topology = f"alternating:ring+file:{tmp_path}/graph.txt"
    config = Config(agents=3, topology=topology, weights="uniform")
    ring = [[0.333333] * 3] * 3
    chain = [[0.5, 0.5, 0.0], [0.333333] * 3, [0.0, 0.5, 0.5]]
    assert inputs._graph(config) == {"edges and weights": digest([ring, chain])}


def load_anew(extension):
    for name in [name for name in sys.modules if name.startswith("my_parts")]:
        del sys.modules[name]
    extensions.load(str(extension))


EXTENSION = """
import functools, json, numpy
from ccl_jax import models
{statement}
models.MODELS["mine"] = functools.partial(models.MODELS["lenet5"])
"""


@pytest.mark.parametrize(
    "statement",
    [
        "from my_parts.layers import WIDTH",
        "from my_parts import layers",
        "def later():\n    import my_parts.layers",
        "import importlib\nimportlib.import_module('my_parts.layers')",
        "__import__('my_parts' + '.layers')",
        "def later():\n    from my_parts.nested.deep import WIDTH",
    ],
)
def test_modules_that_an_extension_imports_are_inputs(tmp_path, statement, registries, monkeypatch):
    monkeypatch.setattr(sys, "path", list(sys.path))
    package = tmp_path / "my_parts"
    (package / "nested").mkdir(parents=True)
    (package / "nested/deep.py").write_text("from ..layers import WIDTH")
    (package / "layers.py").write_text("from .sizes import WIDTH")
    (package / "sizes.py").write_text("WIDTH = 1")
    (package / "unused.py").touch()
    (tmp_path / "mine.py").write_text(EXTENSION.format(statement=statement))
    load_anew(tmp_path / "mine.py")
    config = Config(model="mine")
    before = measure(config)
    parts = before["model mine"].keys()
    assert {f"ccl_jax/models/{name}.py" for name in ("lenet", "layers", "norm")} <= parts
    own = {part for part in parts if not part.startswith("ccl_jax/")} - {"deep.py"}
    assert own == {"mine.py", "layers.py", "sizes.py"}
    assert "model mine" not in measure(Config())

    (package / "sizes.py").write_text("WIDTH = 2")
    assert measure(config) == before  # This process still runs the earlier code.
    load_anew(tmp_path / "mine.py")
    assert changed_parts(before, config) == ["sizes.py"]


def test_a_renamed_file_differs_only_if_its_content_does():
    recorded = {"model mine": {"a.py": "1", "helper.py": "2"}}
    assert not changes(recorded, {"model mine": {"b.py": "1", "helper.py": "2"}})
    assert changes(recorded, {"model mine": {"b.py": "3", "helper.py": "2"}})
