"""The table of methods and the table of their settings."""

import re

import pytest

from ccl_jax import algorithms, losses
from ccl_jax.runs.config import Config
from ccl_jax.training import schedules
from experiments import methods, settings
from tests.support.messages import assert_mentions


def test_the_stored_costs_are_the_measured_ones():
    for name, cost in methods.COSTS.items():
        method = algorithms.get(name)
        assert methods.measure(method, methods.fitting_graph(method)) == cost, name


def test_the_table_lists_every_method_and_feature_loss(capsys):
    assert methods.main(["methods"]) == 0
    text = capsys.readouterr().out
    said, _, costs = text.partition("\n\nmethod ")
    first = {line.split()[0]: line for line in said.splitlines() if line}
    entries = {**algorithms.REGISTRY, **losses.REGISTRY}
    assert all(first[name].endswith(f"  {entry.summary}") for name, entry in entries.items())
    assert max(map(len, said.splitlines())) <= 110
    lines = {line.split()[0]: line for line in costs.splitlines() if line}
    for name, method in algorithms.REGISTRY.items():
        assert method.reference in lines[name]
        assert method.graph in lines[name]
    shown = lambda name: lines[name].split("  ")[0:]
    for name, exchanges, sends, gradients in [
        ("dsgdm-n", "1", "1 P d", "1"),
        ("dsgt", "1", "2 P d", "1"),
        ("momentum-tracking", "1", "2 P d", "1"),
        ("beer", "1", "2 P d", "1"),  # The tracker can travel with the next parameters.
        ("choco-sgd", "1", "1 P d", "1"),
        ("muon", "1", "1 P d", "1"),
        ("demuon", "2", "2 P d", "1"),
        ("cga", "2", "2 P d", "1 + d"),
        ("comp-ngc", "2", "1.03 P d", "1 + d"),  # 1 + 1/32
        ("relaysgd", "1", "1 P d", "1"),
        ("led", "1", "1 P d", "1"),
        ("k-gt", "1", "2 P d", "1"),
        ("aug-dgm", "2", "2 P d", "1"),
        ("fedavg", "2", "1 P d", "1"),
        ("all-reduce", "2 (N-1)", "2 P (N-1)/N", "1"),
        ("isolated", "0", "nothing", "1"),
    ]:
        cells = [cell.strip() for cell in shown(name) if cell.strip()]
        assert cells[1:4] == [exchanges, sends, gradients]

    rows = [re.split(r"  +", line) for line in text[text.rindex("feature loss") :].splitlines()]
    cells = {name: rest for name, *rest in rows[2:]}
    assert {name: row[:4] for name, row in cells.items()} == {
        "model_variant": ["d", "nothing", "nothing", "none"],
        "data_variant": ["d", "S d", "nothing", "none"],
        "decorrelation": ["0", "nothing", "nothing", "none"],
        "feature_norm": ["0", "nothing", "nothing", "none"],
        "logit_distillation": ["d", "nothing", "nothing", "temperature=3"],
        "moon": ["d + 1", "nothing", "nothing", "temperature=0.5"],
        "moon, local steps": ["2", "nothing", "2 P", "temperature=0.5"],
        "prototype": ["0", "S d", "S", "none"],
    }
    assert all(losses.get(name).reference in text for name in losses.REGISTRY)


def test_listing_a_method_with_a_stored_cost_traces_nothing(monkeypatch):
    monkeypatch.setattr(methods, "measure", lambda method, _: pytest.fail(method.name))
    assert "1.03 P d" in methods.table([algorithms.get(name) for name in methods.COSTS])


def test_one_method_in_detail(capsys):
    assert methods.main(["methods", "--algorithm=momentum-tracking"]) == 0
    text = capsys.readouterr().out
    for part in ("arXiv:2209.15505", "doubly stochastic", "2 P d", "start=zero", "published"):
        assert part in text


def test_one_feature_loss_in_detail(capsys):
    assert methods.main(["methods", "--feature_loss=moon"]) == 0
    text = capsys.readouterr().out
    lines = dict(line.strip().split(": ", 1) for line in text.splitlines() if ": " in line)
    assert lines["citation"].endswith("arXiv:2103.16257")
    assert lines["receives"].strip().startswith("the neighbours' features on the local batch; ")
    assert (
        lines["receives, local steps"]
        .strip()
        .startswith("features of the local model after the last")
    )
    assert lines["forward passes"].strip() == "d + 1"
    assert (lines["stores"].strip(), lines["stores, local steps"].strip()) == ("nothing", "2 P")
    assert lines["options"].strip() == "temperature=0.5" and "weight=5.0" in lines["li (published)"]
    assert methods.main(["methods", "--feature_loss=feature_norm"]) == 0
    assert re.search("receives: +nothing", capsys.readouterr().out)


def test_a_method_that_keeps_its_head_is_measured(registries):
    """A study does so after each run, which would be lost."""

    def communicate(params, state, talk, lr):
        body = {name: layer for name, layer in params.items() if name != "head"}
        mixed = algorithms.base.gossip(talk, talk.send("params", body), 1.0)[0]
        return mixed | {"head": params["head"]}, state, None

    enter = algorithms.register("own-heads", summary="-", reference="-")
    enter(lambda: algorithms.create("dsgd")._replace(communicate=communicate))
    assert re.search("sends: +0.99 P d", methods.details(algorithms.get("own-heads")))


@pytest.mark.parametrize(
    "flag, answer",
    [
        ("--feature_loss=mon", "did you mean 'moon'"),
        ("--algorithm=dgsd", "did you mean 'dsgd'"),
        ("--algorithm=ccl", "loss"),
        ("x", "not a flag"),
    ],
)
def test_errors_exit_2(flag, answer, capsys):
    assert methods.main(["methods", flag]) == 2
    assert answer in capsys.readouterr().err


def test_every_method_has_settings_that_it_accepts():
    table = settings.table()
    assert set(table) == set(algorithms.REGISTRY)
    for name, entries in table.items():
        taken = algorithms.get(name).hyperparameters
        for entry in entries:
            assert entry.status in ("published", "chosen here") and entry.source
            assert entry.values.keys() <= taken.keys() | Config.__dataclass_fields__.keys()
            hyper = {key: value for key, value in entry.values.items() if key in taken}
            if isinstance(rate := hyper.get("gossip_rate"), str):
                hyper["gossip_rate"] = schedules.gossip_rate(rate, epoch_steps=1)
            algorithms.create(name, **hyper)


def test_every_feature_loss_has_settings_that_it_accepts():
    table = settings.table_of_losses()
    assert set(table) == set(losses.REGISTRY)
    for name, entries in table.items():
        for entry in entries:
            assert entry.status in ("published", "chosen here") and entry.source
            options = {key: value for key, value in entry.values.items() if key != "weight"}
            losses.get(name).check_options(options)
            assert entry.values["weight"] > 0
            # What a user gets who sets nothing.
            assert losses.get(name).options == options


def test_published_defaults_are_those_of_the_library():
    # The setting that CCL's authors run is what a user gets who sets nothing.
    (entry, *_) = settings.table()["qg-dsgdm-n"]
    defaults = algorithms.get("qg-dsgdm-n").hyperparameters
    assert {key: entry.values[key] for key in defaults} == defaults


@pytest.mark.parametrize(
    ("method", "name", "values"),
    [
        # An option that a command leaves out is off: quasi-global momentum here, Nesterov's form below.
        ("dsgdm-n", "ars", {"gossip_rate": "ars:0.09:1.01", "epochs": 300}),
        ("qg-gutm", "aketi", {"lr": 0.1, "nesterov": False, "tracking_scale": 0.06}),
        ("relaysgd", "aketi", {"lr": 0.1, "nesterov": False}),
        ("ngc", "aketi", {"lr": 0.01, "nesterov": True, "gossip_rate": 0.1}),
        ("comp-cga", "aketi", {"lr": 0.01, "nesterov": True, "gossip_rate": 0.1}),
    ],
)
def test_published_settings_are_those_of_the_authors_commands(method, name, values):
    (entry,) = (entry for entry in settings.table()[method] if entry.name == name)
    assert entry.status == "published"
    assert entry.values | values | {"momentum": 0.9} == entry.values


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "cp1252"])
def test_flag_files_of_editors_on_windows(encoding, tmp_path, capsys):
    file = tmp_path / "some.flags"
    file.write_text("--algorithm=dsgd\r\n# größer\r\n", encoding=encoding, newline="")
    code, said = methods.main(["methods", f"--flagfile={file}"]), capsys.readouterr()
    if encoding == "cp1252":
        assert code == 2
        assert_mentions(said.err, "error:", file, "UTF-8")
    else:
        assert code == 0 and said.out.startswith("dsgd: decentralized SGD")
