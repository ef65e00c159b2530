"""The benchmark of all features."""

import json

import pytest

from ccl_jax._core import launcher
from experiments.benchmark import command
from experiments.benchmark.features import timing
from experiments.benchmark.features.catalogue import FEATURES, Feature


@pytest.mark.slow
def test_a_feature_is_timed_at_two_sizes_and_one_without_its_package_is_skipped(
    tmp_path, capsys, monkeypatch
):
    monkeypatch.setitem(FEATURES, "graphs", FEATURES["graphs"]._replace(command=None, peer=None))
    monkeypatch.setitem(FEATURES, "absent", Feature("methods", packages=("no_such_package",)))
    output = tmp_path / "lines.jsonl"
    assert command.main(["benchmark", "--features=absent,graphs,help", f"--output={output}"]) == 0
    usage, small, large, absent = map(json.loads, output.read_text().splitlines())
    assert min(usage["first"]["cpu"], usage["command"]["cpu"]) > 0.1  # Importing JAX takes longer.
    assert (small["size"], large["size"]) == (16, 160) and large["function"]["wall"] > 0
    assert absent["skipped"] == "needs no_such_package"
    assert "| graphs | 160 agents |" in capsys.readouterr().out


def test_a_feature_follows_the_one_whose_output_it_reads():
    assert timing.select(["compare", "help"]) == ["help", "heart", "compare"]
    names = timing.select(["all"])
    for name, feature in FEATURES.items():
        assert feature.after is None or names.index(feature.after) < names.index(name)
        assert feature.command is None or feature.command.split()[0] in launcher.commands()
