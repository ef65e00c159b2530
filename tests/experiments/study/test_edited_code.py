"""A study repeats the runs of edited code, and only those, unless the user keeps them."""

import hashlib
import itertools
import json
import shutil
import sys
from pathlib import Path

import pytest

from ccl_jax import models
from ccl_jax._core import syntax
from ccl_jax.runs.config import Config
from ccl_jax.runs.inputs import built_in_code, changes, code
from experiments import extensions
from experiments.study import (
    catalogue,
    figures,
    inputs,
    plan,
    records,
    report,
    reuse,
    search,
)
from experiments.study import command as study_command
from tests.support.reported import made_up

PLAN = """
seeds = [0]
[methods]
plain = { algorithm = "dsgd" }
tracking = { algorithm = "momentum-tracking" }
ccl = { algorithm = "dsgd", lambda_m = 0.1 }
mine = { algorithm = "mine" }
[data.digits.settings]
agents = 4
devices = 1
"""
METHOD = """
from ccl_jax import algorithms

@algorithms.register("mine", summary="-", reference="-")
def mine():
    return algorithms.create("qg-dsgdm-n")
"""
FLAGS = ["--study=mine.toml", "--results=results", "--extension=my_method.py"]
FOLDER = Path("results/mine-digits")
TRACKING = "ccl_jax/algorithms/momentum_tracking.py"


def restart():
    """Forgets the loaded code, as a new process would."""
    extensions.LOADED.clear()
    code._registered.clear()
    code.EQUIVALENTS.clear()


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch, registries, made):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delitem(sys.modules, "my_method", raising=False)
    monkeypatch.setattr(figures, "of_page", lambda outcome: [])
    monkeypatch.setattr(code, "_registered", {})
    Path("mine.toml").write_text(PLAN)
    Path("my_method.py").write_text(METHOD)

    clock = itertools.count(2e9)

    def record(config):
        record = made_up(plan.Job("plain", (), config)) | {"inputs": inputs.of(config)}
        record["made_with"] |= {"package_code": built_in_code.checksum(), "finished": next(clock)}
        return record

    made.record = record


@pytest.fixture
def edit(monkeypatch):
    """Appends text to a file of the package, as far as the checksums are concerned."""

    def edit(file, text="\nFACTOR = 2\n"):
        source = built_in_code._SOURCES[file] + text.encode()
        monkeypatch.setitem(built_in_code._SOURCES, file, source)

    return edit


@pytest.fixture
def train(made, capsys):
    """Runs the study, and returns the algorithms that it has trained and its notes."""

    def train(*flags):
        restart()
        made.configs.clear()
        assert study_command.main(["study", *FLAGS, *flags]) == 0
        return [config.algorithm for config in made.configs], capsys.readouterr().err

    return train


def page():
    restart()
    assert report.main(["report", *FLAGS]) == 0
    return (FOLDER / "results.md").read_text()


def change_records(change):
    file = FOLDER / "runs.jsonl"
    records.write(file, map(change, records.read(file)))


def to_earlier_layout():
    """Rewrites the results as they were before the syntax and the package's code had checksums."""
    of_bytes = hashlib.sha256(Path("my_method.py").read_bytes()).hexdigest()[:12]

    def earlier(checksums):
        own = (
            {"algorithm mine": {"my_method.py": of_bytes}} if "algorithm mine" in checksums else {}
        )
        return {"data digits": checksums["data digits"]} | own

    change_records(lambda record: record | {"inputs": earlier(record["inputs"])})
    stored = json.loads((FOLDER / "plan.json").read_text())
    del stored["equivalents"], stored["kept"]
    stored |= {name: earlier(stored[name]) for name in ("inputs", "first_inputs")}
    (FOLDER / "plan.json").write_text(json.dumps(stored))


def test_the_checksum_is_of_the_syntax_in_every_version_of_python():
    tree = (
        "Module(body=[FunctionDef(args=arguments(),body=[Return(value=JoinedStr(values=['\\xe9b',"
        "FormattedValue(conversion=-1,format_spec=JoinedStr(values=[FormattedValue(conversion=-1,"
        "value=Name(id='w'))]),value=Name(id='x'))]))],name='f')])"
    )
    expected = hashlib.sha256(tree.encode()).hexdigest()[:12]
    assert syntax.checksum('def f(): return f"éb{x:{w}}"'.encode()) == expected
    formatted = "'''Module.'''\r\ndef f(\n):\n\t'Text.'\n\treturn (u'é'  # Why.\n f'b{x:{w}}')\n"
    assert syntax.checksum(formatted.encode()) == expected


def test_different_code_has_different_checksums():
    values = (
        "1",
        "1.0",
        "True",
        "'1'",
        "b'1'",
        "None",
        "0",
        "''",
        "[]",
        "()",
        "-1",
        "{**a}",
        "{a}",
    )
    programs = [f"x = {value}" for value in values]
    programs += ["if a:\n b\n c", "if a:\n b\nc", "if a: b\nelse: c", "invalid (", "invalid ["]
    assert len({syntax.checksum(program.encode()) for program in programs}) == len(programs)


@pytest.mark.parametrize(
    ("file", "repeated"),
    [
        (TRACKING, ["momentum-tracking"]),
        ("ccl_jax/algorithms/quasi_global.py", ["mine"]),
        ("ccl_jax/losses/cross_features.py", ["dsgd"]),
        ("ccl_jax/models/layers.py", ["dsgd", "momentum-tracking", "dsgd", "mine"]),
        ("ccl_jax/algorithms/__init__.py", []),
        ("ccl_jax/algorithms/relay.py", []),
    ],
)
def test_an_edit_in_the_checkout_repeats_the_runs_that_use_it(train, edit, file, repeated):
    train()
    edit(file)
    trained, notes = train()
    assert trained == repeated
    assert (file in notes and "--keep_runs" in notes) == bool(repeated)


def test_a_method_in_the_checkout_includes_other_methods_but_not_shared_code(monkeypatch):
    source = b"from ccl_jax import trees\nfrom . import choco"
    monkeypatch.setitem(built_in_code._SOURCES, "ccl_jax/algorithms/my_own.py", source)
    files = built_in_code.of_module("ccl_jax.algorithms.my_own").keys()
    assert {"ccl_jax/algorithms/choco.py", "ccl_jax/algorithms/dsgd.py"} <= files
    assert "ccl_jax/trees.py" not in files


def test_the_arguments_of_a_built_in_model_are_a_part_of_its_code():
    models.MODELS["mine"] = models.cifar_resnet(8)
    before = inputs.of(Config(model="mine"))
    models.MODELS["mine"] = models.cifar_resnet(14)
    assert changes(before, inputs.of(Config(model="mine")))


def test_comments_repeat_nothing_and_are_not_reported(train, edit):
    train()
    edit(TRACKING, '\n# A comment.\n"""A docstring."""\n')
    Path("my_method.py").write_text("# A comment.\n" + METHOD.replace('"', "'"))
    trained, notes = train()
    assert trained == [] and "note:" not in notes


@pytest.mark.parametrize("file", ["network/compression.py", "__init__.py"])
def test_an_edit_to_any_shared_file_is_reported(train, edit, file):
    train()
    edit(f"ccl_jax/{file}")
    trained, notes = train()
    assert trained == [] and "ccl_jax has changed since 4 of the runs were made" in notes


def test_runs_from_before_an_edit_to_shared_code_are_refused_unless_kept(train, edit, made, capsys):
    plain = made.record

    def record(config):
        found = plain(config)
        found["made_with"]["shared_code"] = built_in_code.shared_checksum()
        return found

    made.record = record
    train()
    edit(TRACKING)
    assert train()[0]
    edit("ccl_jax/network/compression.py")
    assert study_command.main(["study", *FLAGS]) == 2
    assert "since 4 of the runs were made. To repeat them, add --rerun=" in capsys.readouterr().err
    assert train("--keep_runs")[0] == train()[0] == []


def test_every_file_belongs_to_a_component_or_to_the_shared_code(edit):
    before = built_in_code.shared_checksum()
    for file in (TRACKING, "ccl_jax/losses/cross_features.py", "ccl_jax/algorithms/_built_in.py"):
        edit(file)
    assert built_in_code.shared_checksum() == before
    edit("ccl_jax/models/_calls.py")
    assert built_in_code.shared_checksum() != before


def test_a_built_in_module_may_drop_out_but_a_method_may_not_be_replaced():
    now = {"ccl_jax/algorithms/dsgd.py": "1", "ccl_jax registration": "2"}
    recorded = {"algorithm dsgd": now | {"ccl_jax/_core/ranges.py": "3"}}
    assert changes(recorded, {"algorithm dsgd": now}) == []
    (change,) = changes(recorded, {"algorithm dsgd": {"mine.py": "4"}})
    assert str(change) == "ccl_jax registration of algorithm dsgd"


def test_kept_runs_survive_an_upgrade(train, edit):
    train()
    change_records(lambda record: record | {"made_with": {"ccl_jax": "0.0.1"}})
    Path("my_method.py").write_text(METHOD + "UNUSED = 1")
    assert train("--keep_runs")[0] == []
    edit("ccl_jax/algorithms/quasi_global.py")
    assert train()[0] == []


def test_kept_runs_and_their_finding_stay_until_the_next_edit(train, edit):
    train()
    (FOLDER / "finding.md").write_text("It helps.")
    edit(TRACKING)
    Path("my_method.py").write_text(METHOD + "UNUSED = 1")
    assert "This code has changed since the study ran" in page()
    assert train("--keep_runs")[0] == []
    assert train()[0] == []
    text = page()
    assert "It helps." in text and "tracking, mine (2) are still used, because --keep_runs" in text
    Path("my_method.py").write_text(METHOD + "UNUSED = 22")
    assert train()[0] == ["mine"]
    assert "It helps." not in page()


def test_the_runs_of_an_edit_that_was_undone_are_not_kept(train):
    def kept_record():
        known = reuse.check(catalogue.load("mine.toml", "digits"), FOLDER.parent).known
        (record,) = (x for x in known.values() if x["settings"].get("algorithm") == "mine")
        return record

    train()
    original = kept_record()
    Path("my_method.py").write_text(METHOD + "FACTOR = 2")
    assert train()[0] == ["mine"] and kept_record() != original
    Path("my_method.py").write_text(METHOD)
    assert train()[0] == []
    for name in ("UNUSED", "RENAMED"):
        Path("my_method.py").write_text(f"{METHOD}{name} = 1")
        assert train("--keep_runs")[0] == [] and kept_record() == original


def test_runs_on_other_data_are_not_kept(train):
    train()
    other_data = {"data digits": {"images": "0"}}
    change_records(lambda record: record | {"inputs": record["inputs"] | other_data})
    assert len(train("--keep_runs")[0]) == 4


@pytest.mark.parametrize("origin", ["checkout", "release", "earlier layout"])
def test_an_upgrade_is_reported_and_repeats_nothing(train, edit, monkeypatch, origin):
    train()
    (FOLDER / "finding.md").write_text("It helps.")
    if origin == "checkout":
        monkeypatch.setattr(reuse, "_COMMITTED_RESULTS", FOLDER.parent.resolve())
    elif origin == "release":
        change_records(lambda record: record | {"made_with": {"ccl_jax": "0.0.1"}})
    else:
        to_earlier_layout()
        assert train()[0] == []
    before = page()
    edit(TRACKING)
    assert page() == before
    trained, notes = train()
    assert trained == [] and TRACKING in notes and "--rerun" in notes
    assert page() == before and "It helps." in before

    # The repeated run is the user's own, and the run that it has replaced must not return.
    assert train("--rerun=tracking")[0] == ["momentum-tracking"]
    monkeypatch.setattr(reuse, "_COMMITTED_RESULTS", Path("elsewhere"))
    edit(TRACKING)
    assert train()[0] == ["momentum-tracking"]


def test_earlier_records_survive_a_comment_but_not_an_edit(train):
    train()
    to_earlier_layout()
    assert "changed" not in page()
    assert train()[0] == []
    Path("my_method.py").write_text("# A comment.\n" + METHOD)
    assert train()[0] == []
    Path("my_method.py").write_text(METHOD + "FACTOR = 2")
    assert train()[0] == ["mine"]
    Path("my_method.py").write_text(METHOD)
    assert train()[0] == []


def test_a_search_continues_with_its_kept_runs(train, edit, monkeypatch):
    tune = 'sampler = "tpe"\ntrials = 2\nlr = [0.01, 1.0]\nvalidation = 0.2\nseeds = [9]'
    Path("mine.toml").write_text(f'{PLAN}[tune]\n{tune}\nmethods = ["tracking"]')
    rates = iter([0.1, 0.2, 0.3, 0.4])  # Another version of Optuna would propose other trials.
    propose = lambda self, tried, count, seed: [{"lr": next(rates)} for _ in range(count)]
    monkeypatch.setattr(search.Space, "propose", propose)
    train()
    edit(TRACKING)
    assert train("--keep_runs")[0] == []
    edit(TRACKING)
    assert train()[0] == ["momentum-tracking"] * 3 and next(rates, None) is None


def test_a_run_that_another_study_has_repeated_with_edited_code_is_used(train, edit, made):
    train()
    shutil.copy("mine.toml", "other.toml")
    edit(TRACKING)
    make = made.record
    made.record = lambda config: make(config) | {"is_rerun": True}
    assert train("--study=other.toml", "--rerun=tracking")[0] == ["momentum-tracking"]
    study = catalogue.load("mine.toml")
    known = reuse.check(study, FOLDER.parent).known
    assert ["is_rerun" in known[job.identity] for job in study.jobs()] == [
        False,
        True,
        False,
        False,
    ]
