"""Reads DICOM files with pydicom: the image as a viewer shows it, and the patient in the header."""

import functools
import importlib.util
import io
import os
from typing import Any, NamedTuple

import numpy as np

SUFFIXES = frozenset([".dcm", ".dicom"])
INSTALL = "pip install pydicom"

_PREAMBLE_BYTES, _MAGIC = 128, b"DICM"
# Files without a preamble start with a tag of the group 0002 or 0008.
_FIRST_GROUPS = (b"\x02\x00", b"\x08\x00")
_PIXEL_DATA = ("PixelData", "FloatPixelData", "DoubleFloatPixelData")

# Anonymisation may empty the first fields. A study still belongs to a single patient.
_IDENTIFIERS = ("PatientID", "PatientName", "StudyInstanceUID")


class Header(NamedTuple):
    """The parts of a DICOM header that are needed before the pixels are decoded.

    Attributes:
      rows: The height in pixels.
      columns: The width in pixels.
      frames: The number of frames.
      identifiers: Values that identify the patient, best first. They may be empty.
      is_stretched: Whether the image is shown from its minimum to its maximum, for lack of a window.
    """

    rows: int
    columns: int
    frames: int
    identifiers: tuple[str, ...]
    is_stretched: bool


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
    """Returns the header of a DICOM image, or None for a report, an index or a damaged header."""
    status = os.stat(path)
    return _read_header(os.path.abspath(path), status.st_mtime_ns, status.st_size)


# A folder is listed several times while its layout is detected.
@functools.lru_cache(maxsize=1 << 18)
def _read_header(path: str, *version: int) -> Header | None:
    import pydicom

    del version  # Part of the cache key.
    try:
        dataset = pydicom.dcmread(path, stop_before_pixels=True, force=True)
        _copy_functional_groups(dataset)
        return Header(
            int(dataset.Rows),
            int(dataset.Columns),
            int(dataset.get("NumberOfFrames") or 1),
            tuple(str(dataset.get(name) or "").strip() for name in _IDENTIFIERS),
            _is_stretched(dataset),
        )
    except Exception:  # pydicom's parser raises errors of many types.
        return None


def decode(content: bytes) -> np.ndarray:
    """Decodes the first frame of a DICOM file to uint8, `[H, W]` or `[H, W, 3]`.

    Raises:
      ValueError: If pydicom or a decoder is missing, or the file is damaged.
    """
    if not is_installed():
        raise ValueError(f"DICOM files require pydicom; run `{INSTALL}`")
    import pydicom

    try:
        fractions = _display(pydicom.dcmread(io.BytesIO(content), force=True))
    except Exception as error:  # pydicom and its decoders raise errors of many types.
        reason = " ".join(str(error).split())
        if "plugins" in reason:
            reason = (
                "no installed decoder can read its compressed pixels; if the file is intact, run "
                "`pip install python-gdcm 'pylibjpeg[all]'`"
            )
        raise ValueError(reason) from error
    return (255 * fractions.clip(0, 1)).round().astype(np.uint8)


def _display(dataset: Any) -> np.ndarray:
    """Returns the first frame with 0 for black and 1 for white."""
    from pydicom import pixels, uid

    if not any(name in dataset for name in _PIXEL_DATA):
        raise ValueError("the DICOM file has no pixel data")
    if "TransferSyntaxUID" not in dataset.file_meta:
        is_implicit = dataset.original_encoding[0]
        syntax = uid.ImplicitVRLittleEndian if is_implicit else uid.ExplicitVRLittleEndian
        dataset.file_meta.TransferSyntaxUID = syntax
    stored = pixels.pixel_array(dataset, index=0)  # Converts YBR to RGB.
    if dataset.PhotometricInterpretation == "PALETTE COLOR":
        colours = pixels.apply_color_lut(stored, dataset)[..., :3]
        return colours / np.iinfo(colours.dtype).max
    if stored.ndim == 3:
        return stored / (2.0**dataset.BitsStored - 1)
    _copy_functional_groups(dataset)
    grey = _apply_window(pixels.apply_modality_lut(stored, dataset), dataset)
    return 1 - grey if dataset.PhotometricInterpretation == "MONOCHROME1" else grey


def _apply_window(values: np.ndarray, dataset: Any) -> np.ndarray:
    """Maps rescaled values to [0, 1] with the file's first lookup table or window."""
    from pydicom import pixels

    if dataset.get("VOILUTSequence"):
        bits = dataset.VOILUTSequence[0].LUTDescriptor[2]
        return pixels.apply_voi(values.round().astype(np.int64), dataset) / (2**bits - 1)
    if _has_window(dataset):
        # pydicom's output range depends on the bit depth and the rescaling.
        black, white = pixels.apply_windowing(np.array([-np.inf, np.inf]), dataset)
        values = pixels.apply_windowing(values, dataset)
    elif _is_stretched(dataset):
        black, white = float(values.min()), float(values.max())
    else:
        black, white = 0, 2**dataset.BitsStored - 1
    return (values.astype(np.float64) - black) / ((white - black) or 1)


def _has_window(dataset: Any) -> bool:
    # Some devices write a width of 0 in place of no window.
    return dataset.get("WindowCenter") is not None and bool(dataset.get("WindowWidth"))


def _is_stretched(dataset: Any) -> bool:
    """Whether nothing defines black and white. Plain 8-bit pixels are shown as they are."""
    is_grey = str(dataset.get("PhotometricInterpretation")).startswith("MONOCHROME")
    if not is_grey or dataset.get("VOILUTSequence") or _has_window(dataset):
        return False
    rescaling = (dataset.get("RescaleSlope", 1), dataset.get("RescaleIntercept", 0))
    is_rescaled = rescaling != (1, 0) or "ModalityLUTSequence" in dataset
    is_signed = bool(dataset.get("PixelRepresentation"))
    return is_rescaled or is_signed or dataset.get("BitsStored", 32) > 8


def _copy_functional_groups(dataset: Any) -> None:
    """Copies the rescaling and window of an enhanced DICOM file to where pydicom looks for them."""
    for groups in ("SharedFunctionalGroupsSequence", "PerFrameFunctionalGroupsSequence"):
        for group in dataset.get(groups, [])[:1]:
            for name in ("PixelValueTransformationSequence", "FrameVOILUTSequence"):
                for item in group.get(name, [])[:1]:
                    dataset.update(item)
