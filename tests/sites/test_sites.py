"""Sites: a simulation and processes that each have images of their own give the same run."""

import dataclasses
import json
import shutil

import numpy as np
import pytest

from ccl_jax.devices import hosts
from ccl_jax.runs import api
from ccl_jax.runs.preparation import feeding
from ccl_jax.sites.images import description, site_images
from experiments import site
from tests.support import digits_of_sites
from tests.support.digits_of_sites import simulate
from tests.support.messages import assert_mentions


@pytest.fixture(scope="module")
def data(tmp_path_factory):
    """A folder with a file for each of three sites."""
    folder = tmp_path_factory.mktemp("sites")
    digits_of_sites.write(folder)
    return folder


@pytest.fixture
def config(data):
    """The settings of a simulation of those sites."""
    return site.USUAL.replace(dataset="npz", data_dir=str(data), model="mlp")


def all_known(config):
    """The images of all sites, and what sites know of each other."""
    own = [site_images.read_site(config, place) for place in site_images.places(config)]
    return own, description.agree(config, own, ["site 0", "site 1", "site 2"])


def test_a_site_sees_the_batches_that_it_has_in_the_simulation(config):
    """With nothing but its own images."""
    own, known = all_known(config)
    whole = config.replace(agents=3, batch_size=10)
    simulated = description.share(whole, own, known)
    alone = description.share(whole, own[1:2], dataclasses.replace(known, here=(1,)))
    assert len(alone.dataset.train_images) == 100
    assert alone.report["agents"] == (1,)
    here = np.array([1])
    feeds = [feeding.make_feed(api.build(whole, data=each), here) for each in (simulated, alone)]
    assert feeds[0].steps == feeds[1].steps == 10  # The largest site has 100 images.
    for wanted, found in zip(feeds[0].epoch(1), feeds[1].epoch(1), strict=True):
        for a, b in zip(wanted, found, strict=True):
            np.testing.assert_array_equal(a, b)


def test_a_site_that_would_train_something_else_is_named(config):
    own, _ = all_known(config)
    wide = dataclasses.replace(own[1], **{k: getattr(own[1], k)[:, :, :5] for k in IMAGES})
    with pytest.raises(ValueError) as raised:
        description.agree(config, [own[0], wide, own[2]], ["site 0", "site 1", "site 2"])
    assert_mentions(raised.value, "image size", "8 x 5", "site 1", "8 x 8")
    shouting = dataclasses.replace(own[2], class_names=("digit 0", "DIGIT 3"))
    with pytest.raises(ValueError, match="'digit 3' at site 1 and 'DIGIT 3' at site 2"):
        description.agree(config, [*own[:2], shouting], ["site 0", "site 1", "site 2"])


def test_a_site_with_another_pretrained_network_is_named(config, tmp_path):
    pytest.importorskip("safetensors")
    (images, *_), _ = all_known(config)
    network = digits_of_sites.save_network(tmp_path / "first", seed=1)
    other = digits_of_sites.save_network(tmp_path / "other", seed=2)
    shutil.copytree(tmp_path / "first", tmp_path / "copy")
    models = {"site 0": network, "site 1": f"hub:{tmp_path / 'copy'}", "site 2": other}
    told = {
        name: description.must_agree(config.replace(model=m), images) for name, m in models.items()
    }
    assert told["site 0"] == told["site 1"]  # The path does not matter.
    with pytest.raises(ValueError, match=r"the pretrained model's weights is '\w+' at site 2"):
        hosts.check_equal(told)


IMAGES = ("train_images", "test_images")

REFUSED = {
    "alone": (
        [],
        "--sites is required. Pass the site file",
    ),
    "partition": (["--partition=iid"], "Unknown command line flag 'partition'"),
    "no folder": (["--simulate=missing"], "missing contains 0 folders"),
    "no sites": (["--simulate=."], ". contains 0 folders, but a simulation needs at least two"),
}


@pytest.fixture
def no_backbone(tmp_path_factory, monkeypatch):
    """An empty download cache, whatever this machine has downloaded before."""
    cache = tmp_path_factory.mktemp("hub")
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(cache))


def test_a_missing_default_backbone_is_not_replaced(no_backbone):
    with pytest.raises(ValueError, match=r"backbone is not available.*--model=resnet8"):
        site._with_defaults(site.USUAL, given=())


@pytest.mark.parametrize("flags, says", REFUSED.values(), ids=REFUSED)
def test_refused_in_one_line(flags, says, no_backbone, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    assert site.main(["site", *flags]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert line.startswith("error: ") and says in line


@pytest.mark.parametrize("seeds", [1, 2])
def test_a_simulation_is_resumed_with_its_directory_alone(seeds, data, tmp_path):
    flags = ("--epochs=1", "--lr=0.02", f"--seeds={seeds}")
    assert simulate(data, tmp_path, *flags) == 0
    assert site.main(["site", f"--workdir={tmp_path}", "--resume", "--epochs=2"]) == 0
    stored = [json.loads(file.read_text()) for file in tmp_path.rglob("summary.json")]
    assert [(summary["agents"], summary["epochs"]) for summary in stored] == [(3, 2)] * seeds
