"""Writes small DICOM files."""

import numpy as np
import pytest


def write(path, pixels, patient="", interpretation="MONOCHROME2", **fields):
    """Writes one image; `fields` are further DICOM keywords. Skips the test without pydicom."""
    pydicom = pytest.importorskip("pydicom")
    dataset = pydicom.Dataset()
    dataset.SOPClassUID = pydicom.uid.SecondaryCaptureImageStorage
    dataset.PatientID = patient
    pixels = np.asarray(pixels)
    dataset.set_pixel_data(pixels, interpretation, 8 * pixels.itemsize)
    for name, value in fields.items():
        setattr(dataset, name, value)
    path.parent.mkdir(parents=True, exist_ok=True)
    dataset.save_as(path, enforce_file_format=True)
    return path
