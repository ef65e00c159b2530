"""Label files and manifests that are saved as Excel workbooks."""

import csv
import datetime

import openpyxl
import pytest

from tests.data.sets.exports import CLASSES, touch
from tests.data.sets.test_manifest import labels, read, save, table

IN_CLASS_FOLDERS = {f"{CLASSES[k % 2]}/{k}.png": CLASSES[k % 2] for k in range(12)}


def workbook(path, *sheets):
    book = openpyxl.Workbook()  # Its first sheet stays empty.
    for rows in sheets:
        sheet = book.create_sheet()
        for row in rows:
            sheet.append(row)
    book.save(path)


def test_a_workbook_gives_the_labels_and_patients_of_the_same_csv_file(tmp_path):
    header = ["file", "patient_id", "label", "date", "remark"]
    day = datetime.date(2024, 3, 1)
    rows = [[f"{k}.png", 100 + k // 2, k % 3, day, "left; blurred"] for k in range(24)]
    touch(tmp_path, *(row[0] for row in rows))
    workbook(tmp_path / "cases.xlsx", [["Export of March"], [], header, *rows])
    table(tmp_path / "cases.csv", ",".join(header), rows)

    def values(name):
        images = read(tmp_path, labels=name).images
        return {str(row.file): (row.group.identifier, row.label.text) for row in images}

    expected = {name: (str(patient), str(label)) for name, patient, label, *_ in rows}
    assert values("cases.csv") == expected
    (tmp_path / "cases.csv").unlink()
    assert values("cases.xlsx") == expected


def test_a_workbook_corrects_class_folders_but_not_those_of_a_stored_run(tmp_path):
    touch(tmp_path, *IN_CLASS_FOLDERS, "notes.xlsx", "~$labels.xlsx")
    corrected = IN_CLASS_FOLDERS | {f"{CLASSES[0]}/0.png": CLASSES[1]}
    workbook(tmp_path / "labels.xlsx", [("file", "label"), *corrected.items()])
    assert labels(tmp_path) == corrected
    assert labels(tmp_path, folders_first=True) == IN_CLASS_FOLDERS


def test_an_edited_manifest_can_be_saved_as_a_workbook(tmp_path):
    root = tmp_path / "images"
    touch(root, *IN_CLASS_FOLDERS)
    save(read(root), tmp_path / "manifest.csv")
    rows = list(csv.reader((tmp_path / "manifest.csv").read_text("utf-8-sig").splitlines()))
    path, label = rows[1][:2]
    rows[1][1] = other = CLASSES[label == CLASSES[0]]
    workbook(root / "manifest.xlsx", rows)
    assert labels(root) == IN_CLASS_FOLDERS | {path: other}


@pytest.mark.parametrize(
    "sheets, problem",
    [
        ([], "is empty"),
        ([[["file", "label"]], [["notes"]]], "has several sheets"),
        ([[["file", "label"], ["x.png", "a"], ["y.png", "b"]]], "seems to have labels"),
        (None, "cannot be read as a spreadsheet"),
    ],
)
def test_an_unusable_workbook_is_an_error_until_it_is_saved_as_csv(sheets, problem, tmp_path):
    touch(tmp_path, *IN_CLASS_FOLDERS, "labels.xlsx")
    if sheets is not None:
        workbook(tmp_path / "labels.xlsx", *sheets)
    with pytest.raises(ValueError, match=f"labels.xlsx {problem}.* --labels=folders"):
        read(tmp_path)
    table(tmp_path / "labels.csv", "file,label", IN_CLASS_FOLDERS.items())
    assert labels(tmp_path) == IN_CLASS_FOLDERS
