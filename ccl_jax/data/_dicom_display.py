"""Maps the stored values of a DICOM image to brightness, following section C.11 of DICOM PS3.3.

pydicom's own functions overflow with 8-bit lookup tables, and refuse 12-bit tables and narrow windows.
"""

from typing import Any

import numpy as np


def display(stored: np.ndarray, dataset: Any) -> np.ndarray:
    """Returns a frame with 0 for black and 1 for white, before clipping."""
    if dataset.PhotometricInterpretation == "PALETTE COLOR":
        return _apply_palette(stored, dataset)
    if stored.ndim == 3:
        return stored / (2.0**dataset.BitsStored - 1)
    copy_functional_groups(dataset)
    if tables := dataset.get("ModalityLUTSequence"):
        values = _look_up(stored, tables[0].LUTDescriptor, tables[0].LUTData, dataset)
    else:
        slope, intercept = _rescaling(dataset)
        values = stored.astype(np.float64) * slope + intercept
    if tables := dataset.get("VOILUTSequence"):
        descriptor = tables[0].LUTDescriptor
        grey = _look_up(values, descriptor, tables[0].LUTData, dataset) / (2 ** descriptor[2] - 1)
    elif _has_window(dataset):
        grey = _apply_window(values, dataset, is_continuous=stored.dtype.kind == "f")
    elif is_stretched(dataset):
        grey = _stretch(values, np.isfinite(values) & ~_is_padding(stored, dataset))
    else:
        grey = values / (2**dataset.BitsStored - 1)
    # Radiographs have both attributes, which then describe the same inversion.
    is_inverse = dataset.get("PresentationLUTShape") == "INVERSE"
    if is_inverse or dataset.PhotometricInterpretation == "MONOCHROME1":
        grey = 1 - grey
    return np.nan_to_num(grey)


def is_stretched(dataset: Any) -> bool:
    """Returns whether nothing defines black and white. Plain 8-bit pixels are shown as they are."""
    is_grey = str(dataset.get("PhotometricInterpretation")).startswith("MONOCHROME")
    if not is_grey or dataset.get("VOILUTSequence") or _has_window(dataset):
        return False
    is_rescaled = _rescaling(dataset) != (1, 0) or bool(dataset.get("ModalityLUTSequence"))
    is_signed = bool(dataset.get("PixelRepresentation"))
    return is_rescaled or is_signed or (dataset.get("BitsStored") or 32) > 8


def copy_functional_groups(dataset: Any) -> None:
    """Copies the rescaling and window of an enhanced DICOM file to the top level."""
    for groups in ("SharedFunctionalGroupsSequence", "PerFrameFunctionalGroupsSequence"):
        for group in dataset.get(groups, [])[:1]:
            for name in ("PixelValueTransformationSequence", "FrameVOILUTSequence"):
                for item in group.get(name, [])[:1]:
                    dataset.update(item)


def _number(dataset: Any, keyword: str, default: float = np.nan) -> float:
    """The first value of an attribute, which may be missing or empty."""
    value = next(iter(np.ravel(dataset.get(keyword)).tolist()), None)
    return default if value in (None, "") else float(value)


def _rescaling(dataset: Any) -> tuple[float, float]:
    return _number(dataset, "RescaleSlope", 1) or 1, _number(dataset, "RescaleIntercept", 0)


def _has_window(dataset: Any) -> bool:
    # Some devices write a width of 0 in place of no window.
    return _number(dataset, "WindowWidth") > 0 and not np.isnan(_number(dataset, "WindowCenter"))


def _apply_window(values: np.ndarray, dataset: Any, is_continuous: bool) -> np.ndarray:
    centre = _number(dataset, "WindowCenter")
    width = _number(dataset, "WindowWidth")
    function = str(dataset.get("VOILUTFunction")).upper()
    if function == "SIGMOID":
        return 0.5 + 0.5 * np.tanh(2 * (values - centre) / width)
    # The default formula assumes integer values, and would turn a narrow window into a threshold.
    is_fractional = abs(_rescaling(dataset)[0]) < 1 and width <= 2
    if function == "LINEAR_EXACT" or is_continuous or is_fractional or width < 1:
        return (values - centre) / width + 0.5
    if width == 1:
        return (values > centre - 0.5).astype(np.float64)
    return (values - (centre - 0.5)) / (width - 1) + 0.5


def _stretch(values: np.ndarray, is_valid: np.ndarray) -> np.ndarray:
    if not is_valid.any():
        return np.zeros(values.shape)
    black, white = values[is_valid].min(), values[is_valid].max()
    if black == white:
        return (is_valid & ~is_valid.all()).astype(np.float64)
    return np.where(is_valid, (values - black) / (white - black), 0)


def _is_padding(stored: np.ndarray, dataset: Any) -> np.ndarray:
    """Marks the pixels outside the scanned area."""
    kind = {"float32": "Float", "float64": "DoubleFloat"}.get(stored.dtype.name, "")
    value = _number(dataset, f"{kind}PixelPaddingValue")
    limits = np.array([value, _number(dataset, f"{kind}PixelPaddingRangeLimit", value)])
    if stored.dtype.name == "int16":  # Some devices write -2000 as the unsigned 63536.
        limits[limits >= 2**15] -= 2**16
    return (limits.min() <= stored) & (stored <= limits.max())


def _look_up(values: np.ndarray, descriptor: Any, entries: Any, dataset: Any) -> np.ndarray:
    length, first = descriptor[0] % 2**16 or 2**16, descriptor[1]
    if isinstance(entries, bytes):
        is_little_endian = dataset.file_meta.TransferSyntaxUID.is_little_endian
        entries = np.frombuffer(entries, "<u2" if is_little_endian else ">u2")
    table = np.ravel(entries).astype("<u2")
    if len(table) < length and descriptor[2] <= 8:  # Each 16-bit word holds two entries.
        table = table.view(np.uint8)
    positions = np.nan_to_num(values.astype(np.float64)).round() - first
    return table[positions.clip(0, min(length, len(table)) - 1).astype(int)].astype(np.float64)


def _apply_palette(stored: np.ndarray, dataset: Any) -> np.ndarray:
    from pydicom import pixels

    descriptor = dataset.RedPaletteColorLookupTableDescriptor
    if "RedPaletteColorLookupTableData" in dataset:
        tables = [
            dataset.get(f"{name}PaletteColorLookupTableData") for name in ("Red", "Green", "Blue")
        ]
        colours = np.stack(
            [_look_up(stored, descriptor, each, dataset) for each in tables], axis=-1
        )
    else:  # A segmented palette.
        colours = pixels.apply_color_lut(stored, dataset)[..., :3]
    # Devices store 8-bit colours in tables that they declare as 16-bit, and the reverse.
    return colours / (65535 if colours.max() > 255 else 255)
