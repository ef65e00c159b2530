"""The files, labels and presets in a user's plan mean what the user has written."""

from pathlib import Path

import pytest

from experiments.study import (
    catalogue,
    explanation,
    figure_files,
    latex,
    outcome,
    ranking,
    run_identity,
    table_formats,
)
from tests.support.reported import made_up

PLAN = "seeds = [0]\n[data.digits.settings]\nagents = 3\n[methods]\n"


@pytest.mark.parametrize(
    "topology",
    [
        "file:graphs/a+b.txt",
        "directed-file:graphs/a+b.txt",
        "alternating:file:graphs/a+b.txt+ring+file:graphs/a+b.txt",
        "edges-come-and-go:file:graphs/a+b.txt:0.9",
    ],
)
def test_a_graph_next_to_the_plan_gives_the_same_run_from_any_folder(
    tmp_path, monkeypatch, topology
):
    (tmp_path / "plans/graphs").mkdir(parents=True)
    (tmp_path / "plans/graphs/a+b.txt").write_text("0 1\n1 2\n2 0\n")
    (tmp_path / "plans/mine.toml").write_text(PLAN + f'a = {{ topology = "{topology}" }}')
    for folder, path in ((tmp_path, "plans/mine.toml"), (tmp_path / "plans", "mine.toml")):
        monkeypatch.chdir(folder)
        study = catalogue.load(path)
        catalogue.check(study)
        assert run_identity.settings_of(study.jobs()[0].config)["topology"] == topology


def test_the_working_directory_takes_precedence_over_the_folder_of_the_plan(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for folder in ("plans/images", "plans/start", "start"):
        Path(folder).mkdir(parents=True)
    Path("plans/mine.TOML").write_text(PLAN + 'a = { data_dir = "images", init_from = "start" }')
    study = catalogue.load("plans/mine.TOML")
    config = study.jobs()[0].config
    assert (Path(config.data_dir), config.init_from) == (tmp_path / "plans/images", "start")
    assert (study.name, study.options) == ("mine", "--study=plans/mine.TOML")


@pytest.mark.parametrize(
    "tune",
    [
        "lr_times = [1, 3]",
        "lr = [0.1, 0.3]",
        'lr = [0.1, 0.3]\nsampler = "tpe"\ntrials = 2\nranges.a.weight_decay = [0.01, 0.1]',
    ],
)
@pytest.mark.parametrize("own_rate", ["", ", lr = 0.01"])
def test_tuning_changes_only_the_tuned_values(write, tune, own_rate):
    text = f'a = {{ preset = "recommended"{own_rate} }}\n'
    text += f'b = {{ preset = "recommended", lambda_m = 0.1{own_rate} }}\n'
    text += f'[tune]\nvalidation = 0.2\nseeds = [9]\nsame_lr.b = "a"\n{tune}'
    study = catalogue.load(write(PLAN + text))
    for method in "ab":
        untuned = study.config(method, ())
        assert ("relative_step=true" in untuned.hparam) == (not own_rate)
        for trial in study.example_trials(method, ()):
            assert study.config(method, (), **trial) == untuned.replace(**trial)
    has_note = any("are relative" in note for note in explanation.notes(study))
    assert has_note == (not own_rate and "lr_times" not in tune)


def test_a_relative_rate_that_is_used_as_an_absolute_one_is_reported(write):
    text = 'a = { preset = "recommended" }\nb = { algorithm = "dsgd" }\n'
    text += '[tune]\nvalidation = 0.2\nseeds = [9]\nsame_lr.b = "a"\nlr_times = [1]'
    (note,) = explanation.notes(catalogue.load(write(PLAN + text)))
    assert note.startswith("b uses the learning rates of a, but only one of the two is relative")


def test_formulas_in_labels_are_typeset_and_other_dollars_are_text():
    label = r"alpha 1, $\tau = 4$, $5 or $6"
    assert latex.escape(label) == r"$\alpha$ = 1, $\tau = 4$, \$5 or \$6"
    assert table_formats.escape_markdown(label) == r"alpha 1, $\tau = 4$, \$5 or \$6"
    lines = figure_files.label(label, width=9).splitlines()
    assert lines == [r"$\alpha$ = 1,", r"$\tau = 4$,", r"\$5 or \$6"]
    assert latex.escape(r"$\tua$") == r"\$\textbackslash{}tua\$"
    assert table_formats.escape_markdown("$|x|<1$") == r"$\vert x\vert \lt 1$"


@pytest.mark.parametrize(
    ("sent", "in_ranking", "in_results"),
    [
        (0, "0", "0.00"),
        (4_321, "0.0043", "0.0043"),
        (1_440_000, "1.4", "1.44"),
        (2e9, "2,000", "2000.00"),
    ],
)
def test_traffic_has_at_least_two_significant_digits(write, sent, in_ranking, in_results):
    study = catalogue.load(write(PLAN + "a = {}"))
    (job,) = study.jobs()
    record = made_up(job)
    record["summary"]["bytes_sent_per_agent"] = sent
    found = outcome.Outcome(study, [(job, record)])
    tables = (ranking.table(found), (found.header(), found.rows()))
    assert [rows[0][header.index("MB sent")] for header, rows in tables] == [in_ranking, in_results]
