"""Lets Pillow open HEIC photographs, through the plugin pillow-heif."""

import functools
import importlib.util

SUFFIXES = frozenset([".heic", ".heif", ".hif"])
INSTALL = "pip install pillow-heif"

_BRANDS = (b"heic", b"heix", b"heim", b"heis", b"hevc", b"hevx", b"mif1", b"msf1")


@functools.cache
def is_installed() -> bool:
    """Returns whether pillow-heif is available."""
    return importlib.util.find_spec("pillow_heif") is not None


def has_magic(content: bytes) -> bool:
    """Returns whether bytes start like a HEIF file."""
    return content[4:8] == b"ftyp" and content[8:12] in _BRANDS


@functools.cache
def register() -> None:
    """Registers the plugin with Pillow, if it is installed."""
    if is_installed():
        import pillow_heif

        pillow_heif.register_heif_opener()
