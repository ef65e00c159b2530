"""Recognizes the families of algorithms that a step or a run must treat differently.

A family marks its `communicate`, so that the question does not load the family's code. The mark also
identifies an algorithm that is not registered.
"""

from collections.abc import Callable
from typing import Any, TypeVar

from ccl_jax.algorithms.algorithm import Algorithm

Communicate = TypeVar("Communicate", bound=Callable[..., Any])

ASYNCHRONOUS, SERVER_MODEL, DILOCO = "asynchronous", "server model", "diloco"


def mark(family: str) -> Callable[[Communicate], Communicate]:
    """Returns a decorator for a family's `communicate`, which is a function or a callable class."""

    def with_mark(communicate: Any) -> Any:
        communicate.family = family
        return communicate

    return with_mark


def is_asynchronous(algorithm: Algorithm) -> bool:
    """Returns whether an algorithm was built by `asynchronous`."""
    return _family_of(algorithm) == ASYNCHRONOUS


def has_server_model(algorithm: Algorithm) -> bool:
    """Returns whether an algorithm was built by `_fedavg.with_server_model`."""
    return _family_of(algorithm) == SERVER_MODEL


def is_diloco(algorithm: Algorithm) -> bool:
    """Returns whether an algorithm was built by `diloco`."""
    return _family_of(algorithm) == DILOCO


def _family_of(algorithm: Algorithm) -> str | None:
    return getattr(algorithm.communicate, "family", None)
