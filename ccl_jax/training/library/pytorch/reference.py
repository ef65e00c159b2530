"""Runs a module in PyTorch itself, with the random draws that it had in JAX."""

import contextlib
import pickle
import random
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import torch
from torch.overrides import TorchFunctionMode
from torch.utils._python_dispatch import TorchDispatchMode

from ccl_jax.training.library.pytorch.skeleton import Mode, Skeleton, describe, forward

PyTree = Any

# The types of attributes that can hold the state of a counter or of a random generator.
_STATEFUL = (int, float, str, np.generic, np.random.Generator, np.random.RandomState, random.Random)


class Results(NamedTuple):
    """What is compared after a forward and a backward pass.

    Attributes:
      outputs: The leaves of the outputs, by their number.
      buffers: The persistent buffers, by name.
      gradients: Those of the trained parameters, by name.
      layers: See `Call.layers`.
    """

    outputs: dict[int, Any]
    buffers: dict[str, Any]
    gradients: dict[str, Any]
    layers: dict[tuple[int, str], list[Any]]


class Reference:
    """One copy of a module in PyTorch. Its Python attributes persist between calls."""

    def __init__(
        self, skeleton: Skeleton, arrays: Mapping[str, Any], trained: Sequence[str]
    ) -> None:
        tensors = {name: _to_torch(x).requires_grad_(name in trained) for name, x in arrays.items()}
        self._module = skeleton.with_tensors(tensors)
        self._head = skeleton.head

    def run(
        self,
        variables: tuple[Mapping[str, Any], Mapping[str, Any]],
        inputs: PyTree,
        mode: Mode,
        draws: Sequence[Any],
        weights: Sequence[Any],
    ) -> Results:
        """Differentiates the sum of the outputs times `weights`, at `(params, buffers)`.

        Raises:
          ValueError: If the module fails.
        """
        module, (params, buffers) = self._module, variables
        tensors = dict(module.named_parameters()) | dict(module.named_buffers())
        for name, value in {**params, **buffers}.items():
            tensors[name].data, tensors[name].grad = _to_torch(value), None
        inputs = jax.tree.map(_to_torch, inputs)
        with self._one_message(), torch.random.fork_rng([]), torch.enable_grad():
            with _SameDraws(draws):
                outputs, layers = forward(module, inputs, mode, self._head)
            outputs = [torch.as_tensor(x) for x in jax.tree.leaves(outputs)]
            terms = [
                (x * _to_torch(weight)).sum()
                for x, weight in zip(outputs, weights, strict=True)
                if x.requires_grad and x.shape == weight.shape
            ]
            if terms:
                torch.stack(terms).sum().backward()
        gradients = {
            name: torch.zeros_like(x) if x.grad is None else x.grad.to_dense()
            for name, x in tensors.items()
            if name in params
        }
        after = {name: module.get_buffer(name) for name in buffers}
        return jax.tree.map(_to_numpy, Results(dict(enumerate(outputs)), after, gradients, layers))

    def python_state(self) -> dict[str, bytes]:
        """Returns the values outside of tensors that a call could change, by their description."""
        state: dict[str, Any] = {
            "the state of Python's random numbers": random.getstate(),
            "the state of NumPy's random numbers": np.random.get_state(),
        }
        for path, layer in self._module.named_modules():
            for name, value in vars(layer).items():
                if isinstance(value, _STATEFUL):
                    state[f"the attribute {f'{path}.{name}'.lstrip('.')!r}"] = value
        return {name: pickle.dumps(value) for name, value in state.items()}

    @contextlib.contextmanager
    def _one_message(self) -> Iterator[None]:
        try:
            yield
        except Exception as error:  # The user's code can raise anything.
            raise ValueError(
                f"{type(self._module).__name__} fails on the example batch in PyTorch"
                f"{describe(error)}. Pass inputs on which it runs on a CPU, in both modes."
            ) from error


class _SameDraws(TorchDispatchMode):
    """Replaces the result of each random operation by the next of some given draws."""

    def __init__(self, draws: Sequence[Any]) -> None:
        super().__init__()
        self._draws = iter(draws)

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if torch.Tag.nondeterministic_seeded not in func.tags:
            return func(*args, **kwargs)
        before = torch.get_rng_state()
        result = func(*args, **kwargs)
        if not torch.equal(before, torch.get_rng_state()):
            draw = next(self._draws, None)
            if draw is not None and torch.is_tensor(result) and draw.size == result.numel():
                result.copy_(_to_torch(draw).reshape(result.shape))
        return result


class Padding(TorchFunctionMode):
    """Makes `pad_packed_sequence` return more steps, and gives all real values the same sign.

    The padding is then the maximum or the minimum of each sequence.
    """

    def __init__(self, more_steps: int, sign: int) -> None:
        super().__init__()
        self._more_steps, self._sign = more_steps, sign

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        """Calls one function of PyTorch."""
        if func is torch._pad_packed_sequence:
            data, *others, length = args
            args = (self._sign * data.abs(), *others, length + self._more_steps)
        return func(*args, **(kwargs or {}))


def _to_torch(x: Any) -> torch.Tensor:
    """Returns a copy. JAX has 32-bit integers where PyTorch expects 64 bits."""
    if x.dtype == jnp.bfloat16:
        return torch.tensor(np.asarray(x, np.float32)).bfloat16()
    return torch.tensor(np.asarray(x, np.int64 if x.dtype == np.int32 else None))


def _to_numpy(x: torch.Tensor) -> np.ndarray:
    return (x.float() if x.dtype == torch.bfloat16 else x).detach().numpy().copy()
