"""A site's ledger lists what has left the site, and adds up the privacy cost of its runs."""

import concurrent.futures
import dataclasses
import functools
import shutil

import dp_accounting
import numpy as np
import pytest
from flax import linen as nn

import ccl_jax
from ccl_jax import privacy
from ccl_jax.sites._transport.link import Link
from ccl_jax.sites._transport.node import Node
from ccl_jax.sites.driver import ledger
from experiments import site
from tests.sites.test_consent import (
    assert_refused,
    assert_trained,
    at_sites,
    make_step,
    prepare_command,
    private_step,
    table,
    train,
)
from tests.support import real_sites
from tests.support.array_sites import Crash, crash_at

pytestmark = pytest.mark.usefixtures("promotion_in_threads", "quick_redial", "one_device")

FULL_BATCHES = privacy.Mechanism(noise_multiplier=4.0, steps=12, dataset_size=96)


def gaussian_epsilon(steps, noise_multiplier=4.0, delta=1e-5):
    return dp_accounting.get_epsilon_gaussian(noise_multiplier / steps**0.5, delta)


def entries(name="a"):
    return list(ledger.read(ledger.path_of(name, None)).values())


def balance(name="a"):
    return ledger.balance(ledger.read(ledger.path_of(name, None)))


def train_privately(folder, **options):
    folder.mkdir(exist_ok=True)
    return train(folder, 3, private_step(3), batch_size=None, **options)


def total(*mechanisms):
    (result,) = privacy.totals([privacy.Spending(x, "example") for x in mechanisms])
    return result


def test_sampled_runs_compose_as_in_the_accountant():
    first = dataclasses.replace(FULL_BATCHES, noise_multiplier=1.0, steps=200, sampling_rate=0.05)
    second = dataclasses.replace(first, noise_multiplier=2.0, statistics_noise=9.0, delta=1e-6)
    accountant = dp_accounting.pld.PLDAccountant(value_discretization_interval=1e-3)
    for noise in (1.0, 2.0):
        step = dp_accounting.PoissonSampledDpEvent(0.05, dp_accounting.GaussianDpEvent(noise))
        accountant.compose(step, 200)
    wanted = accountant.compose(dp_accounting.GaussianDpEvent(9.0)).get_epsilon(1e-6)
    found = total(first, second)
    # Our batches are also truncated, with a probability of 1e-6.
    assert found.epsilon == pytest.approx(wanted, rel=0.01) and found.delta == 1e-6
    assert total(first).epsilon == first.epsilon()


def test_a_total_has_the_weakest_assumption_and_counts_copies():
    shared = [dataclasses.replace(FULL_BATCHES, colluders=count, agents=5) for count in (2, 1)]
    assert "even if all other sites collude" in total(FULL_BATCHES).describe()
    assert "if at most 2 other sites collude" in total(FULL_BATCHES, shared[0]).describe()
    assert total(FULL_BATCHES, *shared).colluders == 1
    (found,) = privacy.totals([privacy.Spending(FULL_BATCHES, "example", n) for n in (1, 2)])
    assert found.epsilon == pytest.approx(gaussian_epsilon(12 + 4 * 12))


def test_runs_with_different_units_have_no_common_total():
    totals = privacy.totals([privacy.Spending(FULL_BATCHES, x) for x in ("image", "patient")])
    assert [x.epsilon for x in totals] == pytest.approx([gaussian_epsilon(12)] * 2)
    mixed = ledger.Balance("2000-01-01", None, totals)
    assert mixed.epsilon == np.inf and "no guarantee covers all of them" in mixed.describe()


def test_private_runs_add_up_until_the_limit_refuses_one(tmp_path, capsys):
    limit = {"a": {"dp_total_epsilon": 6.0}}  # Two runs have 5.5, and three have 7.0.
    for count in (1, 2):
        outcomes = train_privately(tmp_path / str(count), by_site=limit)
        (stated,) = outcomes[0].summary["privacy_total"]["totals"]
        assert stated["epsilon"] == pytest.approx(gaussian_epsilon(12 * count))
    assert "delta 1e-05 for each example, even if all other sites collude (2 runs)" in (
        capsys.readouterr().err
    )
    outcomes = train_privately(tmp_path / "3", by_site=limit)
    assert_refused(outcomes, "dp_total_epsilon=6")
    assert "(3 runs)" in str(outcomes[0]) and "(3 runs)" not in str(outcomes[1])
    assert [balance(name).totals[0].runs for name in "abc"] == [2, 2, 2]
    assert [entry.has_begun for entry in entries("b")] == [True, True, False]


def test_an_extended_run_counts_once_and_a_restored_backup_counts_again(tmp_path):
    run, backup = tmp_path / "run", tmp_path / "backup"
    assert_trained(train_privately(run, steps=4))
    shutil.copytree(run, backup)
    assert_trained(train_privately(run, dp_total_epsilon=gaussian_epsilon(12) + 1e-6))
    assert balance().totals[0].epsilon == pytest.approx(gaussian_epsilon(12))

    def restore(**options):
        shutil.rmtree(run)
        shutil.copytree(backup, run)
        return train_privately(run, **options)

    assert_refused(restore(dp_total_epsilon=4.0), "would exceed")
    assert balance().epsilon == pytest.approx(gaussian_epsilon(12))
    (stated,) = restore()[0].summary["privacy_total"]["totals"]
    (entry,) = entries()
    assert 14 <= entry.private_steps <= 20  # A restart takes up to three steps without data.
    assert stated["epsilon"] == pytest.approx(gaussian_epsilon(entry.private_steps))


def test_a_site_that_has_lost_its_directory_rejoins_within_its_limit(tmp_path):
    step = private_step(3)

    def at_site(number, **place):
        options = {"dp_total_epsilon": 4.0, "progress": False, "devices": 1, **place}
        call = functools.partial(ccl_jax.train_at_site, step, np.zeros(13, "f"), table(number))
        if number == 0:
            with pytest.raises(Crash):
                call(on_step=crash_at(4), **options)
            shutil.rmtree(place["workdir"])
        return call(**options)

    assert_trained(at_sites(tmp_path, 3, at_site))
    assert len(entries()) == 1 and balance().epsilon == pytest.approx(gaussian_epsilon(12))


def test_the_entry_is_on_the_disk_before_the_first_message(tmp_path, monkeypatch):
    path, seen, connect, send = ledger.path_of("a", None), {}, Node.__enter__, Link.send

    def on_connecting(node):
        if node.site == 0:
            seen.setdefault("connecting", ledger.read(path))
        return connect(node)

    def on_sending(link, *message):
        if link.name == "b":
            seen.setdefault("sending", ledger.read(path))
        send(link, *message)

    monkeypatch.setattr(Node, "__enter__", on_connecting)
    monkeypatch.setattr(Link, "send", on_sending)
    outcomes = train(tmp_path, 2, make_step(2), trust_peers=True)
    (first,), (second,), (last,) = seen["connecting"].values(), seen["sending"].values(), entries()
    assert not first.is_exact and list(first.protections.values()) == ["public"]
    assert second.is_exact and second.unfinished and second.id == outcomes[0].summary["run_id"]
    assert last.protections["gradients or models"] == "consent, without masks"
    assert last.recipients == ["b"] and "gradients" in last.messages and not last.unfinished
    # The summary is written before the sites take their leave.
    assert 0 <= last.bytes - outcomes[0].summary["measured_bytes"]["b"]["sent"] < 10_000
    assert path.stat().st_mode & 0o077 == 0


def test_an_exact_sum_ends_the_guarantee_of_its_ledger_only(tmp_path, capsys):
    def add(label, **options):
        def at_site(k, **place):
            return ccl_jax.sum_over_sites(k, label=label, trust_peers=True, **place, **options)

        return at_sites(tmp_path, 3, at_site)

    assert_trained(train_privately(tmp_path / "first"))
    assert_refused(add("refused", dp_total_epsilon=10), "because it has no privacy guarantee")
    assert add("elsewhere", ledger=tmp_path / "other.jsonl") == [3, 3, 3]
    assert balance().epsilon == pytest.approx(gaussian_epsilon(12))
    assert add("mean") == add("variance") == [3, 3, 3]
    assert_refused(train_privately(tmp_path / "second", dp_total_epsilon=99), "another `ledger`")

    capsys.readouterr()
    assert site.main(["site", "--show_ledger", "--name=a"]) == 0
    run, sums, refused, last = capsys.readouterr().out.split("\n\n")[1:]
    assert "gradients (differential privacy, with masks)" in run and "recipients  b, c" in run
    assert f"epsilon {np.ceil(100 * gaussian_epsilon(12)) / 100:g} at delta 1e-05" in run
    assert "sums mean, variance" in sums and "exact statistics (consent, with masks)" in sums
    assert "which has not begun" in refused and "no guarantee" in last


def test_the_noisy_statistics_of_a_task_count_once(tmp_path, registries, capsys):
    run = prepare_command(tmp_path, "task")

    @ccl_jax.tasks.register("means", model=nn.Dense(2))
    def read(data_dir, mean_over_sites):
        x, y = table("abc".index(data_dir.name))
        examples = (x - mean_over_sites(x, -3, 3), y.astype(int))
        return ccl_jax.tasks.TaskData(examples, examples)

    flags = ["--task=means", "--dp_epsilon=3", "--dp_sample_rate=1", "--class_weights=balanced"]
    assert run(*flags, "--dp_epsilon=4", "--dp_total_epsilon=3") == {2}
    assert entries() == []
    assert run(*flags, "--dp_total_epsilon=3", "--check") == {0}
    assert "would then state: Total since" in capsys.readouterr().out
    assert run(*flags, "--dp_total_epsilon=3") == {0}
    (found,) = balance().totals
    assert found.runs == 1 and found.epsilon == pytest.approx(3, abs=0.01)
    # Without the run, the two statistics remain, each with a twentieth of the budget.
    (found,) = ledger.balance({x.key: x for x in entries() if x.subject != "run"}).totals
    noise = dp_accounting.get_sigma_gaussian(3, 1e-5) / 0.1**0.5
    assert found.epsilon == pytest.approx(gaussian_epsilon(1, noise), rel=1e-3)


def test_a_check_records_the_class_names_that_it_sends(tmp_path):
    run = prepare_command(tmp_path, "images")
    assert run("--check", "--dp_epsilon=3", "--class_names=0,1") == {0}
    assert balance().epsilon == 0
    assert run("--check", "--trust_peers") == {0}
    assert list(balance().exact.protections)[1:] == ["class names"]


def test_concurrent_writers_lose_no_entry(tmp_path):
    (link := tmp_path / "link").symlink_to(tmp_path / "ledger")

    def add(number):
        entry = ledger.Entry("a", "run", str(number), "", [], ledger.now())
        with ledger.editing(link) as stored:
            stored[entry.key] = entry

    with concurrent.futures.ThreadPoolExecutor(8) as pool:
        list(pool.map(add, range(40)))
    assert link.is_symlink() and len(ledger.read(tmp_path / "ledger")) == 40


@pytest.mark.parametrize("content", ["age,ill\n61,yes\n", "[]\n", '{"made_with": {"format": 99}}'])
def test_another_file_is_refused_and_kept(content, tmp_path):
    (path := tmp_path / "file").write_text(content)
    real_sites.write_site_file(tmp_path, "ab", graph='topology = "ring"')
    place = {"sites": tmp_path / "sites.toml", "name": "a", "workdir": tmp_path / "a"}
    with pytest.raises(ValueError, match="is not a ledger"):
        ccl_jax.sum_over_sites(1, trust_peers=True, ledger=path, **place)
    assert path.read_text() == content
