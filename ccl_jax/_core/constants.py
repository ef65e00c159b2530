"""Keeps the large arrays that a function closes over, such as frozen weights, out of its executable.

`jax.jit` compiles them in as constants. Every executable then has a copy of them, in memory and in the
compilation cache, and takes minutes to compile. `Jit` passes them as arguments instead.
"""

import dataclasses
import functools
import hashlib
import weakref
from collections.abc import Callable, Iterator
from typing import Any

import jax
import numpy as np
from jax.extend import core

from ccl_jax._core import jaxprs, rewriting

PyTree = Any

# Smaller arrays cost little, and the compiler can simplify the operations on them.
_LARGE_BYTES = 1 << 16

_DEVICE_COPIES: weakref.WeakValueDictionary[str, jax.Array] = weakref.WeakValueDictionary()


def is_large(x: Any) -> bool:
    """Whether a constant is an array that no executable should contain."""
    return not isinstance(x, jax.core.Tracer) and np.size(x) * x.dtype.itemsize >= _LARGE_BYTES


def _is_on_device(x: Any) -> bool:
    return isinstance(x, jax.Array) and not isinstance(x, jax.core.Tracer)


def of(program: jaxprs.Program) -> Iterator[Any]:
    """Yields the arrays that a program closes over, at every depth."""
    yield from getattr(program, "consts", ())
    yield from _of_nested(program)


def _of_nested(program: jaxprs.Program) -> Iterator[Any]:
    for equation in program.eqns:
        for inner in jaxprs.nested(equation):
            yield from of(inner)


def are_hidden(program: jaxprs.Program) -> bool:
    """Whether an inner `jax.jit` closes over large arrays. Other transformations pass them outwards."""
    return any(map(is_large, _of_nested(program)))


def inlined(function: Callable[..., Any]) -> Callable[..., Any]:
    """Returns a function of arrays without its inner `jax.jit`s, so that they hide no constants."""
    return rewriting.rewrite(function, lambda *_: None)


def on_device(x: Any) -> jax.Array:
    """Like `jax.device_put`, but all executables share one copy of a large NumPy array."""
    if isinstance(x, jax.Array) or not is_large(x):
        return jax.device_put(x)
    values = np.ascontiguousarray(x)
    key = f"{x.dtype}{x.shape}{hashlib.sha256(values.view(np.uint8).data).hexdigest()}"
    return _DEVICE_COPIES.setdefault(key, jax.device_put(values))


@jax.tree_util.register_static
@dataclasses.dataclass(frozen=True, eq=False)
class _Hoisted:
    """A jitted function, and the values of its last argument."""

    function: Any
    constants: list[jax.Array]


class Jit:
    """Like `jax.jit`, but the large arrays that the function closes over are not compiled into it.

    Args:
      function: A function with positional arguments.
      static_argnums: As for `jax.jit`.
      donate_argnums: As for `jax.jit`.
      place: Puts a list of arrays on all devices that the function runs on.
      jit: The function to use in place of `jax.jit`.
    """

    def __init__(
        self,
        function: Callable[..., Any],
        static_argnums: tuple[int, ...] = (),
        donate_argnums: tuple[int, ...] = (),
        place: Callable[[PyTree], PyTree] = lambda arrays: arrays,
        jit: Callable[..., Any] = jax.jit,
    ) -> None:
        jit = functools.partial(jit, static_argnums=static_argnums, donate_argnums=donate_argnums)
        self._plain = jit(function)
        self.eval_shape = self._plain.eval_shape
        # The result is static, so JAX's own cache of traces decides when it must be computed again.
        hoist = functools.partial(_hoist, function, static_argnums, jit, place)
        self._hoisted = jax.jit(hoist, static_argnums=static_argnums).eval_shape
        self._is_plain, self._has_static = False, bool(static_argnums)

    def __call__(self, *args: Any) -> Any:
        if self._is_plain or (hoisted := self._hoisted(*args)) is None:
            self._is_plain = not self._has_static  # The lookup would slow down a small step.
            return self._plain(*args)
        return hoisted.function(*args, hoisted.constants)

    def lower(self, *args: Any) -> Callable[[], Callable[..., Any]]:
        """Traces a function without static arguments for some arguments, or for their shapes.

        Returns:
          A function that compiles it, and that another thread may call.
        """
        if (hoisted := self._hoisted(*args)) is None:
            return self._plain.lower(*args).compile
        lowered = hoisted.function.lower(*args, hoisted.constants)

        def compile() -> Callable[..., Any]:
            compiled = lowered.compile()
            return lambda *args: compiled(*args, hoisted.constants)

        return compile


def _hoist(
    function: Callable[..., Any],
    static_argnums: tuple[int, ...],
    jit: Callable[..., Any],
    place: Callable[[PyTree], PyTree],
    *args: Any,
) -> _Hoisted | None:
    """Traces a function. Returns None if it has no large constants."""

    def leaves(args: Any) -> list[Any]:
        return jax.tree.leaves([x for k, x in enumerate(args) if k not in static_argnums])

    program, shapes = jax.make_jaxpr(function, static_argnums, return_shape=True)(*args)
    if are_hidden(program):
        program = jax.make_jaxpr(inlined(core.jaxpr_as_fun(program)))(*leaves(args))
    if not any(map(is_large, program.consts)):
        return None
    # The small weights of such a model, for example its biases, are passed as well.
    passed = {k: x for k, x in enumerate(program.consts) if is_large(x) or _is_on_device(x)}

    def with_constants(*args: Any) -> Any:
        given = dict(zip(passed, args[-1], strict=True))
        constants = [given.get(k, x) for k, x in enumerate(program.consts)]
        results = jax.core.eval_jaxpr(program.jaxpr, constants, *leaves(args[:-1]))
        return jax.tree.unflatten(jax.tree.structure(shapes), results)

    with jax.ensure_compile_time_eval():
        return _Hoisted(jit(with_constants), place(list(map(on_device, passed.values()))))
