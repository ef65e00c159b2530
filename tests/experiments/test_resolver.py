"""Settings merge by key, show their source, and never disappear without a message."""

import re

import pytest

from experiments import cifar10, cli
from experiments._support.resolver import Layer, resolve
from experiments.study import catalogue, command, explanation

PLAN = """
seeds = [0]
settings = { algorithm = "adam", hparam = { b2 = 0.9, eps = 0.5 } }
data.digits.settings = { hparam = { eps = 0.25 } }
[axes.b1]
low = { hparam = { b1 = 0.1 } }
[methods]
plain = {}
damped = { hparam = { eps = 0.01 } }
"""


@pytest.fixture
def load(tmp_path):
    def load(text):
        (tmp_path / "mine.toml").write_text(text)
        return catalogue.load(str(tmp_path / "mine.toml"))

    return load


def test_hyperparameters_of_all_tables_are_merged(load, tmp_path, capsys):
    study = load(PLAN + "[overrides.damped]\nlow = { hparam = { b2 = 0.8 } }")
    assert [set(job.config.hparam) for job in study.jobs()] == [
        {"b1=0.1", "b2=0.9", "eps=0.25"},
        {"b1=0.1", "b2=0.8", "eps=0.01"},
    ]
    assert (
        command.main(["study", f"--study={study.file}", f"--results={tmp_path}", "--explain"]) == 0
    )
    shown = capsys.readouterr().out
    assert re.search(r"b2=0.8 +overrides.damped.low +b2=0.9 from \[settings\]", shown)
    assert not (tmp_path / "mine-digits").exists()


def test_a_value_is_attributed_to_the_table_that_states_it(load):
    study = load("seeds = [0]\nsettings.lr = 0.5\ndata.digits.settings.lr = 0.2\nmethods.a = {}")
    shown = explanation.explain(study, None)
    assert re.search(r"lr=0.2 +\[data.digits\] +lr=0.5 from \[settings\]", shown)
    assert explanation.notes(study) == []


@pytest.mark.parametrize(
    ("more", "note"),
    [
        ('other = { algorithm = "dsgd", hparam = [] }', "b1=0.1 from axes.b1.low is not used"),
        ('other = { preset = "recommended" }', "algorithm=adam from [settings] is replaced by a"),
        ("other = { baseline = true }", "baseline from methods.other has no effect"),
        (
            "other = { lr = 0.7 }\n[tune]\nlr = [0.1, 0.2]\nvalidation = 0.1\nseeds = [1]",
            "lr=0.7 from methods.other is replaced in every run",
        ),
    ],
)
def test_a_value_without_effect_has_a_note(load, more, note):
    assert note in " ".join(explanation.notes(load(PLAN + more)))


def test_another_algorithm_with_its_own_hyperparameters_inherits_none_that_it_lacks(load):
    study = load(PLAN + 'relay = { algorithm = "relaysgd", hparam = { fill = "counts" } }')
    assert study.config("relay", ("low",)).hparam == ("fill=counts",)
    study = load(PLAN + 'decayed = { algorithm = "adamw", hparam = { eps = 0.1 } }')
    assert study.config("decayed", ("low",)).hparam == ("b2=0.9", "b1=0.1", "eps=0.1")


def test_a_list_is_replaced_as_a_whole_with_a_note():
    first = Layer("a", {"feature_loss": ("moon:1", "prototype:1")})
    resolved = resolve([first, Layer("b", {"feature_loss": ("moon:5",)})])
    assert resolved.settings == {"feature_loss": ("moon:5",)}
    (note,) = resolved.notes
    assert note.startswith("feature_loss=prototype:1 from a is replaced")


def configure(*flags):
    configs = []
    main = lambda config, given: configs.append(config)
    assert cli.run_main(main, cifar10.DEFAULTS, "", ["cifar10", *flags]) == 0
    return configs


def test_a_command_explains_its_settings_without_training(capsys):
    assert configure("--preset=ring16/0.1", "--algorithm=dsgd", "--lr=0.3", "--explain") == []
    out, err = capsys.readouterr()
    assert re.search(r"lr=0.3 +flags +lr=0.1 from preset ring16/0.1", out)
    assert "momentum=0.9 from preset ring16/0.1 is not used" in err


def test_the_advice_of_the_quick_preset_restores_ccl(capsys):
    flags = ["--preset=quick", "--algorithm=qg-dsgdm-n"]
    assert configure(*flags)[0].lambda_m == 0
    advice = capsys.readouterr().err.partition(", add ")[2].rstrip(".\n").split()
    assert configure(*flags, *advice) == configure("--preset=quick")
    assert capsys.readouterr().err == ""
