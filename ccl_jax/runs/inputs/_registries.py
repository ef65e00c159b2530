"""Finds the builder of a component by a name such as "model lenet5". A task stands for itself."""

from collections.abc import Callable, Iterable
from typing import Any

from ccl_jax import algorithms, graphs, losses, models, tasks
from ccl_jax.data import datasets
from ccl_jax.models import pretrained
from ccl_jax.network import compression
from ccl_jax.training import metrics

# By kind: its names, and the builder of one name. A registry is loaded only when it is needed.
_KINDS: dict[str, tuple[Callable[[], Iterable[str]], Callable[[str], Any]]] = {
    "algorithm": (lambda: algorithms.REGISTRY, lambda x: _get(algorithms.base.find(x), "build")),
    "model source": (lambda: pretrained.REGISTRY, lambda x: pretrained.REGISTRY.get(x, [None])[0]),
    "model": (lambda: models.MODELS, lambda x: models.MODELS.get(x)),
    "loss": (lambda: losses.base.REGISTRY, lambda x: _get(losses.base.REGISTRY.get(x), "loss")),
    "dataset": (lambda: datasets.REGISTRY, lambda x: _get(datasets.REGISTRY.get(x), "load")),
    "task": (lambda: tasks.REGISTRY, lambda x: tasks.REGISTRY.get(x)),
    "graph": (lambda: graphs.GRAPHS, lambda x: _get(graphs.GRAPHS.get(x), "build")),
    "compressor": (
        lambda: compression.REGISTRY,
        lambda x: _get(compression.REGISTRY.get(x), "build"),
    ),
    "metric": (lambda: metrics.REGISTRY, lambda x: metrics.REGISTRY.get(x)),
}


def builder(component: str) -> Any:
    """Returns the builder of a component, or None if there is none."""
    for kind, (_, find) in _KINDS.items():
        if component.startswith(f"{kind} "):
            return find(component.removeprefix(f"{kind} "))
    return None


def builders() -> dict[str, Any]:
    """Returns the builders of all registered components."""
    return {f"{kind} {x}": find(x) for kind, (names, find) in _KINDS.items() for x in names()}


def _get(entry: Any, field: str) -> Any:
    return None if entry is None else getattr(entry, field)
