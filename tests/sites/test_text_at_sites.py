"""The task "text" at real sites. CI runs this file in its environment with PyTorch."""

import shutil
import threading

import jax
import numpy as np
import pytest

import ccl_jax
from ccl_jax.training import trimming
from tests.support import real_sites

pytest.importorskip("torchax")

from ccl_jax.tasks.text import checkpoint
from tests.tasks.test_text import TOPICS, command, flags, save_model, settings
from tests.tasks.test_text_jobs import PAIRS, PROMPTS, with_replies


@pytest.fixture(autouse=True)
def load_in_turn(monkeypatch):
    """While transformers loads a model, it disables the tying of weights in all threads."""
    lock, load = threading.RLock(), checkpoint.load

    def locked(*args, **kwargs):
        with lock:
            return load(*args, **kwargs)

    monkeypatch.setattr(checkpoint, "load", locked)


@pytest.mark.parametrize(
    ("kind", "columns"), [("bert", PAIRS), pytest.param("gpt2", PROMPTS, marks=pytest.mark.slow)]
)
def test_sites_with_different_classes_equal_the_simulation(
    kind, columns, tmp_path, monkeypatch, one_device, quick_redial
):
    (data := tmp_path / "data").mkdir()
    save_model(tmp_path / kind, kind)
    held = {"a": ("art", "money"), "b": ("money", "sport"), "c": ("sport",)}
    for seed, (name, topics) in enumerate(held.items()):
        # Only a simulation could find equal texts at several sites, and would split them differently.
        posts = with_replies(topics=topics, seed=seed)
        posts["id"] = [f"{name}{row}" for row in range(60)]
        posts.to_csv(data / f"{name}.csv", index=False)
        shutil.copytree(tmp_path / kind, tmp_path / f"model-{name}")
    common = settings(tmp_path, kind, **columns, agents=3, epochs=1, batch_size=16, data_dir=data)
    assert command(common | {"workdir": tmp_path / "all"}) == 0
    real_sites.write_site_file(tmp_path, "abc")
    common |= {"devices": None, "figures": None, "sites": tmp_path / "sites.toml", "alone": False}
    common |= {"agents": None, "trust_peers": True}
    own = [
        {"name": x, "data_dir": data / f"{x}.csv", "workdir": tmp_path / x}
        | {"model": f"hub:{tmp_path}/model-{x}"}
        for x in held
    ]
    # The time at which a site sends its messages must not reveal the lengths of its texts.
    monkeypatch.delattr(trimming, "trim")
    assert real_sites.exit_codes_in_threads([flags(common | x) for x in own]) == [0] * 3
    runs = [ccl_jax.load_run(tmp_path / x) for x in ("all", "c")]
    assert runs[1].text.classes == (tuple(TOPICS) if kind == "bert" else ())
    # Adam amplifies the rounding of the masked sums.
    jax.tree.map(
        lambda x, y: np.testing.assert_allclose(x, y, atol=1e-3), *(x.consensus for x in runs)
    )
