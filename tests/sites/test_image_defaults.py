"""Sites with images mask their sums by default, also for class weights and the initial classifier."""

import json
import shutil

import numpy as np
import pytest

from ccl_jax.data.partition import Partition
from ccl_jax.runs.storage.directory import RunDirectory
from ccl_jax.sites.driver import ledger
from ccl_jax.sites.images import description, site_runs
from experiments import site
from tests.support import digits_of_sites, real_sites

EXACT, GOSSIP = "tree-all-reduce", "qg-dsgdm-n"


@pytest.mark.parametrize(
    "given, sites, expected",
    [
        ({}, 3, (EXACT, True)),
        ({"dp_epsilon": 3, "class_weights": "a:2", "momentum": 0.5}, 4, (EXACT, True)),
        ({}, 1, (EXACT, False)),
        ({}, 2, (EXACT, False)),
        ({"topology": "edges:0-1"}, 2, (EXACT, False)),
        ({"secure_sums": False}, 3, (EXACT, False)),
        ({"algorithm": "relaysgd", "topology": "chain"}, 3, ("relaysgd", False)),
        ({"lambda_m": 0.1}, 3, (GOSSIP, False)),
        ({"compression": "int8"}, 3, (GOSSIP, False)),
        ({"gossip_rate": 0.5}, 3, (GOSSIP, False)),
        ({"weights": "metropolis"}, 3, (GOSSIP, False)),
    ],
    ids=str,
)
def test_the_default_method(given, sites, expected):
    config = site_runs.with_defaults(site.USUAL.replace(**given), given, sites)
    assert (config.algorithm, config.secure_sums) == expected


@pytest.mark.parametrize(
    "sizes, settings, min_sites, expected",
    [
        ([100, 40, 24], {}, None, 32),  # Four steps, with 10 + 6 images of the small sites.
        ([100, 40, 20], {}, None, 34),  # Three steps, with 13 + 6.
        ([100, 40, 20], {"secure_sums": False}, None, 32),
        ([100, 40, 20], {"dp_epsilon": 3}, None, 32),
        ([100, 40, 20], {"batch_size": 4}, None, 4),
        ([100, 40, 20, 20], {}, None, 32),
        ([100, 40, 20, 20], {}, 3, 50),  # Two steps, with 10 + 10 if the second site is absent.
        ([97, 97, 97], {}, None, 33),  # The last batch would have one image.
        ([100, 5, 5], {}, None, 32),  # No size would help.
    ],
    ids=str,
)
def test_the_default_batch_size_hides_the_small_sites(sizes, settings, min_sites, expected):
    every = tuple(description.Site("", (), size, tests=0) for size in sizes)
    sites = description.Sites(every, here=(0,), min_sites=min_sites)
    shards = np.split(np.arange(sum(sizes)), np.cumsum(sizes)[:-1])
    held = Partition("sites", tuple(shards))
    config = site.USUAL.replace(**{"algorithm": EXACT, "secure_sums": True} | settings)
    assert description.choose_batch_size(config, held, sites)[0] == expected


def test_the_seeds_of_a_resumed_simulation_keep_the_stored_method(digits, tmp_path):
    flags = ("--epochs=1", "--seeds=2", f"--algorithm={GOSSIP}")
    assert digits_of_sites.simulate(digits("abc"), tmp_path, *flags) == 0
    # As if gossip had been the default.
    saved = json.loads((tmp_path / "flags.json").read_text())
    del saved["algorithm"]
    (tmp_path / "flags.json").write_text(json.dumps(saved))
    shutil.rmtree(tmp_path / "seed-1")
    assert site.main(["site", f"--workdir={tmp_path}", "--resume"]) == 0
    stored = RunDirectory(tmp_path / "seed-1").settings()
    assert (stored["algorithm"], stored["secure_sums"], stored["batch_size"]) == (GOSSIP, False, 32)


@pytest.mark.usefixtures("promotion_in_threads", "one_device")
def test_balanced_weights_come_from_a_masked_sum(digits, tmp_path):
    data, flags = digits("abc"), ("--class_weights=balanced", "--epochs=3")
    real_sites.train("abc", data, tmp_path, *digits_of_sites.COMMON, *flags, "--trust_peers")

    files = [np.load(data / f"{name}.npz") for name in "abc"]
    labels = np.concatenate([file["class_names"][file["train_labels"]] for file in files])
    expected = len(labels) / (4 * np.unique(labels, return_counts=True)[1])
    assert real_sites.summary_of(tmp_path / "b")["class_weights"] == pytest.approx(expected)
    entries = ledger.read(ledger.path_of("b", None)).values()
    (of_sum,) = (entry for entry in entries if entry.label == "classes")
    assert of_sum.protections["class counts"] == "consent, with masks"


@pytest.mark.slow
@pytest.mark.usefixtures("promotion_in_threads")
def test_private_balanced_weights_come_from_noisy_counts(digits, tmp_path):
    flags = ("--class_weights=balanced", "--dp_epsilon=3", "--epochs=1", digits_of_sites.CLASSES)
    real_sites.train("ab", digits("ab"), tmp_path, *digits_of_sites.COMMON, *flags)
    runs = [RunDirectory(tmp_path / name) for name in "ab"]
    noisy = np.sum([x.read_json("statistics.json")["class counts"][1] for x in runs], axis=0)
    totals = np.maximum(noisy, 1.391 / 0.05**0.5 * 2**0.5)
    for run in runs:
        assert run.summary()["class_weights"] == pytest.approx(totals.mean() / totals, rel=1e-3)
