"""Repeated list flags accumulate, and their values remain single strings."""

import pytest

from ccl_jax.runs.config import Config
from experiments import cli
from experiments._support import commands, slurm


@pytest.mark.parametrize(
    "name, given, expected",
    [
        ("skip", ["a, b"], "a, b"),
        ("skip", ["a,b", "c", "none"], "a,b,c,none"),
        ("skip", ["a", "", "b"], "b"),
        ("class_names", ["cat,dog", "dog,cat"], "dog,cat"),
        ("class_weights", ["cat:2", "dog:3"], "cat:2,dog:3"),
        ("class_weights", ["cat:2", "balanced"], "balanced"),
        ("labels", ["train.csv", "test.csv"], "train.csv,test.csv"),
        ("labels", ["train.csv", "site/class"], "site/class"),
        ("labels", ["folders", "train.csv"], "train.csv"),
        ("text_column", ["a", "b"], "a,b"),
        ("label_column", ["a", "b"], "b"),
    ],
)
def test_repeated_flags(name, given, expected):
    with_default = cli.define(Config(skip="default"))
    for values in (with_default, commands.FlagValues().define_texts(**{name: "help"})):
        commands.parse(values, ["main", *(f"--{name}={value}" for value in given)])
        assert cli.given_settings(values, [name]) == {name: expected}
        assert slurm.given_flags(values, without=()) == [f"--{name}={expected}"]
