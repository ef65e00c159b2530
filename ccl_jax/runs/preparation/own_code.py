"""Checksums of the code with which a user has registered the components of a run."""

import contextlib
import dis
import functools
import inspect
import re
import sys
import textwrap
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from types import CodeType, FunctionType
from typing import Any

from ccl_jax import algorithms, graphs, losses, models, tasks
from ccl_jax._core import syntax, user_files
from ccl_jax._core.names import shortest_ends
from ccl_jax.data import datasets
from ccl_jax.models import model_files, pretrained
from ccl_jax.network import compression
from ccl_jax.runs.config import Config
from ccl_jax.training import metrics
from ccl_jax.training.objective import LAMBDAS

# Datasets, graphs, tasks and pretrained models are compared by their results instead of their code.
_OF_METHOD = re.compile("algorithm |loss |compressor |model (?!source )")


def components() -> dict[str, Any]:
    """Returns the builders of all registered components, by names such as "model lenet5"."""
    return _components(algorithms.REGISTRY, tasks.names())


def _components(methods: Iterable[str], task_names: Iterable[str]) -> dict[str, Any]:
    """Most methods and all tasks are loaded on first use, so a run asks only for its own."""
    return {
        **{f"algorithm {x}": entry.build for x in methods if (entry := algorithms.base.find(x))},
        **{f"model {name}": build for name, build in models.MODELS.items()},
        **{f"model source {name}": read for name, (read, _) in pretrained.REGISTRY.items()},
        **{f"loss {name}": entry.loss for name, entry in losses.base.REGISTRY.items()},
        **{f"dataset {name}": entry.load for name, entry in datasets.REGISTRY.items()},
        **{f"task {x}": task.read for x in task_names if (task := tasks.REGISTRY.get(x))},
        **{f"graph {name}": entry.build for name, entry in graphs.GRAPHS.items()},
        **{f"compressor {name}": entry.build for name, entry in compression.REGISTRY.items()},
        **{f"metric {name}": metric for name, metric in metrics.REGISTRY.items()},
    }


def component_names(settings: Mapping[str, Any]) -> list[str]:
    """Returns the names under which `components` may have the builders of a run."""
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


def file_checksums(config: Config) -> dict[str, str]:
    """Returns checksums of the bytes of the user's files that define a run's components, by name."""
    found = {_file_of(getattr(builder, "func", builder)) for builder in _builders(config).values()}
    ours = Path(__file__).parents[2]
    files = sorted(file for file in found if file.is_file() and ours not in file.parents)
    checksums = (syntax.checksum_of_bytes(file.read_bytes()) for file in files)
    return dict(zip(shortest_ends(files), checksums, strict=True))


def method_checksums(config: Config) -> dict[str, str]:
    """Returns a checksum for each model, algorithm, loss or compressor that a user has written.

    Comments and formatting do not count. A module counts as a whole, with those that it imports. A
    script or a notebook also has the call that trains, which changes when the run is resumed, so only
    the definitions and constants that the component uses count there.
    """
    checksums = of_model_file(config)
    for name, builder in _builders(config).items():
        function = getattr(builder, "func", builder)
        is_script = _is_in_script(function)
        if _OF_METHOD.match(name) and (is_script or _is_in_users_module(function)):
            parts = "\n".join(_parts(builder, set()))
            key = f"{name} in the script" if is_script else name
            checksums[key] = syntax.checksum_of_bytes(parts.encode())
    return checksums


def of_model_file(config: Config) -> dict[str, str]:
    """Returns the entry of `method_checksums` for a model from a file; {} for other models."""
    if not model_files.is_file(config.model):
        return {}
    return {"model file": syntax.checksum_of_bytes(model_files.identity(config.model).encode())}


def source_of(builder: Any) -> str:
    """Returns the source of a function, or of the methods of a class; "" if it is not available."""
    text = ""
    for function in vars(builder).values() if inspect.isclass(builder) else [builder]:
        with contextlib.suppress(OSError, TypeError):  # No function, or none that was typed in.
            text += inspect.getsource(inspect.unwrap(function))
    return text


def _builders(config: Config) -> dict[str, Any]:
    names = component_names(vars(config))
    task_names = [name.removeprefix("task ") for name in names if name.startswith("task ")]
    registered = _components([config.algorithm], task_names)
    return {name: registered[name] for name in names if name in registered}


def _module_of(value: Any) -> Any:
    return value if inspect.ismodule(value) else sys.modules.get(getattr(value, "__module__", ""))


def _file_of(value: Any) -> Path:
    return Path(getattr(_module_of(value), "__file__", None) or "")


def _is_in_script(value: Any) -> bool:
    return getattr(value, "__module__", "") == "__main__"


def _is_in_users_module(value: Any) -> bool:
    package = getattr(_module_of(value), "__name__", "").partition(".")[0]
    return package not in user_files.OUR_PACKAGES and user_files.is_users(_file_of(value))


def _parts(value: Any, visited: set[int]) -> Iterator[str]:
    """Yields the constants, and the checksums of the user's code, that a value refers to."""
    if isinstance(value, str | int | float | None):
        yield repr(value)
    elif id(value) not in visited:
        visited.add(id(value))
        if isinstance(value, FunctionType) and _is_in_script(value):
            yield _of_function(inspect.unwrap(value).__code__)
        elif not _is_in_script(value) and _is_in_users_module(value):
            is_definition = inspect.isroutine(value) or inspect.isclass(value)
            yield _of_module(value if is_definition else _module_of(value))
        for member in _members(value):
            yield from _parts(member, visited)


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
    used = [function.__globals__.get(name) for name in _global_names(function.__code__)]
    enclosed = inspect.getclosurevars(function).nonlocals
    return [function.__defaults__, function.__kwdefaults__, *enclosed.values(), *used]


def _global_names(code: CodeType) -> Iterator[str]:
    yield from (x.argval for x in dis.get_instructions(code) if x.opname == "LOAD_GLOBAL")
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _global_names(constant)


# A process keeps running the code that it has loaded, so later edits must not change these checksums.
@functools.cache
def _of_function(code: CodeType) -> str:
    try:
        return syntax.checksum(textwrap.dedent(inspect.getsource(code)).encode())
    except OSError:  # It was generated, as the methods of a dataclass are.
        return ""


@functools.cache
def _of_module(member: Any) -> str:
    """Reloading a module renews its functions and classes, so these are the better key."""
    files = user_files.with_imports(_file_of(member))
    return " ".join(sorted(syntax.checksum(file.read_bytes()) for file in files))
