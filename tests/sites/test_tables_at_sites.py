"""The task "tabular" at real sites."""

import json
import re

import jax
import numpy as np
import pandas as pd
import pytest

import ccl_jax
from experiments import cli, schema, train
from tests.support import real_sites
from tests.tasks.test_private_tables import SCHEMA
from tests.tasks.test_tabular import hospitals


@pytest.fixture
def run_sites(tmp_path, one_device, quick_redial):
    """Drafts the schema of four hospitals. Returns a function that runs some of them."""
    (data := tmp_path / "data").mkdir()
    hospitals(data, scale=2)
    flags = [f"--data_dir={data}", "--label_column=ill", f"--output={tmp_path}/draft.toml"]
    assert schema.main(["schema", *flags]) == 0
    reviewed = (tmp_path / "draft.toml").read_text().replace("reviewed = false", "reviewed = true")
    (tmp_path / "schema.toml").write_text(reviewed)
    (tmp_path / "other.toml").write_text(reviewed.replace('"icu"', '"icu", "surgery"'))
    real_sites.write_site_file(tmp_path, "abcd")

    def run_sites(*flags, names="abcd", **schemas):
        common = ["--task=tabular", f"--sites={tmp_path}/sites.toml", "--trust_peers", "--noalone"]
        commands = []
        for name in names:
            own = [f"--name={name}", f"--data_dir={data / name}", f"--workdir={tmp_path / name}"]
            file = schemas.get(name, "schema")
            declared = f"--schema={tmp_path}/{file}.toml" if file else "--label_column=ill"
            commands.append([*common, *own, declared, *flags])
        return real_sites.exit_codes_in_threads(commands)

    return run_sites


def test_real_sites_equal_the_simulation(run_sites, tmp_path):
    flags = ["--task=tabular", "--label_column=ill", "--epochs=2", "--devices=1", "--nofigures"]
    place = [f"--data_dir={tmp_path}/data", f"--workdir={tmp_path}/all"]
    assert cli.run_main(train.main, train.DEFAULTS, None, ["train", *flags, *place]) == 0
    assert (tmp_path / "all/schema.toml").read_text() == (tmp_path / "draft.toml").read_text()
    assert run_sites("--epochs=2") == [0] * 4
    stored = [json.loads((tmp_path / x / "task.json").read_text()) for x in ("all", *"abcd")]
    stored[0]["preprocessing"]["schema"]["reviewed"] = True
    assert stored[0]["preprocessing"]["steps"]
    assert all(x["preprocessing"] == stored[0]["preprocessing"] for x in stored)
    models = [ccl_jax.load_run(tmp_path / x).consensus for x in ("all", "d")]
    jax.tree.map(lambda x, y: np.testing.assert_allclose(x, y, atol=1e-3), *models)


def test_a_site_checks_its_schema_and_its_rows_before_it_connects(run_sites, tmp_path, capsys):
    """No other site is running, so these refusals cannot have reached one."""
    assert run_sites(names="a", a=None) == [2]
    assert "Real sites need a common schema" in capsys.readouterr().err
    assert run_sites(names="a", a="draft") == [2]
    assert "Nobody has reviewed" in capsys.readouterr().err
    file = tmp_path / "data/a/t.csv"
    pd.read_csv(file).assign(sex=lambda x: x.sex.replace("f", "woman")).to_csv(file, index=False)
    assert run_sites(names="a") == [2]
    assert "values other than f, m: 'woman'" in capsys.readouterr().err


@pytest.mark.parametrize("flag", ["--check", "--nocheck"])
def test_sites_need_the_same_schema(flag, run_sites, capsys):
    assert run_sites(flag, a="other", c="other") == [2] * 4
    assert len(re.findall("error: .*schema", capsys.readouterr().err)) == 4


def test_only_the_site_with_another_unit_learns_its_scale(run_sites, tmp_path, capsys):
    file = tmp_path / "data/b/t.csv"
    pd.read_csv(file).assign(age=lambda x: x.age * 12).to_csv(file, index=False)
    declared = tmp_path / "schema.toml"
    declared.write_text(re.sub("age = .*", "age = { min = 0, max = 2000 }", declared.read_text()))
    assert run_sites() == [2] * 4
    errors = capsys.readouterr().err
    assert errors.count("age is on another scale at another site") == 3
    assert len(re.findall("age is typically 6.. at b", errors)) == 1


def test_private_sites_need_one_schema_and_sum_no_statistics(
    tmp_path, one_device, quick_redial, capsys
):
    (data := tmp_path / "data").mkdir()
    hospitals(data)
    real_sites.write_site_file(tmp_path, "ab")
    flags = ["--task=tabular", "--label_column=ill", "--dp_epsilon=3", "--epochs=2", "--noalone"]

    def run(*schemas, more=()):
        commands = []
        for name, text in zip("ab", schemas, strict=True):
            (file := data / name / "schema.toml").write_text(text)
            own = [f"--name={name}", f"--data_dir={data / name}", f"--workdir={tmp_path / name}"]
            commands.append(
                [*flags, *more, *own, f"--schema={file}", f"--sites={tmp_path}/sites.toml"]
            )
        return real_sites.exit_codes_in_threads(commands)

    assert run(SCHEMA, SCHEMA.replace("100", "99"), more=["--check"]) == [2, 2]
    assert "the schema" in capsys.readouterr().err
    assert run(SCHEMA, "\n".join(reversed(SCHEMA.splitlines()))) == [0, 0]
    assert ccl_jax.load_run(tmp_path / "b").privacy[:2] == (True, 3)
    assert [x.name for x in (tmp_path / "a").glob("sum-*")] == ["sum-numbers-of-examples.json"]
