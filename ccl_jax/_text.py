"""Decodes text files as editors, Windows and spreadsheets save them."""

import codecs

# The mark of UTF-32 begins with that of UTF-16.
_MARKS = {
    "utf-32": (codecs.BOM_UTF32_LE, codecs.BOM_UTF32_BE),
    "utf-16": (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE),
}


def decode(content: bytes) -> tuple[str, bool]:
    """Returns the text, and whether it is Unicode instead of a guess of its code page.

    A byte-order mark decides first, then UTF-8 is tried, and then the code page of western Windows.
    """
    for encoding, marks in _MARKS.items():
        if content.startswith(marks):
            return content.decode(encoding, errors="replace"), True
    try:
        return content.decode("utf-8-sig"), True
    except UnicodeDecodeError:
        return content.decode("cp1252", errors="replace"), False
