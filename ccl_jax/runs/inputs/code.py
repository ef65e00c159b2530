"""Checksums of the code behind a component, such as "algorithm dsgd" or "model mine".

A component has one part for each file that defines it or is imported by such a file. Comments and
formatting do not count. A script or a notebook also holds code that has nothing to do with the
component, so the part `DEFINITION` covers only the definitions and constants that it uses there.
"""

import contextlib
import dis
import functools
import inspect
import json
import re
import sys
import textwrap
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from types import CodeType, FunctionType
from typing import Any

from ccl_jax import algorithms, tasks
from ccl_jax._core import syntax, user_files
from ccl_jax._core.names import shortest_ends
from ccl_jax.models import model_files, pretrained
from ccl_jax.network import compression
from ccl_jax.runs.inputs import _registries, built_in_code
from ccl_jax.runs.inputs.comparison import (
    DEFINITION,
    IN_SCRIPT,
    VALUES,
    Inputs,
    Parts,
    digest,
    is_built_in,
)
from ccl_jax.training import metrics
from ccl_jax.training.objective import LAMBDAS

EQUIVALENTS: dict[str, str] = {}
"""The checksums of the loaded files, by the checksums of their bytes, which earlier formats store."""

# By component: its builder, and the parts of the extension that has registered it.
_registered: dict[str, tuple[Any, Parts]] = {}

# By function, class or module: the parts of its file, and the imports from which these stem.
_loaded: dict[Any, tuple[Parts, dict[str, Any]]] = {}


def names(settings: Mapping[str, Any]) -> list[str]:
    """Returns the components that a run with these complete settings may use."""
    source = pretrained.source_of(settings["model"])
    sets = [settings["dataset"], *settings["domain"]]
    model = f"model source {source}" if source else f"model {settings['model']}"
    if task := settings.get("task"):
        model, sets = f"task {task}", []
    # The built-in compressors belong to the code that all runs share.
    compressor = settings["compression"].partition(":")[0]
    compressors = [] if compressor in compression.NAMES else [f"compressor {compressor}"]
    return [
        f"algorithm {settings['algorithm']}",
        model,
        *(f"loss {name}" for name, weight in LAMBDAS.items() if settings[weight]),
        *(f"loss {text.partition(':')[0]}" for text in settings["feature_loss"]),
        *(f"dataset {text.partition(':')[0]}" for text in sets),
        # A graph may be made of others: alternating:ring+mine.
        *(f"graph {name}" for name in re.split(r"[:+]", settings["topology"])),
        *compressors,
        *(f"metric {name}" for name in metrics.REGISTRY),
    ]


def of(components: Iterable[str]) -> Inputs:
    """Returns the entries of components. Those that are not registered have none."""
    return {name: parts for name in components if (parts := _of_component(name))}


def users_files(entries: Inputs) -> dict[str, str]:
    """Returns the checksums of the user's files in a result of `of`, as "FILE of COMPONENT"."""
    return {
        f"{part} of {name}": checksum
        for name, parts in entries.items()
        for part, checksum in parts.items()
        if part not in (DEFINITION, VALUES) and not is_built_in(part)
    }


@contextlib.contextmanager
def registering(extension: Path) -> Iterator[None]:
    """Attributes the components that are registered inside this context to an extension file."""
    before, modules = _registries.builders(), set(sys.modules)
    yield
    # Parsing cannot find a module whose name is computed.
    imported = [
        Path(getattr(module, "__dict__", {}).get("__file__") or "")
        for name, module in list(sys.modules.items())
        if name not in modules and name.partition(".")[0] not in user_files.OUR_PACKAGES
    ]
    nearby = [x for x in imported if x.is_relative_to(extension.parent) and user_files.is_users(x)]
    files = _of_files(extension, *nearby)
    for name, builder in _registries.builders().items():
        if before.get(name) is not builder:
            _registered[name] = builder, files | _definition(name, builder)


def _of_component(component: str) -> Parts:
    kind, _, name = component.partition(" ")
    if kind == "model" and model_files.is_file(name):
        identity = syntax.checksum_of_bytes(model_files.identity(name).encode())
        return model_files.checksums(name) | {DEFINITION: identity}
    builder = _registries.builder(component)
    if builder is None:
        return {}
    if component in _registered and _registered[component][0] is builder:
        return _registered[component][1]
    if kind == "task":
        return _of_task(builder) | _definition(component, builder)
    function = getattr(builder, "func", builder)
    if not _is_ours(function):
        return _of_home(function) | _definition(component, builder)
    if kind == "dataset":  # The data themselves are compared.
        return {}
    # A built-in builder may be registered with arguments in another module, such as `MODELS`.
    arguments: list[Any] = [algorithms.get(name).fixed] if kind == "algorithm" else []
    if isinstance(builder, functools.partial):
        arguments += [builder.args, builder.keywords]
    registration = syntax.checksum_of_bytes(json.dumps(_plain(arguments)).encode())
    return built_in_code.of_module(function.__module__) | {"ccl_jax registration": registration}


def _of_task(task: "tasks.Task") -> Parts:
    parts: Parts = {}
    for member in _functions_of(task):
        member = getattr(member, "func", member)
        definition = member if inspect.isroutine(member) else type(member)
        if _is_ours(definition):
            parts |= built_in_code.of_module(definition.__module__)
        elif member is task.read or _is_in_users_module(definition):
            parts |= _of_home(definition)
    return parts


def _functions_of(task: "tasks.Task") -> list[Any]:
    model = task.model if isinstance(task.model, tuple) else [task.model]
    members = [task.read, *model, task.params, task.loss_fn, *(x.function for x in task.metrics)]
    return list(filter(callable, members))


def _plain(value: Any) -> Any:
    """Returns a JSON value that is equal in every process, unlike the `repr` of a function."""
    if isinstance(value, dict):
        return {str(key): _plain(value[key]) for key in sorted(value, key=str)}
    if isinstance(value, list | tuple):
        return [_plain(item) for item in value]
    if isinstance(value, str | int | float | None):
        return value
    return getattr(value, "__name__", type(value).__name__)


def _of_files(*entries: Path) -> Parts:
    """Returns the checksums of files, of the user's files that they import, and of built-in code."""
    files = user_files.with_imports(*entries)
    parts: Parts = {}
    for name, file in zip(shortest_ends(files), files, strict=True):
        source = file.read_bytes()
        parts[name] = EQUIVALENTS[syntax.checksum_of_bytes(source)] = syntax.checksum(source)
        parts |= built_in_code.used_by(source)
    return parts


def _of_home(value: Any) -> Parts:
    """Returns `_of_files` for the file that defines a value. A notebook has no file.

    A process keeps running the code that it has loaded, so an edit counts only after a reload.
    """
    key = value if inspect.isroutine(value) or inspect.isclass(value) else _module_of(value)
    if not (file := _file_of(key)).is_file():
        return {}
    if key not in _loaded or any(_spec(x) is not spec for x, spec in _loaded[key][1].items()):
        paths = set(map(str, user_files.with_imports(file)))
        modules = [
            name for name in list(sys.modules) if getattr(_spec(name), "origin", "") in paths
        ]
        _loaded[key] = _of_files(file), {name: _spec(name) for name in modules}
    return _loaded[key][0]


def _spec(module: str) -> Any:
    """Reloading a module renews its specification."""
    return getattr(sys.modules.get(module), "__dict__", {}).get("__spec__")


@functools.cache
def _of_function(code: CodeType) -> str:
    try:
        return syntax.checksum(textwrap.dedent(inspect.getsource(code)).encode())
    except OSError:  # It was generated, as the methods of a dataclass are.
        return ""


def _definition(component: str, builder: Any) -> Parts:
    """Returns the parts `DEFINITION` and `VALUES`, or {} if the user has not written the component."""
    roots = _functions_of(builder) if component.startswith("task ") else [builder]
    functions = [getattr(root, "func", root) for root in roots]
    if not any(_is_in_script(x) or _is_in_users_module(x) for x in functions):
        return {}
    references, values = [], []
    for value in _reachable(roots, set()):
        if isinstance(value, str | int | float | None):
            references.append(repr(value))
        elif isinstance(value, FunctionType) and _is_in_script(value):
            references.append(_of_function(inspect.unwrap(value).__code__))
            values += _values(value)
        elif not _is_in_script(value) and _is_in_users_module(value):
            references.append(" ".join(sorted(users_files({"": _of_home(value)}).values())))
            values += _values(value) if isinstance(value, FunctionType) else []
    parts = {DEFINITION: syntax.checksum_of_bytes("\n".join(references).encode())}
    parts |= {VALUES: digest(values)} if values else {}
    is_in_script = any(map(_is_in_script, functions))
    return {part: IN_SCRIPT * is_in_script + checksum for part, checksum in parts.items()}


def _values(function: FunctionType) -> list[Any]:
    """Returns the numbers and texts in a function's closure, and in the attributes that it names."""
    found = list(inspect.getclosurevars(function).nonlocals.values())
    used = map(function.__globals__.get, _names(function.__code__, "LOAD_GLOBAL"))
    attributes = list(_names(function.__code__, "LOAD_ATTR"))
    for owner in (*found, *used):
        if not inspect.ismodule(owner):
            found += map(getattr(owner, "__dict__", {}).get, attributes)
    return [value for value in found if isinstance(value, str | int | float)]


def _reachable(value: Any, visited: set[int]) -> Iterator[Any]:
    """Yields a value, and everything in the script that it refers to."""
    if isinstance(value, str | int | float | None):
        yield value
    elif id(value) not in visited:
        visited.add(id(value))
        yield value
        for member in _members(value):
            yield from _reachable(member, visited)


def _members(value: Any) -> list[Any]:
    if isinstance(value, dict):
        return [*value, *value.values()]
    if isinstance(value, list | tuple):
        return list(value)
    if isinstance(value, functools.partial):
        return [value.func, *value.args, value.keywords]
    if not _is_in_script(value):
        return []
    if inspect.isclass(value):
        public = [x for name, x in vars(value).items() if callable(x) or not name.startswith("_")]
        return [*value.__bases__, *public]
    function = inspect.unwrap(value)
    if not isinstance(function, FunctionType):
        return [type(function)]
    used = [function.__globals__.get(name) for name in _names(function.__code__, "LOAD_GLOBAL")]
    enclosed = inspect.getclosurevars(function).nonlocals
    return [function.__defaults__, function.__kwdefaults__, *enclosed.values(), *used]


def _names(code: CodeType, operation: str) -> Iterator[str]:
    yield from (x.argval for x in dis.get_instructions(code) if x.opname == operation)
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _names(constant, operation)


def _module_of(value: Any) -> Any:
    return value if inspect.ismodule(value) else sys.modules.get(getattr(value, "__module__", ""))


def _file_of(value: Any) -> Path:
    return Path(getattr(_module_of(value), "__file__", None) or "")


def _is_ours(value: Any) -> bool:
    return str(getattr(value, "__module__", "")).partition(".")[0] == "ccl_jax"


def _is_in_script(value: Any) -> bool:
    return getattr(value, "__module__", "") == "__main__"


def _is_in_users_module(value: Any) -> bool:
    package = getattr(_module_of(value), "__name__", "").partition(".")[0]
    return package not in user_files.OUR_PACKAGES and user_files.is_users(_file_of(value))
