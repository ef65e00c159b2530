"""What a method must keep to: how its functions are called, what they return, its hyper-parameters.

What functions return is checked while a step is traced, at no cost to what runs.
"""

from typing import Any, get_args

import jax
import jax.numpy as jnp
import optax

from ccl_jax import trees
from ccl_jax._core import ranges, signatures
from ccl_jax.network import Message, Round

PyTree = Any

# By what an `Algorithm` calls a function, what it is given.
ARGUMENTS = {
    "init": ("params", "talk"),
    "communicate": ("params", "state", "talk", "lr"),
    "update": ("grads", "eval_params", "state", "talk", "lr"),
    "combine": ("grads", "cross", "state", "talk"),
    "models": ("params", "state"),
}


def check_functions(method: str, algorithm: Any) -> None:
    """Makes sure that the functions of an `Algorithm` can be called as a step calls them.

    Raises:
      ValueError: One cannot.
    """
    for field, arguments in ARGUMENTS.items():
        if (function := getattr(algorithm, field)) is not None or field != "combine":
            signatures.check_callable(f"{field} of {method}", function, *arguments)


def of_communicate(
    result: Any, params: PyTree, comm: Round
) -> tuple[PyTree, PyTree, Message | None]:
    """Checks and returns the `(eval_params, state, models)` that `communicate` has returned."""
    eval_params, state, models = parts("communicate", result, "(eval_params, state, models)")
    _check_exchange(eval_params, models, params)
    if models is None:  # The algorithm may have sent the models without returning the message.
        models = comm.sent(params)
    return eval_params, state, models


def of_combine(result: Any) -> tuple[PyTree, PyTree]:
    """Checks and returns the `(grads, state)` that `combine` has returned."""
    return parts("combine", result, "(grads, state)")


def of_update(result: Any, before: tuple[PyTree, PyTree]) -> tuple[PyTree, PyTree]:
    """Checks and returns the `(params, state)` of `update`, which must have the form of `before`."""
    params, state = parts("update", result, "(params, state)")
    _check_step((params, state), before)
    return params, state


def parts(function: str, found: Any, form: str) -> Any:
    """What a method's function has returned, if it is of so many parts.

    Args:
      function: Its name, for the message.
      found: What it has returned.
      form: What it must return, as "(params, state)".

    Raises:
      ValueError: It is something else.
    """
    several = isinstance(found, (tuple, list))
    if not several or len(found) != len(form.split(",")):
        is_ = f"{len(found)} values" if several else type(found).__name__
        raise ValueError(f"{function} of the method returns {is_}; it must return {form}")
    return found


def _check_exchange(eval_params: PyTree, models: Any, params: PyTree) -> None:
    """Makes sure that gradients can be taken where `communicate` says, and of what it says was sent.

    Raises:
      ValueError: `models` is no message, or either has another form than the parameters.
    """
    if not (models is None or isinstance(models, Message)):
        raise ValueError(
            f"communicate of the method returns {type(models).__name__} as models. It must return "
            "the message from talk.send, or None."
        )
    if type(eval_params) is tuple and not isinstance(params, tuple):
        raise ValueError(
            f"communicate of the method returns {len(eval_params)} values as eval_params. Return "
            "only the parameters, which are the first result of base.gossip."
        )
    of = {"eval_params": eval_params} | ({} if models is None else {"models": models.own})
    for what, values in of.items():
        if found := trees.difference(values, params):
            at, now, due = found
            is_ = f"{at} as {now or 'nothing'}, but params has {due or 'nothing'} there"
            raise ValueError(
                "communicate of the method returns "
                f"{what}{is_ if now or due else ' with other container types than params'}. "
                "Both must have the same structure, shapes and dtypes."
            )


def check_start(state: PyTree, agents: int) -> None:
    """Makes sure that a step can begin with what `init` has returned.

    Raises:
      ValueError: A leaf is not of numbers, or neither a scalar nor something of each agent.
    """
    stacked = jax.tree.leaves(trees.is_stacked(state))
    for (path, x), is_stacked in zip(jax.tree.leaves_with_path(state), stacked, strict=True):
        if not trees.is_number(x) or (is_stacked and jnp.shape(x)[0] != agents):
            raise ValueError(
                f"init of the method returns state{jax.tree_util.keystr(path)} as {trees.form(x)}. "
                f"State leaves must be numeric scalars or arrays of shape [{agents}, ...]."
            )


def _check_step(now: tuple[PyTree, PyTree], before: tuple[PyTree, PyTree]) -> None:
    """Makes sure that a step leaves what the next one can begin with.

    Args:
      now: The (params, state) that `update` has returned.
      before: Those that the step began with.

    Raises:
      ValueError: A leaf has another shape or dtype, or there are other leaves.
    """
    for what, new, old in zip(("params", "state"), now, before, strict=True):
        if found := trees.difference(new, old):
            swapped = trees.difference(now[::-1], before) is None
            is_ = "(state, params), and not (params, state)" if swapped else _differs(what, found)
            raise ValueError(f"update of the method returns {is_}")


def _differs(what: str, found: trees.Difference) -> str:
    at, now, before = found
    if now and before:
        return f"{what}{at} as {now}, but it was {before}. Its shape and dtype must not change."
    if now:
        return f"the {what} with a new leaf {now} at {at}. Its structure must not change."
    if before:
        return f"the {what} without {at}, which was {before}. Its structure must not change."
    return (
        f"the {what} with different container types, for example a list instead of a tuple. Its "
        "structure must not change."
    )


def check_value(method: str, name: str, value: Any, default: Any, annotation: Any = None) -> None:
    """A hyper-parameter is of the kind of its default, and a number is in its range."""
    if name == "adam_learning_rate":
        return  # MatrixOptions checks it.
    if name == "gossip_rate" and callable(value):
        return  # a schedule, which has checked its numbers
    is_optimizer = isinstance(value, optax.GradientTransformation)
    if is_optimizer and optax.GradientTransformation in get_args(annotation):
        return
    ranges.check_option(method, name, value, default, annotation)
