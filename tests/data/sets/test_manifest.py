"""The manifest of a folder: precedence, joins, patients, and the CSV file that users edit."""

import csv
import operator
import re
import shutil

import numpy as np
import pytest

from ccl_jax._core import csv_rows
from ccl_jax.data.sets import folders
from ccl_jax.data.sets.folders import Ambiguous, Layout
from tests.data import dicom_files
from tests.data.sets import exports
from tests.data.sets.exports import CLASSES, PIXELS, touch


def read(root, **flags):
    return folders.read_manifest(root, Layout(**flags))


def labels(root, **flags):
    return {str(row.file): row.label.text for row in read(root, **flags).images}


def groups(root, **flags):
    return {row.group.name for row in read(root, **flags).images}


def table(path, header, rows):
    path.write_text("\n".join([header, *(",".join(map(str, row)) for row in rows)]))


def scan(path, patient="", **fields):
    dicom_files.write(path, PIXELS, str(patient), **fields)


def save(manifest, path, edit=None):
    """Writes a manifest. With `edit`, changes its rows and saves it as a German spreadsheet does."""
    with path.open("w", encoding="utf-8", newline="") as file:
        csv_rows.write(file, folders.as_rows(manifest))
    if edit:
        rows = list(csv.DictReader(path.read_text("utf-8-sig").splitlines()))
        edit(rows)
        with path.open("w", encoding="cp1252", newline="") as file:
            writer = csv.DictWriter(file, list(rows[0]), delimiter=";")
            writer.writeheader()
            writer.writerows(rows)
    return str(path)


def values(manifest):
    return [
        (r.file, r.label.text, r.site.text, r.group.name, r.split.text) for r in manifest.images
    ]


def check_export(folder, seed):
    """Compares a manifest with the generator's truth; returns whether it needed a flag."""
    root = folder / "data"
    truth = exports.generate(root, seed)
    flags = {}
    try:
        manifest = read(root)
    except Ambiguous as error:
        flags["labels"] = re.findall(r"--labels=(\S+:patient)", str(error))[0]
        manifest = read(root, **flags)
    on_disk = [str(path.relative_to(root)) for path in root.rglob("*") if path.is_file()]
    assert sorted(str(row.file) for row in manifest.rows) == sorted(on_disk)
    found = {str(row.file): (row.label.text, row.site.text) for row in manifest.images}
    assert found == {path: each[:2] for path, each in truth.items()}, seed
    triples = {(truth[str(r.file)].patient, r.group.name, r.split.text) for r in manifest.images}
    assert len(triples) == len({each[0] for each in triples}) == len({each[1] for each in triples})
    if (root / "labels.csv").exists():
        pooled = folders.find(root, Layout(**flags))
        assert len({*pooled.train.groups, *pooled.test.groups}) == len(triples), seed
    again = read(root, labels=save(manifest, folder / "manifest.csv"))
    split = operator.itemgetter(-1)
    assert sorted(values(again), key=split) == sorted(values(manifest), key=split)
    return bool(flags)


@pytest.mark.parametrize("count", [22, pytest.param(120, marks=pytest.mark.slow)])
def test_random_exports_equal_their_truth_or_name_the_ambiguity(count, tmp_path, pytestconfig):
    count = pytestconfig.getoption("seeds") or count
    asked = 0
    for seed in range(count):
        asked += check_export(tmp_path / str(seed), seed)
        shutil.rmtree(tmp_path / str(seed))
    assert asked <= count / 10


@pytest.fixture
def series(tmp_path):
    """Eight patients with two series each; returns the true label of each path."""
    truth = {}
    for patient in range(8):
        for name in ("PA", "LAT"):
            scan(
                tmp_path / f"77{patient}/{name}/IM0",
                f"MRN{patient}",
                AccessionNumber=f"{name}{patient}",
            )
            truth[f"77{patient}/{name}/IM0"] = CLASSES[patient % 2]
    return truth


def test_series_are_classes_only_on_request(series, tmp_path):
    with pytest.raises(ValueError, match="--labels=part/class"):
        read(tmp_path)
    table(tmp_path / "a.csv", "file,Befund", series.items())
    assert labels(tmp_path) == series
    assert set(labels(tmp_path, labels="part/class").values()) == {"PA", "LAT"}


def test_class_folders_can_be_inside_patient_folders(tmp_path):
    truth = {f"M{k // 2}/{CLASSES[k // 2 % 2]}/IM{k}": CLASSES[k // 2 % 2] for k in range(16)}
    for path in truth:
        scan(tmp_path / path, path[:2])
    assert labels(tmp_path) == truth and len(groups(tmp_path)) == 8


def test_patients_never_become_classes(series, tmp_path):
    table(tmp_path / "a.csv", "file,patient_id", [(path, path[:3]) for path in series])
    with pytest.raises(ValueError, match="no labels were found"):
        read(tmp_path)


def test_metadata_puts_series_folders_in_doubt_but_not_class_folders(tmp_path):
    for name, pattern in (("classes", "{1}/patient{0}/0.png"), ("series", "patient{0}/{1}/0.png")):
        rows = [(pattern.format(k, each), k, "ab"[k % 2]) for k in range(8) for each in CLASSES]
        touch(tmp_path / name, *(row[0] for row in rows))
        table(tmp_path / name / "metadata.csv", "file,patient_id,stain", rows)
    assert set(labels(tmp_path / "classes").values()) == set(CLASSES)
    with pytest.raises(Ambiguous, match=r"--labels=metadata\.csv"):
        read(tmp_path / "series")


def test_the_folders_outside_and_inside_patient_folders_may_both_be_classes(tmp_path):
    truth = {f"{'ab'[k // 4]}/patient{k}/{CLASSES[k % 2]}/0.png": CLASSES[k % 2] for k in range(8)}
    touch(tmp_path, *truth)
    with pytest.raises(
        Ambiguous, match=r"--labels=class/patient/part .* --labels=site/patient/class"
    ):
        read(tmp_path)
    assert labels(tmp_path, labels="site/part/class") == truth
    assert labels(tmp_path, labels="folders") == {path: path[0] for path in truth}


def test_sites_are_not_silently_classes_if_patient_folders_have_other_names(tmp_path):
    truth = {f"{'ab'[k // 4]}/MRN77{k}/{CLASSES[k % 2]}/IM0": CLASSES[k % 2] for k in range(8)}
    for path in truth:
        scan(tmp_path / "dicom" / path, path.split("/")[1])
        touch(tmp_path / "png", f"{path}.png")
    with pytest.raises(
        Ambiguous, match=r"--labels=class/patient/part .* --labels=site/patient/class"
    ):
        read(tmp_path / "dicom")
    assert labels(tmp_path / "dicom", labels="site/part/class") == truth
    # Without headers, nothing shows that the middle folders are patients.
    assert "pass --labels=site/patient/class" in " ".join(read(tmp_path / "png").notes)


def test_sites_without_a_common_class_may_be_classes(tmp_path):
    names = ("ill/Adams", "ill/Brown", "well/Clark", "well/Davis")
    touch(tmp_path, *(f"{name}/{k}.png" for name in names for k in range(3)))
    assert "--labels=class/patient" in str(read(tmp_path).notes)
    for flags in ({"labels": "class/patient"}, {"labels": "class/part", "group_column": "folders"}):
        assert set(labels(tmp_path, **flags).values()) == set(CLASSES)
        assert len(groups(tmp_path, **flags)) == 4


def test_the_row_of_a_missing_file_labels_no_other_file(series, tmp_path):
    scan(tmp_path / "770/OBL/IM0", "MRN0")
    table(tmp_path / "a.csv", "file,label", [*series.items(), ("999/OBL/IM0", "well")])
    assert labels(tmp_path) == series


def test_the_studies_of_a_patient_can_have_different_labels(series, tmp_path):
    rows = [(f"MRN{k}", f"{name}{k}", name.lower()) for k in range(8) for name in ("PA", "LAT")]
    table(tmp_path / "a.csv", "patient_id,accession,label", rows)
    assert labels(tmp_path) == {path: path.split("/")[1].lower() for path in series}
    assert len(groups(tmp_path)) == 8
    table(tmp_path / "a.csv", "patient_id,label", [row[::2] for row in rows])
    with pytest.raises(ValueError, match="has several labels"):
        read(tmp_path)


@pytest.mark.parametrize("header", ["patient_id,label", ",patient_id,label", "id,patient_id,label"])
def test_patient_numbers_are_not_file_numbers(header, tmp_path):
    touch(tmp_path, *(f"{k}.png" for k in range(24)))
    rows = [(*[k] * header.count(","), CLASSES[k % 2]) for k in range(8)]
    table(tmp_path / "a.csv", header, rows)
    with pytest.raises(Ambiguous, match=r"--labels=a\.csv:file"):
        read(tmp_path)
    assert len(labels(tmp_path, labels="a.csv:file")) == 8
    for k in range(24):  # The originals are skipped, but their headers count.
        scan(tmp_path / f"{k}.dcm", k // 3)
    assert labels(tmp_path) == {f"{k}.png": CLASSES[k // 3 % 2] for k in range(24)}


def test_sites_with_equal_patient_numbers_keep_their_own_labels(tmp_path):
    rows = [(k, site, CLASSES[(k + (site == "b")) % 2]) for site in "ab" for k in range(6)]
    for patient, site, _ in rows:
        scan(tmp_path / f"{site}/IM{patient}", patient)
    table(tmp_path / "a.csv", "patient,hospital,label", rows)
    assert labels(tmp_path) == {f"{site}/IM{k}": label for k, site, label in rows}


def test_similar_identifiers_are_joined_exactly(tmp_path):
    identifiers = ["7", "007", "1.1", "1.10", "a1", "A1"]
    for k, identifier in enumerate(identifiers):
        scan(tmp_path / f"IM{k}", identifier, PatientName=f"Doe^{k}")
    table(tmp_path / "a.csv", "patient_id,label", zip(identifiers, CLASSES * 3, strict=True))
    assert labels(tmp_path) == {f"IM{k}": CLASSES[k % 2] for k in range(6)}
    assert len(groups(tmp_path)) == 6


@pytest.mark.parametrize("folder", ["{}", "north/{}", "{site}/{}"])
@pytest.mark.parametrize(
    "text", ["patient,label\nQ,x\nR,y\nS,x", 'file,label\n0.png,x\n1.png,"y\n']
)
def test_an_unusable_label_file_is_an_error(text, folder, tmp_path):
    touch(
        tmp_path,
        *(folder.format(CLASSES[k % 2], site="ab"[k // 8]) + f"/{k}.png" for k in range(16)),
    )
    (tmp_path / "a.csv").write_text(text)
    with pytest.raises(ValueError, match=r"a\.csv") as error:
        read(tmp_path)
    flag = re.search(r"--labels=([\w/]+)", str(error.value))[1]
    assert set(labels(tmp_path, labels=flag).values()) == set(CLASSES)


@pytest.mark.parametrize("header", ["image file path,pathology", ""])
def test_series_do_not_replace_a_label_file_that_names_no_image(header, tmp_path):
    name = "studies.csv"
    touch(tmp_path, *(f"K{k}/{each}/{n}.png" for k in range(8) for each in "AB" for n in range(3)))
    table(tmp_path / name, header, [(f"old/K{k}/1.2.{k}/", CLASSES[k % 2]) for k in range(8)])
    with pytest.raises(ValueError, match=f"{name} seems to have labels"):
        read(tmp_path)


def test_a_label_file_corrects_folders_and_an_unknown_column_is_ambiguous(tmp_path):
    truth = {f"{CLASSES[k % 2]}/{k}.png": CLASSES[k % 2] for k in range(12)}
    touch(tmp_path, *truth)
    table(tmp_path / "a.csv", "file,label", (truth | {"ill/0.png": "well"}).items())
    assert labels(tmp_path) == truth | {"ill/0.png": "well"}
    rows = [(path, "mf"[k // 6]) for k, path in enumerate(truth)]
    table(tmp_path / "a.csv", "file,sex", rows)
    assert labels(tmp_path) == truth
    table(tmp_path / "a.csv", "file,outcome", rows)
    with pytest.raises(Ambiguous, match=r"--labels=a\.csv .* --labels=folders"):
        read(tmp_path)


@pytest.mark.parametrize(
    "patient, lesion, count",
    [
        (lambda k: "P1" * (k in (0, 2)), lambda k: f"L{k // 2}", 11),
        (lambda k: f"P{k // 4}", lambda k: k % 2, 6),
        (lambda k: f"P{k // 2}", lambda k: f"L{0 if k == 2 else k // 2}", 11),
    ],
    ids=["few patients are known", "lesions are counters", "a lesion links two records"],
)
def test_any_real_identifier_links_images(patient, lesion, count, tmp_path):
    rows = [(f"{k}.png", CLASSES[k // 12], patient(k), lesion(k)) for k in range(24)]
    touch(tmp_path, *(row[0] for row in rows))
    table(tmp_path / "a.csv", "file,label,patient_id,lesion_id", rows)
    assert len(groups(tmp_path)) == count


def test_header_identifiers_appear_only_as_pseudonyms(tmp_path):
    for k in range(8):
        scan(tmp_path / ("train", "test")[k % 2] / f"IM{k}", PatientName=f"Miller^{'ABCD'[k // 2]}")
    rows = [(f"Miller^{letter}", CLASSES[k % 2]) for k, letter in enumerate("ABCDE")]
    table(tmp_path / "a.csv", "patient_name,label", rows)
    for group_column in (None, "patient_name"):
        manifest = read(tmp_path, labels="a.csv", group_column=group_column)
        save(manifest, tmp_path / "manifest.csv")
        text = f"{manifest.notes}{manifest.account()}{(tmp_path / 'manifest.csv').read_text()}"
        assert "for example dicom:1, have both" in text and "Miller" not in text


@pytest.fixture
def listed(tmp_path):
    """A folder whose patients a spreadsheet would convert to numbers, dates and formulas."""
    patients = ["007", "1.10", "3-4", "2E5", "MAR1", "=1+1", "TRUE", "123456789012345678"]
    rows = [(f"ä{k}.png", CLASSES[k // 8], patients[k // 2]) for k in range(16)]
    touch(tmp_path / "data", *(row[0] for row in rows))
    table(tmp_path / "data/a.csv", "file,label,patient", rows)
    return tmp_path / "data"


def test_an_edited_manifest_is_taken_literally(listed):
    def edit(rows):
        assert all(row["patient"].startswith("'") for row in rows[:16])
        rows[0] |= {"label": "Ill", "patient": "7"}
        rows[1]["skipped"] = "blurred"
        del rows[2]

    before = read(listed)
    save(before, listed / "manifest.csv", edit)
    after = read(listed)
    first = before.images[0]
    assert values(after) == [(first.file, "Ill", "", "7", first.split.text), *values(before)[3:]]
    assert "skipped blurred: ä1.png" in str(after.account()) and "spelling" in str(after.notes)


def test_a_random_split_follows_corrected_patients_but_an_edited_one_is_kept(listed, tmp_path):
    def merge(rows):
        tested = next(row for row in rows if row["split"] == "test")
        next(row for row in rows if row["split"] == "train")["patient"] = tested["patient"]

    def move(rows):
        next(row for row in rows if row["split"] == "train")["split"] = "Test"

    for edit, is_drawn, divided in ((merge, True, 0), (move, False, 1)):
        file = save(read(listed), tmp_path / "manifest.csv", edit)
        found = folders.find_site(listed, Layout(labels=file))
        assert found.test.drawn == is_drawn
        assert len(np.intersect1d(found.train.groups, found.test.groups)) == divided


@pytest.mark.parametrize(
    "cells, message",
    [
        ({"label": ""}, "no valid label"),
        ({"label": "n/a"}, "no valid label"),
        ({"patient": "#REF!"}, "no valid patient"),
        ({"split": "tset"}, "'tset'"),
        ({"path": "ä9.png"}, "different rows"),
    ],
)
def test_mistakes_in_a_manifest_are_named(cells, message, listed, tmp_path):
    file = save(read(listed), tmp_path / "manifest.csv", lambda rows: rows[0].update(cells))
    with pytest.raises(ValueError, match=message):
        read(listed, labels=file)


def test_markers_in_a_manifest_are_not_one_patient(listed, tmp_path):
    def edit(rows):
        for row in rows[:4]:
            row["patient"] = "n/a"

    file = save(read(listed), tmp_path / "manifest.csv", edit)
    assert len(groups(listed, labels=file)) == 10 and "'n/a'" in read(listed, labels=file).notes[0]


def test_an_unnamed_index_does_not_rename_a_one_hot_class(tmp_path):
    touch(tmp_path, *(f"a{k}.png" for k in range(8)))
    table(tmp_path / "a.csv", ",file,1,2", [(k, f"a{k}.png", 1 - k % 2, k % 2) for k in range(8)])
    assert labels(tmp_path) == {f"a{k}.png": "12"[k % 2] for k in range(8)}


def test_the_partition_by_sites_uses_the_label_file(tmp_path):
    rows = [
        (f"{'ab'[k // 12]}/{('PA', 'LAT')[k % 2]}/{k}.png", CLASSES[k // 2 % 2]) for k in range(24)
    ]
    touch(tmp_path, *dict(rows))
    table(tmp_path / "a.csv", "file,label", rows)
    found = folders.find_site(tmp_path, folders.for_partition(tmp_path, Layout(), "sites"))
    assert found.class_names == CLASSES and set(found.train.sites) == {"a", "b"}


def test_no_other_column_replaces_deleted_labels(series, tmp_path):
    table(tmp_path / "a.csv", "file,label", series.items())
    file = save(read(tmp_path), tmp_path / "m.csv", lambda rows: [row.pop("label") for row in rows])
    with pytest.raises(ValueError, match="no valid label"):
        read(tmp_path, labels=file)
    table(tmp_path / "a.csv", "patient,hospital", [(f"MRN{k}", "ab"[k % 2]) for k in range(8)])
    with pytest.raises(ValueError, match="no labels were found"):
        read(tmp_path, labels="a.csv")
