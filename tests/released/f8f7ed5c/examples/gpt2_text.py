"""GPT-2's tokenizer, and three kinds of text that are installed with Python and ccl_jax."""

import argparse
import functools
import inspect
import itertools
import json
import math
import re
from importlib import metadata
from pathlib import Path
from pydoc_data.topics import topics

# GPT-2 encodes these pieces separately. Unlike the original, the pattern counts rare numerals such as ½
# as letters, because `re` has no Unicode categories.
PIECE = re.compile(
    r"""
    '(?:s|t|re|ve|m|ll|d)   # the end of a contraction
    | [ ]?[^\W\d_]+         # letters
    | [ ]?\d+               # digits
    | [ ]?(?:[^\s\w]|_)+    # punctuation
    | \s+(?!\S)             # white space, except for the last character before the next piece
    | \s+
    """,
    re.VERBOSE,
)


def byte_symbols() -> list[str]:
    """Returns the character for each byte in the vocabulary. Invisible bytes get those from 256 on."""
    substitutes = itertools.count(256)
    is_visible = [chr(byte).isprintable() and byte != ord(" ") for byte in range(256)]
    return [chr(byte if is_visible[byte] else next(substitutes)) for byte in range(256)]


def tokenize(folder: Path, text: str) -> list[int]:
    """Encodes a text with the byte-pair encoding of the checkpoint in `folder`."""
    vocabulary = json.loads((folder / "vocab.json").read_text("utf-8"))
    merges = (folder / "merges.txt").read_text("utf-8").splitlines()
    ranks = {tuple(line.split()): rank for rank, line in enumerate(merges)}
    symbols = byte_symbols()

    @functools.cache
    def encode(piece: str) -> list[int]:
        parts = [symbols[byte] for byte in piece.encode()]
        while len(parts) > 1:
            pair_ranks = [ranks.get(pair, math.inf) for pair in itertools.pairwise(parts)]
            if min(pair_ranks) == math.inf:
                break
            first = pair_ranks.index(min(pair_ranks))
            parts[first : first + 2] = [parts[first] + parts[first + 1]]
        return [vocabulary[part] for part in parts]

    return [token for piece in PIECE.findall(text) for token in encode(piece)]


def installed_texts() -> dict[str, str]:
    """Returns Python source code, Python's reference manual, and software licences."""
    licences = [
        Path(str(file.locate())).read_text("utf-8", "replace")
        for package in ("jaxlib", "numpy", "scipy")
        for file in sorted(metadata.files(package) or [])
        if file.name.startswith("LICENSE")
    ]
    return {
        "code": inspect.getsource(argparse),
        "licences": distinct_paragraphs("\n\n".join(licences)),
        "manual": distinct_paragraphs("\n\n".join(topics.values())),
    }


def distinct_paragraphs(text: str) -> str:
    """Removes line breaks and repeated paragraphs, which would leak into the held-out text."""
    paragraphs = (" ".join(paragraph.split()) for paragraph in re.split(r"\n\s*\n", text))
    return "\n".join(dict.fromkeys(paragraphs))
