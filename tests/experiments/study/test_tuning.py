"""Tuning: the same rule for all, more seeds for what is good, controls, and leads within the spread."""

import math

import pytest

from experiments.study import catalogue, command, records, tuning
from tests.support import tiny_main  # noqa: F401 (registers the model "mlp")
from tests.support.studies import SMALL, fake_record

TUNE = """
[tune]
lr = [0.1, 0.03, 0.01]
validation = 0.25
seeds = [8, 9]
"""


def finish(study, make=fake_record):
    """All records that tuning asks for, as they come."""
    known = {}
    while missing := [j for j in tuning.wanted(study, known) if j.identity not in known]:
        known |= {job.identity: make(job.config) for job in missing}
    return known


def test_tuning_takes_the_best_rate_on_held_out_data(load):
    text = SMALL + TUNE.replace("[0.1, 0.03, 0.01]", "[0.03, 0.1, 10.0]") + "each = ['graph']\n"
    text += '[axes.graph]\n"r" = {}\n"s" = { topology = "full" }\n'
    text += '[axes.more]\n"1" = {}\n"2" = { alpha = 2.0 }\n'
    plan = load(text)
    jobs = plan.tuning_jobs()
    # The same budget for all: 2 methods x 2 graphs x 3 rates x 2 seeds; `more` stays at its first.
    assert len(jobs) == 24 and {job.cell for job in jobs} == {("r", "1"), ("s", "1")}
    assert {job.config.validation for job in jobs} == {0.25}
    known = finish(plan)
    assert set(known) == {job.identity for job in jobs}
    choices = tuning.choices(plan, known)
    assert [choice["lr"] for choice in choices.values()] == [0.1] * 4
    assert {job.config.lr for job in plan.jobs(choices)} == {0.1}
    assert {job.config.validation for job in plan.jobs(choices)} == {0.0}
    header, rows = tuning.table_of_tuning(plan, known)
    assert header[2:] == ["method", "candidate", "accuracy (%)", "runs", "chosen"]
    # 0.9 - 0.07 - 0.01 * 8.5, and so on.
    assert [row[3:] for row in rows[:3]] == [
        ["lr 0.03", "74.50 ± 0.71", "2", ""],
        ["lr 0.1", "81.50 ± 0.71", "2", "yes: best eligible score"],
        ["lr 10", "10.00 ± 0.00", "2, 2 diverged", "no: diverged"],
    ]
    lost = {name: record | {"status": "diverged"} for name, record in known.items()}
    assert tuning.choices(plan, lost) == {}


def test_what_is_tuned_in_part_has_a_table_already(load):
    plan = load(SMALL + TUNE)
    first = plan.tuning_jobs()[0]
    rows = tuning.table_of_tuning(plan, {first.identity: fake_record(first.config)})[1]
    assert {row[-1] for row in rows} == {"not finished"} and len(rows) == 2 * 3
    assert [row[2] == "–" for row in rows] == [False] + [True] * 5


def test_options_are_tried_with_every_rate_and_for_tuning_epochs_only(load):
    text = SMALL + TUNE + "epochs = 1\neval_every = 3\n"
    text += '[tune.options.ccl]\n"small" = { lambda_m = 0.01 }\n'
    text += '"huber" = { distance = "huber", lambda_d = 0.0 }\n'
    plan = load(text)
    assert list(plan.candidates("ccl", ()))[:4] == [
        *("small, lr 0.1", "small, lr 0.03", "small, lr 0.01", "huber, lr 0.1")
    ]
    assert {(job.config.epochs, job.config.eval_every) for job in plan.tuning_jobs()} == {(1, 3)}
    # Huber's distance is worth two points here.
    known = finish(plan, lambda config: better(config, 0.02 * (config.distance == "huber")))
    plain, ccl = (job.config for job in plan.jobs(tuning.choices(plan, known))[:2])
    assert (plain.lambda_m, plain.lr, plain.epochs) == (0.0, 0.1, 2)
    assert (ccl.distance, ccl.lambda_m, ccl.lambda_d) == ("huber", 0.1, 0.0)
    _, rows = tuning.table_of_tuning(plan, known)
    assert [row[1] for row in rows[::3]] == ["lr 0.1", "small, lr 0.1", "huber, lr 0.1"]
    # 0.9 - 0.085 + 0.02.
    assert rows[6][2] == "83.50 ± 0.71" and rows[6][-1].startswith("yes") and rows[3][-1] == ""


def better(config, by):
    record = fake_record(config)
    record["summary"] = {name: value + by for name, value in record["summary"].items()}
    return record


def test_the_best_half_goes_on_to_the_next_seed_and_never_less_than_two(load):
    plan = load(SMALL + TUNE.replace("0.01]", "0.01, 0.3, 0.2]").replace("[8, 9]", "[7, 8, 9]"))
    assert len(tuning.wanted(plan, finish(plan))) == 2 * 3 * 5  # keep = 1: all.
    plan = load(SMALL + TUNE.replace("[8, 9]", "[8]"))
    assert tuning.runner_up_jobs(plan, finish(plan)) == []  # One seed has no spread.
    text = TUNE.replace("0.01]", "0.01, 0.3, 0.2]").replace("[8, 9]", "[7, 8, 9]") + "keep = 0.5\n"
    plan = load(SMALL + text)
    first = tuning.wanted(plan, {})
    assert len(first) == 10 and {job.config.seed for job in first} == {7}
    jobs = tuning.wanted(plan, finish(plan))
    by_seed = {
        seed: {job.config.lr for job in jobs if job.config.seed == seed} for seed in (7, 8, 9)
    }
    # 0.9 - |lr - 0.1|: half of five is three, half of three two.
    assert by_seed[8] == {0.1, 0.03, 0.01} and by_seed[9] == {0.1, 0.03}
    assert len(jobs) == 2 * (5 + 3 + 2)
    choice = tuning.chosen(plan, finish(plan))["ccl", ()]
    assert (choice.label, choice.runner_up) == ("lr 0.1", "lr 0.03")
    assert choice.lead == pytest.approx(0.07) and choice.spread == pytest.approx(0, abs=1e-12)
    # Every second and third run of what was first or second is made; no choice before that.
    part = finish(plan)
    del part[jobs[-1].identity]
    assert ("ccl", ()) not in tuning.chosen(plan, part)


def test_a_lead_within_the_spread_is_said_and_the_runner_up_runs(load):
    plan = load(SMALL + TUNE)

    def noisy(config):
        return better(config, 0.05 if config.lr == 0.1 and config.seed == 8 else 0.0)

    def swing(config):
        return better(config, -0.12 if config.lr == 0.1 and config.seed == 9 else 0.05)

    clear, close = finish(plan, noisy), finish(plan, swing)
    assert tuning.runner_up_jobs(plan, clear) == []  # Leads 12 and 7: mean 9.5, spread 3.5.
    choice = tuning.chosen(plan, close)["plain", ()]
    # 0.1 is 7 points ahead with seed 8, and 10 behind with seed 9.
    assert (choice.label, choice.runner_up) == ("lr 0.03", "lr 0.1")
    assert choice.lead == pytest.approx(0.015)
    assert choice.spread == pytest.approx(0.17 / math.sqrt(2))
    jobs = tuning.runner_up_jobs(plan, close)
    assert {(job.method, job.config.lr) for job in jobs} == {("plain", 0.1), ("ccl", 0.1)}
    assert len(jobs) == 4 and {job.config.validation for job in jobs} == {0.0}
    told = tuning.table_of_tuning(plan, close)[1][1][-1]
    assert (
        told == "yes: best eligible score; not clearly ahead of lr 0.1 "
        "(1.50 points, standard deviation 12.02)"
    )
    both = [*plan.jobs(tuning.choices(plan, close)), *jobs]
    close |= {job.identity: fake_record(job.config) for job in both}
    header, rows = tuning.table_of_runners_up(plan, close)
    assert header[0] == "method" and len(rows) == 2
    # 0.9 - 0.07 - 0.005 and 0.9 - 0.005, on the test set. These accuracies imply 100 test images.
    assert rows[0] == [
        *("plain", "lr 0.03", "82.50 ± 0.71", "lr 0.1", "89.50 ± 0.71"),
        *("+7.00 [−2.67, +16.67] bound", "±0.00", "cannot tell", "2"),
    ]
    lost = close | {jobs[0].identity: close[jobs[0].identity] | {"status": "diverged"}}
    header, rows = tuning.table_of_runners_up(plan, lost)
    assert (rows[0][header.index("runner-up diverged")], rows[0][-1]) == ("1", "2")


def test_a_control_takes_the_learning_rate_of_another(load):
    text = SMALL.replace('"ccl" =', '"control" = { algorithm = "dsgdm-n" }\n"ccl" =')
    plan = load(text + TUNE + '[tune.same_lr]\ncontrol = "ccl"\n')
    assert {job.method for job in plan.tuning_jobs()} == {"plain", "ccl"}
    # Plain is best at 0.1, CCL at 0.03.
    known = finish(plan, lambda c: better(c, 0.2 * (c.lambda_m > 0 and c.lr == 0.03)))
    rates = {job.method: job.config.lr for job in plan.jobs(tuning.choices(plan, known))}
    assert rates == {"plain": 0.1, "control": 0.03, "ccl": 0.03}
    control = next(job for job in plan.jobs(tuning.choices(plan, known)) if job.method == "control")
    assert control.config.lambda_m == 0.0


def test_multiples_of_the_rate_that_a_method_has_and_methods_that_are_not_tuned(load):
    text = SMALL.replace('"ccl" =', '"tuned" = { algorithm = "dsgdm-n" }\n"ccl" =')
    text = text.replace("lambda_d = 0.1", "lambda_d = 0.1, lr = 0.04")
    tune = TUNE.replace("lr = [0.1, 0.03, 0.01]", "lr_times = [3, 1]") + "each = ['alpha']\n"
    tune += 'methods = ["tuned", "ccl"]\n[axes.alpha]\n"1" = { lr = 0.2 }\n"10" = { lr = 0.01 }\n'
    plan = load(text + tune)
    assert {job.method for job in plan.tuning_jobs()} == {"tuned", "ccl"}
    assert list(plan.candidates("tuned", ("1",))) == ["lr 0.6", "lr 0.2"]
    assert list(plan.candidates("ccl", ("10",))) == ["lr 0.12", "lr 0.04"]
    known = finish(plan)
    jobs = plan.jobs(tuning.choices(plan, known))
    assert {(job.method, *job.cell): job.config.lr for job in jobs} == {
        ("plain", "1"): 0.2,
        ("tuned", "1"): 0.2,
        ("ccl", "1"): 0.12,
        ("plain", "10"): 0.01,
        ("tuned", "10"): 0.03,
        ("ccl", "10"): 0.12,
    }
    _, rows = tuning.table_of_tuning(plan, known)
    # 0.9 - |0.03 - 0.1| - 0.01 * 8.5.
    assert rows[4][:4] == ["10", "tuned", "lr 0.03", "74.50 ± 0.71"]
    assert (
        rows[4][-1] == "yes: best eligible score; lr is near the end of its range"
        and rows[5][-1] == ""
    )
    assert {job.method for job in tuning.runner_up_jobs(plan, known)} <= {"tuned", "ccl"}


@pytest.mark.parametrize(
    "more, message",
    [
        ("keep = 0.0", "tune.keep is 0.0; it must be in (0, 1]"),
        ("each = [['a']]", "unknown axis \"['a']\""),
        ("[tune.same_lr]\nccl = 1", "unknown method '1'"),
        ("epochs = 0.5", "epochs in tune must have type int, but is 0.5"),
        ("eval_every = 0.5", "eval_every in tune must have type int, but is 0.5"),
        ("[tune.options.col]\na = {}", "unknown method 'col': did you mean 'ccl'"),
        ("[tune.options.ccl]", "tune.options.ccl must be a table of LABEL = {settings}, but is {}"),
        ("[tune.options.ccl]\na = { lambda = 1 }", "unknown key of tune.options.ccl.a 'lambda'"),
        ("[tune.options.ccl]\na = {}\nb = {}", "'a' and 'b' have the same settings"),
        (
            '[tune.same_lr]\nccl = "ccl"',
            "tune.same_lr.ccl = 'ccl' is invalid: ccl must be a tuned method",
        ),
        ('[tune.same_lr]\nccl = "plan"', "unknown method 'plan'"),
        ('methods = ["ccl"]\n[tune.same_lr]\nccl = "plain"', "plain must be a tuned method"),
        ('methods = ["col"]', "unknown method 'col': did you mean 'ccl'"),
        ("lr_times = [1]", "[tune] requires either lr = [...] or lr_times = [...]"),
    ],
)
def test_what_cannot_be_tuned_is_said(load, more, message):
    with pytest.raises(ValueError) as said:
        load(SMALL + TUNE + more + "\n")
    assert message in str(said.value)


@pytest.mark.parametrize("part", ["0", "1.0"])
def test_rates_cannot_be_chosen_without_training_or_validation_data(load, part):
    with pytest.raises(ValueError, match=r"tune\.validation is .*; it must be above 0 and"):
        load(SMALL + TUNE.replace("0.25", part))


def test_only_a_part_is_tuned_and_run_and_the_rest_goes_on_later(load, tmp_path, made):
    text = SMALL + TUNE + "each = ['alpha']\n"
    text += '[axes.alpha]\n"alpha 1" = {}\n"alpha 10" = { alpha = 10.0 }\n'
    load(text)
    made = made.configs
    argv = ["study", f"--study={tmp_path}/mine.toml", f"--results={tmp_path}"]
    assert command.main([*argv, "--only=alpha 1", "--tune_only"]) == 0
    file = tmp_path / "mine-digits" / "runs.jsonl"
    assert len(made) == 12 == len(records.read(file)) and {c.alpha for c in made} == {1.0}
    assert {c.validation for c in made} == {0.25}
    assert command.main([*argv, "--only=alpha 1"]) == 0
    assert [c.validation for c in made[12:]] == [0.0] * 4
    assert command.main(argv) == 0
    assert len(made) == 2 * 16 == len(records.read(file))


def test_parts_of_a_study():
    study = catalogue.load("main_table", "cifar10")
    part = study.part(["ring 16"])
    assert {job.cell for job in part.jobs()} == {
        ("ring 16", "alpha 0.1"), ("ring 16", "alpha 0.01"),
    }  # fmt: skip
    assert part.total == 3 * 2 * 6 and len(part.jobs()) == part.total
    assert part.options == "--study=main_table --data=cifar10 '--only=ring 16'"
    # What a method is compared with stays.
    assert list(study.part(["ccl + relay"]).methods) == [
        *("QG-DSGDm-N", "RelaySGD (chain)", "CCL + RelaySGD (chain)")
    ]
    # A label as a whole is stronger than a part of it.
    assert study.part(["alpha 0.1", "Dyck 32"]).cells == [("Dyck 32", "alpha 0.1")]
    # Rates are those of the first graph all the same.
    tuned = catalogue.load("main_table").part(["Dyck 32"])
    assert {job.cell for job in tuned.tuning_jobs()} == {("ring 16", "alpha 0.1")}
    with pytest.raises(
        ValueError, match=r"'ring 17' matches no label of main_table on cifar10\. The labels"
    ):
        study.part(["ring 17"])
    with pytest.raises(
        ValueError, match=r"No grid point of main_table matches all .*ring 16; ring 32"
    ):
        study.part(["ring 16", "ring 32"])
    # A cell has something of each; a method is one of them.
    part = study.part(["RelaySGD (chain)", "alpha 0.1", "DSGDm-N", "ring 16"])
    assert part.cells == [("ring 16", "alpha 0.1")]
    assert list(part.methods) == ["DSGDm-N", "QG-DSGDm-N", "RelaySGD (chain)"]
    assert list(study.part(["CCL + DSGDm-N", "QG-DSGDm-N"]).methods) == list(
        study.part(["QG-DSGDm-N", "CCL + DSGDm-N"]).methods
    )


@pytest.mark.parametrize(
    ("grid", "extend", "tried", "best"),
    [
        ("[0.001, 0.01]", 3, [0.001, 0.01, 0.1, 1.0], 0.1),
        ("[0.8, 0.4]", 5, [0.05, 0.1, 0.2, 0.4, 0.8], 0.1),
        ("[0.8, 0.4]", 1, [0.2, 0.4, 0.8], 0.2),
        ("[0.01, 0.1, 1.0]", 3, [0.01, 0.1, 1.0], 0.1),
    ],
)
def test_a_grid_grows_until_its_best_rate_is_inside(
    load, made, tmp_path, grid, extend, tried, best
):
    study = load(SMALL + TUNE.replace("[0.1, 0.03, 0.01]", grid) + f"extend = {extend}\n")
    command.run(study, tmp_path)
    assert sorted({config.lr for config in made.configs if config.validation}) == tried
    assert {config.lr for config in made.configs if not config.validation} == {best}
