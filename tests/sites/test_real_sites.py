"""Real sites on 127.0.0.1: they equal the simulation, and they survive the loss of a site."""

import re
from pathlib import Path

import jax
import numpy as np
import pytest

import ccl_jax
from ccl_jax.runs.storage.directory import RunDirectory
from ccl_jax.sites._transport import frames
from ccl_jax.sites._transport.link import Link
from ccl_jax.sites._transport.session import Session
from experiments import predict
from tests.support import digits_of_sites, real_sites
from tests.support.digits_of_sites import COMMON, GOSSIP, MANY_STEPS, assert_same_run, simulate
from tests.support.main_methods import MAIN_METHODS
from tests.support.real_sites import Processes, summary_of, trusting_flags_of

pytestmark = pytest.mark.usefixtures("promotion_in_threads", "quick_redial", "one_device")

CCL = ("--lambda_m=0.1", "--lambda_d=0.1")
COMPRESSED = ("--algorithm=choco-sgd", "--compression=top-k:0.3", "--gossip_rate=0.3")
FINE_TUNED = (*CCL, "--train=last:1", "--model=hub:NETWORK")
RUNS = {
    "masked": (),
    **MAIN_METHODS,
    "dpa": ("--algorithm=dpa", *CCL),
    "relaysgd": ("--algorithm=relaysgd", "--topology=chain", *CCL),
    "compressed": COMPRESSED,
    "fine-tuned": FINE_TUNED,
    "merge": (*FINE_TUNED, "--final_merge"),
    "all-reduce": ("--algorithm=all-reduce", "--class_weights=balanced"),
    "tree-all-reduce": ("--algorithm=tree-all-reduce", "--hparam=optimizer=muon", "--lr=0.02"),
    "soap and int2": ("--preset=recommended", "--compression=int2", "--model=digits-cnn"),
    "diloco and int4": (
        "--algorithm=diloco",
        "--local_steps=2",
        "--compression=int4",
        "--model=digits-cnn",
        "--lr=0.01",
    ),
    "soap and int8": (
        "--algorithm=tree-all-reduce",
        "--hparam=optimizer=soap",
        "--compression=int8",
        "--lr=0.02",
    ),
}
# With these, even a simulation ends with other parameters if the last bit of its rate changes.
# test_site_step.py compares their single steps.
MAGNIFY_ROUNDING = ("recommended", "soap and int2", "diloco and int4", "soap and int8")


def with_network(flags, folder):
    if "--model=hub:NETWORK" not in flags:
        return flags
    network = digits_of_sites.save_network(folder / "network", seed=1)
    return [flag.replace("hub:NETWORK", network) for flag in flags]


@pytest.mark.slow_except("abcd-masked", "abcd-default", "abcd-ccl", "abcd-recommended")
@pytest.mark.parametrize(
    ("names", "run"), [*(("abcd", run) for run in RUNS), ("abcde", "masked"), ("abcde", "ccl")]
)
def test_real_sites_equal_the_simulation(names, run, digits, tmp_path):
    data = digits(names)
    flags = [*with_network(RUNS[run], tmp_path), "--epochs=2"]
    assert simulate(data, tmp_path / "simulated", *flags) == 0
    real_sites.train(names, data, tmp_path, *COMMON, *flags, "--trust_peers")
    assert all(summary_of(tmp_path / name)["complete"] for name in names)
    if run not in MAGNIFY_ROUNDING:
        assert_same_run(tmp_path / "simulated", tmp_path, names)
        return
    first, *others = (ccl_jax.load_run(tmp_path / name).consensus for name in names)
    for other in others:
        jax.tree.map(np.testing.assert_array_equal, other, first)
    keys = [f"consensus_accuracy_site_{site}" for site in range(len(names))]
    found = np.mean([summary_of(tmp_path / x)[key] for x, key in zip(names, keys, strict=True)])
    assert found == pytest.approx(
        summary_of(tmp_path / "simulated")["consensus_accuracy"], abs=0.05
    )


def test_each_site_decides_whether_it_personalizes(digits, tmp_path):
    data, flags = digits("abc"), [GOSSIP, "--epochs=1"]
    assert simulate(data, tmp_path / "simulated", *flags, "--personalize") == 0
    real_sites.write_site_file(tmp_path, "abc")
    by_site = [[*COMMON, *flags, *trusting_flags_of(x, data, tmp_path)] for x in "abc"]
    by_site[0].append("--personalize")
    real_sites.run_in_threads(by_site)
    assert "personalization" not in summary_of(tmp_path / "b")
    real_sites.run_in_threads([[f"--workdir={tmp_path / 'b'}", "--resume", "--personalize"]])
    simulated = summary_of(tmp_path / "simulated")
    assert simulated["personal_accuracy_mean"] > simulated["local_accuracy_mean"]
    for site, name in enumerate("ab"):
        summary, key = summary_of(tmp_path / name), f"personal_loss_site_{site}"
        assert summary["complete"] and summary[key] == pytest.approx(simulated[key], abs=1e-5)
        assert "personal_accuracy_others" not in summary


@pytest.mark.slow
def test_a_finished_run_is_extended_from_its_directories_alone(digits, tmp_path, capsys):
    data, flags = digits("abc"), [*COMPRESSED, "--schedule=constant"]
    real_sites.write_site_file(tmp_path, "abc", graph='edges = [["c", "a"], ["b", "a"]]')
    first = [[*COMMON, *flags, "--epochs=1", *trusting_flags_of(x, data, tmp_path)] for x in "abc"]
    real_sites.run_in_threads(first)
    real_sites.run_in_threads(
        [[f"--workdir={tmp_path / x}", "--resume", "--epochs=2"] for x in "abc"]
    )
    flags += ["--epochs=2", f"--sites={tmp_path / 'sites.toml'}"]
    assert simulate(data, tmp_path / "simulated", *flags) == 0
    assert ccl_jax.load_run(tmp_path / "a").config.topology.startswith("edges")
    assert_same_run(tmp_path / "simulated", tmp_path, "abc")
    assert predict.main(["predict", f"--run={tmp_path / 'b'}"]) == 0


def test_everything_that_a_site_sends_is_in_the_docs(digits, tmp_path, monkeypatch):
    """Records the rows and the messages, with the settings that send the most."""
    rows, messages = [], {}
    outgoing, send = Session.outgoing, Link.send

    def record_rows(self):
        for frame in outgoing(self):
            kind, _, body = frames.decode(frame)
            if kind == frames.Kind.ROW:
                rows.append(frames.decode_json(bytes(body)))
            yield frame

    def record_message(self, name, format, value, *others):
        messages[name] = value
        send(self, name, format, value, *others)

    monkeypatch.setattr(Session, "outgoing", record_rows)
    monkeypatch.setattr(Link, "send", record_message)
    flags = [*COMMON, *with_network(FINE_TUNED, tmp_path), "--epochs=1", "--final_merge"]
    real_sites.train("ab", digits("ab"), tmp_path, *flags, "--trust_peers")

    page = (Path(__file__).parents[2] / "docs/site_reference.md").read_text()
    section = page.partition("## What a site sends")[2].partition("\n## ")[0]
    first_cells = " ".join(re.findall(r"^\|([^|]*)\|", section, re.MULTILINE))
    only_otherwise = {
        *("speeds", "batch statistics", "mean of all agents", "derived values", "copies of params"),
        *("gradients", "outer gradients", "checksum", "state", "updated model"),
        *("public keys", "masked NAME", "result", "result report"),
        *("validation", "best validation", "best model"),
    }
    assert messages.keys() == set(re.findall(r"`([^`]+)`", first_cells)) - only_otherwise
    assert set(messages["final report"].values()) == {0}

    assert {name for row in rows for name in row} <= {
        *("site", "name", "settings", "entry", "roster", "call", "mark", "run", "ended", "links"),
        *("token", "offer", "view", "has_met", "saved", "save_at", "times", "results"),
    }
    entries = [row["entry"] for row in rows if row.get("entry")]
    assert {frozenset(entry) for entry in entries} == {
        frozenset(
            ("facts", "salt", "keyed_digest", "certificate", "format", "workdir", "validation")
        )
    }
    of_a = {"classes": ["digit 0", "digit 1", "digit 2"], "images": 40, "tests": 10}
    of_b = {"classes": ["digit 1", "digit 2", "digit 3"], "images": 100, "tests": 10}
    known = [{}, {"value": of_a}, {"value": of_b}, {"examples": 40}, {"examples": 100}]
    assert all(entry["facts"] in known for entry in entries)
    # Neither paths nor plain checksums of the images are sent.
    directory = RunDirectory(tmp_path / "a")
    assert str(tmp_path.parent) not in str(rows)
    assert directory.read_json("site.json")["data_digest"] not in str(rows)
    assert directory.read_json("site_task.json")["examples"] not in str(rows)


@pytest.mark.slow
def test_a_site_that_never_returns_is_reported_by_the_others(digits, tmp_path):
    data = digits("abcd")
    real_sites.write_site_file(tmp_path, "abcd")
    with Processes(tmp_path) as sites:
        for name in "abcd":
            flags = [*COMMON, *CCL, MANY_STEPS, "--patience=0.5", "--min_sites=3", "--final_merge"]
            sites.start(name, [*flags, *trusting_flags_of(name, data, tmp_path)])
        sites.wait_until(lambda: sites.step("a") >= 50)
        sites.kill("a")
        del sites.running["a"]
        sites.wait()
    assert "INCOMPLETE RUN" in sites.log("b") and "Traceback" not in sites.log("b")
    models = [ccl_jax.load_run(tmp_path / name).consensus for name in "bcd"]
    for name, model in zip("bcd", models, strict=True):
        summary = summary_of(tmp_path / name)
        assert summary["sites_without_result"] == ["a"] and not summary["complete"]
        assert summary["absent_sites"]["a"][0][1] == 400
        jax.tree.map(np.testing.assert_array_equal, model, models[0])


@pytest.mark.slow
@pytest.mark.parametrize(
    "flags",
    [(*CCL, "--patience=0"), (*COMPRESSED, "--patience=0"), ("--algorithm=dsgt", "--patience=0")],
    ids=str,
)
def test_restarts_lose_nothing(flags, digits, tmp_path):
    data, flags = digits("abc"), [*flags, MANY_STEPS, "--epochs=24", "--checkpoint_every=3"]
    real_sites.write_site_file(tmp_path, "abc")
    with Processes(tmp_path) as sites:

        def start(names):
            for name in names:
                sites.start(name, [*COMMON, *flags, *trusting_flags_of(name, data, tmp_path)])

        start("abc")
        # One site; two neighbours at once, of which one is interrupted; and all sites.
        for step, names in ((100, "a"), (250, "bc"), (400, "abc")):
            sites.wait_until(lambda step=step: sites.step("a") >= step)
            if names == "bc":
                sites.running["c"].terminate()
                assert sites.running["c"].wait() == 143
            for name in names:
                sites.kill(name)
            start(names)
        sites.wait()

        for name in "abc":
            own = [*trusting_flags_of(name, data, tmp_path), f"--workdir={tmp_path}/calm/{name}"]
            sites.start(name, [*COMMON, *flags, *own])
        sites.wait()
    digits_of_sites.assert_identical_runs(tmp_path / "calm", tmp_path, "abc")
    assert all(summary_of(tmp_path / name)["complete"] for name in "abc")
