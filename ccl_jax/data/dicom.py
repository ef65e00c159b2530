"""Reads DICOM files with pydicom: the image as a viewer shows it, and the patient in the header."""

import functools
import importlib.util
import io
import os
import re
import warnings
from collections.abc import Mapping
from typing import Any, NamedTuple

import numpy as np

from ccl_jax.data import _dicom_codecs, _dicom_display

SUFFIXES = frozenset([".dcm", ".dicom"])
INSTALL = "pip install pydicom imagecodecs"

_PREAMBLE_BYTES, _MAGIC = 128, b"DICM"
# Files without a preamble start with a tag of the group 0002 or 0008.
_FIRST_GROUPS = (b"\x02\x00", b"\x08\x00")
_PIXEL_DATA = ("PixelData", "FloatPixelData", "DoubleFloatPixelData")

_IDENTIFIERS = (
    *("PatientID", "PatientName", "StudyInstanceUID", "AccessionNumber", "StudyID", "StudyDate"),
    *("SeriesInstanceUID", "SOPInstanceUID", "InstitutionName"),
)
# The SOP classes of images are called "... Image Storage", except for a few volumes and maps.
_IMAGE_CLASS = re.compile("Image Storage|US Volume|Thickness Map|Topography Map")
# Private SOP classes and secondary captures reveal such objects only by their modality.
_OTHER_MODALITIES = ("SEG", "RTDOSE", "RTSTRUCT", "RTPLAN", "SR", "PR", "KO", "REG", "DOC")


class Header(NamedTuple):
    """The parts of a DICOM header that are needed before the pixels are decoded.

    Attributes:
      rows: The height in pixels.
      columns: The width in pixels.
      frames: The number of frames.
      identifiers: The attributes that identify the patient, study and site, by keyword.
      is_stretched: Whether the image is shown from its minimum to its maximum, for lack of a window.
      other_object: The kind of object, such as "Segmentation", if it is not an image; otherwise "".
    """

    rows: int
    columns: int
    frames: int
    identifiers: Mapping[str, str]
    is_stretched: bool
    other_object: str = ""


@functools.cache
def is_installed() -> bool:
    """Returns whether pydicom is available."""
    return importlib.util.find_spec("pydicom") is not None


def has_magic(content: bytes) -> bool:
    """Returns whether bytes start with the preamble and the prefix of a DICOM file."""
    return content[_PREAMBLE_BYTES : _PREAMBLE_BYTES + len(_MAGIC)] == _MAGIC


def lacks_preamble(content: bytes) -> bool:
    """Returns whether bytes may be a DICOM dataset without the preamble, as old devices write it."""
    return content.startswith(_FIRST_GROUPS)


def is_dicom(path: str | os.PathLike) -> bool:
    """Recognises a DICOM file by its suffix or its content; scanners often omit the suffix."""
    if os.path.splitext(path)[1].lower() in SUFFIXES:
        return True
    if not os.path.isfile(path):  # Opening a named pipe would block.
        return False
    try:
        with open(path, "rb") as file:
            return has_magic(file.read(_PREAMBLE_BYTES + len(_MAGIC)))
    except OSError:
        return False


def read_header(path: str | os.PathLike) -> Header | None:
    """Returns the header of a DICOM file, or None if it is damaged."""
    status = os.stat(path)
    return _read_header(os.path.abspath(path), status.st_mtime_ns, status.st_size)


# A folder is listed several times while its layout is detected.
@functools.lru_cache(maxsize=1 << 18)
def _read_header(path: str, *version: int) -> Header | None:
    import pydicom

    del version  # Part of the cache key.
    try:
        dataset = pydicom.dcmread(path, stop_before_pixels=True, force=True)
        if other_object := _other_object(dataset):
            return Header(0, 0, 0, {}, False, other_object)
        _dicom_display.copy_functional_groups(dataset)
        # pydicom's warnings about invalid identifiers would print them.
        with warnings.catch_warnings(action="ignore"):
            identifiers = {name: str(dataset.get(name) or "").strip() for name in _IDENTIFIERS}
        frames = int(dataset.get("NumberOfFrames") or 1)
        is_stretched = _dicom_display.is_stretched(dataset)
        return Header(int(dataset.Rows), int(dataset.Columns), frames, identifiers, is_stretched)
    except Exception:  # pydicom's parser raises errors of many types.
        return None


def _other_object(dataset: Any) -> str:
    sop_class = dataset.get("SOPClassUID") or dataset.file_meta.get("MediaStorageSOPClassUID")
    if sop_class and "Storage" in sop_class.name and not _IMAGE_CLASS.search(sop_class.name):
        return sop_class.name.replace(" Storage", "")
    return dataset.Modality if dataset.get("Modality") in _OTHER_MODALITIES else ""


def decode(content: bytes) -> np.ndarray:
    """Decodes the first frame of a DICOM file to uint8, `[H, W]` or `[H, W, 3]`.

    Raises:
      ValueError: If pydicom or a decoder is missing, or the file is damaged.
    """
    if not is_installed():
        raise ValueError(f"DICOM files require pydicom; run `{INSTALL}`")
    import pydicom

    try:
        dataset = pydicom.dcmread(io.BytesIO(content), force=True)
        fractions = _dicom_display.display(_first_frame(dataset), dataset)
    except Exception as error:  # pydicom and its decoders raise errors of many types.
        raise ValueError(" ".join(str(error).split())) from error
    return (255 * fractions.clip(0, 1)).round().astype(np.uint8)


def _first_frame(dataset: Any) -> np.ndarray:
    from pydicom import pixels, uid

    if not any(name in dataset for name in _PIXEL_DATA):
        raise ValueError("the DICOM file has no pixel data")
    if "TransferSyntaxUID" not in dataset.file_meta:
        is_implicit = dataset.original_encoding[0]
        syntax = uid.ImplicitVRLittleEndian if is_implicit else uid.ExplicitVRLittleEndian
        dataset.file_meta.TransferSyntaxUID = syntax
    syntax = dataset.file_meta.TransferSyntaxUID
    _dicom_codecs.register()
    try:
        return pixels.pixel_array(dataset, index=0)  # Converts YBR to RGB.
    except NotImplementedError as error:
        raise ValueError(
            f"its compression, {syntax.name}, is not supported; export it uncompressed"
        ) from error
    except RuntimeError as error:
        if syntax in _dicom_codecs.DECODER_DEPENDENCIES and not _dicom_codecs.is_available(syntax):
            raise ValueError(f"its compression, {syntax.name}, requires `{INSTALL}`") from error
        raise ValueError(f"its compressed pixels, {syntax.name}, are damaged") from error
