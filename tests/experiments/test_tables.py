"""The generated tables of the documentation agree with the records."""

import collections
import json
import re
import shutil

import numpy as np
import pytest
from matplotlib.figure import Figure
from scipy import stats

from experiments._tables import (
    accuracy,
    ccl_cost,
    equal_time,
    figure,
    sources,
    speed,
    update,
)
from experiments.paper import command as paper
from experiments.study import catalogue
from experiments.study.outcome import Outcome

MANUAL = [sources.ROOT / "README.md", *sorted(sources.ROOT.glob("docs/*.md"))]


def gains_of_ccl(folders):
    """Returns each dataset's share of CCL's mean gain in points, `[seeds, parts of the test set]`."""
    runs = {
        run["id"]: run
        for folder in folders
        for run in sources.read(f"paper_reduced-{folder}/runs.jsonl")
        if run.get("on_test_parts")  # Only the final runs of CCL and its baseline have them.
    }
    gains = collections.defaultdict(lambda: np.zeros((3, 50)))
    for run in runs.values():
        parts = np.array(run["on_test_parts"]["consensus_accuracy"])
        parts += (
            run["summary"]["consensus_accuracy"] - parts.mean()
        )  # Their sizes can differ by one.
        sign = 1 if "lambda_m" in run["settings"] else -1
        gains[run["settings"]["dataset"]][run["seed"] - 123] += sign * 100 * parts
    grid_points = len(runs) / (2 * 3)
    return [total / grid_points for total in gains.values()]


def margin_by_analysis_of_variance(gains):
    seeds, parts = gains.shape
    residuals = gains - gains.mean(axis=0) - gains.mean(axis=1, keepdims=True) + gains.mean()
    of_residuals = np.sum(residuals**2) / ((seeds - 1) * (parts - 1))
    of_parts = max(gains.mean(axis=0).var(ddof=1) - of_residuals / seeds, 0)
    of_seeds = stats.ttest_1samp(gains.mean(axis=1), 0).confidence_interval().high - gains.mean()
    return np.hypot(of_seeds, stats.t.ppf(0.975, parts - 1) * np.sqrt(of_parts / parts))


def interval(mean, margin, digits=2):
    low, high = (f"{x:+.{digits}f}" for x in (mean - margin, mean + margin))
    return f"[{low}, {high}]".replace("-", "−")


def test_all_pages_are_up_to_date():
    assert update.main(["--check"]) == 0


@pytest.mark.parametrize(
    "first, second",
    [("| QG-DSGDm-N ", "| CCL + QG-DSGDm-N "), ("| own models ", "| consensus model ")],
    ids=["rows", "columns"],
)
def test_swapped_labels_fail_the_check_until_the_update(first, second, tmp_path, monkeypatch):
    original = (sources.ROOT / "docs/results.md").read_text()
    swapped = second.join(part.replace(second, first) for part in original.split(first))
    page = tmp_path / "results.md"
    page.write_text(swapped)
    monkeypatch.setattr(update, "pages", lambda: [page])
    assert update.main(["--check"]) == 1 and page.read_text() == swapped
    assert update.main([]) == 0 and page.read_text() == original


def test_the_manual_has_no_typed_table_of_measurements():
    measurement = re.compile(r"^\|.* [+−]?\d+\.\d+(?: ± | \[[+−]|%? \| \d+\.\d).*", re.MULTILINE)
    text = "".join(page.read_text() for page in MANUAL)
    assert measurement.search(text)
    assert measurement.findall(update.GENERATED.sub("", text)) == []


def test_the_table_the_report_and_the_command_agree_with_scipy(tmp_path, capsys):
    folder = sources.RESULTS / "paper_reduced-cifar10"
    (gains,) = gains_of_ccl(["cifar10"])
    effect = f"{gains.mean():+.2f} {interval(gains.mean(), margin_by_analysis_of_variance(gains))}"

    header, rows = accuracy.ccl_effect()
    assert rows[0][header.index("consensus model")] == effect
    assert effect in (folder / "results.md").read_text()
    shutil.copytree(folder, tmp_path / folder.name)
    assert paper.main(["paper", "--row=cifar10", "--tables", f"--results={tmp_path}"]) == 0
    assert f"consensus accuracy: {effect}" in capsys.readouterr().out


def test_a_bootstrap_confirms_the_interval_of_the_readme():
    datasets = gains_of_ccl(["cifar10", "cifar10-rings", "cifar100", "imagenette", "pacs"])
    mean, margin = sum(datasets).mean(), margin_by_analysis_of_variance(sum(datasets))
    assert accuracy.ccl_effect()[1][-1][3] == f"{mean:+.2f} {interval(mean, margin)}"
    for page in ("README.md", "docs/results.md"):
        assert (
            f"interval is {interval(mean, margin, digits=1)}" in (sources.ROOT / page).read_text()
        )

    rng = np.random.default_rng(0)
    seeds = rng.integers(3, size=(20_000, 3, 1))
    resampled = sum(x[seeds, rng.integers(50, size=(20_000, 1, 50))] for x in datasets)
    standard_error = resampled.mean(axis=(1, 2)).std()
    assert stats.t.ppf(0.975, 2) * standard_error == pytest.approx(margin, rel=0.15)


def test_the_effect_of_ccl_pools_the_distinct_grid_points_of_complete_rows(monkeypatch):
    gains = {"cifar10": 0.01, "cifar100": 0.14, "imagenette-mobilenet": 0.3, "cifar10-rings": 0.01}

    def outcome(name, data):
        study = catalogue.load(name, data)
        runs = []
        for job in study.jobs():
            value = 0.5 + gains.get(data, 0.4) * (job.method == "CCL")
            record = {"id": job.identity, "seed": job.config.seed, "status": "done"}
            runs.append((job, record | {"summary": dict.fromkeys(study.metrics, value)}))
        return Outcome(study, runs if data in gains else runs[:-1])

    monkeypatch.setattr(sources, "outcome", outcome)
    _, (*rows, pooled) = accuracy.ccl_effect()
    assert [re.match(r"\[(.*?)\]", row[0])[1] for row in rows] == list(gains)
    # The rings add three grid points to CIFAR-10's eight, and MobileNet has only one seed.
    # The mean is (11 * 1 + 2 * 14) / 13 = 3 points.
    assert pooled[1:3] == ["13", "3"] and pooled[3].startswith("+3.00")


def test_the_operations_of_ccl_and_its_variant():
    header, rows = ccl_cost.table()
    # A step costs 3 forward passes, 4 with the variant, and 5 (ring) or 6 (Dyck graph) with CCL.
    operations = ["1.67× to 2.00×", "1.33×", "1.33×", "1.25× to 1.50×", "1.00×"]
    assert [row[header.index("operations")] for row in rows] == operations


def test_columns_are_formatted_from_a_json_file(tmp_path, monkeypatch):
    (tmp_path / "times.json").write_text(json.dumps([{"bits": 4, "time": {"step": 0.26}}]))
    monkeypatch.setattr(sources, "RESULTS", tmp_path)
    table = speed.columns("times.json", "format=int{bits}", "seconds per step={time[step]:.1f}")
    assert table == (["format", "seconds per step"], [["int4", "0.3"]])


def test_the_readme_gives_every_seed_of_the_best_result():
    runs = sources.full_size_runs()["tree-all-reduce (SOAP)"]
    accuracies = {f"{run['summary']['local_accuracy_mean']:.1%}" for run in runs}
    assert accuracies <= set(re.findall(r"[\d.]+%", MANUAL[0].read_text()))


def test_the_readme_figure_shows_the_consensus_model_and_the_own_models():
    consensus, own = figure.draw().axes
    # The accuracies of CCL's two seeds in the study main_table.
    for axes, final in ((consensus, [76.82, 75.50]), (own, [62.80, 62.97])):
        ends = [line.get_xydata()[-1] for line in axes.lines if len(line.get_xdata()) > 3]
        np.testing.assert_allclose(ends[-2:], [[39_200, value] for value in final], atol=0.005)
    assert "consensus" in consensus.get_title() and "own" in own.get_title()


def runs_at_equal_time(data, **settings):
    """Returns the summaries of a method's three test runs, in the order of their seeds."""
    runs = [
        run
        for run in sources.read(f"equal_time_rivals-{data}/runs.jsonl")
        if settings.items() <= run["settings"].items() and "validation" not in run["settings"]
    ]
    assert len(runs) == 3
    return [run["summary"] for run in sorted(runs, key=lambda run: run["seed"])]


@pytest.mark.parametrize(
    "panel, data, metrics",
    [
        (0, "regions", ["local_accuracy_mean", "consensus_accuracy"]),
        (1, "slow-links", ["local_accuracy_mean", "consensus_accuracy"]),
        (2, "slow-agents", ["local_accuracy_mean", "consensus_accuracy"]),
        (3, "slow-agents", ["local_accuracy_slow_classes", "local_accuracy_fast_classes"]),
    ],
)
def test_the_figure_at_equal_time_shows_each_run_in_the_row_of_its_method(panel, data, metrics):
    axes = Figure().subplots()
    _, draw = equal_time.drawing().panels[panel]
    draw(axes)
    labels = [label.get_text() for label in axes.get_yticklabels()]
    lines = [line for line in axes.lines if labels[round(line.get_ydata()[0])] == "gossip learning"]
    runs = runs_at_equal_time(data, algorithm="gossip-learning")
    assert len(labels) == 12
    for line, metric in zip(lines, metrics, strict=True):
        expected = [100 * run[metric] for run in runs]
        np.testing.assert_allclose(sorted(line.get_xdata()), sorted(expected))
