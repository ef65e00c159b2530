"""Finds the model that the setting `model` names as FILE.py:NAME, and identifies its code.

Importing a file runs it. The settings of a stored run may come from someone else, so all code that
restores them calls `require_named`.
"""

import re
from collections.abc import Callable, Mapping
from pathlib import Path
from types import ModuleType
from typing import Any, NamedTuple

from ccl_jax._core import messages, syntax, user_files, user_imports
from ccl_jax._core.names import shortest_ends

_FORM = re.compile(r"(.+\.py)(?::([^:/]*))?")


class _Imported(NamedTuple):
    """A file, and by path the bytes that it and the user's files that it imports had at that time."""

    module: ModuleType
    sources: dict[Path, bytes]


_IMPORTED: dict[Path, _Imported] = {}


def is_file(model: str) -> bool:
    """Whether a value of the setting `model` names a Python file."""
    return _FORM.fullmatch(model) is not None and not model.startswith("hub:")


def split(model: str) -> tuple[str, str]:
    """Returns FILE.py and NAME, which is "" if it was omitted."""
    found = _FORM.fullmatch(model)
    assert found is not None
    return found[1], found[2] or ""


def require_named(stored: Mapping[str, Any], run: object, given: Any = None) -> None:
    """Raises ValueError if a run's stored settings name a file, and the `given` model names none."""
    if is_file(model := str(stored.get("model"))) and not is_file(str(given)):
        raise ValueError(
            f"{run} has a model from a Python file, which is imported only if you name it. If you "
            f"trust that file, pass --model={model}, or its path on this machine."
        )


def builder(model: str) -> Callable[..., Any]:
    """Returns the class or function NAME."""
    (file, name), imported = split(model), _import(model)
    members = vars(imported.module)
    if not hasattr(imported.module, name):
        defined = [
            key
            for key, value in members.items()
            if callable(value) and getattr(value, "__module__", None) == members["__name__"]
        ]
        raise ValueError(
            f"--model={model} names no class or function of {file}. Pass --model={file}:NAME with "
            f"the one that builds the model. The file defines: {', '.join(defined) or 'none'}."
        )
    if any(not x.is_file() or x.read_bytes() != then for x, then in imported.sources.items()):
        messages.warn(
            f"The code of {model} was edited after this process imported it. The earlier code is "
            "used until you restart Python."
        )
    return getattr(imported.module, name)


def checksums(model: str) -> dict[str, str]:
    """Returns by name a checksum of the file and of each of the user's files that it imports.

    Comments and formatting do not count.
    """
    sources = _import(model).sources
    names = shortest_ends(list(sources))
    return dict(zip(names, map(syntax.checksum, sources.values()), strict=True))


def identity(model: str) -> str:
    """Returns NAME with a checksum of the code, which does not depend on where the files are."""
    code = " ".join(sorted(checksums(model).values()))
    return (
        f"{split(model)[1]} in a file with the checksum {syntax.checksum_of_bytes(code.encode())}"
    )


def imported() -> list[str]:
    """Returns the paths of the user's files that this process has imported for models."""
    return [str(file) for each in _IMPORTED.values() for file in each.sources]


def _import(model: str) -> _Imported:
    file, _ = split(model)
    path = Path(file).expanduser().resolve()
    if path not in _IMPORTED:
        if not path.is_file():
            raise ValueError(
                f"The file {file} does not exist. Pass the path of a Python file and the name of a "
                "class or function in it, as in --model=net.py:Net."
            )
        module = user_imports.load(str(path), with_package=True)
        # Importing a module runs the __init__.py of each package above it.
        packages = [x / "__init__.py" for x in path.parents[: module.__name__.count(".")]]
        files = user_files.with_imports(path, *filter(Path.is_file, packages))
        _IMPORTED[path] = _Imported(module, {x: x.read_bytes() for x in files})
    return _IMPORTED[path]
