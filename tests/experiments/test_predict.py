"""What a trained run says of images, counted again by hand, and images that it cannot be shown."""

import collections
import csv
import dataclasses
import json
import re
import shutil
import sys

import matplotlib.image
import numpy as np
import pytest
from PIL import Image

import ccl_jax
from ccl_jax.data import datasets, heterogeneity, images
from ccl_jax.runs.config import Config
from experiments import predict, shown
from tests.support import saved_run, small_files, tiny_main
from tests.support.messages import assert_mentions

CONFIG = Config(model="digits-cnn", agents=2, algorithm="dsgd")


@pytest.fixture(scope="module")
def trained(tmp_path_factory):
    path = tmp_path_factory.mktemp("runs") / "run"
    flags = ("--algorithm=qg-dsgdm-n", "--epochs=3", "--eval_every=1", "--nofigures", "--alpha=10")
    assert tiny_main.main(["x", *flags, f"--workdir={path}"]) == 0
    return path


def run(directory, *flags) -> int:
    return predict.main(["predict", f"--run={directory}", *flags])


def table(out: str, first: str) -> list[list[str]]:
    """The rows of the table whose head begins so."""
    part = next(part for part in out.split("\n\n") if part.startswith(first))
    return [line.split() for line in part.splitlines()[2:]]


def rows(path) -> list[dict[str, str]]:
    with path.open() as file:
        return list(csv.DictReader(file))


@pytest.mark.slow
def test_a_full_disk_leaves_the_table_that_was_there(trained, tmp_path, monkeypatch):
    # Half a line, and then an OSError.
    full = lambda file, *_: (file.write("half"), tmp_path.read_text())
    (tmp_path / "a.csv").write_text("before")
    monkeypatch.setattr(predict, "write_csv", full)
    assert run(trained, f"--output={tmp_path}/a.csv") == 1
    assert [f.read_text() for f in tmp_path.iterdir() if f.suffix != ".png"] == ["before"]


def test_the_test_set_comes_out_as_the_run_recorded_it(trained, capsys):
    assert run(trained) == 0
    out = capsys.readouterr().out
    summary, digits = json.loads((trained / "summary.json").read_text()), datasets.load("digits")
    loaded = ccl_jax.load_run(trained)
    right = round(360 * summary["consensus_accuracy"])
    assert 180 < right < 360
    headline = out.splitlines()[0]
    assert_mentions(headline, "qg-dsgdm-n", "consensus", f"step {loaded.step}", "epoch 3")
    assert_mentions(headline, f"{right} of 360", f"{right / 3.6:.2f}%")
    by_agent = [int(row[1]) for row in table(out, "agent")]
    assert min(by_agent) == round(360 * summary["local_accuracy_min"])
    assert max(by_agent) == round(360 * summary["local_accuracy_max"])
    assert sum(by_agent) == round(3 * 360 * summary["local_accuracy_mean"])
    said = np.asarray(loaded.predict(digits.test_images)).argmax(axis=-1)
    counts = np.zeros((10, 10), int)
    for true, taken in zip(digits.test_labels, said, strict=True):
        counts[true, taken] += 1
    assert [[int(n) for n in row[1:]] for row in table(out, "true class")] == counts.tolist()
    assert counts.trace() == right
    for k, row in enumerate(table(out, "class")):
        assert row[1:3] == [str(counts[k].sum()), f"{100 * counts[k, k] / counts[k].sum():.2f}%"]
        assert f"{100 * counts[k, k] / counts[:, k].sum():.2f}%" in row[4:6]  # The precision.
    assert f"balanced accuracy: {np.mean(counts.diagonal() / counts.sum(axis=1)):.2%}" in out
    for name in ("confusion", "mistakes"):
        assert f"{trained}/figures/{name}.png" in out
        assert matplotlib.image.imread(trained / "figures" / f"{name}.png").std() > 0


@pytest.mark.slow
def test_one_agents_model_into_a_file(trained, tmp_path, capsys):
    assert run(trained, "--agent=1", "--checkpoint=best", f"--output={tmp_path}/in/a.csv") == 0
    out, digits = capsys.readouterr().out, datasets.load("digits")
    assert "qg-dsgdm-n, agent 1, step" in out
    found, loaded = rows(tmp_path / "in" / "a.csv"), ccl_jax.load_run(trained, "best")
    probabilities = np.asarray(loaded.predict(digits.test_images, agent=1))
    assert [row["file"] for row in found] == [str(k) for k in range(360)]
    assert [int(row["class"]) for row in found] == probabilities.argmax(-1).tolist()
    assert [int(row["label"]) for row in found] == digits.test_labels.tolist()
    said = [float(row["probability"]) for row in found]
    np.testing.assert_allclose(said, probabilities.max(-1), atol=1e-6)
    names = {path.name for path in (tmp_path / "in").iterdir()}
    assert names == {"a.csv", "a-confusion.png", "a-mistakes.png"}


def test_the_surest_mistakes_come_first(trained):
    loaded, digits = ccl_jax.load_run(trained), datasets.load("digits")
    images = shown.test_set(digits, loaded.dataset, 0)
    found = predict.predict(loaded, images, None, everybody=False)
    mistakes = predict.surest_mistakes(loaded, images, found)
    wrong = np.flatnonzero(found.classes != digits.test_labels)
    surest = sorted(wrong, key=lambda k: -found.probabilities[k])[:12]
    assert len(mistakes) == 12
    for mistake, k in zip(mistakes, surest, strict=True):
        assert (mistake.true, mistake.taken_for) == (
            str(digits.test_labels[k]),
            str(found.classes[k]),
        )
        assert mistake.probability == found.probabilities[k]
        np.testing.assert_allclose(mistake.image * 16, digits.test_images[k])


@pytest.fixture(scope="module")
def pictures(tmp_path_factory):
    """The first 40 test images as grey PNG files of 0 to 255, and in a folder for each class."""
    folder, digits = tmp_path_factory.mktemp("pictures"), datasets.load("digits")
    for k in range(40):
        pixels = np.round(digits.test_images[k, ..., 0] * (255 / 16)).astype(np.uint8)
        label = str(digits.test_labels[k])
        (folder / "sorted" / label).mkdir(parents=True, exist_ok=True)
        (folder / "flat").mkdir(exist_ok=True)
        for path in (folder / "flat", folder / "sorted" / label):
            Image.fromarray(pixels).save(path / f"{k:02}.png")
    return folder


def test_a_folder_of_images_is_brought_to_the_runs_range(trained, pictures, capsys):
    """White is 255 in a file and 16 in the run: what comes out is what the test set gives."""
    assert run(trained, f"--images={pictures}/flat") == 0
    out, err = capsys.readouterr()
    found = list(csv.DictReader(out.splitlines()))
    wanted = np.asarray(ccl_jax.load_run(trained).predict(datasets.load("digits").test_images[:40]))
    assert list(found[0]) == ["file", "class", "probability"]
    assert [row["file"] for row in found] == [f"{k:02}.png" for k in range(40)]
    assert [int(row["class"]) for row in found] == wanted.argmax(-1).tolist()
    said = [float(row["probability"]) for row in found]
    np.testing.assert_allclose(said, wanted.max(-1), atol=0.02)
    account, scaled = err.splitlines()
    assert "used 40 of 40 files and skipped 0" in account
    assert_mentions(scaled, "scaled", "0 to 16")


def test_a_folder_for_each_class_is_counted(trained, pictures, tmp_path, capsys):
    digits = datasets.load("digits")
    said = np.asarray(ccl_jax.load_run(trained).predict(digits.test_images[:40])).argmax(-1)
    right = int((said == digits.test_labels[:40]).sum())
    assert run(trained, f"--images={pictures}/sorted") == 0
    out, err = capsys.readouterr()
    assert f"note: accuracy {right / 0.4:.2f}% ({right} of 40 images in {pictures}/sorted); " in err
    assert all(
        row["file"].split("/")[0] == row["label"] for row in csv.DictReader(out.splitlines())
    )
    assert run(trained, f"--images={pictures}/sorted", f"--output={tmp_path}/x.csv") == 0
    out = capsys.readouterr().out
    assert (
        f": {right} of 40 images in {pictures}/sorted are classified" in out
        and (tmp_path / "x-mistakes.png").exists()
    )
    assert len(rows(tmp_path / "x.csv")) == 40


def test_other_sizes_and_colours_are_changed_and_said(trained, tmp_path, capsys):
    loaded, folder = ccl_jax.load_run(trained), tmp_path / "images"
    folder.mkdir()
    grey = (datasets.load("digits").test_images[0, ..., 0] * 15).astype(np.uint8)
    Image.fromarray(np.kron(grey, np.ones((3, 3), np.uint8))).save(folder / "large.png")
    colour = np.stack([grey, grey // 2, 0 * grey], axis=-1)
    Image.fromarray(colour).save(folder / "colour.png")
    (folder / "notes.cr2").write_text("mine")
    assert run(trained, f"--images={folder}") == 0
    out, err = capsys.readouterr()
    assert "note: 1 of 2 images were resized to 8 x 8 pixels" in err
    assert "note: 1 of 2 images were converted to greyscale" in err
    assert f"{folder}: skipped files in an unsupported format: notes.cr2" in err
    found = list(csv.DictReader(out.splitlines()))
    mixed = np.round(0.299 * colour[..., 0] + 0.587 * colour[..., 1]) * (16 / 255)
    wanted = np.asarray(loaded.predict(mixed[None, ..., None].astype(np.float32)))[0]
    assert found[0] == {
        "file": "colour.png",
        "class": str(wanted.argmax()),
        "probability": found[0]["probability"],
    }
    assert float(found[0]["probability"]) == pytest.approx(wanted.max(), abs=1e-4)
    # One alone, by its path.
    assert run(trained, f"--images={folder}/colour.png") == 0
    assert list(csv.DictReader(capsys.readouterr().out.splitlines())) == found[:1]


def test_digits_on_paper_look_like_negatives(trained, pictures, tmp_path, capsys):
    """Black on white, where the run's are white on black: the classes are wrong without an error."""
    for name, low, high in (("scan", 0, 255), ("photo", 40, 180)):
        (tmp_path / name).mkdir()
        for file in (pictures / "flat").iterdir():
            pixels = high - np.asarray(Image.open(file)) * ((high - low) / 255)
            Image.fromarray(pixels.astype(np.uint8)).save(tmp_path / name / file.name)
        assert run(trained, f"--images={tmp_path / name}") == 0
        assert "note: 40 of 40 images are dark on a light background" in capsys.readouterr().err
    own_data = saved_run.facts(scale=16.0)._replace(name="folder")
    assert not shown.inverted(16 - datasets.load("digits").test_images, own_data).any()


def test_a_terminal_shows_the_classes_of_many_images(trained, tmp_path, monkeypatch, capsys):
    digits = datasets.load("digits").test_images[:101]
    np.savez(tmp_path / "x.npz", images=digits)
    assert run(trained, f"--images={tmp_path}/x.npz") == 0
    classes = [row["class"] for row in csv.DictReader(capsys.readouterr().out.splitlines())]
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    assert run(trained, f"--images={tmp_path}/x.npz") == 0
    out, err = capsys.readouterr()
    found = {name: int(number) for name, number in table(out, "class")}
    assert len(classes) == 101 and found == collections.Counter(classes)
    assert_mentions(err, "note:", "--output=")
    np.savez(tmp_path / "x.npz", images=digits[:100])
    assert run(trained, f"--images={tmp_path}/x.npz") == 0
    assert len(capsys.readouterr().out.splitlines()) == 101


def test_unreadable_images_are_named_and_the_others_classified(trained, pictures, tmp_path, capsys):
    folder = shutil.copytree(pictures / "sorted", tmp_path / "images")
    first, second, *others = sorted(folder.glob("*/*.png"))
    first.write_bytes(first.read_bytes()[:50])
    second.write_text("no picture")
    assert run(trained, f"--images={folder}") == 0
    out, err = capsys.readouterr()
    said = list(csv.DictReader(out.splitlines()))
    assert [row["file"] for row in said] == [str(file.relative_to(folder)) for file in others]
    assert (
        f"note: 2 of 40 images were skipped: {first.relative_to(folder)} cannot be decoded" in err
    )
    assert f"{second.relative_to(folder)} cannot be decoded" in err
    right = sum(row["class"] == row["label"] for row in said)
    assert f"({right} of 38 images in {folder})" in err


def test_arrays_are_taken_as_the_dataset_has_them(trained, tmp_path, capsys):
    digits, loaded = datasets.load("digits"), ccl_jax.load_run(trained)
    wanted = np.asarray(loaded.predict(digits.test_images))
    file = tmp_path / "x.npz"
    np.savez(file, x_test=digits.test_images[..., 0].astype(np.float64), y_test=digits.test_labels)
    assert run(trained, f"--images={file}") == 0
    out, err = capsys.readouterr()
    found = list(csv.DictReader(out.splitlines()))
    assert [int(row["class"]) for row in found] == wanted.argmax(-1).tolist()
    assert f" ({round(360 * loaded.row['consensus_accuracy'])} of 360 images in {file})" in err
    # Of twice the size and in colour: back to what they were.
    doubled = np.repeat(
        np.kron(digits.test_images[:9, ..., 0], np.ones((1, 2, 2)))[..., None], 3, -1
    )
    np.savez(file, images=doubled.astype(np.uint8))
    assert run(trained, f"--images={file}") == 0
    out, err = capsys.readouterr()
    assert err.startswith("note: 9 of 9 images were resized to 8 x 8 pixels (")
    assert [int(row["class"]) for row in csv.DictReader(out.splitlines())] == wanted[:9].argmax(
        -1
    ).tolist()


@pytest.mark.parametrize("name", ["folder", "digits + folder"])
def test_a_run_on_image_files_takes_images_as_it_does_its_own(name, tmp_path):
    """Bilinearly, as `images.decode` does for the dataset."""
    pixels = np.random.default_rng(0).integers(0, 256, (20, 20, 3), np.uint8)
    Image.fromarray(pixels).save(tmp_path / "x.png")
    own = images.decode((tmp_path / "x.png").read_bytes(), 8)
    facts = saved_run.facts(shape=(8, 8, 3))._replace(name=name)
    np.testing.assert_array_equal(shown.given(tmp_path / "x.png", facts).read([0])[0], own)
    other = shown.given(tmp_path / "x.png", facts._replace(name="cifar10")).read([0])[0]
    assert np.abs(other.astype(int) - own).max() > 10
    np.savez(tmp_path / "x.npz", images=pixels[None])
    np.testing.assert_array_equal(shown.given(tmp_path / "x.npz", facts).read([0])[0], own)


def test_a_run_on_several_domains_takes_images_as_it_took_the_others(tmp_path):
    """Grey is the mean of the colours, and what is larger is made smaller bilinearly."""
    rng = np.random.default_rng(0)
    pixels = rng.integers(0, 256, (30, 20, 20, 3), np.uint8)
    labels = np.arange(30, dtype=np.int32) % 2
    about = (2, (0.5,), (0.5,), 255.0, ("a", "b"))
    black = np.zeros((30, 8, 8, 1), np.uint8)
    first = datasets.Dataset("digits", black, labels, black, labels, *about)
    other = dataclasses.replace(
        first,
        name="other",
        train_images=pixels,
        test_images=pixels,
        mean=(0.5,) * 3,
        std=(0.5,) * 3,
    )
    joined, _ = heterogeneity.join([first, other])
    facts = saved_run.facts(shape=(8, 8, 1))._replace(name=joined.name, scale=255.0)
    np.savez(tmp_path / "x.npz", images=pixels)
    Image.fromarray(pixels[0]).save(tmp_path / "x.png")
    expected = joined.train_images[-30:].astype(int)
    for name, wanted in (("x.npz", expected), ("x.png", expected[:1])):
        images = shown.given(tmp_path / name, facts)
        found = images.read(np.arange(len(wanted))).astype(int)
        # One or the other is rounded first.
        assert np.abs(found - wanted).max() <= 1


def test_a_run_in_colour_takes_grey_images(tmp_path, capsys):
    saved_run.save(tmp_path / "run", CONFIG, saved_run.facts(shape=(8, 8, 3)))
    pixels = np.random.default_rng(0).integers(0, 256, (4, 8, 8), np.uint8)
    np.savez(tmp_path / "x.npz", images=pixels)
    (tmp_path / "folder").mkdir()
    for k, image in enumerate(pixels):
        Image.fromarray(image).save(tmp_path / "folder" / f"{k}.png")
    lines = []
    for path in ("x.npz", "folder"):
        assert run(tmp_path / "run", f"--images={tmp_path / path}") == 0
        out, err = capsys.readouterr()
        assert "4 of 4 images are greyscale" in err
        lines.append([line.split(",")[1:] for line in out.splitlines()])
    assert lines[0] == lines[1]
    found = ccl_jax.load_run(tmp_path / "run").predict(np.repeat(pixels[..., None], 3, axis=3))
    assert [line[0] for line in lines[0][1:]] == [
        f"class {k}" for k in np.asarray(found).argmax(-1)
    ]


@pytest.mark.slow
def test_a_streamed_test_set_and_its_unreadable_images(tmp_path, capsys):
    """Decoded as in the evaluation: 37 pixels a side, of which the middle 32 are seen."""
    small_files.image_folder(tmp_path / "data", ["cat", "dog"], train=2, test=3)
    config = Config(
        dataset="folder-full", data_dir=str(tmp_path / "data"), image_size=32, model="digits-cnn",
        agents=2, algorithm="dsgd", batch_size=1, partition="iid",
    )  # fmt: skip
    data = datasets.load("folder-full", tmp_path / "data", image_size=32)
    facts = shown.DatasetInfo.of(data)
    assert (facts.image_shape, facts.side) == ((32, 32, 3), 37)
    saved_run.save(tmp_path / "run", config, facts)
    bad = tmp_path / "data" / "val" / "dog" / "1.jpg"
    bad.write_bytes(bad.read_bytes()[:100])
    assert run(tmp_path / "run") == 0
    out, err = capsys.readouterr()
    assert "of 5 test images of data are classified correctly" in out
    assert "1 of 6 images were skipped" in err and f"{bad} cannot be decoded" in err
    # The same files by hand.
    assert run(tmp_path / "run", f"--images={tmp_path}/data/val", f"--output={tmp_path}/x.csv") == 0
    right = re.search(r": (\d) of 5 ", out)[1]
    out, err = capsys.readouterr()
    assert f": {right} of 5 " in out
    assert "note: 1 of 6 images were skipped: dog/1.jpg cannot be decoded (" in err


def test_a_test_set_of_other_classes_is_refused(tmp_path, capsys):
    small_files.image_folder(tmp_path / "data", ["cat", "cow"], train=2, test=3)
    config = Config(
        dataset="folder", data_dir=str(tmp_path / "data"), model="digits-cnn", agents=2,
        algorithm="dsgd", batch_size=1, partition="iid",
    )  # fmt: skip
    facts = saved_run.facts(2, (32, 32, 3))
    saved_run.save(tmp_path / "run", config, facts)
    assert run(tmp_path / "run") == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert_mentions(line, "cat, cow", "class 0, class 1")
    shutil.move(tmp_path / "data", tmp_path / "moved")
    assert run(tmp_path / "run") == 2
    assert "does not exist. Check --data_dir" in capsys.readouterr().err
    assert run(tmp_path / "run", f"--data_dir={tmp_path}/moved") == 2
    assert "has the classes cat, cow" in capsys.readouterr().err


@pytest.fixture(scope="module")
def saved(tmp_path_factory):
    path = tmp_path_factory.mktemp("runs") / "run"
    saved_run.save(path, CONFIG, saved_run.facts(3))
    return path


@pytest.mark.parametrize(
    ("flags", "said"),
    [
        (["--agent=2"], "--agent=2 is not an agent of"),
        (["--agent=all"], "Pass consensus or a number from 0 to 1."),
        (["--checkpoint=31"], "checkpoint '31' is not in"),
        (["--images={0}/nowhere"], "nowhere does not exist"),
        (["--images={0}/empty"], "no images in a readable format"),
        (["--images={0}/text.txt"], "is not a folder of images, an image, a .npz file or a table."),
        (["--images={0}/broken"], "cannot be decoded"),
        (["--images={0}/names.npz"], "has the classes cat, but the run was trained on class 0"),
        (["--images={0}/few.npz"], "has the classes 2, but the run was trained on class 0, class 1"),
        (["--images={0}/labels.npz"], "has the classes 3, but the run was trained on class 0"),
        (["--images={0}/channels.npz"], "images have 2 channels, but the model expects 1"),
        (["--images={0}/bright.npz"], "has pixel values from 0 to 256, but the model expects 0 to 255"),
        (["--images={0}/nan.npz"], "is empty or contains NaN or infinite values"),
        (["--images={0}/none.npz"], "its arrays are: pictures"),
        (["--images={0}/count.npz"], "has 2 images but 3 labels"),
        (["--images={0}/text.npz"], "cannot be loaded (it is not an .npz archive)"),
        (["--output="], "--output= is not a file name"),
        (["--output={0}/empty"], "--output={0}/empty is not a file name"),
        (["--output={0}/text.txt/x.csv"], "{0}/text.txt is not writable"),
    ],
)  # fmt: skip
def test_one_line_and_exit_code_2(flags, said, saved, tmp_path, capsys):
    for name in ("empty", "broken"):
        (tmp_path / name).mkdir(parents=True)
    for name in ("text.txt", "text.npz", "broken/a.png"):
        (tmp_path / name).write_text("no picture")
    two = np.zeros((2, 8, 8, 1), np.uint8)
    for name, arrays in {
        "names": {"images": two, "labels": [0, 1], "class_names": ["class 0", "cat", "dog"]},
        "few": {"images": two, "labels": [0, 2], "class_names": ["class 0", "class 1"]},
        "labels": {"images": two, "labels": [0, 3]},
        "channels": {"images": two.repeat(2, axis=-1)},
        "bright": {"images": two + np.float32([[[[0]]], [[[256]]]])},
        "nan": {"images": two + np.float32(np.nan)},
        "none": {"pictures": two},
        "count": {"images": two, "labels": [0, 1, 2]},
    }.items():
        np.savez(tmp_path / f"{name}.npz", **arrays)
    assert run(saved, *(flag.format(tmp_path) for flag in flags)) == 2
    out, err = capsys.readouterr()
    (line,) = err.splitlines()
    assert out == "" and line.startswith("error: ") and said.format(tmp_path) in line


def test_what_is_no_run(tmp_path, capsys):
    assert predict.main(["predict"]) == 2
    assert "--run is required" in capsys.readouterr().err
    assert predict.main(["predict", "runs/x"]) == 2
    assert "'runs/x' is not a flag; did you mean --run=runs/x?" in capsys.readouterr().err
    assert run(tmp_path, "b.png") == 2
    assert "'b.png' is not a flag; write flags as --name=value" in capsys.readouterr().err
    assert run(tmp_path) == 2
    assert "is not a run directory (no config.json)" in capsys.readouterr().err
    saved_run.save(tmp_path, CONFIG, saved_run.facts(), steps=())
    assert run(tmp_path) == 2
    assert "has no checkpoint yet" in capsys.readouterr().err
    (tmp_path / "record.json").write_text("{}")
    assert run(tmp_path) == 2
    assert "belongs to a study" in capsys.readouterr().err
