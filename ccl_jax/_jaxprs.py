"""Questions about traced programs, which the checks of users' models share."""

from collections.abc import Iterable
from typing import Any

from jax.extend import core


def called_by(equation: Any) -> Any:
    """Returns the jaxpr of a jit, remat, scan or function with custom derivatives; otherwise None."""
    program = equation.params.get("jaxpr", equation.params.get("call_jaxpr"))
    jaxpr = getattr(program, "jaxpr", program)
    if jaxpr is None or len(jaxpr.invars) != len(equation.invars):
        return None
    return jaxpr if len(jaxpr.outvars) == len(equation.outvars) else None


def results_depend_on(jaxpr: Any, variables: Iterable[Any]) -> list[bool]:
    """Returns whether each result may depend on any of the variables."""
    dependent = set(variables)

    def is_dependent(atom: Any) -> bool:
        return not isinstance(atom, core.Literal) and atom in dependent

    for equation in jaxpr.eqns:
        if any(map(is_dependent, equation.invars)):
            dependent.update(equation.outvars)
    return [is_dependent(atom) for atom in jaxpr.outvars]


def forwarded_arguments(jaxpr: Any) -> list[int | None]:
    """Returns for each result the position of the argument that it repeats unchanged, or None."""
    positions: dict[Any, int | None] = {x: position for position, x in enumerate(jaxpr.invars)}

    def position_of(atom: Any) -> int | None:
        return None if isinstance(atom, core.Literal) else positions.get(atom)

    for equation in jaxpr.eqns:
        if inner := called_by(equation):
            for result, source in zip(equation.outvars, forwarded_arguments(inner), strict=True):
                if source is not None:
                    positions[result] = position_of(equation.invars[source])
    return [position_of(atom) for atom in jaxpr.outvars]
