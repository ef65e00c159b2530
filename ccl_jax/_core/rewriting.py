"""Replaces single operations of a JAX function with other code."""

from collections.abc import Callable, Sequence
from typing import Any

import jax
from jax.extend import core

from ccl_jax._core import jaxprs

Rule = Callable[[core.JaxprEqn, list[Any]], list[Any] | None]
"""Computes the results of an operation from its arguments, or returns None to keep the operation."""

Replacement = Callable[[core.JaxprEqn], Callable[..., Any] | None]
"""Returns a function with the arguments and results of an operation, or None to keep the operation."""


def rewrite(fn: Callable[..., Any], rule: Rule) -> Callable[..., Any]:
    """The same function with a rule applied to its operations, including those inside `jax.jit`."""

    def call(*args: Any) -> Any:
        program, shape = jax.make_jaxpr(fn, return_shape=True)(*args)
        results = _evaluate(program, jax.tree.leaves(args), rule)
        return jax.tree.unflatten(jax.tree.structure(shape), results)

    return call


def _evaluate(program: core.ClosedJaxpr, args: Sequence[Any], rule: Rule) -> list[Any]:
    """Runs a program that JAX has traced, operation by operation."""
    traced = program.jaxpr
    values = dict(zip(traced.constvars, program.consts, strict=True))
    values |= zip(traced.invars, args, strict=True)

    def read(variable: Any) -> Any:
        return variable.val if isinstance(variable, core.Literal) else values[variable]

    for operation in traced.eqns:
        arguments = list(map(read, operation.invars))
        results = rule(operation, arguments)
        if results is None and operation.primitive.name in ("jit", "pjit"):
            results = _evaluate(operation.params["jaxpr"], arguments, rule)
        elif results is None:
            used = [x for x in operation.invars if not isinstance(x, core.Literal)]
            alone = traced.replace(
                constvars=[], invars=used, outvars=operation.outvars, eqns=[operation]
            )
            results = core.jaxpr_as_fun(core.ClosedJaxpr(alone, []))(*map(read, used))
        values |= zip(operation.outvars, results, strict=True)
    return [read(x) for x in traced.outvars]


def substitute(fn: Callable[..., Any], replacement: Replacement) -> Callable[..., Any]:
    """Like `rewrite`, but also inside loops and branches, and without inlining any call.

    Functions with their own derivative or batching rule stay as they are.
    """

    def visit(operation: core.JaxprEqn) -> core.JaxprEqn:
        if function := replacement(operation):
            (call,) = jax.make_jaxpr(jax.jit(function))(*(x.aval for x in operation.invars)).eqns
            return call.replace(invars=operation.invars, outvars=operation.outvars)
        if jaxprs.has_custom_rule(operation) or not jaxprs.nested(operation):
            return operation
        params = {name: jax.tree.map(visit_all, x) for name, x in operation.params.items()}
        return operation.replace(params=params)

    def visit_all(value: Any) -> Any:
        # The order matters in recent versions of JAX, where both names refer to the same class.
        if isinstance(value, core.Jaxpr):
            return value.replace(eqns=list(map(visit, value.eqns)))
        if isinstance(value, core.ClosedJaxpr):
            return value.replace(jaxpr=visit_all(value.jaxpr))
        return value

    def call(*args: Any) -> Any:
        program, shape = jax.make_jaxpr(fn, return_shape=True)(*args)
        results = core.jaxpr_as_fun(visit_all(program))(*jax.tree.leaves(args))
        return jax.tree.unflatten(jax.tree.structure(shape), results)

    return call
