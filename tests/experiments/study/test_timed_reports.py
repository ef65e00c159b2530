"""The report of a study with a budget of modelled seconds, and the report's flags for speeds."""

import pytest
from matplotlib.figure import Figure

from ccl_jax import Metric
from experiments.study import (
    _ranking_figures,
    catalogue,
    figure_files,
    figures,
    ranking,
    records,
    report,
    reuse,
)
from experiments.study._quantities import Quantity
from experiments.study.outcome import Outcome
from tests.support.reported import made_up

PLAN = """
seeds = [0, 1]
ranking = true
[data.digits.settings]
agents = 3
seconds_per_step = 0.5
budget_seconds = 24
[axes.network]
"far" = { latency_ms = 500 }
"unequal" = { seconds_per_step = [0.5, 0.5, 1], bandwidth_mbps = 20 }
[methods]
"gossip" = { algorithm = "dsgd" }
"async" = { algorithm = "ad-psgd" }
"alone" = { algorithm = "isolated" }
"""


def record_of(job):
    record = made_up(job)
    timed = {
        "modelled_seconds": [11.0 + job.config.seed, 24.0],
        "samples_seen_per_agent": [600, 1200],
    }
    # A step sends 1000 parameters to two neighbours.
    sent = {"communication_rounds": [12, 24], "bytes_sent_per_agent_max": [96_000, 192_000]}
    record["rows"] |= timed | sent | {"epoch": [1, 2]}
    record["summary"] |= {"parameters": 1000, "bytes_sent_per_agent": 192_000}
    record["summary"] |= {key: values[-1] for key, values in timed.items()} | {"steps": 24}
    if job.method == "alone":
        record["rows"] |= dict.fromkeys(
            ["communication_rounds", "bytes_sent_per_agent_max"], (0, 0)
        )
        record["summary"]["bytes_sent_per_agent"] = 0
    return record


def outcome_of(file):
    study = catalogue.load(file)
    return Outcome(study, [(job, record_of(job)) for job in study.jobs()])


def lines_of(panel):
    axes = Figure().subplots()
    panel[1](axes)
    return axes.lines


@pytest.fixture
def page(write, tmp_path, monkeypatch):
    """Returns the exit code and the page of a report with some flags."""
    monkeypatch.setattr(figure_files, "write", lambda drawing, file: None)

    def page(*flags, plan=PLAN):
        file, folder = write(plan), tmp_path / "mine-digits"
        records.write(folder / "runs.jsonl", map(record_of, catalogue.load(file).jobs()))
        code = report.main(["report", f"--study={file}", f"--results={tmp_path}", *flags])
        return code, (folder / "results.md").read_text() if code == 0 else ""

    return page


def test_the_main_figure_has_a_panel_for_each_grid_point_with_equally_wide_curves(write):
    (drawing,) = figures.main_figures(outcome_of(write(PLAN)))
    assert [title for title, _ in drawing.panels] == ["far", "unequal"]
    lines = lines_of(drawing.panels[0])
    assert [list(line.get_xdata()) for line in lines] == [[11.5, 24]] * 3
    assert len({line.get_linewidth() for line in lines}) == 1


def test_a_metric_without_a_curve_is_drawn_at_the_end_of_the_runs(write):
    (drawing,) = figures.main_figures(outcome_of(write('metrics = ["local_accuracy_mean"]' + PLAN)))
    assert lines_of(drawing.panels[0])[0].get_xydata().tolist() == [[24, pytest.approx(80.505)]]


def test_equal_budgets_have_no_time_axis_if_each_run_was_evaluated_once(write):
    def figure_names(plan):
        outcome = outcome_of(write(plan))
        for record in outcome.records:
            record["rows"] = {key: values[-1:] for key, values in record["rows"].items()}
        return [drawing.name for drawing in figures.main_figures(outcome)]

    assert figure_names(PLAN) == []
    assert figure_names(PLAN.replace('"dsgd"', '"dsgd", budget_seconds = 48')) == ["time"]


def test_a_ranking_has_the_time_and_the_samples(write):
    header, rows = ranking.table(outcome_of(write(PLAN)))
    row = dict(zip(header, rows[0], strict=True))
    assert (row["modelled time (s)"], row["samples seen per agent"]) == ("24.0", "1,200")


def test_the_page_opens_at_equal_time_and_states_the_networks(page):
    _, text = page(plan=PLAN.replace('"isolated"', '"isolated", seconds_per_step = 0.25'))
    opening = text.partition("<details>")[0]
    assert "![Consensus accuracy at equal modelled time](time.png)" in opening
    assert (
        "For unequal, the modelled time assumes 0.5 to 1 s of computation per step (gossip, async) or "
        "0.25 s of computation per step (alone), 20 Mbit/s per agent and 0 ms of one-way latency."
    ) in opening


def test_a_study_without_speeds_has_a_time_only_with_the_flags(page):
    plan = "seeds = [0]\ntarget = 0.5\n[data.digits.settings]\nagents = 3\n[methods]\ngossip = {}"
    assert "modelled" not in page(plan=plan)[1]
    _, text = page("--seconds_per_step=2", "--bandwidth_mbps=0.064", plan=plan)
    # 12 steps of 2 s, 10 ms and 8000 bytes at 8000 bytes per second.
    assert "| modelled seconds |" in text and "| 36.1 |" in text


def test_different_budgets_are_not_called_equal(page):
    _, text = page(plan=PLAN.replace('"dsgd"', '"dsgd", budget_seconds = 48'))
    assert "> The runs have different budgets" in text and "at equal modelled" not in text


def test_other_speeds_end_the_equal_budgets_and_omit_asynchronous_runs(page, tmp_path, capsys):
    table = tmp_path / "my links.csv"
    table.write_text("a,b,latency_ms\n0,1,250\n1,2,250\n0,2,250\n")
    plan = 'metrics = ["consensus_accuracy", "modelled_seconds"]' + PLAN
    _, text = page(f"--latency_ms={table}", "--seconds_per_step=2,2,2", plan=plan)
    for message in (
        "not compared at equal time",
        "No time is shown for async. The speeds determine",
    ):
        assert message in text.partition("![")[0]
    assert "No time is shown for async" in capsys.readouterr().err
    assert "at equal modelled" not in text and "the same budget" not in text
    assert f"--latency_ms='{table}' --seconds_per_step=2,2,2 " in text
    rows = [line.split(" | ") for line in text.partition("<details>")[0].splitlines()]
    times = {row[1]: row[3] for row in rows if row[0] == "| far"}
    # 24 steps of 2 s, and for gossip of 0.25 s more.
    assert times == {"gossip": "54.00 ± 0.00", "async": "–", "alone": "48.00 ± 0.00"}


@pytest.mark.parametrize(
    ("flag", "message"),
    [
        ("--bandwidth_mbps=1,2", "bandwidth_mbps has 2 values, but there are 3 agents"),
        ("--bandwidth_mbps=0", "it must be a number > 0"),
        ("--seconds_per_step=fast", "Pass one number, or one number per agent"),
        ("--latency_ms=-1", "latency_ms is -1"),
        ("--latency_ms=links.csv", "links.csv has no link from agent 0 to agent 2"),
        ("--latency_ms=none.csv", "neither a number nor a readable file"),
    ],
)
def test_wrong_speeds_get_one_message(page, tmp_path, monkeypatch, capsys, flag, message):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "links.csv").write_text("a,b,latency_ms\n0,1,5\n1,2,5\n")
    assert page(flag)[0] == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert message in line and not (tmp_path / "mine-digits/results.md").exists()


def test_a_method_that_sends_nothing_is_a_level_in_the_costs_and_the_curves(write):
    found = outcome_of(write(PLAN))
    for drawing in (_ranking_figures._costs(found), figures.curves(found)):
        assert figures.SENDS_NOTHING in drawing.caption
        level = lines_of(drawing.panels[0])[-1]
        assert list(level.get_xdata()) == [0, 1]  # From one side of the panel to the other.
        assert list(level.get_ydata()) == pytest.approx([80.505] * 2)


def test_the_command_to_resume_has_the_data_directory_that_the_study_needs(page, write, tmp_path):
    assert "--data_dir" not in page()[1]
    trained = catalogue.load(write(PLAN), data_dir="/secret/place")
    with reuse.updating(trained, tmp_path) as selector:
        selector.adopt({})
    _, text = page()
    assert "mine.toml --data_dir=DIR --results=" in text and "secret" not in text
    assert text.count("--data_dir") == 1


def test_the_headline_names_the_baseline_or_else_states_the_result(write):
    assert (
        outcome_of(write(PLAN)).headline().startswith("Consensus accuracy compared with gossip: ")
    )
    one_method = PLAN.partition('"async"')[0]
    assert outcome_of(write(one_method.replace('"unequal" =', "#"))).headline() == (
        "Consensus accuracy (%): 80.51 ± 0.71 for gossip."
    )
    assert outcome_of(write(one_method)).headline().endswith("for gossip at 2 grid points.")


@pytest.mark.parametrize(
    ("name", "title"), [("c_index", "consensus C-index"), ("macro_f1", "consensus macro F1")]
)
def test_metrics_are_spelled_as_in_papers(name, title):
    metric = Metric(name, higher_is_better=True)
    assert Quantity(f"consensus_{name}", metric, is_of_task=True).title == title


def test_a_loss_that_has_diverged_is_not_drawn_as_falling(write):
    study = catalogue.load(write('metrics = ["consensus_loss"]' + PLAN))
    job = study.jobs()[0]
    record = record_of(job) | {"status": "diverged", "step": 30, "reason": "NaN"}
    record["rows"]["consensus_loss"] = [3, 50]
    (drawing,) = figures.main_figures(Outcome(study, [(job, record)]))
    assert list(lines_of(drawing.panels[0])[0].get_ydata()) == [3, 50, 50]
