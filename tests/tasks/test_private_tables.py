"""Private tables, in which no row changes the preprocessing, the sizes or the values of others."""

import collections
import json

import numpy as np
import pandas as pd
import pytest
from sklearn.metrics import roc_auc_score

import ccl_jax
from ccl_jax.privacy._guarantee import EXAMPLE, GROUP
from ccl_jax.runs import api
from ccl_jax.tasks.tabular import new_rows
from experiments import export
from tests.tasks.test_tabular import patients, read, saved, settings

SCHEMA = """
ill = ["no", "yes"]
age = { min = 20, max = 100 }
marker = { min = 0, max = 4 }
sex = ["F", "M"]
"""


def private(folder, table, schema=SCHEMA, **changes):
    (folder / "schema.toml").write_text(schema)
    path = saved(table, folder / "t.csv")
    return settings(path, **{"schema": str(folder / "schema.toml"), "dp_epsilon": 3} | changes)


def test_the_refusal_without_a_schema_shows_a_valid_one(tmp_path):
    with pytest.raises(ValueError, match="needs public bounds") as error:
        settings(tmp_path, dp_epsilon=3)
    table = patients().rename(columns={"ill": "disease"}).assign(**{"blood group": "A"})
    example = str(error.value).split("\n\n")[1]
    dataset = api.read(private(tmp_path, table, example, label_column="disease"))
    assert dataset.preprocessing["numeric"][0]["mean"] == 59


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ("ill =", "sick =", "must list the label ill"),
        ("sex =", "Age =", "each once"),
        ("sex =", "ward =", "has no column ward"),
        ("max = 100", "max = 20", "max clearly above min"),
        ("max = 100", "max = inf", "finite bounds"),
        (", max = 100", "", "lacks a bound"),
        ("max = 100", 'max = "100"', "numbers without quotes"),
        ("{ min = 20, max = 100 }", "20", "neither bounds nor categories"),
        ("ill =", "[columns]\nill =", r"line such as \[columns\]"),
        ("age =", "age.years =", "contain a dot in quotes"),
        ("{ min = 20, max = 100 }", "[20, 100]", "age has 117 of 120 values other than 20, 100"),
        ("20, max = 100", "7300, max = 36500", "age has 120 of 120 values outside .* another unit"),
        ('"F", "M"', "false, true", "sex has 120 of 120 values other .* 'f', 'm'.* spelling"),
        ('"M"', '"F"', "List different texts"),
        ('"no", ', "", "only one class"),
        ("ill =", "schema.drafted = true\nschema.reviewed = true\nill =", "drafted from rows"),
        ("ill =", 'schema.label = "sex"\nill =', "has the label sex, not ill"),
        ("ill =", 'schema.patient = "age"\nill =', "also lists the patient column"),
        ("ill =", 'schema.encoding = "ansi-7"\nill =', "unknown encoding"),
        ("ill =", "schema.reveiwed = true\nill =", "has the entry reveiwed"),
        ('"yes"', '"ja"', "'yes' in row .* none of the classes no, ja"),
        ("]", "", "cannot be read"),
    ],
)
def test_a_wrong_schema_is_refused(tmp_path, old, new, message):
    with pytest.raises(ValueError, match=message):
        api.read(private(tmp_path, patients(), SCHEMA.replace(old, new)))


def training_rows(folder, table):
    config = private(folder, table, validation=0.25)
    dataset = api.read(config).select(config.split_rules())
    inputs, labels = dataset.train.take(np.arange(dataset.train.size))
    rows = np.column_stack([inputs["numbers"], inputs["categories"], labels])
    return collections.Counter(map(tuple, rows.tolist())), dataset.preprocessing


def test_removing_a_patient_changes_no_other_and_no_preprocessing(tmp_path):
    table = patients(90).assign(patient_id=np.arange(90) // 3)
    everything, preprocessing = training_rows(tmp_path, table)
    assert 35 < everything.total() < 80  # The mean is 90 * 0.8 * 0.75.
    for patient in range(10):
        fewer, unchanged = training_rows(tmp_path, table[table.patient_id != patient])
        assert fewer <= everything and (everything - fewer).total() in (0, 3)
        assert unchanged == preprocessing


@pytest.mark.parametrize("identified", [0, 30])
def test_replacing_a_row_changes_no_size_and_one_training_row(tmp_path, identified):
    table = patients(90).assign(age=lambda x: x.age // 30 * 30, marker=1)  # Many rows are equal.
    table["patient_id"] = [f"p{k // 3}" if k < identified else None for k in range(90)]
    before, _ = training_rows(tmp_path, table)
    assert identified or before.total() == 90 * 0.8 * 0.75
    for row in range(75, 90):
        changed = table.copy()
        changed.loc[row, "ill"] = "no" if table.ill[row] == "yes" else "yes"
        after, _ = training_rows(tmp_path, changed.sort_values("ill"))
        assert after.total() == before.total() and (after - before).total() <= 1


def test_each_number_is_read_without_the_others(tmp_path):
    def markers(texts, separator):
        config = private(tmp_path, patients(5))
        saved(patients(5).assign(marker=texts, patient_id=None), tmp_path / "t.csv", sep=separator)
        dataset = api.read(config)
        return sorted(x for y in (dataset.train, dataset.test) for x in numbers_of(y))

    def numbers_of(split):
        return split.take(np.arange(split.size))[0]["numbers"][:, 1].tolist()

    texts = ["0,125", "1.5", "2,25", "1.200,5", "1.200.000"]
    assert markers(texts, ";") == [0.125, 1.5, 2.25, 1200.5, 1200000]
    assert markers([*texts[:4], "1.125"], ",") == [0.125, 1.125, 1.5, 2.25, 1200.5]
    for text, separator in [("1.200", ";"), ("1,200", ";"), ("1,200", ",")]:
        with pytest.raises(ValueError, match=f"marker has '{text}' in row 6"):
            markers([*texts[:4], text], separator)


def test_the_statement_tells_whether_rows_or_patients_are_protected(tmp_path):
    visits = [patients(40).assign(marker=marker) for marker in (1, 2)]
    table = pd.concat(visits).rename(columns={"patient_id": "code"}).assign(site="a")
    table.iloc[1::2, -1] = "b"
    by_row = ccl_jax.prepare(private(tmp_path, table, site_column="site"))
    assert by_row.privacy.group_size is None and by_row.data.guarantee[:2] == (True, 3)
    assert "a person with several rows is less protected" in by_row.data.guarantee.statement
    by_code = ccl_jax.prepare(private(tmp_path, table, site_column="site", group_column="code"))
    assert by_code.privacy.dataset_size == by_code.data.partition.sizes.max() / 2
    assert "A group is all rows with the same code." in by_code.data.guarantee.statement
    with pytest.raises(ValueError, match="needs the patient of every row"):
        ccl_jax.prepare(private(tmp_path, table, dp_unit="patient"))


def test_only_filled_cells_count_as_outside_the_schema_and_a_numeric_label_does(tmp_path):
    table = patients().assign(marker=[1] * 5 + [9] * 5 + [np.nan] * 110, ill=50.5)
    schema = SCHEMA.replace('["no", "yes"]', "{ min = 0, max = 60 }")
    assert api.read(private(tmp_path, table, schema)).regression
    table.loc[0, "marker"] = 9
    with pytest.raises(ValueError, match="column marker has 6 of 10 values outside"):
        api.read(private(tmp_path, table, schema))
    with pytest.raises(ValueError, match="column ill has 120 of 120 values outside"):
        api.read(private(tmp_path, table.assign(ill=61), schema))


def test_a_detected_patient_is_one_person_at_all_sites(tmp_path):
    table = pd.concat([patients(40).assign(site=site) for site in "ab"])
    config = private(tmp_path, table, site_column="site", epochs=2)
    detected, named, by_site = (
        ccl_jax.prepare(config.replace(group_column=column))
        for column in (None, "patient_id", "site/patient_id")
    )
    assert detected.privacy == named.privacy
    # Two Gaussian mechanisms compose to one with half the variance.
    ratio = detected.privacy.noise_multiplier / by_site.privacy.noise_multiplier
    assert ratio == pytest.approx(2**0.5, rel=0.01)
    assert "--group_column=site/NAME" in detected.data.privacy_notes[-1]
    with pytest.raises(ValueError, match=r"belongs to one agent.*site/NAME"):
        ccl_jax.prepare(config.replace(dp_noise="shared", dp_colluders=0))


def test_the_unit_depends_only_on_headers_and_flags(tmp_path):
    config = private(tmp_path, patients(40), epochs=2)  # Each patient has one row.
    choices = ({}, {"group_column": "none"}, {"dp_unit": "image"})
    units = [ccl_jax.prepare(config.replace(**x)).data.guarantee.unit for x in choices]
    assert units == [GROUP, EXAMPLE, EXAMPLE]


def test_the_defaults_learn_a_rare_outcome(tmp_path):
    rng = np.random.default_rng(0)
    table = pd.DataFrame(rng.normal(size=(8000, 4)).clip(-3, 3), columns=list("abcd"))
    risk = table.a - table.b + table.c / 2 - 4.5
    table["ill"] = np.where(risk + rng.logistic(size=8000) > 0, "yes", "no")  # 3% are ill.
    schema = 'ill = ["no", "yes"]\n' + "".join(f"{x} = {{ min = -3, max = 3 }}\n" for x in "abcd")
    config = private(tmp_path, table, schema, workdir=str(tmp_path / "run"), dp_secret=False)
    ccl_jax.train(config.replace(eval_every=config.epochs))
    found, is_ill = ccl_jax.load_run(tmp_path / "run").predict(table)[:, 1], table.ill == "yes"
    assert roc_auc_score(is_ill, found) > roc_auc_score(is_ill, risk) - 0.015
    assert found.mean() == pytest.approx(is_ill.mean(), abs=0.01)


def test_values_outside_the_schema_are_reported(tmp_path):
    table = patients().assign(marker=1.0)
    table.loc[:2, "age"], table.loc[0, "sex"] = 130, "x"
    config = private(tmp_path, table)
    dataset, fitted = read(config.data_dir, schema=config.schema, dp_epsilon=3)
    assert "age has 3 of 120 values outside its bounds 20 and 100: '130'" in dataset.notes[-2]
    assert "sex has 1 of 120 values other than F, M: 'x'" in dataset.notes[-1]

    def notes_of(table):
        rows = new_rows.read(table, fitted.input_names, fitted.schema)
        return new_rows.inputs(rows, fitted, check_scale=True)[1]

    assert "age has 3 of 120 values outside" in notes_of(table)[0]
    with pytest.raises(ValueError, match="--nocheck_scale"):
        notes_of(table.assign(age=500))


def test_a_private_table_learns_and_exports_only_its_schema(tmp_path):
    config = private(tmp_path, patients(2000), workdir=str(tmp_path / "run"), eval_every=50)
    assert ccl_jax.train(config)["privacy"]["private"]
    run, new = ccl_jax.load_run(tmp_path / "run"), patients(500, seed=1).assign(marker=1)
    probabilities = run.predict(new)[:, 1]
    assert roc_auc_score(new.ill == "yes", probabilities) > 0.93  # The age alone reaches 0.97.
    with pytest.warns(UserWarning, match="outside its bounds 20 and 100"):
        beyond = run.predict(new.assign(age=130), check_scale=False)
    np.testing.assert_array_equal(beyond, run.predict(new.assign(age=100)))

    assert export.main(["export", f"--run={tmp_path}/run", "--format=npz"]) == 0
    (file,) = (tmp_path / "run/export").glob("*.json")
    about = json.loads(file.read_text())
    assert about["preprocessing"]["numeric"][0]["edges"] == list(range(20, 101, 10))
    assert not (about["sums"] or about["metrics"] or about["preprocessing"]["rows"])

    (tmp_path / "schema.toml").write_text(SCHEMA.replace("100", "99"))
    with pytest.raises(ValueError, match="has changed since the run began"):
        ccl_jax.train(config.replace(resume=True))
