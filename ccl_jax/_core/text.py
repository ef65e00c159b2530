"""Decodes text files as editors, Windows and spreadsheets save them."""

import codecs
import gzip
import unicodedata
import zlib
from pathlib import Path
from typing import NamedTuple

# Spreadsheets save plain CSV files in the code page of the system. A few names cannot tell two Latin
# code pages apart, and Genève would become Genčve, so only the western one is a candidate.
_ENCODINGS = (
    *(
        "utf-16",
        "utf-16-le",
        "utf-16-be",
        "utf-32",
        "cp1252",
        "cp1251",
        "cp1253",
        "cp1255",
        "cp1256",
    ),
    *("cp874", "cp932", "cp949", "gb18030", "big5hkscs"),
)


class Text(NamedTuple):
    """The content of a text file.

    Attributes:
      content: The text, with "\\n" at the ends of lines and without a byte-order mark.
      code_page: The guessed encoding of a file that is not Unicode, or "". A guess can be wrong, so
        callers report it or refuse the file.
    """

    content: str
    code_page: str = ""


def decode(content: bytes, declared: str | None = None) -> Text:
    """Decodes the bytes of a file that is Unicode, or else in the `declared` or a guessed encoding.

    Raises:
      UnicodeError: If they are no such text. The message does not name the file.
    """
    code_page = ""
    try:
        decoded = content.decode("utf-8-sig")
    except UnicodeDecodeError:
        if content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)) and declared:
            declared = "utf-16"
        encoding = declared or _guess(content)
        decoded = content.decode(encoding, errors="strict" if declared else "replace")
        code_page = "" if declared or encoding.lower().startswith("utf") else encoding
    # Excel's "CSV (Macintosh)" ends lines with a carriage return alone.
    return Text(decoded.replace("\r\n", "\n").replace("\r", "\n"), code_page)


def _guess(content: bytes) -> str:
    import chardet  # It takes 0.2 seconds to import.

    found = chardet.detect(content, max_bytes=len(content), include_encodings=_ENCODINGS)
    if found["encoding"] is None:
        raise UnicodeError("it is not a text file")
    return found["encoding"]


def read(path: Path, encoding: str | None = None) -> Text:
    """Reads a data file, gzipped or not, and composes the accents that macOS writes separately."""
    try:
        content, code_page = decode(read_bytes(path), encoding)
    except UnicodeError as error:
        raise ValueError(f"{path} cannot be read, because {error}. Save it as UTF-8.") from None
    return Text(unicodedata.normalize("NFC", content), code_page)


def read_bytes(path: Path) -> bytes:
    """Returns the content of a file, gzipped or not, or raises ValueError."""
    try:
        content = path.read_bytes()
        return gzip.decompress(content) if content.startswith(b"\x1f\x8b") else content
    except (OSError, EOFError, zlib.error) as error:
        raise ValueError(f"{path} cannot be read ({error}). Copy or download it again.") from error
