"""The numbers and the page of a report on classes or numbers, and the model of a site alone."""

import base64
import csv
import json

import numpy as np
import pandas as pd
import pytest
import statsmodels.api as sm
from scipy import special
from sklearn import metrics

from ccl_jax.tasks.tabular import schema, single_site
from ccl_jax.tasks.tabular.histograms import Pool
from ccl_jax.tasks.tabular.preprocessing import Label, Preprocessing
from ccl_jax.tasks.tabular.report import _curves, _patients, scores
from experiments import cli, train
from tests.support import reports
from tests.tasks.test_tabular import hospitals, patients, read, saved

POOLS = pytest.mark.parametrize("pool", [Pool(), Pool(is_joint=True)], ids=["exact", "histograms"])


def labelled(label):
    return Preprocessing(label, (), (), 0, schema.Schema(label.column, ()))


def predictions(classes, rows=360, each=3):
    rng = np.random.default_rng(classes)
    logits = rng.normal(size=(rows, classes)) + np.repeat(
        rng.normal(size=(rows // each, classes)), each, 0
    )
    labels = (0.7 * logits + rng.gumbel(size=logits.shape)).argmax(axis=1)
    return scores.Predictions(logits, labels, np.arange(rows) // each)


@POOLS
@pytest.mark.parametrize("classes", [2, 3])
def test_scores_of_classes_and_their_jackknife_over_patients(classes, pool):
    found = predictions(classes)

    def of(x):
        chances = special.softmax(x.outputs, axis=1)
        return [
            metrics.roc_auc_score(
                x.targets, chances if classes > 2 else chances[:, 1], multi_class="ovr"
            ),
            metrics.accuracy_score(x.targets, chances.argmax(axis=1)),
            metrics.balanced_accuracy_score(x.targets, chances.argmax(axis=1)),
        ]

    without = np.array([of(found.select(found.groups != k)) for k in np.unique(found.groups)])
    measured = scores.measure(found, pool).values()
    for score, value, others in zip(measured, of(found), without.T, strict=True):
        assert score.value == pytest.approx(value, abs=1e-4 if pool.is_joint else 1e-12)
        assert score[1:] == pytest.approx(reports.wilson(value, others), abs=0.002)


@POOLS
def test_curves_of_a_class(pool):
    found = predictions(2)
    (curves,) = _curves.of(labelled(Label("ill", ("no", "yes"))), found, pool).values()
    log_odds = found.outputs[:, 1] - found.outputs[:, 0]
    risks = special.expit(log_odds)
    fit = sm.Logit(found.targets, sm.add_constant(log_odds)).fit(
        cov_type="cluster", cov_kwds={"groups": found.groups}
    )
    assert curves.slope == pytest.approx([fit.params[1], *fit.conf_int()[1]], rel=1e-4)
    assert curves[1:3] == pytest.approx([risks.mean(), found.targets.mean()])
    reports.check_roc(curves.roc, found.targets, risks)
    for point, some in zip(
        curves.calibration, reports.in_groups(curves.calibration, risks), strict=True
    ):
        assert point[1:] == pytest.approx([risks[some].mean(), found.targets[some].mean()])
        assert np.bincount(found.targets[some]).min() >= 5


@POOLS
def test_scores_and_calibration_of_numbers(pool):
    rng = np.random.default_rng(0)
    outputs = rng.normal(500, 100, 300)
    found = scores.Predictions(
        outputs, 100 + 0.8 * outputs + rng.normal(0, 60, 300), np.arange(300)
    )
    measured = scores.measure(found, pool)
    for name, metric in {"rmse": metrics.root_mean_squared_error, "r2": metrics.r2_score}.items():
        value, low, high = measured[name]
        assert value == pytest.approx(metric(found.targets, outputs))
        without = [metric(np.delete(found.targets, k), np.delete(outputs, k)) for k in range(300)]
        assert high - low == pytest.approx(2 * 1.968 * np.std(without) * 299**0.5, rel=0.02)
    (curves,) = _curves.of(labelled(Label("cost", (), 480, 90)), found, pool).values()
    fit = sm.OLS(found.targets, sm.add_constant(outputs)).fit()
    assert curves.slope == pytest.approx([fit.params[1], *fit.conf_int()[1]])
    for point, some in zip(
        curves.calibration, reports.in_groups(curves.calibration, outputs), strict=True
    ):
        assert point[1:] == pytest.approx([outputs[some].mean(), found.targets[some].mean()])


@pytest.mark.parametrize(
    ("counts", "expected"),
    [([50, 5, 0], []), ([50, 4, 9, 0], [1, 2]), ([1, 1, 7, 50], [0, 1, 2]), ([3, 3, 50], [0, 1])],
)
def test_a_hidden_count_does_not_follow_from_the_total(counts, expected):
    assert np.flatnonzero(_patients.hidden(np.array(counts))).tolist() == expected


def test_a_run_names_the_hospitals_hides_small_counts_and_keeps_names_as_text(tmp_path, capsys):
    hostile = "=<script>$x$"
    for seed, (name, rows) in enumerate({"<b>north": 300, "south": 200, "tiny": 15}.items()):
        table = patients(rows, seed, name).rename(columns={"age": hostile})
        # Five training or test rows would show a count, and so would the mean of a rare code.
        saved(table.assign(flag=1 * (table.index % 40 == 1)), tmp_path / "data" / f"{name}.csv")
    flags = [
        "--task=tabular",
        f"--data_dir={tmp_path}/data",
        "--label_column=ill",
        "--model=linear",
    ]
    flags += ["--devices=1", f"--workdir={tmp_path}/run"]
    assert cli.run_main(train.main, train.DEFAULTS, None, ["train", *flags]) == 0
    auc = json.loads((tmp_path / "run/summary.json").read_text())["consensus_auc"]
    printed = capsys.readouterr().out
    assert printed.count(f"{auc:.3f} [") == 1 and f"{auc:.4f}" not in printed
    assert "<b>north" in printed

    page = reports.Page(tmp_path / "run/report.html")
    assert not page.tags & {"script", "b", "a", "link"}
    cells, by_site = page.sections["Patients"], page.sections["Scores"]
    assert f"{hostile}, mean (SD)" in cells
    for level in ("flag: 0", "flag: 1"):
        assert cells[cells.index(level) + 2] == "hidden" != cells[cells.index(level) + 1]
    assert by_site[by_site.index("tiny") :][1:5] == ["hidden"] * 4
    assert [x == "hidden" for x in by_site[by_site.index("south") :][1:5]] == [
        True,
        False,
        True,
        True,
    ]
    assert b"<script" not in base64.b64decode(page.sections["Effects"][0].partition(",")[2])
    with (tmp_path / "run/effects.csv").open() as file:
        assert f"'{hostile}" in [row["column"] for row in csv.DictReader(file)]


def test_a_site_alone_has_the_preprocessing_of_its_own_rows(tmp_path):
    dataset, joint = read(hospitals(tmp_path))
    own = {
        dataset.client_names[client]: dataset.train.select(rows)
        for client, rows in dataset.train.by_client().items()
    }
    first, second = (single_site.fit(joint, own[name]) for name in "ab")
    assert "rare" in first.input_names and "rare" not in second.input_names
    assert second.rows == own["b"].size
    ages = reports.as_frame(dataset, own["b"]).age
    assert second.numeric[0].mean == pytest.approx(ages.mean(), rel=1e-6) != joint.numeric[0].mean
    inputs, _ = single_site.encoded(own["b"], joint, second).take(np.arange(len(ages)))
    pd.testing.assert_series_equal(
        pd.Series(inputs["numbers"][:, 0], dtype=float, name="age"), ages
    )
    assert inputs["numbers"].shape[1] == len(second.numeric)
