"""Checksums of the code inside ccl_jax that a run uses, which a user can edit in a checkout.

A component, such as an algorithm, consists of its module, the modules that it imports directly, and
those of the same subpackage that it imports indirectly. It omits the code that all runs share, such as
the training step. One further checksum covers the whole package, so that no edit goes unnoticed.
"""

import ast
import functools
import importlib.util
from collections.abc import Iterable, Iterator
from pathlib import Path

import ccl_jax
from ccl_jax._core import syntax
from ccl_jax.runs.preparation import own_code

NAME = "ccl_jax"
"""The beginning of the names of all checksums of the package's code."""

_ROOT = Path(ccl_jax.__file__).resolve().parents[1]

# Datasets are missing here, because a study compares their content.
_COMPONENT_FOLDERS = tuple(
    f"{NAME}/{name}/" for name in ("algorithms", "losses", "models", "graphs")
)

# The functions that return a component by its name, as in `algorithms.create("dsgd")`.
_LOOK_UPS = ("create", "make", "get")

# Read now, because a process keeps running the code that it has imported when a file is edited.
_SOURCES = {
    file.relative_to(_ROOT).as_posix(): file.read_bytes()
    for file in (_ROOT / NAME).rglob("*.py")
    if file.is_file()
}


def is_package_part(part: str) -> bool:
    """Whether the name of a checksum refers to the package's code."""
    return part.startswith((f"{NAME}/", f"{NAME} "))


def of_module(module: str) -> dict[str, str]:
    """Returns checksums by path for a module of the package that defines a component."""
    file = _file_of(module)
    if file is None:
        return {}
    helpers = sorted(other for other in _imports(file) if not is_shared(other))
    return _with_imports([file]) | {helper: _checksum(helper) for helper in helpers}


def used_by(source: bytes) -> dict[str, str]:
    """Returns checksums by path for the built-in components that a user's code builds on."""
    files = _referenced_files(source, package="")
    components = _with_imports(file for file in files if file.startswith(_COMPONENT_FOLDERS))
    return components | _of_tasks(files)


def of_task(module: str) -> dict[str, str]:
    """Like `of_module`, for a built-in task. A study compares its examples, not the code for files."""
    parts = of_module(module)
    return {file: parts[file] for file in parts if not file.startswith(f"{NAME}/data/")}


def _of_tasks(files: Iterable[str]) -> dict[str, str]:
    """The public modules of the package `tasks` are the built-in tasks."""
    folder = f"{NAME}/tasks/"
    return {
        file: _checksum(file)
        for file in sorted(files)
        if file.startswith(folder) and not file.startswith(f"{folder}_")
    }


@functools.cache
def checksum() -> str:
    """Returns one checksum of all the package's code."""
    files = (f"{file} {_checksum(file)}" for file in sorted(_SOURCES))
    return syntax.checksum_of_bytes("\n".join(files).encode())


def shared_checksum() -> str:
    """Returns one checksum of the code outside the folders of the components."""
    files = (file for file in sorted(_SOURCES) if not file.startswith(_COMPONENT_FOLDERS))
    return syntax.checksum_of_bytes("\n".join(f"{x} {_checksum(x)}" for x in files).encode())


def is_shared(file: str) -> bool:
    """Whether a file lies outside the folders of the components, and other such code imports it."""
    if file not in _SOURCES or file.startswith(_COMPONENT_FOLDERS):
        return False
    name = Path(file).stem.encode()
    return any(
        file in _imports(other)
        for other, source in _SOURCES.items()
        if name in source and not other.startswith(_COMPONENT_FOLDERS)
    )


def _with_imports(entries: Iterable[str]) -> dict[str, str]:
    files = set(entries)
    pending = list(files)
    while pending:
        new = _imported_siblings(pending.pop()) - files
        files |= new
        pending += new
    return {file: _checksum(file) for file in sorted(files)}


def _checksum(file: str) -> str:
    return syntax.checksum(_SOURCES[file])


@functools.cache
def _imports(file: str) -> frozenset[str]:
    package = file.rpartition("/")[0].replace("/", ".")
    return frozenset(_referenced_files(_SOURCES[file], package))


def _imported_siblings(file: str) -> set[str]:
    """Returns the modules of the same subpackage that a module uses."""
    subpackage = "/".join(file.split("/")[:-1][:2]) + "/"
    return {other for other in _imports(file) if other.startswith(subpackage)}


def _referenced_files(source: bytes, package: str) -> set[str]:
    """Returns the package's files that some code refers to.

    An `__init__.py` is omitted, because it imports all components and changes with every new one.
    """
    tree = syntax.parse(source)
    names = set(_referenced_names(tree, package)) if tree else set()
    files = filter(None, map(_file_of, names))
    return {file for file in files if not file.endswith("/__init__.py")}


def _referenced_names(tree: ast.Module, package: str) -> Iterator[str]:
    """Yields the full names of imports, of their attributes, and of components that are looked up."""
    nodes = list(ast.walk(tree))
    imported = {NAME: NAME}
    for node in nodes:
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
            imported |= {alias.asname: alias.name for alias in node.names if alias.asname}
        elif isinstance(node, ast.ImportFrom) and (package or not node.level):
            module = importlib.util.resolve_name("." * node.level + (node.module or ""), package)
            names = {alias.asname or alias.name: f"{module}.{alias.name}" for alias in node.names}
            yield from names.values()
            imported |= names

    def full_name(node: ast.expr) -> str:
        if isinstance(node, ast.Attribute):
            return f"{full_name(node.value)}.{node.attr}"
        return imported.get(node.id, "") if isinstance(node, ast.Name) else ""

    for node in nodes:
        match node:
            case ast.Attribute():
                yield full_name(node)
            case ast.Call(func=function, args=[ast.Constant(value=str(name)), *_]):
                if (called := full_name(function)).rpartition(".")[2] in _LOOK_UPS:
                    yield from _registered_modules(name, called)
            case ast.Subscript(value=table, slice=ast.Constant(value=str(name))):
                yield from _registered_modules(name, full_name(table))


def _registered_modules(name: str, registry: str) -> Iterator[str]:
    """Yields the module of a component that is looked up by name in the subpackage of `registry`."""
    if not registry.startswith(f"{NAME}."):
        return
    for component, builder in own_code.components().items():
        module = getattr(getattr(builder, "func", builder), "__module__", None) or ""
        is_same_subpackage = module.split(".")[:2] == registry.split(".")[:2]
        if is_same_subpackage and component.endswith(f" {name.partition(':')[0]}"):
            yield module


def _file_of(name: str) -> str | None:
    """Returns the file of a module, or the file that defines a name that a module exports."""
    if name.partition(".")[0] != NAME:
        return None
    path = name.replace(".", "/")
    for file in (f"{path}.py", f"{path}/__init__.py"):
        if file in _SOURCES:
            return file
    parent, _, attribute = name.rpartition(".")
    file_of_parent = _file_of(parent) or ""
    if f"{parent.replace('.', '/')}/" in _COMPONENT_FOLDERS:
        exported = getattr(importlib.import_module(parent), attribute, None)
        home = str(getattr(exported, "__module__", "")).replace(".", "/") + ".py"
        if home in _SOURCES:
            return home
    return file_of_parent or None
