"""The task "tabular": files as people save them, the preprocessing, and the model."""

import numpy as np
import pandas as pd
import pytest

import ccl_jax
from ccl_jax.runs import api
from ccl_jax.tasks.tabular import Preprocessing, encoding, model, new_rows, schema


def patients(rows=120, seed=0, prefix="p"):
    rng = np.random.default_rng(seed)
    age, marker = rng.integers(20, 90, rows), rng.lognormal(size=rows).round(2)
    table = {
        "patient_id": [f"{prefix}{k:03}" for k in range(rows)],
        "age": age,
        "marker": np.where(rng.random(rows) < 0.2, np.nan, marker),
        "sex": rng.choice(["f", "m"], rows),
        "ill": np.where(age + rng.normal(0, 8, rows) > 55, "yes", "no"),
    }
    return pd.DataFrame(table)


def settings(path, **changes):
    given = {"task": "tabular", "data_dir": str(path), "label_column": "ill"} | changes
    return ccl_jax.Config(agents=2, devices=1, quiet=True, figures=False, **given)


def read(path, **changes):
    dataset = api.read(settings(path, **changes))
    return dataset, Preprocessing.from_json(dataset.preprocessing)


def saved(table, path, **options):
    path.parent.mkdir(exist_ok=True)
    table.to_csv(path, **{"index": False} | options)
    return path


def hospitals(folder, scale=1):
    """Only one has the ward "icu" and any values of `rare`, and one is very small."""
    for seed, (name, rows) in enumerate({"a": 150, "b": 90, "c": 60, "d": 8}.items()):
        rows *= scale
        table = patients(rows, seed, name).assign(ward="general", rare=np.nan)
        if name == "a":
            table.loc[::2, "ward"], table["rare"] = "icu", np.arange(rows) % 7
        saved(
            table[list(np.random.default_rng(seed).permutation(table.columns))],
            folder / name / "t.csv",
        )
    return folder


def test_statistics_are_those_of_the_training_rows(tmp_path):
    dataset, fitted = read(saved(patients(2000), tmp_path / "t.csv"))
    inputs, _ = dataset.train.take(np.arange(dataset.train.size))
    assert (dataset.train.size, dataset.test.size, fitted.rows) == (1600, 400, 1600)
    marker, values = fitted.numeric[1], inputs["numbers"][~inputs["missing"][:, 1], 1]
    assert (marker.mean, marker.deviation) == pytest.approx((values.mean(), values.std()), rel=1e-5)
    levels = np.array([1 / 6, 1 / 2, *range(1, 12), 11.5, 12 - 1 / 6]) / 12
    np.testing.assert_allclose([(values < x).mean() for x in marker.edges], levels, atol=0.008)
    assert values.min() < marker.edges[0] and marker.edges[-1] < values.max()


def test_a_missing_number_becomes_the_mean_and_is_marked(tmp_path):
    dataset, fitted = read(saved(patients(240), tmp_path / "t.csv"))
    inputs, _ = dataset.train.take(np.arange(dataset.train.size))
    missing = np.asarray(inputs["missing"][:, 1])
    assert 0 < missing.sum() < len(missing)
    scores, bins, marks, _ = model.features(fitted, inputs)
    for kind in (scores, bins):  # Both are centred on the mean.
        of_marker = np.asarray(kind.values)[:, kind.columns == 1]
        np.testing.assert_allclose(of_marker[missing], 0, atol=1e-6)
        assert of_marker[~missing].any()
    np.testing.assert_array_equal(marks.values[:, 0], missing)


def with_title(table, path):
    path.write_text(f"Patients, 2020\n\n{table.to_csv(index=False)},,,,\n")


def with_spellings(table, path):
    saved(
        table.assign(sex=[f" {x.upper()}" if k % 3 else x for k, x in enumerate(table.sex)]), path
    )


def with_codebook(table, path):
    with pd.ExcelWriter(path) as book:
        pd.DataFrame({"variable": table.columns, "meaning": "see the protocol"}).to_excel(
            book, sheet_name="Codebook", index=False
        )
        table.to_excel(book, sheet_name="Data", index=False)


WRITERS = {
    "title.csv": with_title,
    "spellings.csv": with_spellings,
    "german.csv": lambda table, path: saved(table, path, sep=";", decimal=","),
    "quoted-commas.csv": lambda table, path: saved(table, path, decimal=","),
    "na.csv": lambda table, path: saved(table, path, na_rep="NA"),
    "question.csv": lambda table, path: saved(table, path, na_rep="?"),
    "index.csv": lambda table, path: saved(table, path, index=True),
    "reversed.csv": lambda table, path: saved(table[table.columns[::-1]], path),
    "unlabelled.csv": lambda table, path: saved(pd.concat([table[:3].assign(ill=""), table]), path),
    "tabs.tsv": lambda table, path: saved(table, path, sep="\t", encoding="utf-16"),
    "excel.csv": lambda table, path: saved(
        table, path, encoding="utf-8-sig", lineterminator="\r\n"
    ),
    "mac.csv": lambda table, path: saved(table, path, lineterminator="\r"),
    "quoted.csv.gz": lambda table, path: saved(table, path, quoting=1),
    "notes.csv": lambda table, path: saved(table.assign(note='a "b",\nc;'), path),
    "western.csv": lambda table, path: saved(table.assign(town="Genève"), path, encoding="cp1252"),
    "codebook.xlsx": with_codebook,
    "lists.parquet": lambda table, path: table.assign(codes=[[1, 2]] * 120).to_parquet(path),
    "t.xlsx": lambda table, path: table.to_excel(path, index=False, startrow=2),
    "t.parquet": lambda table, path: table.astype({"sex": "category"}).to_parquet(path),
}


@pytest.mark.parametrize("name", WRITERS)
def test_other_forms_give_the_examples_of_the_clean_file(name, tmp_path):
    clean, wanted = read(saved(patients(), tmp_path / "clean.csv"))
    WRITERS[name](patients(), tmp_path / name)
    dataset, fitted = read(tmp_path / name)
    assert (dataset.checksum, fitted.numeric) == (clean.checksum, wanted.numeric)
    said = {"unlabelled.csv": "3 of 123, starting with row 2 of"}
    assert said.get(name, "") in " ".join(dataset.notes)


@pytest.mark.parametrize(
    ("column", "value", "changes", "message"),
    [
        ("marker", "<0.5", {}, "column marker has '<0.5' in row 10 of .*t.csv"),
        ("age", "old", {}, "column age has 'old' in row 10 of"),
        ("age", "1,234", {}, "column age has '1,234' in row 10 of"),
        ("marker", "inf", {}, "column marker has inf in row 10 of"),
        ("ill", "maybe", {"class_names": "no,yes"}, "'maybe' in row 10 .* none of the classes"),
        ("sex", "#REF!", {}, "column sex has '#REF!' in row 10 of .* error of a formula"),
        ("age", "#DIV/0!", {}, "column age has '#DIV/0!' in row 10 of"),
        ("sex", "", {"site_column": "sex"}, "column sex has no value in row 10 of"),
        ("age", "50", {"label_column": "il"}, "t.csv has no column il. Did you mean ill"),
    ],
)
def test_a_bad_cell_is_located(column, value, changes, message, tmp_path):
    table = patients().astype(object)
    table.loc[7, column] = value
    (tmp_path / "t.csv").write_text(table.to_csv(index=False).replace("\np003", "\n\np003"))
    with pytest.raises(ValueError, match=message):
        read(tmp_path / "t.csv", **changes)


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ("marker", "Age", "two columns named Age"),
        ("marker", "", "Column 3 of .* has values, but no name"),
        ("p005,", '"p005,', "unclosed quotation mark in the row .p005"),
        ("p005,", "p005,1,", "Row 7 of .* has 6 cells, but the header has 5"),
    ],
)
def test_a_bad_shape_is_located(old, new, message, tmp_path):
    (tmp_path / "t.csv").write_text(patients().to_csv(index=False).replace(old, new))
    with pytest.raises(ValueError, match=message):
        read(tmp_path / "t.csv")


@pytest.mark.parametrize("marks", [('"', '"'), ('"feels dizzy', "5'11\"")])
def test_stray_quotation_marks_swallow_no_rows(marks, tmp_path):
    lines = patients().assign(note="ok").to_csv(index=False).splitlines()
    for row, mark in zip((10, 50), marks, strict=True):
        lines[row] = lines[row].removesuffix("ok") + mark
    (tmp_path / "t.csv").write_text("\n".join(lines))
    with pytest.raises(ValueError, match="join 41 lines into one row, from p009"):
        read(tmp_path / "t.csv")


def test_the_rows_of_a_patient_stay_on_one_side(tmp_path):
    table = patients().assign(age=np.arange(120) // 4 * 3, patient_id=np.arange(120) // 4 + 500)
    dataset, _ = read(saved(table, tmp_path / "t.csv"))
    ages = [
        set(x.take(np.arange(x.size))[0]["numbers"][:, 0]) for x in (dataset.train, dataset.test)
    ]
    assert (len(ages[0]), len(ages[1]), ages[0] & ages[1]) == (24, 6, set())
    assert len(set(dataset.test.groups)) == 6  # Intervals count these patients.


def test_repeated_visits_do_not_reveal_a_patient(tmp_path):
    table = patients().assign(
        name=[f"Anna Muster{k}" for k in range(120)],
        job=["mayor"] * 3 + ["farmer", "cook", "nurse"] * 39,
    )
    dataset, fitted = read(saved(table.loc[table.index.repeat(12)], tmp_path / "t.csv"))
    assert {x.name: x.categories for x in fitted.categorical} == {
        "job": ("", "cook", "farmer", "nurse"),
        "sex": ("", "f", "m"),
    }
    markers = np.unique(dataset.train.take(np.arange(dataset.train.size))[0]["numbers"][:, 1])
    assert (markers > fitted.numeric[1].edges[-1]).sum() >= 5


@pytest.mark.parametrize(
    ("texts", "beside", "wanted"),
    [
        (["950", "1.234", "1.200.000"], "0,5", [950, 1234, 1200000]),
        (["950", "1.234"], "3", [950, 1234]),
        (["1.192,83", "2,125"], "3", [1192.83, 2.125]),
        (["1.015", "1.020"], "0.5", [1.015, 1.02]),
        (["1.015", "1.02"], "0,5", [1.015, 1.02]),
    ],
)
def test_a_point_can_separate_thousands_in_a_file_with_semicolons(texts, beside, wanted, tmp_path):
    path = saved(pd.DataFrame({"count": texts, "beside": beside}), tmp_path / "t.csv", sep=";")
    declared = schema.Schema(schema.Column("beside"), (schema.Column("count"),))
    assert encoding.numbers(new_rows.read(path, ["count"], declared), "count").tolist() == wanted


def test_values_that_few_sites_have_are_inputs(tmp_path):
    _, fitted = read(hospitals(tmp_path))
    assert {x.name: x.categories for x in fitted.categorical}["ward"] == ("", "general", "icu")
    assert "rare" in fitted.input_names


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (lambda x: x.drop(columns="age"), "b.t.csv has no column age"),
        (lambda x: x.assign(ill=x.ill == "yes"), "classes False, True at b, but no, yes elsewhere"),
        (lambda x: x.assign(age=x.age * 12), "age is typically 6.. at b, but .* elsewhere"),
        (lambda x: x[:0], "b.t.csv has no rows below its header"),
        (lambda x: x.assign(age="adult"), "column age has 'adult' in row 2 of .*b.t.csv"),
        (lambda x: x.assign(ill=["dead", *x.ill[1:]]), "'dead' in row 2 of .* --class_names"),
    ],
)
def test_sites_that_disagree_are_named(change, message, tmp_path):
    saved(change(patients().assign(ward="general", rare=np.nan)), hospitals(tmp_path) / "b/t.csv")
    with pytest.raises(ValueError, match=message):
        read(tmp_path)


def test_a_column_must_be_in_all_files_of_a_site(tmp_path):
    saved(patients(), tmp_path / "a/1.csv")
    saved(patients(prefix="q").drop(columns="age"), tmp_path / "a/2.csv")
    with pytest.raises(ValueError, match=r"2.csv has no column age"):
        read(tmp_path)


def test_regression_is_detected_and_loads_without_the_data(tmp_path):
    table = patients(400)
    table["cost"] = 5000 + 100 * table.age + 900 * (table.sex == "m")
    path = saved(table, tmp_path / "t.csv")
    config = settings(path, label_column="cost", workdir=str(tmp_path / "run"))
    assert ccl_jax.train(config)["consensus_r2"] > 0.995
    chosen = api.read(config).task.length.epochs
    assert ccl_jax.load_run(config.workdir).config.epochs == chosen != config.epochs
    other = config.replace(workdir=str(tmp_path / "other"))
    with pytest.raises(ValueError, match="no classes to weight"):
        ccl_jax.train(other.replace(class_weights="balanced"))
    renamed = table.assign(sex=table.sex.replace({"m": "a"}))  # The weights keep their shapes.
    for changed in (table[:200], renamed):
        data_dir = str(saved(changed, tmp_path / "changed.csv"))
        with pytest.raises(ValueError, match="determine its categories and bins"):
            ccl_jax.train(other.replace(data_dir=data_dir, init_from=config.workdir))
    warm = other.replace(init_from=config.workdir, epochs=1, lr=1e-6)
    assert ccl_jax.train(warm)["consensus_r2"] > 0.98
    path.unlink()
    run = ccl_jax.load_run(tmp_path / "run")
    assert np.abs(run.predict(table) - table.cost).mean() < 50
    old = table.assign(age=200, sex="f")  # This is seven deviations above the mean.
    with pytest.warns(UserWarning, match="age has 400 of 400 values outside"):
        assert run.predict(old, check_scale=False).mean() == pytest.approx(25_000, rel=0.03)


def test_the_default_optimizer_applies_only_to_the_default_algorithm(tmp_path):
    assert settings(tmp_path).hparam == ("optimizer=adam",)
    for config in (
        settings(tmp_path, algorithm="dsgd"),
        settings(tmp_path).replace(algorithm="dsgd"),
    ):
        assert (config.hparam, config.lr) == ((), ccl_jax.Config.lr)


def test_many_numbers_can_be_classes(tmp_path):
    path = saved(patients().assign(ill=np.arange(120) % 12), tmp_path / "t.csv")
    assert read(path)[1].label.classes == ()
    classes = tuple(map(str, range(12)))
    assert read(path, class_names=",".join(classes))[1].label.classes == classes
    with pytest.raises(ValueError, match="List its classes"):
        read(path, regression=False)


def test_validation_rows_decide_on_the_network(tmp_path):
    rng = np.random.default_rng(0)
    table = pd.DataFrame(rng.normal(size=(1500, 3)), columns=list("abc"))
    noise = rng.logistic(size=1500)
    for risk, has_network in [(table.a - table.b, False), (4 * table.a * table.b, True)]:
        path = saved(table.assign(ill=risk + noise > 0), tmp_path / "t.csv")
        dataset, fitted = read(path)
        assert fitted.has_network == has_network
        length = dataset.task.length
        assert length.epochs * length.steps == pytest.approx(4 / 3 * fitted.steps, abs=length.steps)
