"""Lets a package import its modules on first use, so that a program loads only the code it needs."""

import ast
import importlib
import inspect
import sys
from collections.abc import Collection
from importlib.machinery import PathFinder
from types import ModuleType
from typing import Any

from ccl_jax._core import syntax


def attach(module_name: str, optional: Collection[str] = ()) -> None:
    """Gives a module its submodules as attributes, and the names that it imports `if TYPE_CHECKING`.

    Type checkers and editors thus read the same list of exports as Python does.

    Args:
      module_name: The `__name__` of a package.
      optional: The submodules that many programs do not need. `from package import submodule` does
        not load them, but the first use of `submodule.name` does. They must not register anything,
        because importing them would no longer have that effect.
    """
    module = sys.modules[module_name]
    namespace, homes = vars(module), _imported_for_type_checking(module)

    def find(name: str) -> Any:
        home, original = homes.get(name, (module_name, name))
        if home != module_name:
            return getattr(importlib.import_module(home), original)
        submodule = f"{module_name}.{original}"
        if original in optional:
            return _Deferred(submodule)
        if not name.startswith("__") and PathFinder.find_spec(
            submodule, namespace.get("__path__", [])
        ):
            return importlib.import_module(submodule)
        raise AttributeError(f"module {module_name!r} has no attribute {name!r}")

    namespace.setdefault("__getattr__", find)
    if homes:
        namespace["__dir__"] = lambda: sorted({*namespace, *homes})


class _Deferred:
    """Stands in for a module, and imports it when any attribute is used."""

    def __init__(self, module_name: str) -> None:
        object.__setattr__(self, "module_name", module_name)

    def __getattribute__(self, name: str) -> Any:
        return getattr(_load(self), name)

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(_load(self), name, value)

    def __delattr__(self, name: str) -> None:
        delattr(_load(self), name)


def _load(deferred: _Deferred) -> ModuleType:
    return importlib.import_module(object.__getattribute__(deferred, "module_name"))


def _imported_for_type_checking(module: ModuleType) -> dict[str, tuple[str, str]]:
    """Returns the module and the original name of each import."""
    if not hasattr(module, "TYPE_CHECKING"):
        return {}
    tree = syntax.parse(inspect.getsource(module).encode())
    assert tree is not None
    return {
        alias.asname or alias.name: (statement.module, alias.name)
        for block in tree.body
        if isinstance(block, ast.If) and ast.unparse(block.test) == "TYPE_CHECKING"
        for statement in block.body
        if isinstance(statement, ast.ImportFrom) and statement.module
        for alias in statement.names
    }
