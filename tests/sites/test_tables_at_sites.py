"""The task "tabular" at real sites."""

import json

import jax
import numpy as np
import pandas as pd

import ccl_jax
from experiments import cli, train
from tests.support import real_sites
from tests.tasks.test_private_tables import SCHEMA
from tests.tasks.test_tabular import hospitals


def test_real_sites_equal_the_simulation(tmp_path, one_device, quick_redial):
    (data := tmp_path / "data").mkdir()
    hospitals(data)
    flags = ["--task=tabular", "--label_column=ill", "--epochs=2"]
    alone = [f"--data_dir={data}", f"--workdir={tmp_path}/all", "--devices=1", "--nofigures"]
    assert cli.run_main(train.main, train.DEFAULTS, None, ["train", *flags, *alone]) == 0
    real_sites.write_site_file(tmp_path, "abcd")
    flags += [f"--sites={tmp_path}/sites.toml", "--noalone", "--trust_peers"]
    own = [[f"--name={x}", f"--data_dir={data / x}", f"--workdir={tmp_path / x}"] for x in "abcd"]
    assert real_sites.exit_codes_in_threads([[*flags, *x] for x in own]) == [0] * 4
    stored = [json.loads((tmp_path / x / "task.json").read_text()) for x in ("all", *"abcd")]
    assert all(x["preprocessing"] == stored[0]["preprocessing"] for x in stored)
    models = [ccl_jax.load_run(tmp_path / x).consensus for x in ("all", "d")]
    jax.tree.map(lambda x, y: np.testing.assert_allclose(x, y, atol=1e-3), *models)


def test_the_check_compares_the_columns_of_all_sites(tmp_path, one_device, quick_redial, capsys):
    (data := tmp_path / "data").mkdir()
    hospitals(data)
    real_sites.write_site_file(tmp_path, "abcd")
    flags = ["--task=tabular", "--label_column=ill", "--check", f"--sites={tmp_path}/sites.toml"]
    flags.append("--trust_peers")
    own = [[f"--name={x}", f"--data_dir={data / x}", f"--workdir={tmp_path / x}"] for x in "abcd"]
    # On the ring, c is no neighbour of a.
    pd.read_csv(data / "c/t.csv").drop(columns="rare").to_csv(data / "c/t.csv", index=False)
    assert real_sites.exit_codes_in_threads([[*flags, *x] for x in own]) == [2] * 4
    assert capsys.readouterr().err.count("rare is in the table of a, but not in that of c") == 4
    assert not any((tmp_path / x).exists() for x in "abcd")


def test_private_sites_need_one_schema_and_sum_no_statistics(
    tmp_path, one_device, quick_redial, capsys
):
    (data := tmp_path / "data").mkdir()
    hospitals(data)
    real_sites.write_site_file(tmp_path, "ab")
    flags = ["--task=tabular", "--label_column=ill", "--dp_epsilon=3", "--epochs=2", "--noalone"]

    def run(*schemas, more=()):
        commands = []
        for name, schema in zip("ab", schemas, strict=True):
            (file := data / name / "schema.toml").write_text(schema)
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
