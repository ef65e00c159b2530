"""A finished run is recorded whatever fails later, and is not displaced by an earlier copy."""

import shutil
import types

import pytest

from ccl_jax import algorithms
from experiments import flops, methods
from experiments.study import catalogue, command, figures, outcome, records, report
from experiments.study.timer import Assumptions
from tests.support import tiny_main  # noqa: F401 (registers the model "mlp")
from tests.support.reported import made_up
from tests.support.studies import SMALL

ONE_RUN = "target = 0.01\n" + SMALL.replace("[0, 1]", "[0]").replace('"ccl"', '# "ccl"')


@pytest.mark.parametrize("needs", ["losses", "layer"])
def test_a_method_that_needs_real_losses_or_layers_has_a_cost(registries, write, needs):
    dsgd = algorithms.create("dsgd")

    def update(grads, params, state, talk, lr):
        scale = talk.losses.mean() if needs == "losses" else params["Dense_0"]["bias"].mean()
        return dsgd.update(grads, params, state, talk, lr * scale)

    name = f"needs-{needs}"
    algorithms.register(name, summary="-", reference="-")(lambda: dsgd._replace(update=update))
    config = catalogue.load(write(ONE_RUN)).jobs()[0].config.replace(algorithm=name)
    forward = flops.forward_by_xla("mlp", 10, (8, 8, 1), None)
    assert flops.of_step(config, 10, forward) == 3 * 64 * forward
    assert "not measured" in methods.details(algorithms.get(name))


def test_a_run_survives_a_failed_count_and_its_repetition_wins(
    write, tmp_path, monkeypatch, capsys
):
    results = tmp_path / "results"
    main = catalogue.load(write(ONE_RUN))
    other = catalogue.load(str(shutil.copy(main.file, tmp_path / "other.toml")))
    monkeypatch.setattr(figures, "of_page", lambda outcome: [])
    with monkeypatch.context() as patch:
        patch.setattr(flops, "of_step", lambda *arguments: 1 / 0)
        command.run(other, results)
    assert "could not be counted" in capsys.readouterr().err
    found = outcome.Outcome(other, command.collect(other, results), Assumptions(gflops=1))
    folder = report.write(found, results, 1)
    assert "| unknown |" in (folder / "results.md").read_text()
    shutil.copytree(folder, tmp_path / "copy")

    monkeypatch.setattr(records, "time", types.SimpleNamespace(time=lambda: 0.0))  # A wrong clock.
    command.rerun(main, results, ["plain"])
    command.run(main, results)
    (shared,) = records.read(folder / "runs.jsonl")
    assert shared["cost"]["flops"]

    shutil.rmtree(results / "runs")
    shutil.copytree(tmp_path / "copy", folder, dirs_exist_ok=True)
    for study in (main, other):
        ((_, record),) = command.collect(study, results)
        assert record == shared


@pytest.mark.parametrize("order", [1, -1])
def test_merged_files_keep_the_latest_record_of_every_run(write, tmp_path, order):
    study = catalogue.load(write(SMALL))
    copies = [
        made_up(job) | {"made_with": {"finished": time}}
        for job in study.jobs()
        for time in (2e9, 2.1e9)
    ]
    file = tmp_path / "mine-digits/runs.jsonl"
    records.write(file, copies[::order])
    command.collect(study.part(["plain"]), tmp_path)
    assert [record["made_with"]["finished"] for record in records.read(file)] == [2.1e9] * 4


@pytest.mark.parametrize(("other_date", "winner"), [("2026-01-02", "own"), ("2026-01-03", "other")])
def test_earlier_records_are_ordered_by_date_and_then_by_study(write, tmp_path, other_date, winner):
    study = catalogue.load(write(ONE_RUN))
    own = made_up(study.jobs()[0]) | {"source": "own"}
    other = own | {"source": "other", "made_with": {"date": other_date}}
    records.write(tmp_path / "mine-digits/runs.jsonl", [own])
    records.write(tmp_path / "other-digits/runs.jsonl", [other])
    assert command.collect(study, tmp_path)[0][1]["source"] == winner


def test_a_figure_that_cannot_be_planned_does_not_stop_the_report(found, monkeypatch, capsys):
    monkeypatch.setattr(figures, "curves", lambda outcome: 1 / 0)
    names = [drawing.name for drawing in figures.of_page(found)]
    assert "differences" in names and "curves" not in names
    assert "curves could not be drawn" in capsys.readouterr().err
