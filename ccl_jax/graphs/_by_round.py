"""Reads the matrices of a graph one round at a time, so that they are never all in memory."""

import functools
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np

from ccl_jax.graphs._sparse import SparseRounds


class ByRound:
    """Decorates a generator of the rounds' matrices. A call returns them as one array.

    Attributes:
      generate: The generator function, which `graphs.make` calls instead.
    """

    def __init__(self, generate: Callable[..., Iterator[SparseRounds]]) -> None:
        functools.update_wrapper(self, generate)
        self.generate = generate

    def __call__(self, *args: Any, **kwargs: Any) -> np.ndarray:
        return np.concatenate([matrix.to_dense() for matrix in self.generate(*args, **kwargs)])


def generator_of(build: Callable[..., Any]) -> Callable[..., Iterator[SparseRounds]] | None:
    """Returns the generator function behind a `ByRound` builder, or None for any other builder."""
    if isinstance(build, functools.partial) and isinstance(build.func, ByRound):
        return functools.partial(build.func.generate, *build.args, **build.keywords)
    return build.generate if isinstance(build, ByRound) else None


def is_list_of_matrices(given: Any) -> bool:
    """Whether `given` is a list or tuple that starts with a dense or sparse matrix."""
    is_list = isinstance(given, list | tuple) and len(given) > 0
    return is_list and getattr(given[0], "ndim", None) == 2


def to_array(given: Any) -> Any:
    """Like `np.asarray`, but it keeps a sparse matrix of SciPy, which is slow to import."""
    if hasattr(given, "tocoo"):
        return given if given.ndim == 2 else given.toarray()
    return np.asarray(given)
