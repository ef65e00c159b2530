"""Detects calls in the form of an earlier release and passes them to `ccl_jax.compat`.

A function whose arguments have changed is marked with `accepts_old_form`. A call that matches the
current signature goes straight to the function, and no code of `compat` runs.
"""

import functools
import inspect
from collections.abc import Callable
from typing import Any, TypeVar, cast

Target = TypeVar("Target", bound=Callable[..., Any])

# `translator(function, *args, **kwargs)` by name. `compat.install` fills this table, because the
# lower layers must not import `compat`.
TRANSLATORS: dict[str, Callable[..., Any]] = {}


def accepts_old_form(translator: str, **types: type) -> Callable[[Target], Target]:
    """Marks a function, or the constructor of a class, that an earlier release called differently.

    Args:
      translator: The key in `TRANSLATORS` of the function that handles the old form. Its
        arguments are the marked function, followed by the old arguments.
      **types: The types of arguments, by name, if the old form differs only in their types.
    """

    def decorate(target: Any) -> Any:
        if isinstance(target, type):
            constructor = vars(target)["__init__"]
            setattr(target, "__init__", decorate(constructor))  # noqa: B010
            return target
        signature = inspect.signature(target)

        @functools.wraps(target)
        def call(*args: Any, **kwargs: Any) -> Any:
            if _matches(signature, types, args, kwargs):
                return target(*args, **kwargs)
            translate = TRANSLATORS[translator]
            if _matches(inspect.signature(translate), {}, (target, *args), kwargs):
                return translate(target, *args, **kwargs)
            return target(*args, **kwargs)  # No form fits: report the error of the current one.

        cast(Any, call).old_form = translator
        return call

    return decorate


def _matches(
    signature: inspect.Signature,
    types: dict[str, type],
    args: tuple[Any, ...],
    kwargs: dict[str, Any],
) -> bool:
    """Whether the arguments fit the signature and have the expected types."""
    try:
        arguments = signature.bind(*args, **kwargs).arguments
    except TypeError:
        return False
    return all(
        isinstance(arguments[name], kind) for name, kind in types.items() if name in arguments
    )
