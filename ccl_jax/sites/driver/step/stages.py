"""Splits a JAX function into compiled stages at the points where it communicates.

A function marks such a point with `call_host`. Between two stages, ordinary Python code sends and
receives messages. Unlike a host callback, that code may wait for hours and raise exceptions. The
stages can also be stored in JAX's compilation cache.

Calls that do not depend on each other's results share a pause, so their messages travel together.
Everything else is computed as late as possible, which sends messages early and keeps stages small. Only
metrics are computed at once, so that no large array is kept for their sake.
"""

import collections
import copy
import itertools
import time
from collections.abc import Callable, Generator, Hashable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple, NoReturn

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend import core
from jax.interpreters import ad, batching, mlir

from ccl_jax._core import jaxprs
from ccl_jax._core.constants import on_device

_RECYCLED_VALUES = 1 << 16

PyTree = Any
Call = tuple[Any, list[Any]]
"""A request, and the values of its operands."""

ShardingOf = Callable[[tuple[int, ...]], jax.sharding.Sharding]
"""Returns the sharding for an array of a given shape."""


def call_host(
    request: Hashable, operands: Sequence[Any], results: Sequence[jax.ShapeDtypeStruct]
) -> list[jax.Array]:
    """Ends a stage: the host receives `request` and `operands`, and returns arrays like `results`."""
    avals = tuple(jax.core.ShapedArray(x.shape, x.dtype) for x in results)
    return _call_host.bind(*operands, request=request, avals=avals)


class _Stage(NamedTuple):
    """A compiled list of equations, and the calls to the host that follow it.

    After its inputs, `compiled` takes an array like each of the `recycled` outputs, to overwrite it.
    """

    compiled: Any
    inputs: list[core.Var]
    outputs: list[core.Var]
    calls: list[core.JaxprEqn]
    recycled: Sequence[Any] = ()


class Staged:
    """A function that is traced for some arguments, and compiled in stages.

    Args:
      function: The function.
      *arguments: Its arguments, or their shapes.
      sharding_of: Places the arrays that have no sharding yet. None uses the default device.
      donates: Whether the last stage may overwrite the first argument with the first result, which has
        the same form. An exception during a pause still leaves all arguments intact. On a CPU, where new
        memory is expensive, the operands of the calls also overwrite those of an earlier run.

    Attributes:
      requests: The requests of its calls to the host, with a list for each pause.
    """

    def __init__(
        self,
        function: Any,
        *arguments: PyTree,
        sharding_of: ShardingOf | None = None,
        donates: bool = False,
    ) -> None:
        closed, shapes = jax.make_jaxpr(function, return_shape=True)(*arguments)
        self._jaxpr = jaxpr = closed.jaxpr
        # A nested `Round` also leaks tracers into the constants, for which JAX has an obscure error.
        if any(map(_has_nested_call, jaxpr.eqns)):
            _refuse_nesting()
        self._structure = jax.tree.structure(shapes)
        self._constants = dict(zip(jaxpr.constvars, map(on_device, closed.consts), strict=True))
        self._is_sharded = sharding_of is not None
        shardings = _first_shardings(jaxpr, arguments, sharding_of) if sharding_of else {}
        if sharding_of:  # Otherwise every step would copy them to the devices.
            self._constants = {
                x: jax.device_put(y, shardings[x]) for x, y in self._constants.items()
            }
        groups = _schedule(jaxpr)
        self._last_group, self._shardings = groups[-1], shardings
        self._stages = []
        self._spares: collections.deque[dict[core.Var, jax.Array]] = collections.deque(maxlen=2)
        recycles = donates and not self._is_sharded and jax.default_backend() == "cpu"
        for k, group in enumerate(groups):
            is_donating = donates and k == len(groups) - 1
            donated = (
                _overwritable(jaxpr, group, len(jax.tree.leaves(arguments[0])))
                if is_donating
                else {}
            )
            stage = _compile(jaxpr, group, groups[k + 1 :], shardings, donated, recycles)
            if self._is_sharded and stage.outputs:
                shardings.update(zip(stage.outputs, stage.compiled.output_shardings, strict=True))
            self._stages.append(stage)
        self.requests = [[x.params["request"] for x in stage.calls] for stage in self._stages[:-1]]

    def run(self, *arguments: PyTree) -> Generator[list[Call], Sequence[Sequence[Any]], PyTree]:
        """Yields the calls of each pause, is sent their results, and returns the function's result."""
        jaxpr = self._jaxpr
        values = self._constants | dict(zip(jaxpr.invars, jax.tree.leaves(arguments), strict=True))

        def read(atoms: Sequence[Any]) -> list[Any]:
            return [x.val if isinstance(x, core.Literal) else values[x] for x in atoms]

        # The operands of the last run may still be on their way to a neighbour. XLA overwrites no array
        # of which NumPy has a view, but it would have to allocate another one.
        spares = self._spares.popleft() if len(self._spares) == self._spares.maxlen else {}
        for stage in self._stages:
            if stage.outputs:
                values.update(
                    zip(stage.outputs, self._call(stage, read(stage.inputs), spares), strict=True)
                )
            if stage.calls:
                answers = yield [
                    (call.params["request"], read(call.invars)) for call in stage.calls
                ]
                for call, results in zip(stage.calls, answers, strict=True):
                    values.update(zip(call.outvars, results, strict=True))
        self._spares.append({x: values[x] for stage in self._stages for x in stage.recycled})
        return jax.tree.unflatten(self._structure, read(jaxpr.outvars))

    def keeping(self, is_kept: PyTree) -> "Staged":
        """Returns a variant whose first result has some leaves of the first argument unchanged.

        Both must have the form of `is_kept`. The last stage omits the work that only these leaves need,
        and donates nothing.
        """
        results = list(self._jaxpr.outvars)
        for k in np.flatnonzero(jax.tree.leaves(is_kept)):
            results[k] = self._jaxpr.invars[k]
        other = copy.copy(self)
        other._jaxpr = self._jaxpr.replace(outvars=results)
        last = _compile(other._jaxpr, self._last_group, [], self._shardings, {}, recycles=False)
        other._stages = [*self._stages[:-1], last]
        return other

    def timed(self, *arguments: PyTree) -> tuple[PyTree, np.ndarray]:
        """Runs with random answers of the host, because zeros would speed up some optimizers.

        Returns:
          The result, and the seconds of the stages that read the last argument and of the other stages.
        """
        last_argument = set(self._jaxpr.invars[-len(jax.tree.leaves(arguments[-1])) :])
        running, random, seconds = self.run(*arguments), np.random.default_rng(0), np.zeros(2)
        answers: Any = None
        for stage in self._stages:
            began = time.perf_counter()
            try:
                result = running.send(answers)
            except StopIteration as finished:
                result = finished.value
            jax.block_until_ready(result)
            seconds[int(last_argument.isdisjoint(stage.inputs))] += time.perf_counter() - began
            answers = [
                [random.random(x.shape, np.float32).astype(x.dtype) for x in call.params["avals"]]
                for call in stage.calls
            ]
        return result, seconds

    def _call(
        self, stage: _Stage, inputs: list[Any], spares: Mapping[core.Var, jax.Array]
    ) -> list[jax.Array]:
        inputs += [
            spares[x] if spares else jnp.zeros(x.aval.shape, x.aval.dtype) for x in stage.recycled
        ]
        if self._is_sharded:
            inputs = jax.device_put(inputs, list(stage.compiled.input_shardings[0]))
        return stage.compiled(*inputs)


def _first_shardings(
    jaxpr: core.Jaxpr, arguments: PyTree, sharding_of: ShardingOf
) -> dict[core.Var, Any]:
    """Returns the shardings of all values that no stage computes."""
    answers = [x for call in filter(_is_call, jaxpr.eqns) for x in call.outvars]
    variables: list[Any] = [*jaxpr.constvars, *jaxpr.invars, *answers]
    shardings = {variable: sharding_of(variable.aval.shape) for variable in variables}
    for variable, leaf in zip(jaxpr.invars, jax.tree.leaves(arguments), strict=True):
        if isinstance(getattr(leaf, "sharding", None), jax.NamedSharding):
            shardings[variable] = leaf.sharding
    return shardings


def _schedule(jaxpr: core.Jaxpr) -> list[list[core.JaxprEqn]]:
    """Returns the equations of each stage, including the calls to the host that follow it."""
    available_from: dict[core.Var, int] = {}
    earliest = []
    for equation in jaxpr.eqns:
        stage = max((available_from.get(x, 0) for x in _variables(equation.invars)), default=0)
        earliest.append(stage)
        available_from |= dict.fromkeys(equation.outvars, stage + _is_call(equation))

    last = max(available_from.values(), default=0)
    results: list[Any] = _variables(jaxpr.outvars)
    needed_in = {x: available_from.get(x, 0) for x in results if x.aval.ndim <= 1}
    groups: list[list[core.JaxprEqn]] = [[] for _ in range(last + 1)]
    for equation, stage in zip(reversed(jaxpr.eqns), reversed(earliest), strict=True):
        if not _is_call(equation):
            stage = min((needed_in.get(x, last) for x in equation.outvars), default=last)
        for variable in _variables(equation.invars):
            needed_in[variable] = min(stage, needed_in.get(variable, last))
        groups[stage].append(equation)
    return [group[::-1] for group in groups]


def _overwritable(
    jaxpr: core.Jaxpr, group: list[core.JaxprEqn], count: int
) -> dict[core.Var, core.Var]:
    """Maps those of the first results that get memory of their own in a stage to their arguments.

    Any other result may be the same array as a constant or as another leaf when it is passed in again.
    """
    uses = collections.Counter(_variables(jaxpr.outvars))
    computed = {x for equation in group for x in equation.outvars if uses[x] == 1}
    pairs: Iterable[tuple[Any, Any]] = zip(jaxpr.invars[:count], jaxpr.outvars[:count], strict=True)
    return {
        new: old
        for old, new in pairs
        if old.aval.ndim > 1 and not uses[old] and isinstance(new, core.Var) and new in computed
    }


def _is_call(equation: core.JaxprEqn) -> bool:
    return equation.primitive is _call_host


def _has_nested_call(equation: core.JaxprEqn) -> bool:
    """Whether an equation, such as that of `jax.jit`, has a call to the host in its body."""
    return any(map(_is_call, jaxprs.walk(*jaxprs.nested(equation))))


def _compile(
    jaxpr: core.Jaxpr,
    group: list[core.JaxprEqn],
    later_groups: Sequence[list[core.JaxprEqn]],
    shardings: Mapping[core.Var, Any],
    donated: Mapping[core.Var, core.Var],
    recycles: bool,
) -> _Stage:
    calls = list(filter(_is_call, group))
    equations = list(itertools.filterfalse(_is_call, group))
    later = [*calls, *itertools.chain.from_iterable(later_groups)]
    defined = [variable for equation in equations for variable in equation.outvars]
    needed_later = {*_variables_read(later), *_variables(jaxpr.outvars)}
    outputs = [variable for variable in defined if variable in needed_later]
    inputs = list(itertools.filterfalse(set(defined).__contains__, _variables_read(equations)))
    if not outputs:
        return _Stage(None, [], [], calls)
    # JAX pairs donated arguments with results of the same shape in their order.
    overwritten = {x: donated[x] for x in outputs if x in donated and donated[x] in inputs}
    inputs = list(dict.fromkeys([*overwritten.values(), *inputs]))
    sent = set(_variables_read(calls)).difference(_variables(jaxpr.outvars)) if recycles else set()
    candidates: list[Any] = [x for x in outputs if x in sent]
    recycled = [x for x in candidates if x.aval.size >= _RECYCLED_VALUES]
    outputs = list(dict.fromkeys([*overwritten, *recycled, *outputs]))
    avals: list[Any] = [variable.aval for variable in [*inputs, *recycled]]
    shapes = [
        jax.ShapeDtypeStruct(
            x.shape, x.dtype, weak_type=x.weak_type, sharding=shardings.get(variable)
        )
        for variable, x in zip([*inputs, *recycled], avals, strict=True)
    ]
    function = _as_function(jaxpr, inputs, outputs, equations)

    def stage(*arguments: jax.Array) -> list[jax.Array]:
        return function(*arguments[: len(inputs)])

    positions = [*range(len(overwritten)), *range(len(inputs), len(shapes))]
    jitted = jax.jit(stage, donate_argnums=positions, keep_unused=bool(recycled))
    return _Stage(jitted.lower(*shapes).compile(), inputs, outputs, calls, recycled)


def _as_function(
    jaxpr: core.Jaxpr,
    inputs: list[core.Var],
    outputs: Sequence[Any],
    equations: list[core.JaxprEqn],
) -> Callable[..., list[jax.Array]]:
    """Returns the function that evaluates some equations of a jaxpr."""
    part = jaxpr.replace(
        constvars=[],
        invars=inputs,
        outvars=outputs,
        eqns=equations,
        effects=frozenset().union(*(equation.effects for equation in equations)),
        debug_info=jaxpr.debug_info._replace(arg_names=None, result_paths=None),
    )
    return core.jaxpr_as_fun(core.ClosedJaxpr(part, ()))


def _variables(atoms: Sequence[Any]) -> list[core.Var]:
    return [atom for atom in atoms if not isinstance(atom, core.Literal)]


def _variables_read(equations: Sequence[core.JaxprEqn]) -> list[core.Var]:
    """Each variable once, in a fixed order, so that every process compiles the same program."""
    atoms = [atom for equation in equations for atom in equation.invars]
    return list(dict.fromkeys(_variables(atoms)))


def _refuse_nesting(*_: Any, **__: Any) -> NoReturn:
    raise ValueError(
        "Sites cannot communicate inside jax.jit, jax.vmap, jax.grad or JAX control flow. Call the "
        "methods of the Round directly in the algorithm or loss."
    )


_call_host = core.Primitive("call_host")
_call_host.multiple_results = True
_call_host.def_abstract_eval(lambda *_, request, avals: avals)
mlir.register_lowering(_call_host, _refuse_nesting)
batching.primitive_batchers[_call_host] = _refuse_nesting
ad.primitive_jvps[_call_host] = _refuse_nesting
