"""The limits on the size of input, which docs/scaling.md lists, and the checks that enforce them."""

import math
import re
import resource
import tomllib
import unicodedata
import zipfile
from collections.abc import Callable
from pathlib import Path
from typing import IO, Any

import numpy as np

from ccl_jax._core import memory_limit, text

GRAPH_AGENTS = 100_000
GRAPH_ENTRIES = 100_000_000
"""The edges and agents of a graph, counted in every round."""
GRAPH_ROUNDS = 100_000
GRAPH_FILE_BYTES = 10**9
DENSE_AGENTS = 10_000
"""The agents of anything that needs a matrix `[agents, agents]`, such as training and eigenvalues."""
STUDY_RUNS = 100_000
SHEET_CELLS = 20_000_000
TABLE_CELLS, TABLE_COLUMNS, CELL_CHARACTERS = 200_000_000, 100_000, 10_000_000
TABLE_CATEGORIES = 10_000
"""The categories of one column, or the classes."""
SETTINGS_BYTES = 10_000_000
NESTING_LEVELS = 100
NAME_BYTES = 200

_TOO_DEEP = f"it is nested more than {NESTING_LEVELS} levels deep"
_DEEP_TOML_KEY = re.compile(
    rf"""(?:\.[ \t]*+(?:[\w-]++|"(?:[^"\\\n]|\\.)*+"|'[^'\n]*+')[ \t]*+){{{NESTING_LEVELS}}}"""
)


def check_name(kind: str, name: str) -> None:
    """Raises ValueError unless a name can be part of a file name and of one line of a script."""
    size = len(name.encode(errors="replace"))
    if size > NAME_BYTES:
        raise ValueError(
            f"The name of the {kind} {name[:40]!r}... has {size:,} bytes, but the limit is "
            f"{NAME_BYTES}. Use a shorter name."
        )
    if any(unicodedata.category(character) == "Cc" for character in name):
        raise ValueError(
            f"The name of the {kind} {name!r} contains a control character, such as a line break. "
            "Remove it."
        )


def read_settings(path: Path) -> str:
    """Reads a plan, a site file or a flag file. A ValueError does not name the file."""
    with path.open("rb") as file:
        content = file.read(SETTINGS_BYTES + 1)
    if len(content) > SETTINGS_BYTES:
        raise ValueError(f"it is larger than the limit of {SETTINGS_BYTES // 10**6} MB")
    decoded, code_page = text.decode(content)
    if code_page:  # A wrong guess would silently change a name or a path.
        raise ValueError("it is not UTF-8 text; save it as UTF-8")
    return decoded


def parse(loads: Callable[..., Any], content: str | bytes, **options: Any) -> Any:
    """Calls a parser such as `json.loads`, and raises ValueError if the content is nested too deeply."""
    try:
        parsed = loads(content, **options)
    except RecursionError:
        raise ValueError(_TOO_DEEP) from None
    level = [parsed]
    for _ in range(NESTING_LEVELS + 1):
        containers = [value for value in level if isinstance(value, dict | list)]
        if not containers:
            return parsed
        level = [x for each in containers for x in (each.values() if type(each) is dict else each)]
    raise ValueError(_TOO_DEEP)


def parse_toml(content: str) -> dict[str, Any]:
    """Like `parse`, for TOML."""
    if _DEEP_TOML_KEY.search(content):  # Parsing a dotted key takes quadratic time and memory.
        raise ValueError(_TOO_DEEP)
    return parse(tomllib.loads, content)


def check_npy(file: IO[bytes], size: int, name: str) -> tuple[tuple[int, ...], int]:
    """Returns the shape and the bytes of the array in an .npy file of `size` bytes, from its header.

    Raises:
      ValueError: If the file is too short for this shape.
    """
    if np.lib.format.read_magic(file) == (1, 0):
        shape, _, dtype = np.lib.format.read_array_header_1_0(file)
    else:
        shape, _, dtype = np.lib.format.read_array_header_2_0(file)
    needed = math.prod(shape) * dtype.itemsize
    if needed > size and not dtype.hasobject:
        raise ValueError(f"{name} declares the shape {shape}, but has only {size:,} bytes")
    return shape, needed


def check_npz(archive: zipfile.ZipFile, *names: str) -> dict[str, tuple[int, ...]]:
    """Returns the shapes of these arrays in an .npz file, or of all, without reading their values.

    Raises:
      ValueError: If an array is cut short, or the arrays together exceed the memory.
    """
    shapes, total = {}, 0
    for member in archive.infolist():
        name = member.filename.removesuffix(".npy")
        if member.filename.endswith(".npy") and (name in names or not names):
            with archive.open(member) as file:
                shapes[name], needed = check_npy(file, member.file_size, name)
            total += needed
    if total > (memory := _memory_bytes()):
        raise ValueError(
            f"its arrays need {total / 1e9:.1f} GB, but the memory is limited to {memory / 1e9:.1f} GB"
        )
    return shapes


def _memory_bytes() -> int:
    caps = (resource.getrlimit(kind)[0] for kind in (resource.RLIMIT_DATA, resource.RLIMIT_AS))
    return min([memory_limit.total_bytes(), *(cap for cap in caps if cap > 0)])
