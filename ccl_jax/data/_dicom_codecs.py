"""A pydicom plugin that decompresses pixels with imagecodecs.

imagecodecs has a BSD licence, unlike pydicom's own plugin for 12-bit JPEG. pydicom tries its own plugins
first, so installing imagecodecs does not change images that were readable before.
"""

import functools
import importlib.util
import threading
from typing import Any

_PREFIX = "1.2.840.10008.1.2.4."
_CODECS = {
    **{f"{_PREFIX}{number}": "jpeg8" for number in (51, 57, 70)},  # 12-bit and lossless JPEG
    **{f"{_PREFIX}{number}": "jpegls" for number in (80, 81)},
    **{f"{_PREFIX}{number}": "jpeg2k" for number in (90, 91, 201, 202, 203)},  # Includes HTJ2K.
}
_LOCK = threading.Lock()

DECODER_DEPENDENCIES = dict.fromkeys(_CODECS, ("imagecodecs",))


def is_available(syntax: str) -> bool:
    """Returns whether this plugin can decode a transfer syntax."""
    return syntax in _CODECS and importlib.util.find_spec("imagecodecs") is not None


def register() -> None:
    """Adds this plugin to pydicom. Any thread may call this, any number of times."""
    with _LOCK:
        _register_once()


@functools.cache
def _register_once() -> None:
    from pydicom import pixels

    for syntax in _CODECS:
        pixels.get_decoder(syntax).add_plugin("ccl_jax", (__name__, "decode_frame"))


def decode_frame(content: bytes, runner: Any) -> bytearray:
    """Decodes one frame, and tells pydicom's `runner` the layout of the result."""
    import imagecodecs

    codec = _CODECS[runner.transfer_syntax]
    options = {}
    if codec == "jpeg8" and runner.samples_per_pixel == 3:
        # The DICOM header defines the colour space, so the codec must not convert it.
        options = {"colorspace": "RGB", "outcolorspace": "RGB"}
    frame = getattr(imagecodecs, f"{codec}_decode")(content, **options)
    runner.set_option("bits_allocated", 8 * frame.itemsize)
    if frame.ndim == 3:
        runner.set_option(
            "planar_configuration", int(frame.shape[:2] != (runner.rows, runner.columns))
        )
    return bytearray(frame.tobytes())
