"""A PyTorch module as a pure function of JAX arrays."""

import collections
import contextlib
import dataclasses
import traceback
from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple

import jax
import torch
from torch.nn.modules.batchnorm import _BatchNorm
from torchax.ops import mappings

from ccl_jax.training.library.pytorch import copies, gradients, normalization
from ccl_jax.training.library.pytorch.environment import Environment

PyTree = Any
Arrays = dict[str, jax.Array]


@dataclasses.dataclass(frozen=True)
class Mode:
    """How a module is called.

    Attributes:
      in_training: The names of the layers in training mode.
      has_recurrent_dropout: Whether recurrent layers keep their dropout.
      records_layers: Whether the outputs of all layers are returned.
    """

    in_training: frozenset[str] = frozenset()
    has_recurrent_dropout: bool = True
    records_layers: bool = False


class Call(NamedTuple):
    """The results of a forward pass.

    Attributes:
      outputs: Those of the module.
      changed: The arrays that it modified, by name.
      draws: The results of its random operations.
      layers: The floating-point outputs of its layers, by `(number of the call, name)`.
      pads_to_longest: Whether it called `pad_packed_sequence` without `total_length`.
    """

    outputs: PyTree
    changed: Arrays
    draws: list[jax.Array]
    layers: dict[tuple[int, str], list[jax.Array]]
    pads_to_longest: Any


def arrays_of(module: torch.nn.Module) -> Arrays:
    """Returns copies of a module's tensors, by name. A tied weight has only its first name."""
    # Without the clone, JAX may share memory with a tensor that the user later modifies.
    tensors = copies.named_tensors(module)
    return {name: mappings.t2j(x.detach().clone(), use_dlpack=False) for name, x in tensors}


class Skeleton:
    """A copy of a module without the values of its tensors.

    Attributes:
      module: The copy, whose tensors have only shapes.
      head: The name of the layer whose input is returned as the features, if any.
      call: `call(arrays, inputs, key, mode) -> Call`, the forward pass.
    """

    def __init__(self, module: torch.nn.Module, head: str | None) -> None:
        tensors = dict(copies.named_tensors(module))
        self._empty = {name: tensor.detach().to("meta") for name, tensor in tensors.items()}
        self._frozen = [name for name, x in module.named_parameters() if not x.requires_grad]
        self._hooks = {
            name: (dict(x._backward_hooks or {}), dict(x._post_accumulate_grad_hooks or {}))
            for name, x in tensors.items()
        }
        self.module = copies.with_tensors(module, tensors, self._empty)
        self.head = head
        # Tracing PyTorch code is slow, and `jax.jit` caches the trace for each shape of the inputs.
        self.call: Callable[..., Call] = jax.jit(self._call, static_argnums=3, inline=True)

    def with_tensors(self, tensors: Mapping[str, torch.Tensor]) -> torch.nn.Module:
        """Returns a copy of the module with these tensors, which get the hooks of its own."""
        for name, (hooks, later_hooks) in self._hooks.items():
            for hook in hooks.values():
                tensors[name].register_hook(hook)
            for hook in later_hooks.values():
                tensors[name].register_post_accumulate_grad_hook(hook)
        return copies.with_tensors(self.module, self._empty, tensors)

    def _call(self, arrays: Arrays, inputs: PyTree, key: jax.Array, mode: Mode) -> Call:
        shapes: dict[str, list[Any]] = collections.defaultdict(list)
        if any(map(gradients.has_layer_hooks, self.module.modules())):
            jax.eval_shape(lambda: self._trace(arrays, inputs, key, mode, shapes))
        return self._trace(arrays, inputs, key, mode, shapes)

    def _trace(
        self, arrays: Arrays, inputs: PyTree, key: jax.Array, mode: Mode, shapes: dict[str, Any]
    ) -> Call:
        env = Environment()
        tensors = env.j2t_iso(arrays)
        for name in self._frozen:
            tensors[name].is_frozen = True
        with self.one_message(), env.tracing(key):
            module = self.with_tensors(tensors)
            before = env.t2j_iso(tensors)
            for name, layer in module.named_modules():
                if gradients.has_layer_hooks(layer):
                    gradients.replace_layer_hooks(layer, shapes[name])
                if (
                    isinstance(layer, _BatchNorm)
                    and layer.track_running_stats
                    and layer.momentum is None
                ):
                    layer.register_forward_pre_hook(normalization.average_cumulatively)
            outputs, layers = forward(module, env.j2t_iso(inputs), mode, self.head)
            after = tensors | dict(module.named_buffers())
            outputs, layers, after = env.t2j_iso((outputs, layers, after))
        changed = {name: x for name, x in after.items() if x is not before.get(name)}
        return Call(outputs, changed, env.draws, layers, env.pads_to_longest)

    @contextlib.contextmanager
    def one_message(self) -> Iterator[None]:
        """Turns any failure to trace or differentiate the module into a ValueError."""
        try:
            yield
        except _HeadNotCalledError:
            raise
        except Exception as error:  # torchax reports unsupported operations with many types.
            raise ValueError(
                f"{type(self.module).__name__} cannot run in JAX{describe(error)}. Check that it "
                "runs in PyTorch on these inputs. If so, replace that operation; shapes and Python "
                "branches must not depend on the values of tensors."
            ) from error


class _HeadNotCalledError(ValueError):
    """The layer that should provide the features was not called."""


def forward(
    module: torch.nn.Module, inputs: PyTree, mode: Mode, head: str | None
) -> tuple[PyTree, dict[tuple[int, str], list[Any]]]:
    """Calls a module, in JAX or in PyTorch. Returns `Call.outputs` and `Call.layers` as tensors."""
    features: list[Any] = []
    layers: dict[tuple[int, str], list[Any]] = {}

    def recorder(name: str) -> Callable[..., None]:
        def record(layer: Any, inputs: Any, outputs: Any) -> None:
            tensors = [x for x in jax.tree.leaves(outputs) if torch.is_tensor(x)]
            layers[len(layers), name] = [x.clone() for x in tensors if x.dtype.is_floating_point]

        return record

    with contextlib.ExitStack() as hooks:
        for name, layer in module.named_modules():
            layer.training = name in mode.in_training
            if isinstance(layer, torch.nn.RNNBase) and not mode.has_recurrent_dropout:
                layer.dropout = 0.0
            if mode.records_layers:
                hooks.enter_context(layer.register_forward_hook(recorder(name)))
            if name == head:
                hook = layer.register_forward_pre_hook(lambda _, x: features.append(x[0]))
                hooks.enter_context(hook)
        if isinstance(inputs, Mapping):
            outputs = module(**inputs)
        else:
            outputs = module(*inputs) if isinstance(inputs, tuple) else module(inputs)
    if isinstance(outputs, Mapping):
        outputs = outputs.get("logits", dict(outputs))
    if head is not None and not features:
        raise _HeadNotCalledError(
            f"The module does not call its layer {head!r}. Pass another head."
        )
    return (features[-1], outputs) if features else outputs, layers


def describe(error: Exception) -> str:
    """Returns the place in a `forward` method at which an error occurred, and its first line."""
    frames = [x for x in traceback.extract_tb(error.__traceback__) if x.name == "forward"]
    place = f" at {frames[-1].filename}:{frames[-1].lineno}" if frames else ""
    reason = str(error).partition("\n")[0].rstrip(".")
    return f"{place}: {reason}"
