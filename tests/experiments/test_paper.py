"""The command for the CCL paper's experiments: its plans, estimate, tables and verdict."""

import re

import numpy as np
import pytest
from scipy import stats

from experiments import cifar10, presets
from experiments.paper import _estimate, forest, verdict
from experiments.paper import command as paper
from experiments.study import catalogue, figures, records, run_identity
from experiments.study.outcome import Outcome
from tests.support import tiny_main  # noqa: F401 (registers the model "mlp")
from tests.support.reported import made_up

TINY = """
seeds = [0, 1]
metrics = ["consensus_accuracy", "local_accuracy_mean"]
settings = { model = "mlp", agents = 3, alpha = 1.0, epochs = 1, batch_size = 64, devices = 1 }
[methods]
"QG-DSGDm-N" = {}
"CCL" = { lambda_m = 0.1 }
[data.digits]
title = "Digits"
[data.own]
main = "digits"
settings = { dataset = "folder", data_dir = "OWN" }
"""


@pytest.fixture
def run(tmp_path, monkeypatch, capsys):
    """Runs the command with a tiny plan; returns its exit code and its output."""
    (tmp_path / "tiny.toml").write_text(TINY)
    monkeypatch.setitem(paper.PLANS, "reduced", str(tmp_path / "tiny.toml"))
    monkeypatch.setattr(figures, "of_page", lambda found: [])
    monkeypatch.setattr(_estimate, "_SECONDS_TO_MEASURE", 0.01)

    def run(*flags):
        code = paper.main(["paper", f"--results={tmp_path}", *flags])
        return code, *capsys.readouterr()

    return run


def test_it_estimates_trains_resumes_and_recomputes(run, tmp_path):
    code, out, _ = run("--row=digits", "--seeds=0")
    assert code == 0 and re.search(r"^digits +2 +\d+ s$", out, re.MULTILINE)
    assert out.index("estimated time") < out.index("for one seed (0)")
    file = tmp_path / "tiny-digits/runs.jsonl"
    (ccl,) = [record for record in records.read(file) if "lambda_m" in record["settings"]]
    accuracy = f"{100 * ccl['summary']['consensus_accuracy']:.2f}"
    assert re.search(rf"^CCL +{accuracy}$", out, re.MULTILINE)
    assert f"CCL & {accuracy}" in (tmp_path / "tiny-digits/table.tex").read_text()

    before = file.read_bytes()
    code, out, _ = run("--row=digits", "--seeds=0")
    assert code == 0 and out.startswith("All runs are finished.")
    code, out, _ = run("--row=digits", "--recompute")
    assert code == 0 and "Unfinished: 2 of 4" in out and "Repeating CCL, seed 0" in out
    assert re.findall(r"^re(?:corded|peated) +(\S+)", out, re.MULTILINE) == [accuracy, accuracy]
    assert file.read_bytes() == before


def test_tables_without_runs_say_where_our_runs_are(run):
    code, out, _ = run("--row=digits", "--tables")
    assert code == 0 and "experiments/results of a checkout" in out


def test_a_missing_dataset_stops_it_before_any_run(run, tmp_path):
    code, out, err = run(f"--data_dir={tmp_path}")
    assert (code, out) == (2, "") and not (tmp_path / "runs").exists()
    assert err.startswith("error: Row own: ") and f"{tmp_path}/OWN" in err
    assert err.endswith("To skip this row, pass --row=digits.\n")


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        (["--row=digit"], "did you mean"),
        (["--row=digits,digits"], "--row"),
        (["--only=ring 99"], "matches no label"),
        (["--recompute"], "No selected run is finished"),
        (["--tables", "--estimate"], "cannot be combined"),
    ],
)
def test_bad_input(run, flags, message):
    code, _, err = run(*flags)
    assert code == 2 and message in err and err.count("\n") == 1


def test_missing_runs_are_counted_once_and_include_tuning(tmp_path):
    jobs = _estimate.missing_jobs(catalogue.load("paper_reduced", "cifar10"), tmp_path)
    # Three methods on 4 graphs at 2 alphas, RelaySGD on 2 chains at 2 alphas, IID data on 4 graphs.
    assert sum(not job.candidate for job in jobs) == 3 * (3 * 8 + 4 + 4)
    # Three methods at 2 alphas and IID data, with 3 learning rates each.
    assert sum(bool(job.candidate) for job in jobs) == 3 * (3 * 2 + 1)


def test_the_estimate_scales_the_measured_step_to_each_run(tmp_path, monkeypatch):
    (tmp_path / "tiny.toml").write_text(TINY)
    study = catalogue.load(str(tmp_path / "tiny.toml"), epochs=10, eval_every=10).part(["QG"])
    # Each step takes one second.
    speed = lambda run: _estimate.Speed(100.0, _estimate._step_flops(run))
    monkeypatch.setattr(_estimate, "_measure", speed)
    # An agent has 479 samples, or 8 steps per epoch, and a gradient counts as three forward passes.
    # The 3 models and their mean are evaluated twice on 360 images.
    expected = 100 + 80 + 2 * 4 * 360 / (3 * 64 * 3)
    assert _estimate.seconds(study.jobs()) == pytest.approx(2 * expected)


def outcome_with_effects(row, effects, seeds=()):
    """CCL gains `effects[label][seed]` points at the grid point with that label; None diverges."""
    study, runs = catalogue.load("paper", row, seeds), []
    for job in study.jobs():
        gains = effects.get(", ".join(job.cell), {})
        if job.config.seed in gains and job.method in ("CCL", "QG-DSGDm-N"):
            gain = gains[job.config.seed] if job.method == "CCL" else 0
            record = {"id": job.identity, "seed": job.config.seed, "classes": 10}
            record["independent_test_examples"] = 10**60  # Intervals then depend only on the seeds.
            record["status"] = "diverged" if gain is None else "done"
            record["summary"] = dict.fromkeys(study.metrics, 0.5 + (gain or 0) / 100)
            runs.append((job, record))
    return Outcome(study, runs)


def test_recompute_avoids_a_grid_point_with_a_diverged_run(monkeypatch, capsys):
    effects = {"ring 16, alpha 0.1": {123: 1, 124: None}, "ring 16, alpha 0.01": {123: 2}}
    monkeypatch.setattr(records, "value", lambda record, name: 0.1)
    monkeypatch.setattr(records, "run", lambda config, directory: {"status": "diverged"})
    paper.recompute([outcome_with_effects("cifar10", effects)])
    assert "Repeating CCL, ring 16, alpha 0.01, seed 123" in capsys.readouterr().out


def test_the_verdict_treats_seeds_as_its_samples_and_counts_each_run_once():
    shared = {123: 1, 124: 2, 125: 6}
    main = {"ring 16, alpha 0.01": shared, "Dyck 32, alpha 0.1": {123: 0, 124: None, 125: 3}}
    main["torus 32, alpha 0.1"] = {123: 30}
    rings = {"ring 16": shared, "ring 8": {123: 2, 124: 2, 125: 0}}
    outcomes = [outcome_with_effects("cifar10", main), outcome_with_effects("cifar10-rings", rings)]
    difference, *counts = verdict.effect(outcomes, "consensus_accuracy")
    # The diverged run counts as 10%, which is 40 points below its baseline.
    by_seed = np.array([1 + 0 + 2, 2 - 40 + 2, 6 + 3 + 0]) / 3 / 100
    interval = stats.ttest_1samp(by_seed, 0).confidence_interval()
    assert difference[:4] == pytest.approx((3, by_seed.mean(), *interval))
    # The two tables have 8 and 5 grid points, of which they share the rings of 16 and 32.
    assert counts == [3, 8, 1]
    one_seed = outcome_with_effects("cifar100", {"alpha 0.1": {123: 30}}, seeds=[123])
    lines = verdict.text([*outcomes, one_seed]).splitlines()
    assert lines[1].startswith(f"  consensus accuracy: {difference.text()}, cannot tell; it takes")
    # Each row's own effect is the mean in its report, although the rows are unfinished.
    for outcome in outcomes:
        (reported,) = outcome.comparisons(average=True)
        assert f"    {outcome.study.data} alone: {reported.difference.text()}" in lines
    assert "CCL, torus 32, alpha 0.1" in outcomes[0].omissions()
    assert lines[-3:] == [
        "Diverged runs, which count as chance accuracy: 1.",
        "Unfinished grid points, which are omitted: 8.",
        "Rows with fewer seeds, which are omitted: cifar100.",
    ]
    assert verdict.text([outcome_with_effects("cifar10", {})]) == ""


def test_the_forest_plot_has_each_grid_point_once_with_its_costs(tmp_path, monkeypatch):
    shared = {123: 1, 124: 2, 125: 6}
    outcomes = [
        outcome_with_effects("cifar10", {"ring 16, alpha 0.01": shared}),
        outcome_with_effects(
            "cifar10-rings", {"ring 16": shared, "ring 8": dict.fromkeys(shared, -1)}
        ),
    ]
    for runs, flops, sent in zip(
        outcomes[1].point(("ring 8",), "CCL"), (5, 3), (110, 100), strict=True
    ):
        runs[123]["cost"] = {"flops": flops}
        runs[123]["summary"]["bytes_sent_per_agent"] = sent
    drawn = []
    monkeypatch.setattr(forest.plots, "save", lambda figure, *_, **__: drawn.extend(figure.axes))
    forest.write(outcomes, tmp_path / "forest.png")
    plot, table = drawn
    labels = [label.get_text() for label in plot.get_yticklabels()]
    assert labels == [
        "cifar10, ring 16, alpha 0.01",
        "cifar10-rings, ring 8",
        "mean of 2 grid points",
    ]
    markers = [line.get_xydata()[0] for line in plot.lines if len(line.get_xydata()) == 1]
    np.testing.assert_allclose(markers, [[3, 0], [-1, 1], [1, 2]])
    assert [x.get_text() for x in table.texts if x.get_position()[1] == 1][1:] == [
        "3",
        "1.67×",
        "1.10×",
    ]


@pytest.mark.parametrize("graph", ["ring 16", "Dyck 32", "torus 32"])
def test_the_full_size_has_the_settings_of_the_authors_commands(graph):
    config = catalogue.load("paper", "cifar10").config("CCL", (graph, "alpha 0.01"))
    preset = presets.load(f"{graph.lower().replace(' ', '')}/0.01", "cifar10")
    expected = cifar10.DEFAULTS.replace(**preset, eval_every=config.eval_every)
    # The plan leaves these at the algorithm's defaults, which are the authors' values.
    defaults = {"momentum": 0.9, "weight_decay": 1e-4, "gossip_rate": config.gossip_rate or 1.0}
    assert run_identity.settings_of(config.replace(**defaults)) == run_identity.settings_of(
        expected
    )


@pytest.mark.parametrize("size", paper.PLANS)
def test_the_help_lists_the_rows(size):
    assert f"{size:10}{', '.join(catalogue.datasets(paper.PLANS[size]))}\n" in paper.__doc__


def test_made_up_records_fill_the_table_of_every_method(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(figures, "of_page", lambda found: [])
    jobs = catalogue.load("paper", "cifar10").jobs()
    records.write(tmp_path / "paper-cifar10/runs.jsonl", map(made_up, jobs))
    flags = ["--size=full", "--row=cifar10", "--tables", f"--results={tmp_path}"]
    assert paper.main(["paper", *flags]) == 0
    out = capsys.readouterr().out
    assert out.count("\nRelaySGD (chain) ") == 2 and "torus 32, alpha 0.01" in out
    assert "(grid points: 8; seeds: 3)" in out and "Unfinished" not in out

    # Printing the tables changes no report, and a filter skips the rows that it does not match.
    page = tmp_path / "paper-cifar10/results.md"
    page.write_text("mine")
    assert paper.main(["paper", *flags]) == 0
    assert paper.main(["paper", flags[0], *flags[2:], "--only=Dyck 32"]) == 0
    assert "nothing in these rows: fmnist, cifar100," in capsys.readouterr().err
    assert page.read_text() == "mine" and "torus" in page.with_name("table.tex").read_text()
    assert "torus" not in (page.parent / "partial/table.tex").read_text()
