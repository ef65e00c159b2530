"""Computes the gradient of a recurrent layer's weights after its loop, in one large product.

JAX adds a product to that gradient in every time step. With a small batch, reading and writing the sum
takes as long as the product. So the loop stores the two operands instead.
"""

from collections.abc import Callable, Sequence
from typing import Any

import jax
from jax.extend import core

from ccl_jax.models.kernels import recurrence

# These move the entries of one array, so they can be applied to a sum instead of its terms.
_MOVES = ("transpose", "split", "slice", "reshape")

Path = list[tuple[core.JaxprEqn, Any]]
"""A product and the moves that follow it, each with the result that leads to the sum."""


def replacement(operation: core.JaxprEqn) -> Callable[..., Any] | None:
    """Returns a faster form of the backward pass of `recurrence.replacement`, or None."""
    body = recurrence.without_checkpoint(operation.params["jaxpr"])
    if body is None:
        return None
    carries = _count_unstacked(operation.outvars, body.jaxpr.outvars)
    constants = _count_unstacked(operation.invars, body.jaxpr.invars) - carries
    sums = zip(body.jaxpr.invars[constants:], body.jaxpr.outvars[:carries], strict=False)
    paths = {i: path for i, pair in enumerate(sums) if (path := _path(body.jaxpr, *pair))}
    if not paths:
        return None

    # A sum that passes through the loop unchanged keeps its initial value.
    results = [
        body.jaxpr.invars[constants + i] if i in paths else x
        for i, x in enumerate(body.jaxpr.outvars)
    ]
    operands = list(dict.fromkeys(x for path in paths.values() for x in path[0][0].invars))
    storing = core.ClosedJaxpr(body.jaxpr.replace(outvars=results + operands), body.consts)

    def loop(*arguments: Any) -> list[jax.Array]:
        def step(carry: list[Any], inputs: Sequence[Any]) -> tuple[list[Any], list[Any]]:
            values = core.jaxpr_as_fun(storing)(*arguments[:constants], *carry, *inputs)
            return values[:carries], values[carries:]

        start, inputs = arguments[constants : constants + carries], arguments[constants + carries :]
        options = {name: operation.params[name] for name in ("length", "reverse", "unroll")}
        carry, outputs = jax.lax.scan(step, list(start), inputs, **options)
        stacked = dict(zip(operands, outputs[-len(operands) :], strict=True))
        for i, path in paths.items():
            carry[i] += _sum_over_steps(path, stacked)
        return carry + outputs[: -len(operands)]

    return loop


def _count_unstacked(outside: Sequence[Any], inside: Sequence[Any]) -> int:
    """Counts the arguments or results of a loop that have no axis of steps. They come first."""
    return sum(x.aval.ndim == y.aval.ndim for x, y in zip(outside, inside, strict=True))


def _path(body: core.Jaxpr, before: Any, after: Any) -> Path | None:
    """Returns the operations of a term, if the loop does nothing with a carry but add this term."""
    users = [x for x in body.eqns if any(operand is before for operand in x.invars)]
    if len(users) != 1 or users[0].primitive.name != "add_any" or users[0].outvars[0] is not after:
        return None
    read = [*body.outvars, *(operand for x in body.eqns for operand in x.invars)]
    if sum(x is before or x is after for x in read) != 2:
        return None
    path: Path = []
    (value,) = (x for x in users[0].invars if x is not before)
    for source in reversed(body.eqns):
        if any(result is value for result in source.outvars):
            path.insert(0, (source, value))
            if source.primitive.name not in _MOVES:
                return path if _is_wide_product(source) else None
            (value,) = source.invars
    return None


def _is_wide_product(operation: core.JaxprEqn) -> bool:
    """Whether an operation is a product of matrices that is larger than its operands together."""
    if operation.primitive.name != "dot_general":
        return False
    _, (batch_axes, _) = operation.params["dimension_numbers"]
    arrays: list[Any] = [*operation.invars, *operation.outvars]
    left, right, result = (x.aval.size for x in arrays)
    has_literal = any(isinstance(x, core.Literal) for x in arrays)
    return not batch_axes and not has_literal and left + right < result


def _sum_over_steps(path: Path, stacked: dict[Any, jax.Array]) -> jax.Array:
    (product, _), *moves = path
    contracted, no_batch = product.params["dimension_numbers"]
    with_steps = tuple((0, *(axis + 1 for axis in axes)) for axes in contracted)
    params = product.params | {"dimension_numbers": (with_steps, no_batch)}
    total = product.primitive.bind(*(stacked[x] for x in product.invars), **params)
    for move, result in moves:
        results = jax.tree.leaves(move.primitive.bind(total, **move.params))
        total = results[move.outvars.index(result)]
    return total
