"""Drafts of schemas, and what a schema declares."""

import re
import tomllib

import numpy as np
import pandas as pd
import pytest

from ccl_jax._core import limits
from experiments import schema
from tests.tasks.test_tabular import patients, read, saved


@pytest.fixture
def draft(tmp_path):
    def draft(table, *flags, **options):
        (output := tmp_path / "schema.toml").unlink(missing_ok=True)
        given = [f"--data_dir={saved(table, tmp_path / 't.csv', **options)}", f"--output={output}"]
        assert schema.main(["schema", *given, "--label_column=ill", *flags]) == 0
        return output.read_text()

    return draft


def declared(folder, table, text, **options):
    (folder / "own.toml").write_text(f'schema.label = "ill"\nill = ["no", "yes"]\n{text}')
    path = saved(table, folder / "t.csv", **options)
    dataset, fitted = read(path, label_column=None, schema=str(folder / "own.toml"))
    parts = [x.take(np.arange(x.size))[0] for x in (dataset.train, dataset.test)]
    return {name: np.concatenate([x[name] for x in parts]) for name in parts[0]}, fitted


def test_a_draft_lists_inputs_and_gives_a_reason_for_every_other_column(draft):
    rows, rng = np.arange(120), np.random.default_rng(0)
    inputs = {
        "stage": np.array(["1", "2", "2a", "3"])[rows % 4],
        "income": rng.permutation(1_000_000 + 31_337 * rows),
        "subject": np.array(["art", "maths"])[rows % 2],
        "genotype": np.array(["AA", "Aa", "aa"])[rows % 3],
        "grade": np.array(["-", "+", "++"])[rows // 40],
        "tick": np.where(rows % 2, "1", ""),
        'odd "name"\n# x': rows % 5,
    }
    others = {
        "count": rows + 1,
        "record": [f"{k * 37:06}" for k in rows],
        "seen": [f"{k % 28 + 1}.03.2020" for k in rows],
        "remark": [f"seen by Dr Muster {k}" for k in rows],
        "first_name": np.array(["Ylva", "Zora", "Quil"])[rows % 3],
        "phone": rng.integers(10**6, 10**7, 120),
        "same": 3,
        "day": 20200301 + rows % 28,
        "who": [f"{x} Novak" for x in ("Ada", "Eva", "Ida", "Mia", "Uma", "Zoe")] * 20,
    }
    text = draft(patients().assign(**inputs, **others))
    found = tomllib.loads(text)
    assert found.keys() == {"schema", "ill", "age", "marker", "sex", *inputs}
    assert found["schema"] == {
        "drafted": True,
        "reviewed": False,
        "label": "ill",
        "patient": "patient_id",
    }
    assert (found["genotype"], found["grade"]) == (["AA", "Aa", "aa"], ["+", "++", "-"])
    assert all(f"# {name} is left out: " in text for name in others)
    assert not re.search("Muster|Ylva|Novak", text)


def test_no_patient_shows_in_a_draft(draft):
    """Four patients have extreme values and their own category, each in many rows."""
    table = patients().assign(job=["mayor"] * 4 + ["farmer", "cook"] * 58)
    texts = set()
    for age in (150, 999):
        table.loc[:3, "age"] = age
        texts.add(draft(table.loc[table.index.repeat(10)]))
    (text,) = texts
    found = tomllib.loads(text)
    assert found["age"] == {"min": 10, "max": 110}
    assert found["job"] == {"categories": ["cook", "farmer"], "others": 0.1}


@pytest.mark.parametrize("form", ["{:,}.50", "{} mg/dL"])
def test_a_column_of_formatted_numbers_is_refused_and_not_dropped(form, tmp_path):
    table = patients().assign(dose=[form.format(1000 + k) for k in range(120)])
    with pytest.raises(ValueError, match=r"column dose has .* plain numbers"):
        read(saved(table, tmp_path / "t.csv"))


def test_a_draft_replaces_no_file(draft, tmp_path, capsys):
    draft(patients())
    flags = [f"--data_dir={tmp_path}/t.csv", f"--output={tmp_path}/schema.toml"]
    assert schema.main(["schema", *flags, "--label_column=ill"]) == 2
    assert "may contain corrections" in capsys.readouterr().err


def test_a_schema_does_not_change_the_examples_or_the_model(draft, tmp_path):
    draft(patients())
    plain, with_schema = (
        read(tmp_path / "t.csv", **changes)
        for changes in ({}, {"schema": str(tmp_path / "schema.toml")})
    )
    assert plain[1] == with_schema[1] and plain[0].checksum == with_schema[0].checksum


def stays(name, values):
    table = patients(60).drop(columns="patient_id").assign(**{name: values})
    return table.loc[table.index.repeat(4)].assign(pulse=np.random.default_rng(0).normal(size=240))


@pytest.mark.parametrize("name", ["stay_id", "ID", "hadm_id"])
def test_an_identifier_that_repeats_becomes_the_group(name, tmp_path):
    dataset, fitted = read(saved(stays(name, np.arange(60) + 3000), tmp_path / "t.csv"))
    assert fitted.schema.patient == name and name not in fitted.input_names
    assert (len(set(dataset.train.groups)), len(set(dataset.test.groups))) == (48, 12)


@pytest.mark.parametrize(
    "values",
    [np.arange(60) * 7, [f"X{k:03}" for k in range(60)], [f"Anna {'e' * k}" for k in range(60)]],
)
def test_a_column_that_may_identify_patients_needs_a_declaration(values, tmp_path):
    path = saved(stays("fall", values), tmp_path / "t.csv")
    with pytest.raises(ValueError, match="--group_column=fall if it identifies patients"):
        read(path)
    assert read(path, group_column="fall")[0].train.groups is not None
    assert read(path, group_column="none")[0].train.groups is None


@pytest.mark.parametrize(
    ("name", "values"),
    [
        ("chart", np.arange(25) * 7),
        ("eid", np.arange(25) * 1237 + 4_000_001),
        ("discharge_id", np.arange(25)),
        ("who", [f"Anna Me{'i' * k}er" for k in range(25)]),
    ],
)
def test_patients_are_noticed_although_all_inputs_vary(name, values, tmp_path):
    rng = np.random.default_rng(0)
    labels = rng.integers(2, size=25).repeat(6) if name == "chart" else rng.integers(2, size=150)
    table = pd.DataFrame({name: np.repeat(values, 6), "pulse": rng.normal(size=150), "ill": labels})
    with pytest.raises(ValueError, match=f"--group_column={name}"):
        read(saved(table, tmp_path / "t.csv"))


def test_the_bounds_of_a_few_values_are_coarse(draft):
    values = [1.1, 2.5, 3.2, 4, 45.3, 45.4, 90, 100, 200, 300]
    found = tomllib.loads(draft(patients().assign(psa=values + [np.nan] * 110)))
    assert found["psa"] == {"min": 20, "max": 100}


def test_a_number_with_derived_columns_is_no_identifier(tmp_path):
    table = patients(240).drop(columns="patient_id").rename(columns={"age": "years"})
    table = table.assign(square=table.years**2, decade=table.years // 10)
    assert read(saved(table, tmp_path / "t.csv"))[1].schema.patient is None


def test_a_class_that_looks_missing_is_kept_or_needs_a_declaration(tmp_path):
    def classes(names, **changes):
        table = patients().assign(ill=np.array(names)[np.arange(120) % 3])
        dataset, fitted = read(saved(table, tmp_path / "t.csv"), **changes)
        return fitted.label.classes, dataset.train.size + dataset.test.size

    assert classes(["-", "+", "++"]) == (("+", "++", "-"), 120)
    with pytest.raises(ValueError, match="'NA' in 40 rows, which could be a class"):
        classes(["NA", "mild", "severe"])
    assert classes(["NA", "mild", "severe"], class_names="NA,mild,severe")[1] == 120
    assert classes(["NA", "mild", "severe"], class_names="mild,severe")[1] == 80


def test_a_site_that_codes_the_label_otherwise_is_refused(tmp_path):
    for seed, name in enumerate("abc"):
        table = patients(60, seed, name)
        saved(table.assign(ill=1 * (table.ill == "yes") + (name == "c")), tmp_path / f"{name}.csv")
    with pytest.raises(ValueError, match="classes 1, 2 at c, but 0, 1 elsewhere"):
        read(tmp_path)


def test_a_site_may_be_declared_to_have_another_scale(tmp_path):
    table = patients(240).assign(site=["adults", "adults", "infants"] * 80)
    table.loc[table.site == "infants", "age"] //= 20
    text = 'schema.site = "site"\nage = { min = 0, max = 100 }'
    with pytest.raises(ValueError, match=r"age is typically .* differs_by_site"):
        declared(tmp_path, table, text)
    declared(tmp_path, table, text.replace(" }", ", differs_by_site = true }"))


def test_spellings_missing_values_and_the_encoding_are_declared(tmp_path):
    table = pd.DataFrame(
        {
            "sex": ["男", "male", "女", "不明", "NA", " FEMALE"] * 20,
            "dose": ["1", "2", "999", "不明", "999.0", "3"] * 20,
            "ill": ["no", "yes"] * 60,
            "never read": "#REF!",
            "Never Read": "",
        }
    )
    text = """
    schema.encoding = "cp932"
    schema.missing = ["不明"]
    sex = [["male", "男"], ["female", "女"], "NA"]
    dose = { min = 0, max = 5, missing = [999] }
    """
    inputs, fitted = declared(tmp_path, table, text, encoding="cp932")
    assert fitted.categorical[0].categories == ("", "male", "female", "NA")
    assert np.bincount(inputs["categories"][:, 0]).tolist() == [20, 40, 40, 20]
    assert (inputs["missing"].sum(), inputs["numbers"].sum()) == (60, 120)
    with pytest.raises(ValueError, match="not UTF-8"):
        read(saved(table[["sex", "ill"]], tmp_path / "t.csv", encoding="cp932"))


def test_unknown_categories_are_refused_unless_the_schema_allows_them(tmp_path):
    table = patients().assign(smoker=["no"] * 108 + ["Y"] * 12)
    with pytest.raises(ValueError, match="12 of 120 values other than no, yes: 'Y'"):
        declared(tmp_path, table, 'smoker = ["no", "yes"]')
    with pytest.raises(ValueError, match=r"column sex .* do not fit: smoker"):
        declared(tmp_path, table, 'smoker = ["no", "yes"]\nsex = ["woman", "man"]')
    inputs, _ = declared(tmp_path, table, 'smoker = { categories = ["no", "yes"], others = 0.1 }')
    assert (inputs["categories"] < 0).sum() == 12


def test_typed_values_match_their_categories(tmp_path):
    table = patients().assign(dose=np.float32([0.1, 0.2] * 60), code=[10.0**15, np.nan] * 60)
    table.to_parquet(tmp_path / "t.parquet")
    text = 'ill = ["no", "yes"]\ndose = [0.1, 0.2]\ncode = [1000000000000000]'
    (tmp_path / "own.toml").write_text(text)
    dataset, _ = read(tmp_path / "t.parquet", schema=str(tmp_path / "own.toml"))
    assert (dataset.train.take(np.arange(96))[0]["categories"] >= 0).all()


def test_formulas_without_results_are_refused(tmp_path):
    patients().assign(bmi="=80/1.7^2").to_excel(tmp_path / "t.xlsx", index=False)
    with pytest.raises(ValueError, match=r"column bmi .* formulas whose results are not stored"):
        read(tmp_path / "t.xlsx")


@pytest.mark.parametrize(
    ("limit", "message"),
    [("TABLE_COLUMNS", "5 columns, but the limit is 3"), ("TABLE_CELLS", "limit of 3 cells")],
)
def test_a_table_past_a_limit_is_refused(limit, message, tmp_path, monkeypatch):
    monkeypatch.setattr(limits, limit, 3)
    with pytest.raises(ValueError, match=message):
        read(saved(patients(), tmp_path / "t.csv"))


def test_a_table_can_have_over_a_thousand_classes(tmp_path):
    table = patients(2400).assign(ill=[f"class {k % 1200}" for k in range(2400)])
    assert len(read(saved(table, tmp_path / "t.csv"))[1].label.classes) == 1200
