"""Checksums of the code inside ccl_jax, which a user can edit in a checkout.

A built-in component consists of its module and of the modules of other components that it uses. The
code that all runs share, such as the training step, has one checksum of its own.
"""

import ast
import functools
import importlib.util
from collections.abc import Iterable, Iterator
from pathlib import Path

from ccl_jax._core import syntax
from ccl_jax.runs.inputs import _registries

_ROOT = Path(__file__).resolve().parents[3]

# The subpackages that hold components. Datasets are missing, because their content is compared.
_KINDS = {"algorithms": "algorithm", "losses": "loss", "models": "model", "graphs": "graph"}
_FOLDERS = tuple(f"ccl_jax/{name}/" for name in _KINDS)

# These files list all components, so they change with every new one.
_LISTS = ("/__init__.py", "/_built_in.py")

# The functions that return a component by its name, as in `algorithms.create("dsgd")`.
_LOOK_UPS = ("create", "make", "get")

# Read now, because a process keeps running the code that it has imported when a file is edited.
_SOURCES = {
    file.relative_to(_ROOT).as_posix(): file.read_bytes()
    for file in (_ROOT / "ccl_jax").rglob("*.py")
    if file.is_file()
}


def of_module(module: str) -> dict[str, str]:
    """Returns checksums by path for the module that defines a built-in component."""
    return _with_imports(filter(None, [_file_of(module)]))


def used_by(source: bytes) -> dict[str, str]:
    """Returns checksums by path for the built-in components that a user's code builds on."""
    return _with_imports(_used_files(source, package=""))


def checksum() -> str:
    """Returns one checksum of all the package's code."""
    return _of_all(_SOURCES)


def shared_checksum() -> str:
    """Returns one checksum of the code that belongs to no built-in component."""
    homes = (_file_of(_module_of(builder)) for builder in _registries.builders().values())
    own = _with_imports(file for file in homes if file and file.startswith(_FOLDERS))
    in_folders = {file for file in _SOURCES if file.startswith(_FOLDERS)}
    return _of_all(_SOURCES.keys() - {x for x in in_folders if x in own or x.endswith(_LISTS)})


def _of_all(files: Iterable[str]) -> str:
    lines = (f"{file} {syntax.checksum(_SOURCES[file])}" for file in sorted(files))
    return syntax.checksum_of_bytes("\n".join(lines).encode())


def _with_imports(entries: Iterable[str]) -> dict[str, str]:
    files = set(entries)
    pending = list(files)
    while pending:
        file = pending.pop()
        new = _used_files(_SOURCES[file], _package_of(file)) - files
        files |= new
        pending += new
    return {file: syntax.checksum(_SOURCES[file]) for file in sorted(files)}


@functools.cache
def _used_files(source: bytes, package: str) -> frozenset[str]:
    """Returns the files of components that some code refers to."""
    files = filter(None, map(_file_of, set(_used_names(source, package))))
    return frozenset(filter(_defines_component, files))


def _defines_component(file: str) -> bool:
    is_task = file.startswith("ccl_jax/tasks/") and not file.startswith("ccl_jax/tasks/_")
    return (is_task or file.startswith(_FOLDERS)) and not file.endswith(_LISTS)


def _used_names(source: bytes, package: str) -> Iterator[str]:
    """Yields the full names of imports, of their attributes, and of components that are looked up."""
    imported = _imports(source, package)
    yield from imported.values()

    def full_name(node: ast.expr) -> str:
        if isinstance(node, ast.Attribute):
            return f"{full_name(node.value)}.{node.attr}"
        return imported.get(node.id, "") if isinstance(node, ast.Name) else ""

    for node in _nodes(source):
        match node:
            case ast.Attribute():
                yield full_name(node)
            case ast.Call(func=function, args=[ast.Constant(value=str(name)), *_]):
                if (called := full_name(function)).rpartition(".")[2] in _LOOK_UPS:
                    yield _registered_module(name, called)
            case ast.Subscript(value=table, slice=ast.Constant(value=str(name))):
                yield _registered_module(name, full_name(table))


@functools.cache
def _imports(source: bytes, package: str) -> dict[str, str]:
    """Returns the full name of everything that some code imports, by its name in that code."""
    imported = {"ccl_jax": "ccl_jax"}
    for node in _nodes(source):
        if isinstance(node, ast.Import):
            imported |= {alias.asname or alias.name: alias.name for alias in node.names}
        elif isinstance(node, ast.ImportFrom) and (package or not node.level):
            module = importlib.util.resolve_name("." * node.level + (node.module or ""), package)
            imported |= {x.asname or x.name: f"{module}.{x.name}" for x in node.names}
    return imported


def _nodes(source: bytes) -> Iterable[ast.AST]:
    tree = syntax.parse(source)
    return ast.walk(tree) if tree else ()


def _registered_module(name: str, registry: str) -> str:
    """Returns the module of a component that is looked up in the subpackage of `registry`, or ""."""
    for subpackage, kind in _KINDS.items():
        if registry.startswith(f"ccl_jax.{subpackage}."):
            return _module_of(_registries.builder(f"{kind} {name.partition(':')[0]}"))
    return ""


def _module_of(builder: object) -> str:
    return getattr(getattr(builder, "func", builder), "__module__", None) or ""


def _file_of(name: str) -> str | None:
    """Returns the file of a module, or the file that defines a name that a module exports."""
    if name.partition(".")[0] != "ccl_jax":
        return None
    path = name.replace(".", "/")
    for file in (f"{path}.py", f"{path}/__init__.py"):
        if file in _SOURCES:
            return file
    parent, _, attribute = name.rpartition(".")
    if (exporter := _file_of(parent)) is None:
        return None
    home = _imports(_SOURCES[exporter], _package_of(exporter)).get(attribute, name)
    return exporter if home == name else _file_of(home)


def _package_of(file: str) -> str:
    return file.rpartition("/")[0].replace("/", ".")
