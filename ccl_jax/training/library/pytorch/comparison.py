"""Compares a converted module with PyTorch: outputs, buffers and gradients, in both modes."""

import contextlib
import dataclasses
import functools
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple, NoReturn

import jax
import jax.numpy as jnp
import numpy as np
import scipy.linalg

from ccl_jax.devices.compilation import quick_jit
from ccl_jax.training.library.pytorch.reference import Padding, Reference, Results
from ccl_jax.training.library.pytorch.skeleton import Mode, Skeleton
from ccl_jax.training.library.speed import with_fast_convolutions

PyTree = Any
Variables = tuple[dict[str, Any], dict[str, Any]]

# The allowed error, relative to an array's norm. With 16 bits, it is ten units of rounding.
TOLERANCE = 1e-3
# Deep networks amplify rounding, so the error may also include the effect of this relative change of
# the parameters in PyTorch, three times.
_DISTURBANCE = 1e-5
# An array that is this much smaller than the largest of its kind, such as the gradient of a bias
# before batch norm, may be only rounding.
_NEGLIGIBLE = 1e-2
_EXAMPLES = 4
_NOISE = 0.05
# Rounding can move an activation across a kink, such as that of ReLU, and so change all gradients. That
# does not recur at slightly different parameters, but a real difference does.
_ATTEMPTS = 5


class _Trial(NamedTuple):
    """The results in JAX, and the function that returns PyTorch's for some variables."""

    ours: Results
    theirs: Callable[..., Results]
    pads_to_longest: bool


def check(
    skeleton: Skeleton,
    frozen: Mapping[str, Any],
    variables: Variables,
    inputs: PyTree,
    in_training: frozenset[str],
) -> None:
    """Raises ValueError if the module gives other results in JAX than in PyTorch.

    Args:
      skeleton: The module.
      frozen: Its arrays that never change.
      variables: Its trained parameters and persistent buffers.
      inputs: An example batch, or its shapes.
      in_training: The layers that are in training mode during training.
    """
    rng = np.random.default_rng(0)
    params, buffers = variables
    with jax.core.eval_context(), jax.default_matmul_precision("highest"):
        comparison = _Comparison(skeleton, frozen, variables, _examples(inputs, rng))
        # Zeros, such as those of LoRA, would hide the layers before them.
        params = {
            k: x if np.any(x) else _with_noise(x, rng) for k, x in jax.device_get(params).items()
        }
        for layers in dict.fromkeys([in_training, frozenset()]):
            # Packed sequences have other shapes in JAX, so recurrent dropout cannot have the same draws.
            buffers = comparison.check(Mode(layers, has_recurrent_dropout=False), (params, buffers))


class _Comparison:
    """Runs one module on one batch, on both sides."""

    def __init__(
        self, skeleton: Skeleton, frozen: Mapping[str, Any], variables: Variables, inputs: PyTree
    ) -> None:
        self._skeleton, self._frozen, self._inputs = skeleton, frozen, inputs
        params, buffers = variables
        self._reference = Reference(skeleton, {**frozen, **params, **buffers}, list(params))
        self._run = quick_jit(self._in_jax, level=0, static_argnums=0)
        dtypes = [x.dtype for x in (*frozen.values(), *params.values()) if _is_float(x)]
        self._tolerance = max(TOLERANCE, *(10 * float(jnp.finfo(x).eps) for x in dtypes))

    def check(self, mode: Mode, variables: Variables) -> dict[str, Any]:
        """Returns the buffers after a call, or raises ValueError."""
        for attempt in range(_ATTEMPTS):
            trial, nearby = self._trial(mode, variables), _disturbed(variables, attempt)
            if (
                not attempt
            ):  # What the module keeps from its first call must not affect the later ones.
                trial.theirs((_halved(variables[0]), variables[1]), inputs=_halved(self._inputs))
            theirs = trial.theirs(variables)
            before = self._reference.python_state()
            disturbed = trial.theirs(nearby)
            changed = [k for k, x in self._reference.python_state().items() if x != before.get(k)]
            if changed or any(self._differences(trial.theirs(variables), theirs, theirs)):
                self._refuse(_depends_on_python(changed))
            if not any(self._differences(trial.ours, theirs, disturbed)):
                break
            variables = nearby
        else:
            self._refuse(self._describe(mode, variables))
        if trial.pads_to_longest and any(
            self._depends_on_padding(trial, variables, x) for x in (1, -1)
        ):
            self._refuse(_DEPENDS_ON_PADDING)
        return trial.ours.buffers

    def _depends_on_padding(self, trial: _Trial, variables: Variables, sign: int) -> bool:
        with Padding(0, sign):
            usual = trial.theirs(variables)
        # A module that fails with a longer result would also fail with a shorter one.
        with contextlib.suppress(ValueError), Padding(1, sign):
            return any(self._differences(trial.theirs(variables), usual, usual))
        return False

    def _refuse(self, problem: str) -> NoReturn:
        raise ValueError(f"{type(self._skeleton.module).__name__} {problem}")

    def _trial(self, mode: Mode, variables: Variables) -> _Trial:
        inputs, arrays = self._inputs, {**self._frozen, **variables[0], **variables[1]}
        key, rng = jax.random.key(0), np.random.default_rng(0)
        shapes = jax.eval_shape(lambda *x: self._skeleton.call(*x, mode), arrays, inputs, key)
        weights = [
            rng.standard_normal(x.shape, np.float32) for x in jax.tree.leaves(shapes.outputs)
        ]
        with self._skeleton.one_message():
            results = self._run(mode, self._frozen, variables, inputs, key, weights)
        ours, draws, pads_to_longest = jax.device_get(results)
        theirs = functools.partial(
            self._reference.run, inputs=inputs, mode=mode, draws=draws, weights=weights
        )
        return _Trial(ours, theirs, bool(pads_to_longest))

    def _in_jax(
        self,
        mode: Mode,
        frozen: Mapping[str, Any],
        variables: Variables,
        inputs: PyTree,
        key: jax.Array,
        weights: Sequence[jax.Array],
    ) -> tuple[Results, list[jax.Array], jax.Array]:
        params, buffers = variables

        def total(params: dict[str, Any]) -> Any:
            call = self._skeleton.call({**frozen, **params, **buffers}, inputs, key, mode)
            pairs = zip(jax.tree.leaves(call.outputs), weights, strict=True)
            return sum(jnp.sum(x.real.astype(jnp.float32) * weight) for x, weight in pairs), call

        gradients, call = jax.grad(with_fast_convolutions(total), has_aux=True)(params)
        outputs = dict(enumerate(jax.tree.leaves(call.outputs)))
        after = {name: call.changed.get(name, x) for name, x in buffers.items()}
        return Results(outputs, after, gradients, call.layers), call.draws, call.pads_to_longest

    def _differences(
        self, ours: Results, theirs: Results, disturbed: Results
    ) -> Iterator[tuple[str, Any]]:
        """Yields the field and the key of each array that differs."""
        for field in Results._fields:
            actual, expected, nearby = (getattr(x, field) for x in (ours, theirs, disturbed))
            sizes = {key: _norm(x) for key, x in expected.items()}
            floor = _NEGLIGIBLE * max(sizes.values()) if field == "gradients" else 0
            for key, x in expected.items():
                error = _distance(x, actual.get(key, ()))
                allowed = self._tolerance * max(sizes[key], floor)
                if error > allowed and error > allowed + 3 * _distance(x, nearby.get(key, x)):
                    yield field, key

    def _describe(self, mode: Mode, variables: Variables) -> str:
        """Runs the module again with the outputs of all layers, to find the first that differs."""
        trial = self._trial(dataclasses.replace(mode, records_layers=True), variables)
        theirs = trial.theirs(variables)
        disturbed = trial.theirs(_disturbed(variables, 0))
        keys: dict[str, list[Any]] = {field: [] for field in Results._fields}
        for field, key in self._differences(trial.ours, theirs, disturbed):
            keys[field].append(key)
        if keys["layers"]:
            what = f"the output of {self._layer(min(keys['layers'])[1])}"
        elif keys["buffers"]:
            what = f"the buffer {keys['buffers'][0]!r}"
        elif keys["gradients"]:
            order = {name: number for number, name in sorted(theirs.layers)}
            last = max(keys["gradients"], key=lambda name: order.get(name.rpartition(".")[0], -1))
            what = (
                f"the gradient that reaches {self._layer(last.rpartition('.')[0])}, so the cause "
                "is in that layer or in the operations after it"
            )
        else:
            what = "its output"
        name = "training" if mode.in_training else "evaluation"
        return (
            f"gives other results in JAX than in PyTorch, in {name} mode. The first "
            f"difference is in {what}. Write that part with other operations, and keep "
            "values that outlast a call in buffers."
        )

    def _layer(self, name: str) -> str:
        kind = type(self._skeleton.module.get_submodule(name)).__name__
        return f"the layer {name!r} ({kind})" if name else f"{kind}.forward"


_DEPENDS_ON_PADDING = (
    "depends on the length of the longest sequence in a batch, which is not known when it is "
    "compiled. Pass total_length to pad_packed_sequence."
)


def _depends_on_python(changed: Sequence[str]) -> str:
    cause = f"changes {changed[0]}" if changed else "gives another result"
    return (
        f"{cause} in each call, but JAX runs its Python code only once. Draw random numbers with "
        "functions such as torch.rand, and keep values that change in buffers (register_buffer)."
    )


def _distance(expected: PyTree, actual: PyTree) -> float:
    """Returns the Euclidean distance. Values that are not finite must be so on both sides."""
    first, second = jax.tree.leaves(expected), jax.tree.leaves(actual)
    if [np.shape(x) for x in first] != [np.shape(x) for x in second]:
        return np.inf
    if not all(np.array_equal(*map(np.isfinite, pair)) for pair in zip(first, second, strict=True)):
        return np.inf
    with np.errstate(invalid="ignore"):
        return _norm([np.add(x, -1.0 * y) for x, y in zip(first, second, strict=True)])


def _norm(arrays: PyTree) -> float:
    """Returns the Euclidean norm of the finite values."""
    finite = (x if np.isfinite(x).all() else x[np.isfinite(x)] for x in jax.tree.leaves(arrays))
    return math.hypot(*(scipy.linalg.norm(np.ravel(x), check_finite=False) for x in finite))


def _examples(inputs: PyTree, rng: np.random.Generator) -> PyTree:
    """Returns a few examples. Batch norm needs several different ones, and zeros hide differences."""

    def examples(x: Any) -> Any:
        if isinstance(x, jax.ShapeDtypeStruct | jax.core.Tracer):
            x = np.ones(x.shape, x.dtype)
        x = np.asarray(x, jax.dtypes.canonicalize_dtype(np.asarray(x).dtype))
        if not x.ndim:
            return x
        x = np.repeat(x, _EXAMPLES, axis=0) if len(x) == 1 else x[:_EXAMPLES]
        return _with_noise(x, rng) if _is_float(x) and np.all(x == x[0]) else x

    return jax.tree.map(examples, inputs)


def _with_noise(x: Any, rng: np.random.Generator) -> np.ndarray:
    return (np.asarray(x) + _NOISE * rng.random(x.shape, np.float32)).astype(x.dtype)


def _disturbed(variables: Variables, seed: int) -> Variables:
    rng = np.random.default_rng(seed)

    def disturbed(x: np.ndarray) -> np.ndarray:
        noise = rng.random(x.shape, np.float32) * 2 - 1
        return np.asarray(x * (1 + _DISTURBANCE * noise), x.dtype)

    return jax.tree.map(disturbed, variables[0]), variables[1]


def _halved(arrays: PyTree) -> PyTree:
    return jax.tree.map(lambda x: np.asarray(x / 2, x.dtype) if _is_float(x) else x, arrays)


def _is_float(x: Any) -> bool:
    return bool(jnp.issubdtype(x.dtype, jnp.floating))
