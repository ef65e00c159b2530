"""Labels that are a time to an event."""

import tomllib

import jax
import numpy as np
import pytest
from scipy import stats

import ccl_jax
from ccl_jax.tasks.tabular import new_rows, schema, survival
from tests.support import reports
from tests.tasks.test_tabular import read, saved, settings

COLUMNS = {"label_column": "relapse", "time_column": "days"}


def test_with_one_rate_the_loss_is_that_of_an_exponential_distribution():
    axis = survival.Survival(starts=(0, 2, 5), rates=(1, 1, 1), follow_up=9).at([1, 7])
    targets = np.array([[0, 1], [2, 1], [3.5, 0], [8, 1]], np.float32)
    outputs, truth = np.full((4, 3), np.log(0.3), np.float32), stats.expon(scale=1 / 0.3)
    expected = np.where(targets[:, 1], truth.logpdf(targets[:, 0]), truth.logsf(targets[:, 0]))
    np.testing.assert_allclose(axis.loss((None, outputs), targets), -expected, rtol=1e-6)
    np.testing.assert_allclose(axis.risks(outputs)[0], truth.cdf([1, 7]), rtol=1e-6)


def test_an_output_that_is_far_too_high_has_a_bounded_gradient():
    axis = survival.Survival(starts=(0, 2), rates=(1, 1), follow_up=9)
    targets = np.array([[3, 1], [0, 0]], np.float32)
    gradient = jax.grad(lambda x: axis.loss((None, x), targets).sum())(
        np.full((2, 2), 40, np.float32)
    )
    np.testing.assert_allclose(gradient, [[16 / 3, 8 / 3 - 1], [0, 0]], atol=1e-4)


def test_times_in_weeks_are_refused_among_times_in_days(tmp_path):
    table = reports.rotterdam()
    weeks = table.assign(days=table.days / np.where(table.site == "north", 7, 1))
    with pytest.raises(ValueError, match=r"days is typically \d+ at north"):
        read(saved(weeks, tmp_path / "t.csv"), site_column="site", model="linear", **COLUMNS)
    _, fitted = read(
        saved(table, tmp_path / "t.csv"), site_column="site", model="linear", **COLUMNS
    )
    rows = new_rows.read(weeks[weeks.site == "north"], [], fitted.schema)
    with pytest.raises(ValueError, match=r"days is typically .* check its unit"):
        new_rows.check_times(rows, fitted, check_scale=True)


@pytest.mark.parametrize("decimals", [0, 1, 6])
def test_the_c_index_is_exact_with_any_ties(decimals):
    rng = np.random.default_rng(decimals)
    risks = rng.normal(size=300).round(decimals)
    times, events = (3 * rng.exponential(np.exp(-risks))).round(decimals), rng.random(300) < 0.6
    found = survival.c_index((None, risks[:, None]), np.c_[times, events])
    assert found == pytest.approx(reports.c_index(times, events, risks), abs=1e-12)


def test_the_default_model_ranks_and_is_calibrated_at_another_hospital(tmp_path):
    path = saved(reports.rotterdam(), tmp_path / "t.csv")
    result = ccl_jax.train(
        settings(path, site_column="site", eval_every=100, **COLUMNS), save=False
    )
    rows = reports.gbsg()
    with pytest.warns(UserWarning, match="grade has 81 of 686 values outside"):
        risks = result.run.at_times([1826]).predict(rows)[:, 0]
    # Royston and Altman (2013) report 0.65 for a Cox model.
    assert reports.c_index(rows.days, rows.relapse, risks) > 0.65
    assert risks.mean() == pytest.approx(
        1 - reports.kaplan_meier(rows.days, rows.relapse, 1826), abs=0.06
    )
    with pytest.raises(ValueError, match="not all within the follow-up"):
        result.run.at_times([36_500])


def test_every_censored_row_is_used_and_a_row_without_a_time_is_counted(tmp_path):
    table = reports.gbsg()
    table.loc[:2, "days"] = np.nan
    dataset, _ = read(saved(table, tmp_path / "t.csv"), model="linear", **COLUMNS)
    assert dataset.train.size + dataset.test.size == 683
    assert any("Rows without a value of days are not used: 3 of 686" in x for x in dataset.notes)
    with pytest.raises(ValueError, match="a time cannot be negative"):
        read(saved(table.assign(days=table.days - 20), tmp_path / "t.csv"), **COLUMNS)


def test_an_event_that_is_not_evident_must_be_declared(tmp_path):
    table = reports.gbsg()
    _, plain = read(saved(table, tmp_path / "t.csv"), model="linear", **COLUMNS)
    path = saved(table.assign(relapse=np.where(table.relapse, "ill", "well")), tmp_path / "t.csv")
    with pytest.raises(ValueError, match="unknown whether ill or well is the event"):
        read(path, **COLUMNS)
    _, declared = read(path, model="linear", class_names="well,ill", **COLUMNS)
    assert declared.effects == plain.effects


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ('relapse = ["yes", "no"]', ("no", "yes")),
        ("relapse = [0, 1]\nschema.event = 0", ("1", "0")),
        ('relapse = ["dead", ["alive", "moved"]]\nschema.event = "Dead"', ("alive", "dead")),
        ("relapse = [1, 2]", "does not declare which"),
        ("relapse = [0, 1, 2]", "needs two classes"),
    ],
)
def test_the_event_of_a_schema(line, expected):
    entries = tomllib.loads(reports.SCHEMA.replace("relapse = [0, 1]", line))
    if isinstance(expected, str):
        with pytest.raises(ValueError, match=expected):
            schema.of(entries, None, "s")
    else:
        assert schema.of(entries, None, "s").label.names == expected
