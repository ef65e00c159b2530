"""Imports a Python file that a user has named, and finds the line of an error in it."""

import hashlib
import importlib.util
import sys
import traceback
from collections.abc import Sequence
from pathlib import Path
from types import ModuleType

from ccl_jax._core.user_files import OUR_PACKAGES

# The folders that were added to `sys.path`.
_FOLDERS: set[Path] = set()


def load(file: str, with_package: bool = False) -> ModuleType:
    """Runs a file as a module, which can import the files next to it.

    Args:
      file: An existing .py file.
      with_package: Whether a file next to an `__init__.py` is imported as a part of that package.

    Raises:
      ValueError: If the file raises an error or exits. The message has the line.
    """
    path = Path(file).absolute()
    root = path.parent
    while with_package and (root / "__init__.py").is_file() and root.name.isidentifier():
        root = root.parent
    importlib.invalidate_caches()  # The files may be new.
    try:
        return _run(path) if root == path.parent else _import_from_package(path, root)
    except BrokenPipeError:  # Of what it prints; no error in it.
        raise
    except SystemExit as error:
        raise ValueError(
            f"{file} exits when it is imported. Move its script code under "
            '`if __name__ == "__main__":`.'
        ) from error
    except Exception as error:
        found = blame(error, [file])
        if isinstance(error, SyntaxError) and found is None:  # Of this file, or of one it imports.
            found = f"{error.filename or file}, line {error.lineno}: {error.msg}"
        raise ValueError(found or f"{file}: {error}") from error


def _run(path: Path) -> ModuleType:
    # An earlier file of the same name stays loaded, because its checksum needs its module.
    _search_first(path.parent, kept=[path.stem])
    # Other processes find it by its own name when they are sent objects of its classes.
    name = path.stem
    is_taken = name in sys.modules and getattr(sys.modules[name], "__file__", None) != str(path)
    if is_taken or not name.isidentifier():
        name = f"extension_{hashlib.sha256(bytes(path)).hexdigest()[:8]}"
    spec = importlib.util.spec_from_file_location(name, path)
    assert spec is not None and spec.loader is not None
    module = sys.modules[name] = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def _import_from_package(path: Path, root: Path) -> ModuleType:
    _search_first(root)
    sys.path.append(str(path.parent))  # A script in a package may import its siblings directly.
    parts = path.relative_to(root).with_suffix("").parts
    spec = importlib.util.find_spec(parts[0])
    if spec is None or Path(spec.origin or "").resolve().parent != root / parts[0]:
        raise ValueError(
            f"another module has the name of its package {parts[0]}. Rename the folder."
        )
    name = ".".join(parts).removesuffix(".__init__")
    __import__(name)
    return sys.modules[name]


def _search_first(folder: Path, kept: Sequence[str] = ()) -> None:
    """Gives a folder's modules precedence over installed ones, and over those of earlier folders."""
    # The first place stays, where other processes may find `experiments`.
    sys.path.insert(1, str(folder))
    names = {entry.stem for entry in folder.iterdir()} - {*OUR_PACKAGES, *kept}
    others = _FOLDERS - {folder}
    _FOLDERS.add(folder)
    packages = {name: name.partition(".")[0] for name in list(sys.modules)}
    shadowed = {
        package
        for name, package in packages.items()
        if package in names
        and others & {*Path(getattr(sys.modules[name], "__file__", None) or "/").parents[:3]}
    }
    for name, package in packages.items():
        if package in shadowed:
            del sys.modules[name]


def blame(error: BaseException, files: Sequence[str]) -> str | None:
    """One line on an error that was raised in one of some files, or in what that called; else None.

    It names the last line in the file itself, or in one beside it that it imports.
    """
    own = {str(Path(file).absolute()): file for file in files}
    # The package may say in its own words what went wrong there, in an error raised from that one.
    for each in (error, error.__cause__):
        frames = traceback.extract_tb(each.__traceback__ if each else None)
        if calls := [k for k, frame in enumerate(frames) if frame.filename in own]:
            break
    else:
        return None
    beside = {Path(file).parent for file in own}
    at = [frame for frame in frames[calls[0] :] if Path(frame.filename).parent in beside][-1]
    line = f"{own.get(at.filename, at.filename)}, line {at.lineno}"
    text = " ".join(str(error).split())
    if line in text:
        return text
    where = "" if at.name == "<module>" else f", in {at.name}"
    said = [] if type(error) is ValueError else [type(error).__name__]
    return ": ".join([f"{line}{where}", *said, *([text] if text else [])])
