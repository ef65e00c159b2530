"""Real sites on 127.0.0.1: they equal the simulation, and they survive the loss of a site."""

import re
from pathlib import Path

import pytest

from ccl_jax.runs.storage.directory import RunDirectory
from ccl_jax.sites._transport import frames
from ccl_jax.sites._transport.session import Session
from ccl_jax.sites.driver.neighbors import Neighbors
from experiments import compare, predict
from tests.support import digits_of_sites, real_sites
from tests.support.digits_of_sites import COMMON, GOSSIP, MANY_STEPS, assert_same_run, simulate
from tests.support.main_methods import MAIN_METHODS
from tests.support.real_sites import Processes, summary_of, trusting_flags_of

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
    "two agents and a merge": (*FINE_TUNED, "--agents=2", "--final_merge"),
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
    flags = [*with_network(RUNS[run], tmp_path), "--epochs=2", "--eval_every=1"]
    assert simulate(data, tmp_path / "simulated", *flags) == 0
    real_sites.train(names, data, tmp_path, *COMMON, *flags, "--trust_peers")
    assert_same_run(tmp_path / "simulated", tmp_path, names)
    assert all(summary_of(tmp_path / name)["complete"] for name in names)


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
    assert summary_of(tmp_path / "a")["topology"].startswith("edges")
    assert_same_run(tmp_path / "simulated", tmp_path, "abc")
    assert predict.main(["predict", f"--run={tmp_path / 'b'}"]) == 0


def test_everything_that_a_site_sends_is_in_the_docs(digits, tmp_path, monkeypatch):
    """Records the frames as they are handed to gRPC, with the settings that send the most."""
    sent, names = [], {}
    outgoing, send = Session.outgoing, Neighbors.send

    def record_frames(self):
        for frame in outgoing(self):
            sent.append(frames.decode(frame))
            yield frame

    def record_names(self, name, *arguments):
        names[frames.Label.of(name, "").name] = name
        return send(self, name, *arguments)

    monkeypatch.setattr(Session, "outgoing", record_frames)
    monkeypatch.setattr(Neighbors, "send", record_names)
    flags = [*COMMON, *with_network(FINE_TUNED, tmp_path), "--epochs=1", "--final_merge"]
    real_sites.train("ab", digits("ab"), tmp_path, *flags, "--trust_peers")

    found = {names[x.label.name] if isinstance(x, frames.Chunk) else x.kind.name for x in sent}
    page = (Path(__file__).parents[2] / "docs/site_reference.md").read_text()
    section = page.partition("## What a site sends")[2].partition("\n## ")[0]
    first_cells = " ".join(re.findall(r"^\|([^|]*)\|", section, re.MULTILINE))
    only_otherwise = {
        *("REFUSE", "BYE", "CREDIT", "STOP", "FAILED", "NOTED", "SUM", "sum over sites"),
        *("batch statistics", "mean of all agents", "derived values", "copies of params"),
        *("gradients", "outer gradients", "checksum", "state", "public keys"),
        *("rejoin", "regroup", "result model", "result report", "result steps"),
        *("validation", "best validation", "best model", "first and last loss"),
        *("feature mean", "noisy class counts", "distance to consensus", "updated model"),
    }
    only_otherwise |= set(re.findall(r"`(masked [^`]+)`", first_cells))
    found.add("ALIVE")  # A fast run can end before the first one.
    assert found == set(re.findall(r"`([^`]+)`", first_cells)) - only_otherwise
    rosters = [x.fields["agreed"] for x in sent if getattr(x, "kind", None) == frames.Kind.ROSTER]
    entry = max(rosters, key=len)[0]
    assert entry.keys() == {
        "facts",
        "old_checkpoints",
        "salt",
        "keyed_digest",
        "certificate",
        "format",
        "workdir",
        "validation",
    }
    assert entry["facts"] == {
        "classes": ["digit 0", "digit 1", "digit 2"],
        "images": 40,
        "tests": 10,
        "agents": 1,
        "class_counts": [],
    }
    # Paths are not sent, and neither are training losses or gradient norms.
    texts = [str(x.fields) for x in sent if isinstance(x, frames.Control)]
    assert not [text for text in texts if str(tmp_path.parent) in text]
    digest = RunDirectory(tmp_path / "a").read_json("site.json")["data_digest"]
    assert not [text for text in texts if digest in text]
    (report, *_) = [x for x in sent if names.get(getattr(x, "label", [0])[0]) == "final report"]
    (content,) = frames.decode_json(bytes(report.data)).values()
    assert len(content.pop("consensus")) == 64
    assert content == {"absences": {"missed": {}, "skipped": [], "restorations": 0}, "scores": {}}


@pytest.mark.slow
def test_a_site_that_never_returns_is_reported_by_the_others(digits, tmp_path, capsys):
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
    summaries = [summary_of(tmp_path / name) for name in "bcd"]
    for summary in summaries:
        assert summary["sites_without_result"] == ["site 0 (a)"] and not summary["complete"]
        assert summary["absent_sites"]["site 0 (a)"][0][1] == 400
        assert "local_accuracy_site_0" not in summary and summary["consensus_distance"] < 1e-6
        assert summary["consensus_loss"] == summaries[0]["consensus_loss"]
    assert compare.main(["compare", str(tmp_path / "b"), f"--output={tmp_path / 'b.csv'}"]) == 0
    assert "sites absent" in capsys.readouterr().out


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
    assert simulate(data, tmp_path / "simulated", *[x for x in flags if "patience" not in x]) == 0
    assert_same_run(tmp_path / "simulated", tmp_path, "abc")
    assert all(summary_of(tmp_path / name)["complete"] for name in "abc")
