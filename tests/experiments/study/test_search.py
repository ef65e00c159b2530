"""A search by Optuna: what it proposes depends on results alone, and is kept."""

import json
import random
import re
import sys
import textwrap
from pathlib import Path

import pytest

from experiments.study import catalogue, command, tuning
from tests.support import tiny_main  # noqa: F401 (registers the model "mlp")
from tests.support.studies import SMALL, fake_record

SEARCH = """
[tune]
sampler = "tpe"
trials = 24
lr = [0.001, 10.0]
validation = 0.25
seeds = [8, 9]
keep = 0.1
[tune.options.ccl]
"mse" = {}
"huber" = { distance = "huber" }
[tune.ranges.ccl]
lambda_m = [0.001, 1.0]
"""


FEW = SEARCH.replace("trials = 24", "trials = 8")


def run(plan, folder, order=None):
    """Makes records of all that the search asks for; at once, or a part at a time in some order."""
    known = {}
    while True:
        tuning.propose(plan, known, folder)
        missing = [job for job in tuning.wanted(plan, known) if job.identity not in known]
        if not missing:
            return known
        for job in missing if order is None else order.sample(missing, 1 + len(missing) // 2):
            known[job.identity] = fake_record(job.config)


@pytest.mark.slow
def test_it_finds_the_best_rate_whoever_runs_which_trial(write, tmp_path):
    path = write(SMALL + SEARCH)
    plan, other = catalogue.load(path), catalogue.load(path)
    known = run(plan, tmp_path / "one")
    assert run(other, tmp_path / "other", random.Random(0)).keys() == known.keys()
    # As many for each method: 24 with the first seed, then a tenth of them, 3, with the second.
    assert len(known) == 2 * (24 + 3)
    assert [len(plan.candidates(method, ())) for method in plan.methods] == [24, 24]
    for choice in tuning.choices(plan, known).values():
        assert choice["lr"] == pytest.approx(0.1, abs=0.05)  # Where the made-up records are best.
    tried = plan.tune.proposed["ccl", ()]
    assert {trial["option"] for trial in tried} == {"mse", "huber"}
    assert all(0.001 <= trial["lambda_m"] <= 1 for trial in tried)
    # After ten random trials it looks near the best ones.
    near = [abs(trial["lr"] - 0.1) < 0.1 for trial in tried]
    assert sum(near[10:]) / 14 > sum(near[:10]) / 10


def test_what_it_proposed_is_read_without_optuna(write, tmp_path, monkeypatch):
    path = write(SMALL + FEW)
    plan = catalogue.load(path)
    known = run(plan, tmp_path)
    monkeypatch.setitem(sys.modules, "optuna", None)
    later = catalogue.load(path)
    tuning.recall(later, tmp_path)
    assert tuning.choices(later, known) == tuning.choices(plan, known)
    head, rows = tuning.table_of_tuning(later, known)
    assert head == ["method", "candidate", "accuracy (%)", "runs", "chosen"]
    assert [row[0] for row in rows] == ["plain"] * 8 + ["ccl"] * 8
    best = [row[1] for row in rows if row[-1].startswith("yes")]
    assert best == [choice.label for choice in tuning.chosen(later, known).values()]


@pytest.mark.parametrize(
    ("old", "new"), [("10.0]", "100.0]"), ("10.0]", "0.05]"), ("agents = 3", "agents = 4")]
)
def test_trials_belong_to_their_search_space(write, tmp_path, old, new):
    def recalled(text):
        study = catalogue.load(write(text))
        tuning.recall(study, tmp_path)
        return study

    run(recalled(SMALL + FEW), tmp_path)
    original = recalled(SMALL + FEW).tune.proposed
    changed = recalled((SMALL + FEW).replace(old, new))
    assert len(original["plain", ()]) == 8 and changed.tune.proposed["plain", ()] == []
    run(changed, tmp_path)
    assert recalled(SMALL + FEW).tune.proposed == original


def test_trials_of_format_5_continue_and_are_assigned_to_the_space(write, tmp_path):
    file = tmp_path / "trials.json"
    file.write_text(json.dumps([{"method": "plain", "cell": [], "trials": [{"lr": 0.123}]}]))
    run(catalogue.load(write(SMALL + FEW)).part(["plain"]), tmp_path)
    (entry,) = json.loads(file.read_text())
    assert entry["space"] and len(entry["trials"]) == 8 and entry["trials"][0] == {"lr": 0.123}


def test_other_parts_of_a_study_keep_their_trials(write, tmp_path):
    text = SMALL + FEW.replace("[tune.options", "each = ['graph']\n[tune.options", 1)
    text += '[axes.graph]\n"r" = {}\n"s" = { topology = "full" }\n'
    plan = catalogue.load(write(text))
    for cell in ("r", "s"):
        run(plan.part([cell]), tmp_path)
    tuning.recall(plan, tmp_path)
    assert [len(trials) for trials in plan.tune.proposed.values()] == [8] * 4


def test_hyper_parameters_are_searched_beside_those_that_a_method_has(write, tmp_path):
    text = SMALL.replace('"dsgdm-n" }', '"optax", hparam = ["optimizer=adam", "b1=0.8"] }', 1)
    text += FEW + "[tune.ranges.plain]\nhparam = { eps = [1e-8, 1e-2] }\n"
    plan = catalogue.load(write(text))
    tuning.propose(plan, {}, tmp_path)
    label, settings = next(iter(plan.candidates("plain", ()).items()))
    eps = plan.tune.proposed["plain", ()][0]["hparam.eps"]
    assert plan.config("plain", (), **settings).hparam == ("optimizer=adam", "b1=0.8", f"eps={eps}")
    assert label == f"lr {settings['lr']:g}, eps {eps:g}"


def test_the_plans_of_the_docs_are_read(write):
    page = (Path(__file__).parents[3] / "docs/studies.md").read_text().replace('"mine"', '"dsgd"')
    blocks = ["".join(b) for b in re.findall(r"((?:^    .*\n)+)", page, re.MULTILINE)]
    (whole,) = (textwrap.dedent(b) for b in blocks if b.startswith("    title = "))
    (search,) = (textwrap.dedent(b) for b in blocks if b.startswith("    [tune]"))
    assert catalogue.load(write(whole)).tune.lr == (1.0, 0.3, 0.1)
    before, after = whole.index("[tune]"), whole.index("[data.digits.settings]")
    tune = catalogue.load(write(whole[:before] + search + whole[after:])).tune
    assert tune.trials == 40 and tune.ranges["Mine"]["hparam.eps"] == (1e-8, 1e-2)


@pytest.mark.parametrize(
    ("old", "new", "said"),
    [
        (
            'sampler = "tpe"\n',
            "",
            'requires both sampler = "tpe" and a number of trials',
        ),
        ('"tpe"', '"tpo"', 'requires both sampler = "tpe" and a number of trials'),
        ("trials = 8\n", "", 'requires both sampler = "tpe" and a number of trials'),
        (
            "[0.001, 10.0]",
            "[0.1, 0.01]",
            "tune.lr must be a range [LOW, HIGH] with 0 < LOW < HIGH, but is (0.1, 0.01)",
        ),
        (
            "[0.001, 1.0]",
            "[0.0, 1.0]",
            "tune.ranges.ccl.lambda_m must be a range [LOW, HIGH] with 0 < LOW < HIGH, "
            "but is [0.0, 1.0]",
        ),
        ("lambda_m = [0", "lambda_n = [0", "unknown key of tune.ranges.ccl 'lambda_n'"),
        ("lambda_m = [0.001, 1.0]", 'distance = ["mse", "huber"]', "must be a range [LOW, HIGH]"),
        (
            "lambda_m = [0.001, 1.0]",
            "alpha = 0.1",
            "alpha in tune.ranges.ccl must have type list, but is 0.1",
        ),
        ("lambda_m = [0.001, 1.0]", "momentum = [0.5, 2.0]", "momentum"),
    ],
)
def test_what_is_wrong_in_a_plan_is_one_line(write, old, new, said):
    with pytest.raises(ValueError) as error:
        catalogue.load(write((SMALL + FEW).replace(old, new, 1)))
    assert said in str(error.value) and "\n" not in str(error.value)


def test_a_study_searches_and_continues(write, tmp_path, capsys, monkeypatch, made):
    text = SMALL.replace("[0, 1]", "[0]").replace("epochs = 2", "epochs = 1")
    text += (
        '[tune]\nsampler = "tpe"\ntrials = 6\nlr = [0.01, 1.0]\nvalidation = 0.25\nseeds = [8]\n'
    )
    flags = ["study", f"--study={write(text)}", "--only=plain", f"--results={tmp_path / 'results'}"]
    assert command.main([*flags, "--tune_only"]) == 0
    trials = tmp_path / "results/mine-digits/trials.json"
    (kept,) = json.loads(trials.read_text())
    assert kept["method"] == "plain" and len(kept["trials"]) == 6
    capsys.readouterr()
    assert command.main([*flags, "--list"]) == 0
    listed = capsys.readouterr().out
    assert listed.count("done      plain, lr") == 6 and listed.count("missing   plain, seed 0") == 1
    assert command.main(flags) == 0
    said = capsys.readouterr().err
    assert "6 of 7 runs are already finished" in said and "1/1 plain, seed 0" in said
    monkeypatch.setattr("importlib.util.find_spec", lambda name: None)
    assert command.main(flags) == 2
    assert "requires Optuna. Install it with `pip install optuna`." in capsys.readouterr().err
