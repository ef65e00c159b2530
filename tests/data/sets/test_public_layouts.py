"""Folders that are not plain: public datasets, names with a role, layouts and files to skip."""

import re

import pytest

from ccl_jax.data.sets import folders
from ccl_jax.data.sets.folders import Ambiguous
from ccl_jax.runs import api
from ccl_jax.runs.config import Config
from experiments import manifest as manifest_command
from experiments.site_report import command as site_report
from tests.data.sets import public_layouts
from tests.data.sets.exports import touch
from tests.data.sets.test_manifest import groups, labels, read, save, table, values

FLAGS = {
    "busi": {},
    "covid_radiography": {},
    "tiny_imagenet": {},
    "breast_histopathology": {"labels": "patient/class"},
    "breakhis": {"labels": "class/part/part/patient/part"},
    "oxford_pets": {"labels": "names"},
    "chexpert": {"label_column": "Cardiomegaly"},
    "stanford_cars": {},
    "chest_xray14": {"label_column": "Finding Labels"},
    "intel_scenes": {"labels": "split/part/class"},
}


def for_training(root, **flags):
    return folders.find(root, folders.Layout(**flags)).manifest


READERS = pytest.mark.parametrize("reader", [read, for_training])


@READERS
@pytest.mark.parametrize("name", FLAGS)
def test_public_layouts_are_read_correctly_with_the_offered_flag(name, reader, tmp_path):
    root = tmp_path / "data"
    truth = getattr(public_layouts, name)(root)
    for value in FLAGS[name].values():
        try:
            message = " ".join(reader(root).notes)
            assert name == "breast_histopathology"  # Numbered patients look like numbered sites.
        except ValueError as error:
            message = str(error)
        assert re.search(f"='?{value}", message)
    manifest = reader(root, **FLAGS[name])
    rows = {str(row.file): row for row in manifest.images}
    assert {path: row.label.text for path, row in rows.items()} == {
        path: each.label for path, each in truth.items()
    }
    assert not any(row.site.text for row in rows.values())
    for path, each in truth.items():
        assert rows[path].split.text == each.split or (not each.split and rows[path].is_drawn)
    patients = {
        (truth[p].patient, r.group.name, r.split.text) for p, r in rows.items() if truth[p].patient
    }
    assert (
        len(patients) == len({each[0] for each in patients}) == len({each[1] for each in patients})
    )
    assert values(reader(root, labels=save(manifest, tmp_path / "m.csv"))) == values(manifest)


@READERS
def test_camelyon17_stops_with_an_explanation(reader, tmp_path):
    public_layouts.camelyon17(tmp_path)
    with pytest.raises(
        ValueError, match=r"named like patients rather than classes.* metadata\.csv"
    ):
        reader(tmp_path)


def tree(root, *patterns):
    """Writes twelve patients with two images of each pattern."""
    cells = [
        {"c": ("cat", "dog")[p % 2], "s": ("north", "south")[p // 6], "p": p + 1, "k": 2 * p + k}
        for p in range(12)
        for k in range(2)
    ]
    touch(root, *(pattern.format(**each) for pattern in patterns for each in cells))
    return root


@READERS
@pytest.mark.parametrize(
    "patterns, role",
    [
        (["patient_{p}/{k}.png"], "patients"),
        (["sub-{p:02}/anat/{k}.png"], "patients"),
        (["{c}/{k}.png", "subject7/{k}.png"], "patients"),
        (["{c}/{k}.png", "images/{k}.png"], "containers"),
        (["{s}/{c}/{k}.png", "north/unlabeled/{k}.png"], "containers"),
        (["train1/{k}.png", "train2/{k}.png"], "splits"),
        (["train/{c}/{k}.png", "holdout/{c}/{k}.png"], "splits"),
    ],
)
def test_names_with_a_role_are_neither_classes_nor_sites(patterns, role, reader, tmp_path):
    with pytest.raises(Ambiguous, match=f"named like {role}|the labels are ambiguous"):
        reader(tree(tmp_path, *patterns))


@pytest.mark.parametrize(
    "classes",
    [
        ("pT1", "pT2", "pT3"),
        ("mask", "no_mask"),
        ("with_mask", "without_mask"),
        ("raw", "cooked"),
        ("all", "hem"),
        ("patients", "controls"),
        ("label_0", "label_1"),
        ("bullet train", "test tube", "cat", "dog"),
    ],
)
def test_classes_may_resemble_names_with_a_role(classes, tmp_path):
    touch(tmp_path, *(f"{name}/{k}.png" for name in classes for k in range(3)))
    manifest = read(tmp_path)
    assert len(manifest.images) == 3 * len(classes) and not manifest.notes


@READERS
@pytest.mark.parametrize(
    "pattern, layout",
    [
        ("{c}/images/{k}.png", "class"),
        ("{c}/jpg/{k}.png", "class/part"),
        ("{c}/patient_{p}/{k}.png", "class"),
        ("batch_{p}/{c}/{k}.png", "part/class"),
        ("sub-{p:02}/cat/{k}.png|sub-{p:02}/dog/{k}.png", "patient/class"),
        ("site_{p}/cat/a/{k}.png|site_{p}/dog/b/{k}.png", "site/class"),
    ],
)
def test_a_tree_that_is_not_plain_reports_the_flag_that_states_it(
    pattern, layout, reader, tmp_path
):
    manifest = reader(tree(tmp_path, *pattern.split("|")))
    assert f"read as with --labels={layout}. The folder levels of" in " ".join(manifest.notes)
    stated = reader(tmp_path, labels=layout)
    assert values(stated) == values(manifest) and "--labels" not in " ".join(stated.notes)
    assert {row.label.text for row in stated.images} == {"cat", "dog"}


@pytest.mark.parametrize(
    "pattern", ["{c}/{k}.png", "zip/{s}/{c}/{k}.png", "{s}/train/{c}/{k}.png|{s}/val/{c}/{k}.png"]
)
def test_a_plain_tree_is_read_silently(pattern, tmp_path):
    assert read(tree(tmp_path, *pattern.split("|"))).notes == ()


@pytest.mark.parametrize("layout", ["split/site/patient/class", "part/split/site/patient/class"])
def test_a_layout_names_every_level_and_may_include_enclosing_folders(layout, tmp_path):
    tree(tmp_path, "zip/train/{s}/a{p}/{c}/{k}.png", "zip/eval/{s}/b{p}/{c}/{k}.png")
    touch(tmp_path, "zip/extra/north/c1/cat/0.png")
    images = read(tmp_path, labels=layout).images
    assert len(images) == 48
    for row in images:
        _, split, site, patient, label = row.file.folder.split("/")
        assert (row.site.text, row.group.name, row.label.text) == (site, f"folder:{patient}", label)
        assert row.split.text == {"train": "train", "eval": "test"}[split]


def test_a_layout_without_a_class_leaves_the_labels_to_a_label_file(tmp_path):
    rows = [(f"{'ab'[k // 12]}/x{k // 2}/{k}.png", ("cat", "dog")[k // 2 % 2]) for k in range(24)]
    touch(tmp_path, *dict(rows))
    table(tmp_path / "a.csv", "file,label", rows)
    assert labels(tmp_path, labels="site/patient") == dict(rows)
    assert len(groups(tmp_path, labels="site/patient")) == 12
    assert {row.site.text for row in read(tmp_path, labels="site/patient").images} == {"a", "b"}


@pytest.mark.parametrize(
    "flags, message",
    [
        ({"labels": "class/patient/patient"}, "repeats a role"),
        ({"labels": "split/class"}, r"has no training folder \(it has cat, dog\)"),
        ({"labels": "part/part/class"}, "no labels were found with the layout part/part/class"),
        ({"labels": "class/patients"}, "neither an existing file nor a folder layout"),
        (
            {"labels": "class/part/patient"},
            "no folders at the level that --labels names as the patient",
        ),
        ({"skip": "thumbs"}, "matches no file"),
        ({"skip": "*.png"}, "matches all images"),
    ],
)
def test_flags_that_do_not_fit_are_refused(flags, message, tmp_path):
    with pytest.raises(ValueError, match=message):
        read(tree(tmp_path, "{c}/x{p}/{k}.png"), **flags)


def test_a_site_with_one_class_does_not_turn_its_patients_into_classes(tmp_path):
    tree(tmp_path, "{s}/{c}/x{p}/{k}.png", "west/cat/y{p}/{k}.png")
    assert set(labels(tmp_path, labels="site/class").values()) == {"cat", "dog"}


@pytest.mark.parametrize(
    "mask",
    [
        "{s}/{c}/img_{k}_seg.png",
        "{s}/{c}/mask_{k}.png",
        "{s}/{c}/lung masks/img_{k}.png",
        "{s}/{c}_mask/img_{k}.png",
        "GroundTruth/{s}/{c}/img_{k}.bmp",
    ],
)
def test_masks_are_skipped_unless_they_are_requested(mask, tmp_path):
    expected = values(read(tree(tmp_path, "{s}/{c}/img_{k}.png")))
    manifest = read(tree(tmp_path, mask))
    assert values(manifest) == expected and "skipped masks" in str(manifest.account())
    assert "--skip=none" in str(manifest.notes) or mask.startswith("GroundTruth")
    assert len(read(tmp_path, labels="class", skip="none").images) == 48


@pytest.mark.parametrize("skip", ["thumbs,*_old.png", "*/thumbs/*, north/*/*old*"])
def test_files_to_skip_are_accounted_for(skip, tmp_path):
    expected = values(read(tree(tmp_path, "{s}/{c}/{k}.png")))
    manifest = read(tree(tmp_path, "{s}/thumbs/{k}.png", "north/{c}/{k}_old.png"), skip=skip)
    assert values(manifest) == expected
    assert sum(row.skipped == "files that match --skip" for row in manifest.rows) == 48


def test_masks_get_no_predictions(tmp_path):
    truth = public_layouts.busi(tmp_path)
    images, _, notes = folders.find_all(tmp_path, ("benign", "normal"))
    assert set(images.paths) == {tmp_path / path for path in truth}
    assert "skipped masks of other images: " in notes[1]


def with_untrained_class(root):
    touch(tree(root, "{s}/train/{c}/{k}.png", "{s}/test/{c}/{k}.png"), "north/test/fox/0.png")
    return {"labels": "site/class"}, "class 'fox' is in test/ but has no training images"


def with_untrained_label(root):
    rows = [
        (f"{k}.png", "abc"[k % (2 if k < 8 else 3)], ("train", "test")[k // 8]) for k in range(12)
    ]
    touch(root, *(row[0] for row in rows))
    table(root / "a.csv", "file,label,split", rows)
    return {}, "class 'c' is in the split test"


def with_patients_as_classes(root):
    rows = [(f"{k}.png", "abc"[k % 3], f"P{k % 3}") for k in range(12)]
    touch(root, *(row[0] for row in rows))
    table(root / "a.csv", "file,label,patient_id", rows)
    return {}, "coincide with the patients"


@pytest.mark.parametrize(
    "build", [with_untrained_class, with_untrained_label, with_patients_as_classes]
)
def test_all_commands_share_one_validation(build, tmp_path, capsys, monkeypatch):
    monkeypatch.chdir(tmp_path)
    settings, message = build(tmp_path / "data")
    with pytest.raises(ValueError, match=message):
        api.read(Config(dataset="folder", data_dir="data", **settings))
    flags = ["--data_dir=data", *(f"--{name}={value}" for name, value in settings.items())]
    assert manifest_command.main(["manifest", *flags]) == 2
    assert site_report.main(["site_report", *flags, "--model=resnet8"]) == 2
    assert capsys.readouterr().err.count(message) == 2
