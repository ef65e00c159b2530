"""Builds the optimizer that the hyperparameter `optimizer` names."""

import dataclasses
import functools
import inspect
from collections.abc import Callable, Mapping
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from ccl_jax._core import ranges
from ccl_jax.algorithms import _matrix_axes, _relative_step, _soap
from ccl_jax.algorithms._matrix_axes import MatrixAxes, Role
from ccl_jax.algorithms._matrix_options import MatrixOptions
from ccl_jax.network import Round

PyTree = Any
Builder = Callable[..., optax.GradientTransformation]

ForStep = Callable[[PyTree, Round, Any], optax.GradientTransformation]
"""`optimizer(params, comm, lr)` returns a transformation whose updates are to be multiplied by lr.

A matrix optimizer can be built only inside the step, where the model is known.
"""

WEIGHT_DECAY = 1e-4

_TRIAL_PARAMS = {"w": np.array([1.0, -2.0])}


def sgd(
    learning_rate: float,
    momentum: float = 0.9,
    nesterov: bool = True,
    weight_decay: float = WEIGHT_DECAY,
) -> optax.GradientTransformation:
    """SGD with the defaults of `dsgdm-n`. `optax.sgd` has no weight decay."""
    return optax.chain(
        optax.add_decayed_weights(weight_decay), optax.sgd(learning_rate, momentum, nesterov)
    )


def _muon(
    learning_rate: float,
    axes: MatrixAxes,
    momentum: float = 0.9,
    weight_decay: float = WEIGHT_DECAY,
    **options: Any,
) -> optax.GradientTransformation:
    """Optax's Muon, with decoupled weight decay for its matrices."""

    def dimension_numbers(role: Role, _: jax.Array) -> Any:
        return role.muon_axes and optax.contrib.MuonDimensionNumbers(*role.muon_axes)

    return optax.contrib.muon(
        learning_rate,
        beta=momentum,
        weight_decay=weight_decay,
        muon_weight_dimension_numbers=functools.partial(axes.map, dimension_numbers),
        **options,
    )


@dataclasses.dataclass(frozen=True)
class _MatrixOptimizer:
    """An optimizer that needs the roles of the parameters.

    Attributes:
      build: `build(learning_rate, axes, **options)`.
      wraps: The function that receives all options that `build` does not name.
      uses_adam: Whether Adam trains a parameter with the given role.
    """

    build: Builder
    wraps: Builder
    uses_adam: Callable[[Role], bool]


MATRIX_OPTIMIZERS = {
    "muon": _MatrixOptimizer(_muon, optax.contrib.muon, lambda role: role.muon_axes is None),
    "soap": _MatrixOptimizer(_soap.soap, _soap.soap, lambda role: role.axes is None),
}

# Arguments that the algorithm sets, or that have another name as hyperparameters.
_RESERVED = ("learning_rate", "axes", "beta", "muon_weight_dimension_numbers")


def make(
    optimizer: str | optax.GradientTransformation, options: Mapping[str, Any], **own: Builder
) -> ForStep:
    """Returns an optimizer by its name, or an Optax object unchanged.

    Args:
      optimizer: A key of `MATRIX_OPTIMIZERS` or `own`, the name of an Optax function, or an object.
      options: The arguments of a named optimizer.
      **own: Builders that take precedence over Optax's.

    Raises:
      ValueError: If the optimizer is unknown or does not accept the options.
    """
    if not isinstance(optimizer, str):
        if options:
            raise ValueError(
                f"{', '.join(options)} cannot be set, because the optimizer is already built. Pass "
                "hyperparameters to the function that builds the optimizer."
            )
        return lambda *_: optimizer
    if optimizer in MATRIX_OPTIMIZERS:
        return _make_matrix_optimizer(optimizer, dict(options))
    build = own.get(optimizer) or getattr(optax, optimizer, None)
    if not inspect.isfunction(build) or "learning_rate" not in inspect.signature(build).parameters:
        raise ValueError(
            f"optax has no optimizer {optimizer!r}. Use {', '.join(MATRIX_OPTIMIZERS)}, or the name of "
            "an Optax optimizer, such as lion, adagrad, lamb or rmsprop."
        )
    label = f"The optimizer {optimizer}" if optimizer in own else f"optax.{optimizer}"
    if options.get("weight_decay") == 0 and "weight_decay" not in _defaults(build):
        # An optimizer such as Adam has no weight decay, which is what was asked for.
        options = {name: value for name, value in options.items() if name != "weight_decay"}
    _check_options(label, options, _defaults(build))
    _check_linear(label, functools.partial(build, **options))
    return make(build(learning_rate=1.0, **options), {})


def defaults_of(optimizer: Any, **own: Builder) -> dict[str, Any]:
    """Returns the options of a named optimizer with their defaults; {} for anything else."""
    if not isinstance(optimizer, str):
        return {}
    if entry := MATRIX_OPTIMIZERS.get(optimizer):
        options = _defaults(entry.wraps) | _defaults(entry.build) | _defaults(MatrixOptions)
        return {name: value for name, value in options.items() if name not in _RESERVED}
    build = own.get(optimizer) or getattr(optax, optimizer, None)
    return _defaults(build) if inspect.isfunction(build) else {}


def check_ranges(algorithm: str, options: Mapping[str, Any]) -> None:
    """Checks the options whose range is the same for all optimizers, such as the momentum."""
    for name, value in options.items():
        if name in ranges.OPTIONS and name != "adam_learning_rate":
            ranges.check_option(algorithm, name, value, None)


def _make_matrix_optimizer(name: str, options: dict[str, Any]) -> ForStep:
    entry, label = MATRIX_OPTIMIZERS[name], f"The optimizer {name}"
    _check_options(label, options, defaults_of(name))
    check_ranges(name, options)
    matrices = MatrixOptions(**{key: options.pop(key, None) for key in _defaults(MatrixOptions)})
    build = functools.partial(entry.build, **options)
    # These optimizers are known to be linear. A trace finds wrong options, and compiles nothing.
    trial = functools.partial(build, axes=_matrix_axes.flattened(_TRIAL_PARAMS))
    jax.eval_shape(lambda: _trial_update(label, trial, 1.0))

    def for_step(params: PyTree, comm: Round, lr: Any) -> optax.GradientTransformation:
        axes, factor = matrices.axes(params, comm), matrices.adam_factor(comm, lr)
        if options.get("relative_step") and matrices.adam_learning_rate is not None:
            factor /= _relative_step.VECTOR_SIZE  # Adam's own rate is absolute.
        transform = build(1.0, axes)

        def rescale(role: Role, update: jax.Array) -> jax.Array:
            return factor * update if entry.uses_adam(role) else update

        def update(grads: PyTree, state: PyTree, params: PyTree = None) -> tuple[PyTree, PyTree]:
            updates, state = transform.update(grads, state, params)
            return axes.map(rescale, updates), state

        return optax.GradientTransformation(transform.init, update)

    return for_step


def _defaults(build: Callable[..., Any]) -> dict[str, Any]:
    parameters = inspect.signature(build).parameters.values()
    return {x.name: x.default for x in parameters if x.kind is not x.VAR_KEYWORD}


def _check_options(label: str, options: Mapping[str, Any], defaults: Mapping[str, Any]) -> None:
    if "learning_rate" in options:
        raise ValueError("The learning rate cannot be a hyperparameter. Set it with --lr.")
    if unknown := sorted(set(options) - set(defaults)):
        raise ValueError(
            f"{label} has no argument {', '.join(unknown)}. Its arguments are: "
            f"{', '.join(defaults)}."
        )
    for name, value in options.items():
        plain = isinstance(value, (int, float, str)) and not isinstance(value, bool)
        if plain and isinstance(defaults[name], bool):
            raise ValueError(f"{name} of {label.lower()} is {value!r}; it must be true or false")


def _trial_update(label: str, build: Builder, learning_rate: float) -> jax.Array:
    """Returns an optimizer's first update of two parameters."""
    params, grads = jax.tree.map(jnp.asarray, (_TRIAL_PARAMS, {"w": np.array([0.3, 0.1])}))
    try:
        with jax.numpy_dtype_promotion("standard"):
            transform = build(learning_rate=learning_rate)
            return transform.update(grads, transform.init(params), params)[0]["w"]
    except (TypeError, ValueError, NotImplementedError) as error:
        raise ValueError(
            f"{label} cannot be used as the local optimizer ({error}). Check its "
            "hyperparameters, or use another optimizer."
        ) from error


@jax.ensure_compile_time_eval()  # The algorithm may be built inside a jitted function.
def _check_linear(label: str, build: Builder) -> None:
    """Checks that half the learning rate gives half the step."""
    whole, half = (_trial_update(label, build, rate) for rate in (1.0, 0.5))
    if isinstance(whole, jax.core.Tracer):
        return  # A hyperparameter is traced, so the steps are not known.
    if not np.allclose(0.5 * whole, half, rtol=1e-4):
        raise ValueError(
            f"the update of {label} is not proportional to the learning rate, so it cannot "
            "follow a schedule. Use another optimizer, such as lion, adagrad, lamb or rmsprop."
        )
