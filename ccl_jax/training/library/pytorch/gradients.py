"""Gradients that the user defines in PyTorch: hooks and `torch.autograd.Function`."""

import contextlib
import types
from collections.abc import Callable, Iterator, Sequence
from typing import Any
from unittest import mock

import jax
import jax.numpy as jnp
import torch
from jax.extend import core
from torch.autograd.function import _SingleLevelFunction
from torch.utils.checkpoint import CheckpointFunction
from torchax.tensor import Tensor
from torchax.view import View

Arrays = list[jax.Array]


def _with_backward(inputs: Arrays, outputs: Arrays, backward: Callable[[Arrays], Arrays]) -> Arrays:
    """Returns the outputs, whose gradients `backward` turns into those of the inputs.

    `backward` is traced at once, because PyTorch code runs in JAX only during the forward pass.
    """
    with torch.no_grad():
        program = jax.make_jaxpr(lambda gradients: backward(gradients))(outputs)
    traced = program.jaxpr

    @jax.custom_vjp
    def attach(inputs: Arrays, outputs: Arrays, saved: Any) -> Arrays:
        return outputs

    def attach_backward(saved: Any, gradients: Arrays) -> Any:
        return core.jaxpr_as_fun(core.ClosedJaxpr(traced, saved))(*gradients), None, None

    attach.defvjp(lambda inputs, outputs, saved: (outputs, saved), attach_backward)
    return attach(inputs, *jax.lax.stop_gradient((outputs, list(program.consts))))


def _has_gradient(x: Any) -> bool:
    return isinstance(x, Tensor | View) and x.dtype.is_floating_point


def _arrays(values: Sequence[Any]) -> Arrays:
    """Returns the arrays of those values that can have a gradient."""
    return [x.jax() for x in values if _has_gradient(x)]


def _tensors(values: Sequence[Any], arrays: Arrays) -> tuple[Any, ...]:
    """The inverse of `_arrays`: returns the values with other arrays."""
    remaining = iter(arrays)
    return tuple(Tensor(next(remaining), x._env) if _has_gradient(x) else x for x in values)


def _gradients(values: Sequence[Any], arrays: Arrays) -> tuple[Any, ...]:
    """Like `_tensors`, with None for the values that have no gradient."""
    return tuple(x if _has_gradient(x) else None for x in _tensors(values, arrays))


def _gradient_arrays(values: Sequence[Any], gradients: Sequence[Any]) -> Arrays:
    """The inverse of `_gradients`. None stands for zeros."""
    return [
        jnp.zeros_like(x.jax()) if gradient is None else gradient.to(x.dtype).jax()
        for x, gradient in zip(values, gradients, strict=False)
        if _has_gradient(x)
    ]


def _as_tuple(values: Any) -> tuple[Any, ...]:
    return values if isinstance(values, tuple) else (values,)


def _like(values: Any, new: tuple[Any, ...]) -> Any:
    """The inverse of `_as_tuple`."""
    return new if isinstance(values, tuple) else new[0]


def register_hook(tensor: Tensor | View, hook: Callable[[Any], Any]) -> Any:
    """`Tensor.register_hook`, for the later uses of the tensor."""

    def backward(gradients: Arrays) -> Arrays:
        changed = hook(Tensor(gradients[0], tensor._env))
        return gradients if changed is None else _gradient_arrays([tensor], [changed])

    (hooked,) = _with_backward([tensor.jax()], [tensor.jax()], backward)
    tensor.copy_(Tensor(hooked, tensor._env))
    return types.SimpleNamespace(remove=lambda: None)


def has_layer_hooks(layer: torch.nn.Module) -> bool:
    """Whether a layer has hooks for its backward pass."""
    return bool(layer._backward_hooks or layer._backward_pre_hooks)


def replace_layer_hooks(layer: torch.nn.Module, shapes: list[Any]) -> None:
    """Replaces a layer's backward hooks, which need PyTorch's autograd.

    A hook changes the gradients of the inputs, but also reads those of the outputs. These travel to it
    as the gradients of zeros, which must exist before the layer runs. So the model is traced twice.

    Args:
      layer: The layer, which is modified.
      shapes: Its outputs' shapes in each call. The first trace fills this list, and the second uses it.
    """
    hooks, pre_hooks = list(layer._backward_hooks.values()), layer._backward_pre_hooks.copy()
    layer._backward_hooks.clear()
    layer._backward_pre_hooks.clear()
    if not shapes:
        layer.register_forward_hook(
            lambda _, __, y: shapes.append([_zeros_maker(x) for x in _as_tuple(y)])
        )
        return
    calls, carriers = iter(shapes), []

    def before(inputs: tuple[Any, ...]) -> tuple[Any, ...]:
        outputs, count = [make() for make in next(calls)], len(_arrays(inputs))

        def backward(gradients: Arrays) -> Arrays:
            of_inputs = _gradients(inputs, gradients[:count])
            for hook in hooks:
                changed = hook(layer, of_inputs, _gradients(outputs, gradients[count:]))
                of_inputs = of_inputs if changed is None else changed
            return _gradient_arrays(inputs, of_inputs)

        hooked = _with_backward(_arrays(inputs), _arrays([*inputs, *outputs]), backward)
        carriers.append(hooked[count:])
        return _tensors(inputs, hooked[:count])

    def after(layer: torch.nn.Module, _: Any, result: Any) -> Any:
        outputs = _as_tuple(result)

        def backward(gradients: Arrays) -> Arrays:
            of_outputs = _gradients(outputs, gradients)
            for hook in pre_hooks.values():
                changed = hook(layer, of_outputs)
                of_outputs = of_outputs if changed is None else changed
            return 2 * _gradient_arrays(outputs, of_outputs)

        hooked = _with_backward(_arrays(outputs) + carriers.pop(), _arrays(outputs), backward)
        return _like(result, _tensors(outputs, hooked))

    # As in PyTorch, the inputs pass through all forward pre-hooks first.
    forward = layer.forward
    layer.forward = lambda *inputs, **options: forward(*before(inputs), **options)
    layer.register_forward_hook(after)


def _zeros_maker(x: Any) -> Callable[[], Any]:
    """Returns a function that makes zeros like a tensor in another trace."""
    if not _has_gradient(x):
        return lambda: None
    shape, dtype = x.shape, x.dtype
    return lambda: torch.zeros(shape, dtype=dtype)


class _Context(torch.autograd.function.FunctionCtx):
    """What the `forward` of an autograd function leaves for its `backward`."""

    to_save: tuple[Any, ...] = ()

    def __init__(self, inputs: Sequence[Any]) -> None:
        self.needs_input_grad = tuple(map(_has_gradient, inputs))

    @property
    def saved_tensors(self) -> tuple[Any, ...]:
        return self.to_save


def _apply(function: Any, *inputs: Any, **options: Any) -> Any:
    """`torch.autograd.Function.apply`."""
    if not any(isinstance(x, Tensor | View) for x in inputs):  # Such as a call in another thread.
        return super(_SingleLevelFunction, function).apply(*inputs, **options)
    if function is CheckpointFunction:  # It only saves memory, and needs PyTorch's autograd.
        checkpointed, _, *arguments = inputs
        return checkpointed(*arguments)
    context, before = _Context(inputs), _arrays(inputs)
    with torch.no_grad():
        if function.setup_context is _SingleLevelFunction.setup_context:
            result = function.forward(context, *inputs, **options)
        else:
            result = function.forward(*inputs, **options)
            function.setup_context(context, inputs, result)
    if not torch.is_grad_enabled():
        return result
    outputs = _as_tuple(result)

    def backward(gradients: Arrays) -> Arrays:
        of_inputs = function.backward(context, *_gradients(outputs, gradients))
        return _gradient_arrays(inputs, _as_tuple(of_inputs))

    return _like(result, _tensors(outputs, _with_backward(before, _arrays(outputs), backward)))


@contextlib.contextmanager
def autograd_functions() -> Iterator[None]:
    """Inside, a `torch.autograd.Function` works on JAX arrays."""
    # The base class is patched because users often keep a reference to `MyFunction.apply`.
    with mock.patch.object(_SingleLevelFunction, "apply", classmethod(_apply)):
        yield
