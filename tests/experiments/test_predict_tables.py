"""`predict` with a run of the task "tabular"."""

import io
import re

import numpy as np
import pandas as pd
import pytest
from scipy import stats
from sklearn import metrics

from experiments import predict
from tests.support.hospital_table import patients, train


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    return train(tmp_path_factory.mktemp("table"))


@pytest.fixture
def command(tmp_path, capsys):
    def command(run, table, *flags, code=0):
        table.to_csv(tmp_path / "new.csv", index=False)
        given = [f"--run={run.directory}", f"--inputs={tmp_path}/new.csv", *flags]
        assert predict.main(["predict", *given]) == code
        return capsys.readouterr()

    return command


def scores(printed, name):
    line = re.search(rf"^\W*{name}\b.*", printed, re.MULTILINE)[0].replace(name, "")
    return [float(x) for x in re.findall(r"-?\d+\.\d+", line)]


def test_every_format_gives_the_same_predictions(run, command, tmp_path):
    new = patients(40, 1).drop(columns="ill").iloc[:, ::-1]
    new.loc[:1, "patient_id"] = ["=1+1", 'a,"b"']
    command(run, new, f"--output={tmp_path}/out.csv")
    written = pd.read_csv(tmp_path / "out.csv", dtype={"patient_id": str})
    assert list(written) == ["patient_id", "prediction", "probability_=no", "probability_yes"]
    assert list(written["patient_id"]) == ["'=1+1", *new["patient_id"][1:]]
    is_ill = written["probability_yes"] > 0.5
    assert list(written["prediction"]) == list(np.where(is_ill, "yes", "'=no"))
    new.to_excel(tmp_path / "new.xlsx", index=False)
    new.to_parquet(tmp_path / "new.parquet")
    for table in (new, tmp_path / "new.xlsx", str(tmp_path / "new.parquet")):
        np.testing.assert_allclose(run.predict(table), written.iloc[:, 2:], atol=1e-6)
    assert command(run, new.drop(columns="patient_id")).out.startswith("row,prediction,")


def test_a_data_frame_must_have_rows_and_distinct_columns(run):
    new = patients(5)
    for table, message in (
        (new[:0], "has no rows"),
        (new.assign(Age=1), "two columns named Age"),
        (new.to_dict("list"), "Pass a DataFrame"),
    ):
        with pytest.raises(ValueError, match=message):
            run.predict(table)


def test_labelled_rows_are_scored_with_intervals_by_patient(run, command, tmp_path, capsys):
    new = patients(150, 1)
    is_ill, probability = (new["ill"] == "yes").to_numpy(), run.predict(new)[:, 1]
    printed = command(run, pd.concat([new, patients(1).assign(ill=None)]))
    assert "all 150 rows" in printed.out and "not scored: 1 of 151" in printed.err
    auc, *ends = scores(printed.out, "auc")
    assert auc == pytest.approx(metrics.roc_auc_score(is_ill, probability), abs=1e-3)
    resampled = stats.bootstrap(
        (is_ill, probability), metrics.roc_auc_score, paired=True, n_resamples=300, rng=0
    )
    np.testing.assert_allclose(ends, resampled.confidence_interval, atol=0.025)
    wilson = stats.binomtest(int(((probability > 0.5) == is_ill).sum()), 150).proportion_ci(
        method="wilson"
    )
    np.testing.assert_allclose(
        scores(printed.out, "accuracy")[1:], np.multiply(wilson, 100), atol=0.2
    )

    # Copies of a patient's row add no information.
    printed = command(run, pd.concat([new] * 4)).out
    assert "in 150 groups" in printed and scores(printed, "auc") == [auc, *ends]
    assert (
        predict.main(["predict", f"--run={run.directory}", f"--data_dir={tmp_path}/new.csv"]) == 0
    )
    assert capsys.readouterr().out == printed
    assert "undefined" in command(run, new[:1]).out
    assert (
        predict.main(["predict", f"--run={run.directory}", f"--inputs={run.config.data_dir}"]) == 0
    )
    assert "too good" in capsys.readouterr().err


def test_identifiers_keep_their_spelling(run, command):
    names = ["1.10", "1.1", "2.50", "1,5", "007"]
    printed = command(run, patients(5).drop(columns="ill").assign(patient_id=names)).out
    assert pd.read_csv(io.StringIO(printed), dtype=str)["patient_id"].tolist() == names


def test_a_guessed_encoding_must_give_known_categories(run, tmp_path):
    new = patients(60, 1)
    plain = new[new.ward != "Große Halle"].assign(town="Genève")
    plain.to_csv(tmp_path / "new.csv", index=False, encoding="cp1252")
    np.testing.assert_array_equal(run.predict(tmp_path / "new.csv"), run.predict(plain))
    new.to_csv(tmp_path / "new.csv", index=False, encoding="mac_roman")
    with pytest.raises(ValueError, match="not UTF-8"):
        run.predict(tmp_path / "new.csv", check_scale=False)


def test_a_number_is_predicted_in_its_own_unit(command, tmp_path):
    new = patients(100, 1)
    printed = command(train(tmp_path, "age"), new, f"--output={tmp_path}/out.csv").out
    predicted = pd.read_csv(tmp_path / "out.csv")["prediction"]
    rmse, low, high = scores(printed, "rmse")
    assert rmse == pytest.approx(metrics.root_mean_squared_error(new["age"], predicted), abs=0.01)
    assert low < rmse < high < 20


@pytest.mark.parametrize(
    ("column", "values", "code", "message"),
    [
        ("ward", "icu", 2, "20 of 20 values other than .*'icu', starting with row 2 .* spelling"),
        ("ward", ["icu", "große  halle", "a+b (x)"] + ["2.0"] * 17, 0, '1 of 20 .* as "other"'),
        ("age", [None] + [50] * 19, 0, "age has no value in 1 of 20 rows"),
        ("age", 25, 0, r"\A\Z"),
        ("chol", [2000] + [200] * 19, 0, r"\A\Z"),
        (
            "chol",
            5.2,
            2,
            "chol has 20 of 20 values outside .*'5.2', starting with row 2 of .*new.csv",
        ),
        ("age", 20_000, 2, "another unit"),
        ("age", "old", 2, "age has 'old' in row 2 of .*new.csv"),
        ("ill", "maybe", 2, "ill has 'maybe' in row 2 of .*new.csv"),
        ("age", None, 2, "new.csv has no column age"),
    ],
)
def test_unusual_cells(run, command, column, values, code, message):
    new = patients(20, 1)
    new = new.drop(columns=column) if values is None else new.assign(**{column: values})
    error = command(run, new, code=code).err
    assert re.search(message, error)
    if "--nocheck_scale" in error:
        command(run, new, "--nocheck_scale")
