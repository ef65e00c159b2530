"""Released readings, contradictions, unread files, shared test images and the template."""

import re
from pathlib import Path

import pytest

from ccl_jax.data.sets import folders
from ccl_jax.runs import api
from ccl_jax.runs.config import Config
from experiments import manifest as manifest_command
from experiments.site_report import command as site_report
from tests.data.sets.public_layouts import write
from tests.data.sets.test_manifest import read, save, values
from tests.data.sets.test_public_layouts import READERS


def images_in(*places, classes=("cat", "dog")):
    leaves = [f"{place}{name}" for place in places for name in classes for _ in range(3)]
    return [f"{folder}/i{k}.png" for k, folder in enumerate(leaves)]


@pytest.mark.parametrize("prefix", ["", "node", "plant-", "H1", "farm "])
def test_many_numbered_folders_are_sites(prefix, tmp_path):
    write(tmp_path, images_in(*(f"{prefix}{k}/" for k in range(20))))
    manifest = read(tmp_path)
    assert [row.file.folder for row in manifest.rows] == [
        f"{row.site.text}/{row.label.text}" for row in manifest.images
    ]
    assert ("--labels=patient/class" in str(manifest.notes)) == (prefix not in ("node", "plant-"))


@READERS
@pytest.mark.parametrize(
    "classes, inner, doubt",
    [
        (("P01", "P02"), [""], "named like patients"),
        (("blood test", "urine test"), [""], "named like splits"),
        (("labels", "caps"), [""], "named like containers"),
        (("client_0", "client_1"), [""], "named like sites"),
        (("cat", "dog"), ["images/front/", "images/side/"], "--labels=site/part/class"),
    ],
)
def test_doubtful_classes_are_read_with_a_note(classes, inner, doubt, reader, tmp_path):
    write(tmp_path, [f"{c}/{each}{k}.png" for c in classes for each in inner for k in range(3)])
    manifest = reader(tmp_path)
    assert {row.label.text for row in manifest.images} == set(classes)
    assert doubt in str(manifest.notes)


@pytest.mark.parametrize("place", ["{}/", "{}/train/", "train/{}/", "clients/{}/"])
def test_sites_share_a_test_folder(place, tmp_path):
    root = tmp_path / "data"
    write(root, images_in("test/", *map(place.format, ("east", "north", "west"))))
    manifest = read(root)
    assert [row.site.text for row in manifest.images if row.split.text == "test"] == [""] * 6
    assert values(read(root, labels=save(manifest, tmp_path / "m.csv"))) == values(manifest)
    sites = folders.find_sites(root, folders.Layout())
    assert [site.test.labels.tolist() for site in sites.values()] == [[0, 1]] * 3
    assert {path for site in sites.values() for path in site.test.paths} == set(
        root.glob("test/*/*")
    )
    pooled = api.read(Config(dataset="folder", data_dir=str(root), partition="sites"))
    assert len(set(pooled.users)) == 3 and len(pooled.test_labels) == 6


@pytest.mark.slow
def test_the_report_states_that_its_test_images_are_shared(tmp_path):
    write(tmp_path / "data", images_in("test/", "north/", "south/"))
    flags = [f"--data_dir={tmp_path}/data", f"--workdir={tmp_path}/report", "--nofigures"]
    assert site_report.main(["", *flags, "--model=digits-cnn", "--image_size=8", "--epochs=1"]) == 0
    assert "belong to no site" in " ".join((tmp_path / "report/report.txt").read_text().split())


SPLIT = images_in("train/", "test/")
PLAIN = images_in("", "")
FLAT = [f"jpg/i{k}.png" for k in range(12)]


def column(name, images, cells):
    return [f"file,{name}", *(f"{image},{cells[k % len(cells)]}" for k, image in enumerate(images))]


CONTRADICTIONS = {
    "a.csv contradicts the folder": (SPLIT, {"a.csv": column("split", SPLIT, ["train", "test"])}),
    "test.txt contradicts the folder": (SPLIT, {"test.txt": SPLIT[2:]}),
    "b.csv contradicts the folder": (SPLIT, {"b.csv": column("split", SPLIT[:3], ["test"])}),
    "test.txt contradicts a.csv": (
        PLAIN,
        {"a.csv": column("split", PLAIN, ["train", "test"]), "test.txt": PLAIN[::2]},
    ),
    "labels may be in boxes/i0.txt": (FLAT, {f"boxes/i{k}.txt": ["0 1 1"] for k in range(12)}),
    "the splits train and test": (
        PLAIN,
        {"a.csv": [*column("split", PLAIN, ["train", "test"]), f"{PLAIN[0]},test"]},
    ),
    "the sites a and b": (
        FLAT,
        {"a.csv": [*column("label,site", FLAT, ["u,a", "v,a", "u,b", "v,b"]), f"{FLAT[0]},u,b"]},
    ),
    "has several labels": (
        FLAT,
        {"a.json": ["{", *(f'"{p}": {k % 2},' for k, p in enumerate(FLAT)), f'"{FLAT[0]}": 1}}']},
    ),
    "labels may be in y.npy": (FLAT, {"y.npy": ["unknown content"]}),
}


@READERS
@pytest.mark.parametrize("message", CONTRADICTIONS)
def test_contradictions_are_refused(message, reader, tmp_path):
    write(tmp_path, *CONTRADICTIONS[message])
    with pytest.raises(ValueError, match=f"{message}.*--template"):
        reader(tmp_path)


def disjoint_digits(site="client_", digit=""):
    return [f"{site}{d // 2}/{digit}{d}/{d}{k}.png" for d in range(6) for k in range(5)]


@READERS
@pytest.mark.parametrize(("site", "digit"), [("client_", ""), ("node", "class_"), ("user-", "")])
def test_sites_with_disjoint_numbered_classes_are_ambiguous(site, digit, reader, tmp_path):
    write(tmp_path, disjoint_digits(site, digit))
    with pytest.raises(ValueError, match=r"(?s)ambiguous.*--labels=site/class.*--labels=class\b"):
        reader(tmp_path)
    rows = read(tmp_path, labels="site/class").images
    assert {(row.site.text, row.label.text) for row in rows} == {
        (f"{site}{d // 2}", f"{digit}{d}") for d in range(6)
    }


@pytest.mark.parametrize(
    "tables", [{"a.csv": column("split", SPLIT[:6], ["train", "val"])}, {"train.txt": SPLIT}]
)
def test_dividing_the_training_images_is_no_contradiction(tables, tmp_path):
    write(tmp_path, SPLIT, tables)
    tested = {str(row.file) for row in read(tmp_path).images if row.split.text == "test"}
    assert tested == set(SPLIT[6:])


@READERS
@pytest.mark.parametrize(
    "name, lines, is_reported",
    [
        ("train_test_split.txt", ["1 0", "2 1"], True),
        ("setid.mat", ["unknown content"], True),
        ("ids.json", ['{"train": [1], "test": [2]}'], True),
        ("a.csv", column("fold", PLAIN, "012"), True),
        ("README.txt", ["How to train and test."], False),
        ("classes.txt", ["cat", "dog"], False),
    ],
)
def test_a_random_split_names_the_files_that_may_hold_one(
    name, lines, is_reported, reader, tmp_path
):
    write(tmp_path, PLAIN, {name: lines})
    assert (f"at random, although {name}" in str(reader(tmp_path).notes)) == is_reported


def test_a_random_split_names_a_test_folder(tmp_path):
    write(tmp_path, images_in("", classes=("cat", "dog", "test")))
    assert "at random, although test/ may" in str(read(tmp_path).notes)


def test_sites_inside_classes_are_offered_as_sites(tmp_path):
    write(tmp_path, images_in("cat/", "dog/", classes=("site_1", "site_2")))
    with pytest.raises(ValueError, match=r"pass --labels=class/site \([^)]*\)\."):
        read(tmp_path)


def test_coordinates_are_not_labels(tmp_path):
    write(tmp_path, FLAT, {"a.csv": column("x_min,y_min,tumor", FLAT, ["1,2,a", "2,3,b", "3,2,b"])})
    assert {row.label.text for row in read(tmp_path).images} == {"a", "b"}


def test_the_template_keeps_known_patients_and_splits(tmp_path):
    write(tmp_path, ["train/patient_1/a.png", "train/patient_1/a_mask.png", "test/patient_2/b.png"])
    rows = folders.read_template(tmp_path, folders.Layout()).rows
    assert [
        (row.label.text, row.group.name, row.split.text, bool(row.skipped)) for row in rows
    ] == [
        ("", "folder:patient_2", "test", False),
        ("", "folder:patient_1", "train", False),
        ("", "", "", True),
    ]


def test_the_program_in_the_manual_fills_the_template(tmp_path, monkeypatch):
    pytest.importorskip("pandas")
    manual = (Path(__file__).parents[3] / "docs/data.md").read_text()
    monkeypatch.chdir(tmp_path)
    lines = [f"00{k // 2} i{k}.png {'ab'[k % 2]}" for k in range(8)]
    images = [f"images/i{k}.png" for k in range(9)]
    write(tmp_path / "DIR", images, {"train.txt": lines[:6], "test.txt": lines[6:]})
    assert manifest_command.main(["", "--data_dir=DIR"]) == 2
    assert manifest_command.main(["", "--data_dir=DIR", "--template"]) == 0
    exec(re.search("```python\n(.*?)```", manual, re.DOTALL)[1], {})
    rows = sorted(read(tmp_path / "DIR").images)
    assert [f"{row.group.name} {row.file.name} {row.label.text}" for row in rows] == lines
    assert [row.split.text for row in rows] == ["train"] * 6 + ["test"] * 2
