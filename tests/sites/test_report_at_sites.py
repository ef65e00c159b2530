"""Four real sites with the Rotterdam table pool a report, and the GBSG table validates their model."""

import json

import numpy as np
import pandas as pd
import pytest

import ccl_jax
from ccl_jax.runs import api
from ccl_jax.sites.driver import summing
from ccl_jax.sites.joint_run.sums import Sums
from experiments import predict
from tests.support import real_sites, reports
from tests.support.reports import SITES

POOLED = ("Patients", "Scores", "Calibration and discrimination", "Effects")


class Killed(Exception):
    pass


@pytest.fixture
def run_sites(tmp_path, one_device, quick_redial):
    (data := tmp_path / "data").mkdir()
    for name, rows in reports.rotterdam().groupby("site"):
        rows.drop(columns="site").to_csv(data / f"{name}.csv", index=False)
    (tmp_path / "schema.toml").write_text(reports.SCHEMA)

    def run_and_restart(flags):
        try:
            real_sites.run_site(flags)
        except Killed:
            real_sites.forget_calls(tmp_path / "sites.toml", "north")
            real_sites.run_site(flags)

    def run_sites(*flags, names=SITES, running=None):
        if not (tmp_path / "sites.toml").exists():
            real_sites.write_site_file(tmp_path, names)
        common = ["--task=tabular", f"--schema={tmp_path}/schema.toml", "--noalone", *flags]
        common.append(f"--sites={tmp_path}/sites.toml")
        real_sites.map_in_threads(
            run_and_restart,
            [
                [*common, f"--name={x}", f"--data_dir={data / x}.csv", f"--workdir={tmp_path / x}"]
                for x in running or names
            ],
        )

    return run_sites


def test_every_number_is_that_of_the_pooled_rows(run_sites, tmp_path, monkeypatch, capsys):
    total, kills = Sums.total, [Killed]

    def kill_once(sums, values, label, *others):
        if label == "report-1-4" and sums.messages.config.workdir.endswith("north") and kills:
            raise kills.pop()
        return total(sums, values, label, *others)

    monkeypatch.setattr(Sums, "total", kill_once)
    # Matplotlib's settings are global, so only a single site can draw in this process.
    run_sites("--model=linear", "--trust_peers", "--nofigures")
    assert not kills
    stored = [json.loads((tmp_path / x / "report.json").read_text()) for x in SITES]
    assert all(x == stored[0] for x in stored)
    pages = [reports.Page(tmp_path / x / "report.html").sections for x in SITES]
    assert all(page[title] == pages[0][title] for page in pages for title in POOLED)
    sent = pages[1]["What left this site"]
    assert "report of north" in sent[0]
    assert sent[sent.index("counts and histograms for the report") + 1] == "consent, with masks"
    assert sent[sent.index("the site's test scores") + 1] == "consent, without masks"

    report, run = stored[0], ccl_jax.load_run(tmp_path / "west")
    dataset = api.read(run.config.replace(data_dir=str(tmp_path / "data")))
    train, test = (reports.as_frame(dataset, x) for x in (dataset.train, dataset.test))
    risks = run.predict(test)
    reports.check_characteristics(report["characteristics"], [train, test])
    reports.check_hazard_ratios(pd.read_csv(tmp_path / "west/effects.csv"), train)
    reports.check_c_index(report["pooled"]["metrics"]["c_index"], test, risks[:, 0])
    assert list(report["sites"]) == list(SITES)
    for name, rows in test.groupby("site"):
        assert report["sites"][name]["rows"] == len(rows)
        reports.check_c_index(
            report["sites"][name]["metrics"]["c_index"], rows, risks[rows.index, 0]
        )
    for curves, of_time, time in zip(report["curves"], risks.T, (730, 1826), strict=True):
        reports.check_curves(curves, test, of_time, time)

    # A finished site repeats its report from the stored sums, without the others.
    monkeypatch.setattr(summing, "_compute", None)
    (tmp_path / "east/report.html").unlink()
    run_sites("--model=linear", "--trust_peers", "--figures", running=["east"])
    page = reports.Page(tmp_path / "east/report.html").sections
    assert page["Scores"] == pages[0]["Scores"]
    assert page["Effects"][0].startswith("data:image/svg+xml")
    assert (tmp_path / "east/figures/effects.png").exists()

    (rows := reports.gbsg()).to_csv(tmp_path / "gbsg.csv", index=False)
    flags = [f"--run={tmp_path}/west", f"--inputs={tmp_path}/gbsg.csv", "--times=1000"]
    assert predict.main(["predict", *flags, f"--output={tmp_path}/out.csv"]) == 0
    risks = pd.read_csv(tmp_path / "out.csv").risk_1000.to_numpy()
    np.testing.assert_allclose(risks, run.at_times([1000]).predict(rows)[:, 0], rtol=1e-6)
    value = reports.c_index(rows.days, rows.relapse, risks)
    assert value > 0.64 and f"c_index  {value:.4f}" in capsys.readouterr().out
    page = reports.Page(tmp_path / "out-report.html").sections
    assert page.keys() == pages[0].keys()
    assert any(text.startswith(f"{value:.3f} [") for text in page["Scores"])
    observed = 1 - reports.kaplan_meier(rows.days, rows.relapse, 1000)
    assert f"{observed:.1%}" in page["Calibration and discrimination"]


def test_a_private_site_reports_only_its_own_rows_and_no_intervals(run_sites, tmp_path):
    flags = ["--model=linear", "--dp_epsilon=8", "--trust_peers", "--epochs=30", "--nofigures"]
    run_sites(*flags, names=("south", "west"))
    assert [x.name for x in (tmp_path / "west").glob("sum-*")] == ["sum-numbers-of-examples.json"]
    report = json.loads((tmp_path / "west/report.json").read_text())
    assert (report["whose"], report["sites"]) == ("west", {})
    assert report["pooled"]["rows"] < 0.3 * (reports.rotterdam().site == "west").sum()
    assert report["pooled"]["metrics"]["c_index"]["value"] > 0.58
    effects = pd.read_csv(tmp_path / "west/effects.csv").set_index("column")
    assert effects.hazard_ratio.nodes > 1 and effects.hazard_ratio_low.isna().all()
    assert (
        "only the rows of west"
        in reports.Page(tmp_path / "west/report.html").sections["Omitted"][0]
    )
