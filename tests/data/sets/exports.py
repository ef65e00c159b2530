"""Generates random image collections, as hospitals and laboratories export them, with their truth."""

import collections
import random
from typing import NamedTuple

import numpy as np

from tests.data import dicom_files

CLASSES, SITES = ("ill", "well"), ("north", "south", "west")
SEGMENTATION = "1.2.840.10008.5.1.4.1.1.66.4"
PIXELS = np.array([[0, 80], [160, 240]], np.uint8)

# The path of an image, whether it is DICOM, and the possible keys of its label file.
LAYOUTS = [
    ("{site}/{label}/IMG_{at_site:04}.png", False, ["name"]),
    ("{site}/{label}/patient_{number}/{shot}.png", False, [None, "path"]),
    ("{site}/IMG_{at_site:04}.png", False, ["path", "name"]),
    ("images/{running:05}.png", False, ["path", "name", "two files"]),
    ("images/{patient}/view{shot}.png", False, ["path", "name", "patient"]),
    ("{patient}_{series}.png", False, ["name", "patient"]),
    ("{site}/{label}/IM{at_site}", True, [None]),
    ("{site}/{label}/cd{disc}/PAT{on_disc:05}/IM{shot}", True, [None, "patient"]),
    ("{patient}/{series}/IM000000", True, ["path", "patient", "study", "id"]),
    (
        "{site}/DICOM/PA{folder:06}/ST000000/SE{shot:06}/IM000000",
        True,
        ["path", "patient", "study"],
    ),
    ("{running:08}", True, ["name", "patient", "study", "id"]),
]


class Truth(NamedTuple):
    label: str
    site: str
    patient: str


def touch(root, *names):
    """Listing a folder does not decode its images, so they may be empty."""
    for name in names:
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).touch()


def generate(root, seed):
    """Writes a collection, and returns the truth about each image by its path."""
    rng = random.Random(seed)
    pattern, is_dicom, keys = LAYOUTS[seed % len(LAYOUTS)]
    key = rng.choice(keys)
    images = _images(rng, pattern)
    placeholder = None if key in ("patient", "id") else rng.choice([None, None, "ANON", "{site}01"])
    for image in images:
        if is_dicom:
            _write_dicom(rng, root, image, placeholder)
        else:
            touch(root, image["path"])
    if key:
        is_per_site = pattern.startswith("{site}") and rng.random() < 0.4
        _write_tables(rng, root, images, key, is_per_site)
    clutter = ["README.md", "notes.xlsx", "east/red/scan.raw", "north/DICOMDIR", "south/todo.txt"]
    touch(root, *rng.sample(clutter, rng.randint(0, len(clutter))))
    return {each["path"]: Truth(each["label"], each["site"], each["patient"]) for each in images}


def _images(rng, pattern):
    formats = ["{}", "{:03}", "MRN-{}", "77{:02}", "1.{}", "{}E5"]
    identifier = rng.choice(formats + ["{}/24"] * ("{patient}" not in pattern))
    images = []
    number = 0
    for site in SITES[: rng.randint(2, 3)]:
        first = len(images)
        labels = [*CLASSES, *CLASSES, *rng.choices(CLASSES, k=rng.randint(1, 3))]
        for folder, label in enumerate(rng.sample(labels, len(labels))):
            number += 1
            for shot, series in enumerate(["PA", "LAT", "OBL"][: rng.randint(1, 3)]):
                image = {"site": site, "label": label, "patient": identifier.format(number)}
                image |= {"number": number, "folder": folder, "shot": shot, "series": series}
                image |= {"running": len(images) + 1, "at_site": len(images) - first}
                image |= {"disc": folder // 2, "on_disc": folder % 2 + 1}
                image["study"] = f"2.25.{number}.{shot // 2}"
                image["path"] = pattern.format(**image)
                image["name"] = image["path"].rpartition("/")[2]
                images.append(image)
    return images


def _write_dicom(rng, root, image, placeholder):
    patient = (placeholder or "{patient}").format(**image)
    fields = {"PatientName": f"Doe^{image['number']}", "StudyInstanceUID": image["study"]}
    dicom_files.write(root / image["path"], PIXELS, patient, **fields)
    if rng.random() < 0.1:
        mask = root / f"{image['path']}_mask"
        dicom_files.write(mask, PIXELS, patient, SOPClassUID=SEGMENTATION, **fields)


def _write_tables(rng, root, images, key, is_per_site):
    patient = {rng.choice(["patient_id", "Patient No.", "subject", "PatientID"]): "patient"}
    values = {rng.choice(["label", "diagnosis", "Class"]): "label", "hospital": "site"}
    file = rng.choice(["file", "image", "Bild"])
    tables = {
        "path": {"labels.csv": {file: "path"} | patient | values},
        "name": {"labels.csv": {file: "name"} | patient | values},
        "patient": {"labels.csv": patient | values},
        "study": {"labels.csv": {"StudyInstanceUID": "study"} | values},
        "id": {"labels.csv": {"id": "patient"} | values},
        "two files": {"labels.csv": patient | values, "scans.csv": {file: "name"} | patient},
    }[key]
    prefix = rng.choice(["", "", "./", "D:/export/"])
    slash = rng.choice("//\\")
    absent = {"patient": "999", "study": "2.25.999", "name": "gone.png"}
    absent["path"] = f"gone/{images[0]['name']}"
    listed = images + [images[0] | absent] * rng.randint(0, 1)
    for name, columns in tables.items():
        header = rng.sample(list(columns), len(columns))
        rows = collections.defaultdict(dict)
        for image in rng.sample(listed, len(listed)):
            cells = image | {"path": (prefix + image["path"]).replace("/", slash)}
            folder = image["site"] if is_per_site else ""
            rows[folder][tuple(cells[columns[column]] for column in header)] = None
        for folder, lines in rows.items():
            text = "\n".join(map(rng.choice(",;\t").join, [header, *lines]))
            (root / folder / name).write_text(text, rng.choice(["utf-8", "utf-8-sig", "utf-16"]))
