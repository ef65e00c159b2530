"""The built-in tasks, on made-up files and, if they are next to the checkout, on the real ones."""

import csv
import dataclasses
import hashlib
from pathlib import Path

import jax
import numpy as np
import pytest
from sklearn.linear_model import LogisticRegression
from sklearn.model_selection import train_test_split

import ccl_jax
from ccl_jax import tasks
from ccl_jax.data import fetch
from ccl_jax.runs import sweep
from ccl_jax.tasks import heart, shakespeare
from experiments import cli
from experiments import heart as heart_command
from tests.data.test_fetch import server  # noqa: F401

DATA = Path(__file__).parents[3] / "shared" / "data"
needs_data = pytest.mark.skipif(not (DATA / "heart").exists(), reason="The real data are absent.")

PLAY = "".join(f"{name}:\n{line}\n\n" for name, line in [("ANN", "a" * 70), ("BOB", "Be.")] * 20)


def test_each_speaker_holds_only_their_own_speeches(tmp_path):
    (tmp_path / "input.txt").write_bytes(PLAY.replace("\n", "\r\n").encode())
    (inputs, targets), (test_inputs, _), speakers, _ = shakespeare.read(tmp_path)
    decode = lambda rows: "".join(shakespeare.VOCABULARY[token] for token in rows.ravel())

    assert decode(inputs[speakers == "BOB"]).startswith("BOB:\nBe.\n\n" * 17)
    assert set(decode(inputs[speakers == "ANN"])) == set("ANN:\na")
    np.testing.assert_array_equal(inputs[:, 1:], targets[:, :-1])
    assert decode(test_inputs) == PLAY[int(0.9 * len(PLAY)) :][:128]


@pytest.mark.slow
def test_the_gpt_is_causal_and_has_the_size_of_nanogpts():
    tokens = np.zeros((2, 64), np.int32)
    tokens[1, 40] = 7
    model = shakespeare.GPT()
    (_, logits), variables = jax.jit(model.init_with_output)(jax.random.key(0), tokens)
    size = sum(x.size for x in jax.tree.leaves(variables))
    assert size == 4 * (12 * 128**2 + 2 * 128) + (65 + 64 + 1) * 128
    differs = np.abs(logits[0] - logits[1]).max(axis=1) > 1e-6
    assert differs.tolist() == [False] * 40 + [True] * 24


def test_missing_files_are_downloaded_once(server, tmp_path):  # noqa: F811
    content = server.files["/input.txt"] = PLAY.encode()
    file = fetch.File(f"{server.url}/input.txt", len(content), hashlib.sha256(content).hexdigest())
    download = shakespeare.DOWNLOAD._replace(files=(file,))
    task = dataclasses.replace(tasks.get("shakespeare"), download=download)
    folder = str(tmp_path / "new")

    with pytest.raises(ValueError, match=r"cannot read its files.*--nodownload"):
        tasks.load(task, str(tmp_path), download=False)
    for _ in range(2):
        assert tasks.load(task, folder, mirror=server.url).client_names == ("ANN", "BOB")
    assert len(server.asked) == 1


@needs_data
def test_the_published_files_have_the_declared_checksums():
    paths = [DATA / "heart" / file.name for file in heart.DOWNLOAD.files]
    files = (*heart.DOWNLOAD.files, *shakespeare.DOWNLOAD.files)
    for path, file in zip([*paths, DATA / "tinyshakespeare.txt"], files, strict=True):
        assert (path.stat().st_size, fetch.sha256(path)) == (file.size, file.sha256)


@pytest.mark.parametrize(("rows", "ill"), [(303, 139), (261, 98), (46, 45), (130, 101)])
def test_the_rows_are_in_the_order_of_scikit_learn(rows, ill):
    labels = np.random.default_rng(0).permutation(np.arange(rows) < ill).astype(int)
    strata = labels if rows - ill > 2 else None
    expected = train_test_split(np.arange(rows), train_size=0.66, random_state=43, stratify=strata)
    jax.tree.map(np.testing.assert_array_equal, list(heart._split(labels)), expected)


@needs_data
@pytest.mark.parametrize("hospital", heart.HOSPITALS)
def test_the_hospitals_are_split_as_in_flamby(hospital):
    lines = (DATA / "heart" / f"processed.{hospital}.data").read_text().splitlines()
    with (DATA / "heart" / "split.csv").open() as file:
        entries = [entry for entry in csv.DictReader(file) if entry["site"] == hospital]
    splits = heart.read_hospital(DATA / "heart", hospital)
    for name, (inputs, _) in zip(("train", "test"), splits, strict=True):
        rows = [lines[int(entry["row"])].split(",") for entry in entries if entry["split"] == name]
        expected = sorted((float(row[0]), float(row[4]), float(row[7])) for row in rows)
        assert sorted(map(tuple, inputs[:, [0, 3, 5]].tolist())) == expected


@needs_data
@pytest.mark.parametrize("task", ["heart", pytest.param("heart-flamby", marks=pytest.mark.slow)])
def test_exact_averages_match_scikit_learn_on_the_pooled_rows(task, tmp_path):
    flags = [
        "heart",
        f"--task={task}",
        f"--data_dir={DATA}",
        f"--workdir={tmp_path}",
        "--nofigures",
    ]
    assert cli.run_main(sweep.main, heart_command.DEFAULTS, "", flags, "recommended") == 0
    train, (inputs, labels), _, _ = tasks.get(task).read(DATA / "heart")
    reference = LogisticRegression(C=np.inf).fit(*train)

    run = ccl_jax.load_run(tmp_path)
    probabilities = jax.nn.sigmoid(run.predict(inputs)[:, 0])
    assert np.abs(probabilities - reference.predict_proba(inputs)[:, 1]).mean() < 0.01
    # One of the 254 test rows is 0.4 points.
    assert run.row["own_accuracy_pooled"] == pytest.approx(
        reference.score(inputs, labels), abs=0.005
    )
