"""Finds out whether a function treats every example of a batch independently.

The function is traced with two batch sizes. An axis whose length differs between the traces holds the
examples. Each operation must be known to keep them apart, and nothing else may differ. So the answer is
False for batch statistics, random numbers, a division by the batch size, and any unknown operation.
"""

import math
from collections.abc import Callable
from pathlib import Path
from typing import Any

import jax
import numpy as np
from jax.extend import core

from ccl_jax._core import jaxprs

Shape = tuple[int, ...]

_CALLS = ("jit", "pjit", "checkpoint", "remat2")
_RANDOM = ("random_bits", "random_gamma")
_SUMS = ("reduce_sum", "reduce_max", "reduce_min", "dot_general")

# If one of these combines examples, its result has no axis of examples, or two.
_REMOVING_OR_MOVING_AXES = (
    *("broadcast_in_dim", "transpose", "squeeze", "dot_general"),
    *("reduce_sum", "reduce_max", "reduce_min", "reduce_and", "reduce_or", "argmax"),
)
# If one of these acts along the axis of examples, it changes its length.
_CUTTING_OR_JOINING = ("slice", "dynamic_slice", "split", "concatenate")

_ELEMENTWISE = (
    *("add", "sub", "mul", "div", "neg", "abs", "sign", "max", "min", "clamp", "select_n"),
    *("pow", "integer_pow", "square", "sqrt", "rsqrt", "exp", "expm1", "log", "log1p"),
    *("tanh", "logistic", "erf", "erfc", "sin", "cos", "is_finite"),
    *("eq", "ne", "lt", "le", "gt", "ge", "and", "or", "not"),
    *("convert_element_type", "stop_gradient", "copy", "pvary"),
)

# The parameters that may contain the number of examples.
_SHAPES = {"shape", "new_sizes", "limit_indices", "slice_sizes"}


def is_separable(fn: Callable[[Any], Any], batch: Any, part_size: int) -> bool:
    """Whether row i of each result of `fn(batch)` is the same if it is computed in a smaller batch.

    Args:
      fn: A function of one pytree.
      batch: Its argument, with leaves `[examples, ...]`.
      part_size: The size of the smaller batches.
    """
    size = len(jax.tree.leaves(batch)[0])
    whole = jax.make_jaxpr(fn)(batch)
    try:
        smaller = _trace_part(fn, batch, part_size)
    except Exception:  # The function may require its batch size, with any kind of error.
        return False
    has_rows = all(x.shape[:1] == (size,) for x in whole.out_avals)
    return has_rows and _keeps_apart(whole, smaller, (size, part_size))


def has_batch_statistics(fn: Callable[[Any], Any], batch: Any, part_size: int) -> bool:
    """Whether `fn(batch)` sums over its examples. Unlike `is_separable`, it trusts other operations."""
    programs = jax.make_jaxpr(fn)(batch), _trace_part(fn, batch, part_size)
    sums = ([x for x in jaxprs.walk(program) if x.primitive.name in _SUMS] for program in programs)
    for operation, twin in zip(*sums, strict=False):
        (*operands, result), (*twin_operands, twin_result) = _shapes(operation), _shapes(twin)
        if operands != twin_operands and result == twin_result:
            return True
    return False


def _trace_part(fn: Callable[[Any], Any], batch: Any, size: int) -> core.ClosedJaxpr:
    part = jax.tree.map(lambda x: jax.ShapeDtypeStruct((size, *x.shape[1:]), x.dtype), batch)
    return jax.make_jaxpr(fn)(part)


def _keeps_apart(whole: jaxprs.Program, part: jaxprs.Program, sizes: tuple[int, int]) -> bool:
    """Whether two traces are equal except for the number of examples, which they never combine."""
    return (
        _wiring(whole) == _wiring(part)
        and all(map(_is_same, getattr(whole, "consts", ()), getattr(part, "consts", ())))
        and all(_is_rowwise(*pair, sizes) for pair in zip(whole.eqns, part.eqns, strict=True))
    )


def _is_function_of_jax(operation: core.JaxprEqn) -> bool:
    """Whether it is a function like `jax.nn.relu`. A user's own derivative could combine examples."""
    if operation.primitive.name != "custom_jvp_call":
        return False
    file = operation.params["call_jaxpr"].jaxpr.debug_info.func_filename
    return Path(jax.__file__).parent in Path(file or "").parents


def _is_rowwise(operation: core.JaxprEqn, twin: core.JaxprEqn, sizes: tuple[int, int]) -> bool:
    name, params = operation.primitive.name, operation.params
    if name in _CALLS or _is_function_of_jax(operation):
        (whole,), (part,) = jaxprs.nested(operation), jaxprs.nested(twin)
        return _keeps_apart(whole, part, sizes)
    shapes, twin_shapes = _shapes(operation), _shapes(twin)
    if jaxprs.nested(operation) or operation.effects or name in _RANDOM:
        return False
    # As text, NaN equals NaN.
    differing = {key for key in params if repr(params[key]) != repr(twin.params[key])}
    if shapes == twin_shapes:
        return not differing
    if differing - _SHAPES:
        return False

    axes = [_axis_of_examples(*pair, sizes) for pair in zip(shapes, twin_shapes, strict=True)]
    first, last = axes[0], axes[-1]
    if -1 in axes or last is None or None in axes[len(operation.invars) :]:
        return False
    if name in _ELEMENTWISE or name in _REMOVING_OR_MOVING_AXES:
        return True
    if name in _CUTTING_OR_JOINING:
        return first is not None and shapes[0][first] == shapes[-1][last]
    if name == "reshape":
        is_in_order = params["dimensions"] is None
        return is_in_order and math.prod(shapes[0][:first]) == math.prod(shapes[1][:last])
    if name == "iota":
        return params["dimension"] != last
    if name == "gather":  # From a table, or by each example from its own row.
        own_rows = params["dimension_numbers"].operand_batching_dims
        return not differing and (first is None or first in own_rows)
    if name == "conv_general_dilated":
        batch_axis = params["dimension_numbers"].lhs_spec[0]
        return axes[:2] == [batch_axis, None] and params["batch_group_count"] == 1
    if name in ("reduce_window_max", "reduce_window_sum"):
        return params["window_dimensions"][last] == 1 and params["padding"][last] == (0, 0)
    return False


def _axis_of_examples(shape: Shape, twin: Shape, sizes: tuple[int, int]) -> int | None:
    """Returns the axis with a fixed number of entries per example; None without one, -1 if unclear."""
    differing = [axis for axis, length in enumerate(shape) if length != twin[axis]]
    if not differing:
        return None
    axis, *others = differing
    per_example = shape[axis] // sizes[0]
    is_clear = not others and (shape[axis], twin[axis]) == tuple(per_example * n for n in sizes)
    return axis if is_clear else -1


def _is_same(first: Any, second: Any) -> bool:
    is_traced = isinstance(first, jax.core.Tracer) or isinstance(second, jax.core.Tracer)
    return first is second or (not is_traced and np.array_equal(first, second))


def _shapes(operation: core.JaxprEqn) -> list[Shape]:
    variables: list[Any] = [*operation.invars, *operation.outvars]
    return [x.aval.shape for x in variables]


def _wiring(program: jaxprs.Program) -> list[Any]:
    """Returns the operations, each with the numbers of the variables that it reads."""
    jaxpr: Any = getattr(program, "jaxpr", program)
    results = [x for operation in jaxpr.eqns for x in operation.outvars]
    numbers = {x: number for number, x in enumerate([*jaxpr.constvars, *jaxpr.invars, *results])}

    def read(atoms: list[Any]) -> list[Any]:
        return [
            np.asarray(x.val).tobytes() if isinstance(x, core.Literal) else numbers[x]
            for x in atoms
        ]

    return [read(jaxpr.outvars), *((x.primitive, read(x.invars)) for x in jaxpr.eqns)]
