"""Checksums of Python code that ignore comments, docstrings and formatting.

Records store these checksums, so they must be equal in all supported versions of Python. The output of
`ast.dump` and `ast.unparse` is not.
"""

import ast
import functools
import hashlib
import threading
import warnings
from typing import Any

from ccl_jax._core import garbage

# These fields follow from a node's position in the tree, or describe only how it was written.
_IGNORED_FIELDS = ("ctx", "kind", "type_comment", "type_ignores")

# The parser of Python 3.11 fails if another thread uses it in the meantime, as NumPy does to read a
# file. Threads can only switch there during a garbage collection.
_PARSING = threading.Lock()


def parse(source: bytes) -> ast.Module | None:
    """Returns the syntax tree, or None for a compiled module or invalid code."""
    try:
        # Importing the code reports its warnings.
        with _PARSING, garbage.uncollected(), warnings.catch_warnings(action="ignore"):
            return ast.parse(source)
    except (SyntaxError, ValueError, RecursionError):
        return None


@functools.cache
def checksum(source: bytes) -> str:
    """Returns the checksum of the syntax tree, or of the bytes if they cannot be parsed."""
    tree = parse(source)
    try:
        return checksum_of_bytes(source if tree is None else _serialize(tree).encode())
    except RecursionError:
        return checksum_of_bytes(source)


def checksum_of_bytes(source: bytes) -> str:
    """Returns 12 hexadecimal digits of the SHA-256 hash."""
    return hashlib.sha256(source).hexdigest()[:12]


def _serialize(node: Any) -> str:
    if isinstance(node, list):
        return f"[{','.join(map(_serialize, node))}]"
    if not isinstance(node, ast.AST):
        return ascii(node)  # Unlike repr, it does not depend on the version of Unicode.
    fields = []
    for name, value in sorted(ast.iter_fields(node)):
        if isinstance(node, ast.JoinedStr):
            value = _merge_texts(value)
        elif isinstance(value, list):
            value = [item for item in value if not _has_no_effect(item)]
        # Later versions of Python add fields, which are empty in code that does not use them.
        if name not in _IGNORED_FIELDS and value is not None and value != []:
            fields.append(f"{name}={_serialize(value)}")
    return f"{type(node).__name__}({','.join(fields)})"


def _has_no_effect(node: Any) -> bool:
    """Whether a node is `pass`, or a statement that is only a constant, such as a docstring."""
    is_constant = isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)
    return is_constant or isinstance(node, ast.Pass)


def _merge_texts(parts: list[ast.expr]) -> list[str | ast.expr]:
    """Versions of Python divide the literal text of an f-string differently."""
    merged: list[str | ast.expr] = []
    for part in parts:
        if not isinstance(part, ast.Constant):
            merged.append(part)
        elif merged and isinstance(merged[-1], str):
            merged[-1] += str(part.value)
        elif part.value:
            merged.append(str(part.value))
    return merged
