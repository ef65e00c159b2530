"""Shared noise at real sites: the variance that a site cannot remove, and the scale of the sums."""

import contextlib
import shutil

import networkx as nx
import numpy as np
import pytest
from flax import linen as nn

import ccl_jax
from ccl_jax.privacy import centring
from ccl_jax.sites._transport.protection import Protection
from ccl_jax.sites.driver import key_agreement
from ccl_jax.sites.driver.step.secure_sums import SecureSums, with_shared_noise
from tests.support import digits_of_sites, real_sites
from tests.support.array_sites import Crash, crash_at
from tests.support.site_queues import Sites

pytest.importorskip("dp_accounting")
pytestmark = pytest.mark.usefixtures("quick_redial")

SIZES, WIDTH, STEPS, CLIP = {"a": 50, "b": 20, "c": 5, "d": 1}, 40_000, 5, 2.0
# One Gaussian mechanism has epsilon 3 and delta 1e-5 with the noise multiplier 1.391.
VARIANCE = STEPS * (1.391 * CLIP / 50) ** 2
SHARED = {"noise": "shared", "agents": 4}
PRIVATE = (*digits_of_sites.COMMON, "--dp_epsilon=3", "--dp_sample_rate=1", "--epochs=3")
PRIVATE += (digits_of_sites.CLASSES,)


@pytest.fixture
def sums(monkeypatch):
    """The name, site, number of members, own first array and total of every complete masked sum."""
    records, total = [], SecureSums.total

    def record(self, name, own, *arguments):
        totals, exchange = total(self, name, own, *arguments), self._exchange
        records.append(
            (name, exchange.site, len(exchange.members), own[0].copy(), totals[0].copy())
        )
        return totals

    monkeypatch.setattr(SecureSums, "total", record)
    return records


def train(folder, name, choice, **arguments):
    """Only the first parameter has a gradient, so the others show the noise."""
    mechanism = ccl_jax.privacy.calibrate(3.0, steps=STEPS, dataset_size=50, clip=CLIP, **choice)
    _, step = ccl_jax.make_train_step(
        lambda w, x: x * w[None, :2],
        ccl_jax.graphs.make("ring", 4),
        "tree-all-reduce",
        learning_rate=0.1,
        privacy=mechanism,
    )
    x = np.random.default_rng(0).normal(size=(SIZES[name], 2)).astype(np.float32) * [1, 0]
    data = x.astype(np.float32), np.zeros(len(x), np.int32)
    place = {"sites": folder / "sites.toml", "name": name, "workdir": folder / name}
    start = np.zeros(WIDTH, np.float32)
    return ccl_jax.train_at_site(step, start, data, progress=False, devices=1, **place | arguments)


def test_the_other_sites_add_the_calibrated_variance_also_if_one_is_absent(sums, tmp_path):
    real_sites.write_site_file(tmp_path, SIZES)

    def run(name):
        on_step = crash_at(2) if name == "d" else None
        with contextlib.suppress(Crash):
            return train(tmp_path, name, SHARED, min_sites=3, patience=3, on_step=on_step)

    real_sites.map_in_threads(run, list(SIZES))
    assert {members for _, _, members, _, _ in sums} == {3, 4}
    for _, _, members, own, total in sums:
        # The standard error of these variances is 0.7%.
        assert np.var((total - own)[1:]) == pytest.approx(VARIANCE, rel=0.05)
        assert np.var(total[1:]) == pytest.approx(VARIANCE * members / (members - 1), rel=0.05)
    # A repeated step must not have the same noise, which a difference of totals would remove.
    correlations = np.corrcoef([own[1:] for _, _, _, own, _ in sums])
    assert np.abs(correlations - np.eye(len(sums))).max() < 0.04
    stated = real_sites.summary_of(tmp_path / "a")["privacy"]
    assert stated["private"] and "against any one other site" in stated["statement"]
    assert stated["epsilon"] <= 3 and stated["epsilon_if_all_collude"] == 5.7


def test_each_site_chooses_for_itself_and_cannot_change_its_choice(sums, tmp_path):
    real_sites.write_site_file(tmp_path, SIZES)
    choices = {"a": {}, "b": SHARED | {"colluders": 2}, "c": SHARED, "d": SHARED}
    real_sites.map_in_threads(lambda name: train(tmp_path, name, choices[name]), list(SIZES))
    assert len(sums) == 4 * STEPS
    for _, site, _, own, total in sums:
        assert np.var(own[1:]) == pytest.approx(VARIANCE * [1, 0.5, 0.5, 0.5][site], rel=0.05)
        assert np.var(total[1:]) == pytest.approx(VARIANCE * 2.5, rel=0.05)
        # The largest power of two below sqrt(VARIANCE) / (16 * 4).
        assert (total * 2**10 % 1 == 0).all() and (total * 2**9 % 1 != 0).any()
    assert real_sites.summary_of(tmp_path / "a")["privacy"]["epsilon_if_all_collude"] is None
    with pytest.raises(ValueError, match="colluders that shared noise"):
        train(tmp_path, "c", {})


def test_a_site_that_has_lost_its_directory_cannot_change_its_choice(tmp_path):
    real_sites.write_site_file(tmp_path, SIZES)

    def run(name):
        if name != "d":
            return train(tmp_path, name, SHARED)
        with pytest.raises(Crash):
            train(tmp_path, name, SHARED, on_step=crash_at(2))
        shutil.rmtree(tmp_path / name)
        with pytest.raises(ValueError, match="the choice of shared noise was 1 and is now None"):
            train(tmp_path, name, {})
        return train(tmp_path, name, SHARED)

    real_sites.map_in_threads(run, list(SIZES))
    assert real_sites.summary_of(tmp_path / "d")["privacy"]["epsilon_if_all_collude"] == 5.7


def test_sites_refuse_to_share_noise_for_different_numbers_of_colluders(tmp_path, monkeypatch):
    # Site b allows for two colluders, but the others are told of only one.
    agree = key_agreement.with_new_keys

    def disagree(exchange, connection):
        exchange.colluders = 1 + (exchange.site == 1)
        return agree(exchange, connection)

    monkeypatch.setattr(key_agreement, "with_new_keys", disagree)
    real_sites.write_site_file(tmp_path, SIZES)

    def run(name):
        with pytest.raises(ValueError, match="has no valid signature"):
            train(tmp_path, name, SHARED)

    real_sites.map_in_threads(run, list(SIZES))


@pytest.mark.parametrize("dtype", [np.float32, np.float64])
def test_the_scale_and_the_number_of_sums_do_not_depend_on_the_values(dtype, monkeypatch):
    attempts, attempt = [], SecureSums._attempt

    def record(*arguments):
        attempts.append(result := attempt(*arguments))
        return result

    monkeypatch.setattr(SecureSums, "_attempt", record)
    rows = [[1e-20, 0.3, 2.0**90, np.nan], [0, 0.3, -(2.0**90), 1], [0, 0.3, 5, np.inf]]
    values = {site: [np.array(row, dtype)] for site, row in enumerate(rows)}
    group = with_shared_noise([0], std=12.0, sites=3)  # Multiples of 1/4.
    results = Sites(nx.cycle_graph(3), is_secure=True).run(
        lambda x: SecureSums(x, Protection.PRIVATE).total("x", values[x.site], [group])
    )
    assert [total.tolist() for (total,) in results] == [[0, 0.75, 5, 1]] * 3
    assert [flags for _, flags, _ in attempts] == [[3]] * 3


def test_image_sites_share_the_noise_of_steps_and_centring(digits, sums, tmp_path):
    data, model = digits("abc"), digits_of_sites.save_network(tmp_path / "network", seed=1)
    real_sites.write_site_file(tmp_path, "abc")
    common = [*PRIVATE, f"--model={model}", "--dp_centring=0.5", "--dp_epsilon=0.01"]
    real_sites.run_in_threads(
        [
            [*common, f"--dp_noise={noise}", *real_sites.flags_of(name, data, tmp_path)]
            for name, noise in zip("abc", ["full", "shared", "shared"], strict=True)
        ]
    )
    a, b, _ = (real_sites.summary_of(tmp_path / name)["privacy"] for name in "abc")
    assert "shared" not in a["statement"] and "if all other sites collude" in b["statement"]
    means = [total for name, _, _, _, total in sums if name == "sum over sites"]
    assert len(means) == 3 and means[0].dtype == np.int64
    # The noise is large, and so is the grid: a standard deviation has 68 to 136 of its steps.
    assert 10 < np.abs(means[0]).max() < 1000


@pytest.mark.slow
def test_sites_with_a_task_choose_for_themselves(sums, tmp_path, registries, one_device):
    @ccl_jax.tasks.register("wide", model=nn.Dense(2))
    def read(data_dir):
        x = np.random.default_rng(ord(data_dir.name)).normal(size=(40, 3))
        return ccl_jax.tasks.TaskData((x, (x[:, 0] > 0).astype(int)))

    def run(name):
        (tmp_path / "data" / name).mkdir(parents=True)
        flags = ["--task=wide", "--epochs=2", "--dp_epsilon=3", "--noalone", f"--name={name}"]
        flags += [f"--sites={tmp_path}/sites.toml", f"--data_dir={tmp_path}/data/{name}"]
        return [*flags, f"--workdir={tmp_path / name}", *["--dp_noise=shared"] * (name != "a")]

    real_sites.write_site_file(tmp_path, "abc")
    real_sites.run_in_threads([run(name) for name in "abc"])
    a, b = (ccl_jax.load_run(tmp_path / name).privacy for name in "ab")
    assert a.private and b.private and a.epsilon == b.epsilon == 3
    assert a.epsilon_if_all_collude is None and 3 < b.epsilon_if_all_collude < 6
    steps = [total for name, _, _, _, total in sums if name == "gradients"]
    assert steps and all((total * 2**12 % 1 == 0).all() for total in steps)


@pytest.mark.parametrize(
    "names, flag, message",
    [
        ("abc", digits_of_sites.GOSSIP, "impossible with the algorithm"),
        ("abc", "--compression=int8", "impossible with .*--compression"),
        ("abc", "--nosecure_sums", "impossible with --nosecure_sums"),
        ("ab", "--trust_peers", "impossible with fewer than 3 sites"),
        ("abc", "--dp_colluders=0", "real sites do not have"),
    ],
)
def test_a_site_refuses_before_it_connects(names, flag, message, digits, tmp_path):
    real_sites.write_site_file(tmp_path, names)
    own = real_sites.flags_of("a", digits(names), tmp_path)
    with pytest.raises(ValueError, match=message):
        real_sites.run_in_threads([[*PRIVATE, "--dp_noise=shared", flag, *own]])


@pytest.mark.slow
def test_a_simulation_of_sites_shares_the_noise(digits, tmp_path, monkeypatch):
    shares, noisy_sum = [], centring.noisy_sum
    monkeypatch.setattr(centring, "noisy_sum", lambda *x: shares.append(x[-1]) or noisy_sum(*x))
    model = digits_of_sites.save_network(tmp_path / "network", seed=1)
    flags = [*PRIVATE, f"--model={model}", "--dp_centring=0.1", "--dp_noise=shared"]
    assert digits_of_sites.simulate(digits("abc"), tmp_path / "run", *flags) == 0
    assert set(shares) == {0.5}
    assert ccl_jax.load_run(tmp_path / "run").privacy.epsilon_if_all_collude == 4.5
