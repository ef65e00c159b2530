"""The mains, end to end for an epoch or two: what they print, write and count."""

import json
import re

import pytest

from ccl_jax import algorithms
from ccl_jax.runs import sweep
from experiments import cifar10, cli, digits
from tests.support import tiny_main  # noqa: F401 (registers the model "mlp")

# The keys that a summary has at least.
SUMMARY = {
    *("algorithm", "topology", "agents", "alpha", "seed", "epochs", "steps", "parameters"),
    *("local_accuracy_mean", "local_accuracy_min", "local_accuracy_max", "local_accuracy_std"),
    *("consensus_accuracy", "consensus_distance", "bytes_sent_per_agent", "seconds_training"),
    *("seconds_compile", "steps_per_second", "device"),
}
# Names of flags that scripts rely on.
FLAGS = {
    *("agents", "topology", "alpha", "algorithm", "lambda_m", "lambda_d", "gossip_rate", "lr"),
    *("momentum", "weight_decay", "batch_size", "epochs", "seed", "model", "norm", "data_dir"),
    "workdir",
}
# Few agents and large batches, so that an epoch is a few steps, and a model that compiles quickly.
QUICK = ("--agents=4", "--batch_size=64", "--model=mlp", "--noprogress")


def run(main, *argv):
    """Runs a main in this process; returns its exit code."""
    body = getattr(main, "main", sweep.main)
    return cli.run_main(body, main.DEFAULTS, main.__doc__, ["main", *argv])


def read(path):
    return json.loads(path.read_text())


def rows(workdir):
    lines = (workdir / "metrics.jsonl").read_text().splitlines()
    return [json.loads(line) for line in lines]


@pytest.fixture(scope="module")
def comparison(tmp_path_factory):
    """`python -m experiments.digits`, cut to two epochs of fewer, larger steps."""
    workdir = tmp_path_factory.mktemp("digits") / "comparison"
    flags = (*QUICK, "--epochs=2", "--eval_every=1", "--nofigures", f"--workdir={workdir}")
    assert run(digits, *flags) == 0
    return workdir


def test_a_method_that_diverges_does_not_end_a_comparison(tmp_path, capsys):
    flags = (*QUICK, "--epochs=2", "--eval_every=1", "--nofigures", f"--workdir={tmp_path}")
    assert run(digits, *flags, "--lambda_m=1e30") == 1
    out, err = capsys.readouterr()
    _, _, first, second, *_ = out.splitlines()
    assert first.startswith("dsgdm-n") and second.startswith("qg-dsgdm-n")
    assert list(read(tmp_path / "comparison.json")) == ["dsgdm-n", "qg-dsgdm-n"]
    last = err.splitlines()[-1]
    assert last.startswith("error: 1 of 3 runs diverged") and "lower --lambda_m" in last


@pytest.mark.parametrize(
    "flags, message",
    [
        (("--image_size=64",), "--image_size does not apply"),
        (("--verify_checksums",), ", only to cifar10"),
        (
            ("--lambda_m=0",),
            "the weights of all feature losses are 0",
        ),
    ],
)
def test_what_a_comparison_refuses_before_it_begins(flags, message, tmp_path, capsys):
    assert run(digits, *flags, f"--workdir={tmp_path / 'c'}") == 2
    assert message in capsys.readouterr().err
    assert not (tmp_path / "c").exists()


@pytest.mark.slow
def test_a_comparison_says_how_to_go_on(tmp_path, capsys):
    flags = (*QUICK, "--epochs=1", "--batch_size=256", "--nofigures", "--quiet")
    assert run(digits, *flags, f"--workdir={tmp_path / 'c'}") == 0
    assert "next:" not in capsys.readouterr().out
    flags = (*QUICK, "--epochs=2", "--batch_size=256", "--nofigures", "--resume")
    assert run(digits, *flags, f"--workdir={tmp_path / 'c'}") == 0
    out, err = capsys.readouterr()
    assert err.count("from 1 to 2 epochs, with") == 3
    _, predict, export, compare, _ = out.splitlines()[-5:]
    means = {k: v["local_accuracy_mean"] for k, v in read(tmp_path / "c/comparison.json").items()}
    best = max(means, key=means.get).removesuffix(" + qg-dsgdm-n").lower()
    assert predict.endswith(f"experiments.predict --run={tmp_path}/c/{best}")
    assert export.endswith(f"experiments.export --run={tmp_path}/c/{best} --format=npz")
    assert compare.endswith(f"experiments.compare {tmp_path}/c")
    for name in ("dsgdm-n", "qg-dsgdm-n", "ccl"):
        assert [row["epoch"] for row in rows(tmp_path / "c" / name)] == [1, 2]


def test_a_comparison_goes_on_only_where_there_is_one(comparison, tmp_path, capsys):
    assert run(digits, *QUICK, "--resume", f"--workdir={tmp_path}") == 2
    assert f"{tmp_path} holds none of these runs; omit --resume" in capsys.readouterr().err
    # The saved settings say whether a directory holds one method or the comparison.
    for there, methods in ((comparison / "ccl", 1), (comparison, 3)):
        assert run(digits, "--resume", "--nofigures", f"--workdir={there}") == 0
        assert capsys.readouterr().err.count("this is its result") == methods


def test_the_methods_share_data_and_start(comparison):
    configs = [read(comparison / name / "config.json") for name in ("dsgdm-n", "qg-dsgdm-n", "ccl")]
    chosen = {"workdir", "algorithm", "lambda_m", "lambda_d"}
    for config in configs:
        inputs = config["made_with"]["inputs"]
        for name in [name for name in inputs if name.startswith(("algorithm ", "loss "))]:
            del inputs[name]
    for config in configs[1:]:
        assert {k: v for k, v in config.items() if k not in chosen} == {
            k: v for k, v in configs[0].items() if k not in chosen
        }
    assert [c["algorithm"] for c in configs] == ["dsgdm-n", "qg-dsgdm-n", "qg-dsgdm-n"]
    assert [c["lambda_m"] for c in configs] == [0.0, 0.0, 0.1]
    assert [c["lambda_d"] for c in configs] == [0.0, 0.0, 0.1]


def test_bytes_are_those_of_the_protocol(comparison):
    """Two neighbours, 4 bytes a number; CCL adds class sums and counts: 10 x 6 + 10."""
    for name, extra in (("dsgdm-n", 0), ("qg-dsgdm-n", 0), ("ccl", 10 * 6 + 10)):
        summary = read(comparison / name / "summary.json")
        assert read(comparison / "comparison.json")[summary["label"]] == summary
        assert summary.keys() >= SUMMARY
        # 1,437 training images, 359 for each of 4 agents, 6 batches of 64.
        assert summary["steps"] == 2 * 6
        assert summary["parameters"] == 460  # 64 x 6 + 6 and 6 x 10 + 10
        assert summary["bytes_sent_per_agent"] == 12 * 2 * 4 * (460 + extra)


def test_metrics_have_one_object_an_epoch(comparison):
    for name in ("dsgdm-n", "ccl"):
        first, last = rows(comparison / name)
        summary = read(comparison / name / "summary.json")
        assert (first["epoch"], last["epoch"]) == (1, 2)
        assert (first["step"], last["step"]) == (6, 12)
        assert 2 * first["bytes_sent_per_agent"] == last["bytes_sent_per_agent"]
        for key in ("cross_entropy", "lr", "consensus_distance", "local_accuracy_std"):
            assert isinstance(last[key], float)
            assert summary[key] == last[key]
        losses = {"model_variant_loss", "data_variant_loss"}
        assert losses & set(last) == (losses if name == "ccl" else set())
        low, mean, high = (last[f"local_accuracy_{k}"] for k in ("min", "mean", "max"))
        assert 0 <= low <= mean <= high <= 1
        # 360 test images: every accuracy of one model is a multiple of 1/360.
        for accuracy in (low, high, last["consensus_accuracy"]):
            assert 360 * accuracy == pytest.approx(round(360 * accuracy), abs=1e-6)


@pytest.mark.slow
def test_one_method_alone_prints_its_table_and_learns(tmp_path, capsys):
    workdir = tmp_path / "run"
    flags = ("--algorithm=qg-dsgdm-n", "--lambda_m=0.1", "--lambda_d=0.1", "--alpha=10", "--lr=0.3")
    flags += ("--epochs=6", "--batch_size=32", "--model=digits-cnn", f"--workdir={workdir}")
    code = run(digits, *QUICK, *flags)
    out, err = capsys.readouterr()
    assert (code, err) == (0, "")
    head, rule, row, legend, where, *others = out.splitlines()
    assert (
        " ".join(head.split()) == "method local mean min max consensus disagreement MB sent rounds"
    )
    assert set(rule) == {"-", " "}
    summary = read(workdir / "summary.json")
    keys = (*(f"local_accuracy_{x}" for x in ("mean", "min", "max")), "consensus_accuracy")
    assert row.removeprefix("CCL + qg-dsgdm-n").split() == [
        *(f"{summary[key]:.2%}" for key in keys),
        f"{summary['consensus_distance']:.4f}",
        f"{summary['bytes_sent_per_agent'] / 1e6:.2f}",
        str(2 * summary["steps"]),
    ]
    assert legend.endswith("tested on all test images of digits.")
    assert where == f"run directory: {workdir}" and others[0] == "next:"
    # Chance is 0.1; in the evaluations of epochs 1, 5 and 6 it must be clearly better in the end.
    assert [row["epoch"] for row in rows(workdir) if "consensus_accuracy" in row] == [1, 5, 6]
    assert summary["consensus_accuracy"] > 0.4


@pytest.mark.slow
def test_heterogeneity_is_measured_for_a_baseline_without_traffic(comparison, tmp_path):
    flags = ("--algorithm=dsgdm-n", "--measure_heterogeneity", "--epochs=2", "--eval_every=1")
    assert run(digits, *QUICK, *flags, f"--workdir={tmp_path / 'measured'}") == 0
    plain, measured = rows(comparison / "dsgdm-n"), rows(tmp_path / "measured")
    for without, row in zip(plain, measured, strict=True):
        assert "model_variant_loss" not in without
        assert row["model_variant_loss"] > 0
        assert row["data_variant_loss"] > 0
        assert row["bytes_sent_per_agent"] == without["bytes_sent_per_agent"]
        assert row["cross_entropy"] == pytest.approx(without["cross_entropy"], rel=1e-4)


def test_a_flagfile_gives_flags_that_the_command_line_overrides(tmp_path):
    file = tmp_path / "settings.flags"
    file.write_text("--algorithm=dsgd\n# a comment\n--epochs=3\n--hparam=a=1\n--hparam=b=2\n")
    seen = []
    argv = ["main", f"--flagfile={file}", "--epochs=1"]
    code = cli.run_main(lambda *args: seen.append(args), digits.DEFAULTS, "", argv)
    assert code == 0
    ((config, given),) = seen
    assert (config.algorithm, config.epochs, config.agents) == ("dsgd", 1, 8)
    assert config.hparam == ("a=1", "b=2")
    assert given == {"algorithm", "epochs", "hparam"}


def test_help_is_grouped_and_complete(capsys):
    assert run(digits, "--help") == 0
    common = capsys.readouterr().out.splitlines()
    assert 30 < len(common) <= 80 and "--helpfull shows all flags." in common
    listed = {line.split()[0] for line in common if line.startswith("  --")}
    assert {"--gossip_rate", "--distance", "--feature_loss", "--baseline"} <= listed
    assert run(digits, "--helpfull") == 0
    out, err = capsys.readouterr()
    assert err == ""
    lines = out.splitlines()
    assert max(map(len, lines)) <= 100
    groups = [line for line in lines if line.endswith(":") and not line.startswith(" ")]
    assert len(groups) >= 4
    shown = {line.split()[0].removeprefix("--") for line in lines if line.startswith("  --")}
    assert {name.removeprefix("[no]") for name in shown} >= FLAGS
    assert {name for name in shown if name.startswith("[no]")} == {
        *("[no]download", "[no]progress", "[no]figures")
    }
    assert f"[{digits.DEFAULTS.lr}]" in out
    assert set(re.split(r"[\s,]+", out)) >= set(algorithms.REGISTRY)  # Names stay whole.


@pytest.mark.parametrize(
    "flags, label, has_note",
    [
        ([], "qg-dsgdm-n", True),
        (["--quiet"], "qg-dsgdm-n", False),
        (["--lambda_m=0.1", "--lambda_d=0.1"], "CCL + qg-dsgdm-n", False),
        (["--preset=ring16/0.01"], "CCL + qg-dsgdm-n", False),
    ],
)
def test_cifar10_reports_when_ccl_is_off(flags, label, has_note, monkeypatch, capsys):
    trained = []
    monkeypatch.setattr(sweep, "main", lambda config, given: trained.append(config.label))
    assert run(cifar10, *flags) == 0
    assert trained == [label]
    assert ("--lambda_m=0.1 --lambda_d=0.1" in capsys.readouterr().err) == has_note
