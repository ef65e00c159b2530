"""Sites on separate hosts with delay, firewalls and cut cables.

The tables in experiments/results/sites/README.md come from these tests. To print their values, run
`pytest -m "" -n 0 -s --measure` on this file, on an idle machine. Without --measure, the runs are
shorter and their times have no upper bounds. `separate_hosts` creates the hosts.
"""

import contextlib
import math
import random
import string
import subprocess
import sys
import time
from pathlib import Path

import numpy as np
import pytest
from sklearn.datasets import load_digits

from ccl_jax.data import datasets, partition
from ccl_jax.runs.storage.directory import RunDirectory
from experiments.benchmark import separate_hosts
from tests.support import real_sites
from tests.support.digits_of_sites import GOSSIP, assert_identical_runs
from tests.support.real_sites import Processes, trusting_flags_of

needs_hosts = pytest.mark.skipif(
    not separate_hosts.is_supported(),
    reason="needs Linux user namespaces, iproute2 and /dev/net/tun",
)
measurement = pytest.mark.skipif("not config.getoption('measure')", reason="needs --measure")
pytestmark = [pytest.mark.slow, needs_hosts]

PORT = 9911
CCL = ("--lambda_m=0.1", "--lambda_d=0.1")
DIGITS = (
    GOSSIP,
    "--dataset=npz",
    "--model=digits-cnn",
    "--batch_size=16",
    "--nofigures",
)
# Equality of runs does not depend on the model, and this one halves the time of a site.
SMALL_MODEL = "--model=mlp"
# These runs take many steps, so optimized code saves more time than its compilation costs.
OPTIMIZED = ("env", "XLA_FLAGS=", "JAX_DISABLE_MOST_OPTIMIZATIONS=0")
FASHION_MNIST = Path("/usr/share/datasets/fashion-mnist")


def write_sites(folder, names, images, labels, train_share=0.8):
    """Divides a dataset among sites with a Dirichlet split."""
    folder.mkdir()
    split = partition.dirichlet(labels, len(names), 0.5, seed=0, min_samples=40)
    for name, held in zip(names, split.indices, strict=True):
        held = np.random.default_rng(0).permutation(held)
        train, test = np.split(held, [int(train_share * len(held))])
        np.savez(
            folder / f"{name}.npz",
            train_images=images[train],
            train_labels=labels[train],
            test_images=images[test],
            test_labels=labels[test],
            class_names=np.arange(10).astype(str),
        )


class Ring(Processes):
    """Sites on a ring, each behind a firewall that opens one port to its two neighbours."""

    def __init__(self, folder, count, round_trip_ms=0, megabits=math.inf, dials_out=""):
        super().__init__(folder)
        self.folder, self.names = folder, string.ascii_lowercase[:count]
        self._network = separate_hosts.Network(count, round_trip_ms, megabits)
        hosts = self._network.hosts
        self.hosts = dict(zip(self.names, hosts, strict=True))
        for k, name in enumerate(self.names):
            if name not in dials_out:
                hosts[k].allowed = {(hosts[j % count].address, PORT) for j in (k - 1, k + 1)}
        addresses = [f"{host.address}:{PORT}" if host.allowed else None for host in hosts]
        real_sites.write_site_file(folder, self.names, addresses)

    def __exit__(self, *_):
        super().__exit__()
        self._network.__exit__()

    def use_digits(self):
        digits = load_digits()
        images = (digits.images * 15).astype(np.uint8)[..., None]
        write_sites(self.folder / "data", self.names, images, digits.target)

    def start_sites(self, names, flags, runs=""):
        for name in names:
            own = trusting_flags_of(name, self.folder / "data", self.folder)
            own.append(f"--workdir={self.folder / runs / name}")
            self.start(name, [*flags, *own], [*self.hosts[name].prefix, *OPTIMIZED])

    def simulate(self, flags):
        where = [f"--simulate={self.folder / 'data'}", f"--workdir={self.folder / 'simulated'}"]
        self.start("simulated", [*flags, *where], OPTIMIZED)
        assert self.running.pop("simulated").wait() == 0
        return self.summary("simulated")

    def summary(self, name):
        return RunDirectory(self.folder / name).summary()

    def mean_score(self, name):
        """Each site has only its own scores."""
        return np.mean([self.summary(site)[name] for site in self.names])

    def assert_close_to_simulation(self, flags):
        """Long runs amplify the different rounding, so this compares the accuracy."""
        wanted = self.simulate(flags)["local_accuracy_mean"]
        assert self.mean_score("local_accuracy_mean") == pytest.approx(wanted, abs=0.02)
        assert all(self.summary(name)["complete"] for name in self.names)

    def assert_equal_to_undisturbed_run(self, flags):
        self.start_sites(self.names, flags, runs="undisturbed")
        self.wait(600)
        assert_identical_runs(self.folder / "undisturbed", self.folder, self.names)
        assert all(self.summary(name)["complete"] for name in self.names)

    def seconds_per_step(self):
        """Times 30 steps of a run that has just been started, after those that may compile."""
        times = []
        for step in (10, 40):
            self.wait_until(lambda step=step: self.step("a") >= step, 400)
            times.append(time.monotonic())
        return (times[1] - times[0]) / 30

    def round_trip_seconds(self):
        """The shortest time in which the first host connects to its neighbour."""
        program = (
            "import socket, time\n"
            "def once():\n"
            "    start = time.perf_counter()\n"
            f"    socket.socket().connect_ex(('{self.hosts['b'].address}', {PORT}))\n"
            "    return time.perf_counter() - start\n"
            "print(min(once() for _ in range(10)))"
        )
        return float(
            subprocess.check_output([*self.hosts["a"].prefix, sys.executable, "-c", program])
        )


TRAFFIC = {
    "qg-dsgdm-n": ((), 1.5),
    "ccl": (CCL, 2.5),
    "top-k": (("--algorithm=choco-sgd", "--compression=top-k:0.01", "--gossip_rate=0.03"), 1.5),
    "local steps": (("--local_steps=10",), 1.5),
}


@pytest.mark.parametrize("name", TRAFFIC)
def test_bytes_and_round_trips(name, tmp_path, measure):
    flags, most_round_trips = TRAFFIC[name]
    # In a shorter run, the messages at the start and the end would distort the bytes per step.
    flags = [*DIGITS, *flags, "--epochs=16"]
    with Ring(tmp_path, 4, round_trip_ms=45) as ring:
        ring.use_digits()
        round_trip = ring.round_trip_seconds()
        ring.start_sites(ring.names, flags)
        seconds = ring.seconds_per_step()
        ring.wait(400)
        on_cable = np.mean([host.bytes_sent for host in ring.hosts.values()])
        summary = ring.summary("a")
        ring.assert_close_to_simulation(flags)
    steps = summary["steps"]
    reported, on_cable = summary["bytes_sent_per_agent"] / steps, on_cable / steps
    measured = sum(own["sent"] for own in summary["measured_bytes"].values()) / steps
    print(
        f"\n{name}: {steps} steps; bytes per step: reported {reported:,.0f}, measured {measured:,.0f}, "
        f"on the cable {on_cable:,.0f}; {seconds / round_trip:.2f} round trips of {round_trip:.4f} s"
    )
    assert reported <= measured <= on_cable <= 1.15 * reported + 2 * 1000
    if measure:
        assert seconds <= most_round_trips * round_trip


def seconds_per_round(flags, rounds_per_step, folder):
    """Trains on a ring of four hosts, checks the reported rounds and bytes, and times a round."""
    flags = [*DIGITS, *flags, "--epochs=4", "--batch_size=32"]
    folder.mkdir()
    # The delay is long, so that computation is a small part of a step.
    with Ring(folder, 4, round_trip_ms=400) as ring:
        ring.use_digits()
        delay = ring.round_trip_seconds() / 2
        ring.start_sites(ring.names, flags)
        seconds = ring.seconds_per_step()
        ring.wait(400)
        summaries = [ring.summary(name) for name in ring.names]
        ring.assert_close_to_simulation(flags)
    reported = sum(summary["bytes_sent_per_agent"] for summary in summaries)
    measured = sum(x["sent"] for summary in summaries for x in summary["measured_bytes"].values())
    print(f"\n{folder.name}: {seconds:.2f} s per step; {measured / reported:.3f} x the bytes")
    assert summaries[0]["communication_rounds"] == rounds_per_step * summaries[0]["steps"]
    assert seconds / rounds_per_step > 0.85 * delay
    # Frames have headers, and the final evaluation sends one more model along the tree.
    assert reported <= measured <= 1.1 * reported
    return seconds / rounds_per_step


def test_the_time_of_a_step_is_proportional_to_its_reported_rounds(tmp_path, measure):
    """A round takes longer than the delay of a link, by an amount that depends on TCP and load."""
    gossip = seconds_per_round((), 1, tmp_path / "gossip")
    ccl = seconds_per_round(CCL, 2, tmp_path / "ccl")
    tree = seconds_per_round(
        ("--algorithm=tree-all-reduce", "--nosecure_sums"), 4, tmp_path / "tree"
    )
    # One round more or less in any method would change its time per round by at least a fifth.
    if measure:
        assert [ccl, tree] == pytest.approx([gossip, gossip], rel=0.18)


@pytest.mark.parametrize("method", ["continues", "waits"])
def test_each_site_is_killed_in_turn(method, tmp_path, measure):
    settings = [*DIGITS, *CCL, "--epochs=100", "--checkpoint_minutes=0.05"]
    if method == "waits":
        settings += [SMALL_MODEL, "--epochs=40", "--algorithm=choco-sgd", "--compression=int8"]
    slow = tmp_path / "slow"
    if not measure:
        settings.append("--epochs=20" if method == "continues" else "--epochs=10")
        # Otherwise the run would end before the last restart.
        slow.write_text("2" if method == "continues" else "1")
    flags, moments = [*settings, "--patience=2", f"--slow_while={slow}"], random.Random(0)
    if method == "continues":
        flags.append("--min_sites=3")
    with Ring(tmp_path, 4, round_trip_ms=45, dials_out="c") as ring:
        ring.use_digits()
        ring.start_sites(ring.names, flags)
        for name in ring.names:
            step = max(map(ring.step, ring.names))
            ring.wait_until(lambda step=step: min(map(ring.step, ring.names)) > step, 300)
            time.sleep(moments.uniform(0, 3))
            ring.kill(name)
            if method == "continues":  # The others go on, however quickly the site could return.
                step = max(map(ring.step, ring.names))
                ring.wait_until(lambda step=step: max(map(ring.step, ring.names)) > step + 2, 300)
            ring.start_sites(name, flags)
        step = max(map(ring.step, ring.names))
        ring.wait_until(lambda: min(map(ring.step, ring.names)) > step, 300)
        slow.unlink(missing_ok=True)
        ring.wait(600)
        summaries = [ring.summary(name) for name in ring.names]
        if method == "waits":
            ring.assert_equal_to_undisturbed_run(settings)
            return
        undisturbed = ring.simulate(settings)
    failures = [(summary["absent_sites"], summary["broken_links"]) for summary in summaries]
    accuracy = ring.mean_score("local_accuracy_mean")
    print(f"\n{failures[0]}", accuracy, undisturbed["local_accuracy_mean"])
    assert failures == [failures[0]] * 4
    assert sorted(summaries[0]["absent_sites"]) == list(ring.names)
    assert accuracy > undisturbed["local_accuracy_mean"] - 0.02


@contextlib.contextmanager
def cut(host):
    host.is_cut = True
    yield
    host.is_cut = False


def test_short_cuts_change_nothing(tmp_path):
    flags = [*DIGITS, *CCL, SMALL_MODEL, "--epochs=8"]
    with Ring(tmp_path, 4, round_trip_ms=45) as ring:
        ring.use_digits()
        ring.start_sites(ring.names, flags)
        step_during_cut = 0
        for seconds in (20, 50):
            ring.wait_until(lambda step=step_during_cut: ring.step("b") > step, 300)
            with cut(ring.hosts["b"]):
                time.sleep(seconds)
                step_during_cut = ring.step("b")
        ring.wait(300)
        assert step_during_cut < ring.step("b")
        ring.assert_equal_to_undisturbed_run(flags)


def test_a_site_rejoins_after_a_cut_of_ten_minutes(tmp_path, measure):
    epochs, step_seconds = (80, 0.5) if measure else (20, 4)
    settings = [*DIGITS, *CCL, f"--epochs={epochs}"]
    slow = tmp_path / "slow"
    with Ring(tmp_path, 4, round_trip_ms=45) as ring:
        ring.use_digits()
        ring.start_sites(ring.names, [*settings, "--min_sites=3", f"--slow_while={slow}"])
        ring.wait_until(lambda: ring.step("b"), 300)
        slow.write_text(str(step_seconds))  # Otherwise the others would finish during the cut.
        with cut(ring.hosts["b"]):
            time.sleep(600)
        slow.unlink()
        ring.wait(600)
        summaries, undisturbed = [ring.summary(x) for x in ring.names], ring.simulate(settings)
    absent, accuracy = summaries[0]["absent_sites"], ring.mean_score("local_accuracy_mean")
    print(f"\n{absent}", accuracy, undisturbed["local_accuracy_mean"])
    ((first, last),) = absent["b"]
    assert last - first > 250 / step_seconds and last < summaries[0]["steps"]
    assert all(summary["absent_sites"] == absent for summary in summaries)
    assert accuracy > undisturbed["local_accuracy_mean"] - 0.02


def test_slow_links_and_a_slow_site_change_nothing(tmp_path):
    flags = [*DIGITS, *CCL, "--epochs=2"]
    slow = tmp_path / "slow"
    slow.write_text("4")  # 20 times a step of the other sites, which takes 0.2 s at this rate.
    with Ring(tmp_path, 4, round_trip_ms=45, megabits=4) as ring:
        ring.use_digits()
        ring.start_sites("acd", [*flags, "--patience=1"])
        ring.start_sites("b", [*flags, "--patience=1", f"--slow_while={slow}"])
        ring.wait(600)
        ring.assert_equal_to_undisturbed_run(flags)


def test_a_large_ring(tmp_path, measure):
    flags = [*DIGITS, *CCL, SMALL_MODEL, "--epochs=4"]
    with Ring(tmp_path, 16 if measure else 7) as ring:
        ring.use_digits()
        ring.start_sites(ring.names, flags)
        ring.wait(1200)
        ring.assert_close_to_simulation(flags)


@measurement
@pytest.mark.skipif(not FASHION_MNIST.exists(), reason="needs Debian's dataset-fashion-mnist")
def test_five_sites_of_which_one_is_away_for_five_minutes(tmp_path):
    dataset = datasets.load("fmnist", FASHION_MNIST)
    flags = ["--dataset=npz", "--model=lenet5", "--batch_size=64", "--lr=0.02", "--epochs=10"]
    flags += ["--lambda_m=0.01", "--lambda_d=0.01", "--nofigures"]
    with Ring(tmp_path, 5, round_trip_ms=45, megabits=10) as ring:
        write_sites(tmp_path / "data", ring.names, dataset.train_images, dataset.train_labels)
        ring.start_sites(ring.names, [*flags, "--min_sites=4"])
        ring.wait_until(lambda: ring.step("a"), 600)
        ring.kill("a")
        time.sleep(300)
        ring.start_sites("a", [*flags, "--min_sites=4"])
        ring.wait(3000)
        summaries, undisturbed = [ring.summary(x) for x in ring.names], ring.simulate(flags)
    print(f"\n{summaries[0]['absent_sites']} of {undisturbed['steps']} steps")
    for summary in summaries:
        assert list(summary["absent_sites"]) == ["a"] and not summary["sites_without_result"]
    for metric in ("local_accuracy_mean", "consensus_accuracy"):
        print(metric, ring.mean_score(metric), undisturbed[metric])
        assert ring.mean_score(metric) == pytest.approx(undisturbed[metric], abs=0.01)
