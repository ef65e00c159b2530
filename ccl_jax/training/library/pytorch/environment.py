"""The torchax environment in which PyTorch code runs on JAX arrays."""

import collections
import contextlib
import warnings
from collections.abc import Iterator
from typing import Any
from unittest import mock

import jax
import jax.numpy as jnp
import torch
import torchax
from torch._decomp import decomposition_table
from torch.utils import _pytree as pytree
from torchax.ops import mappings, op_base, ops_registry
from torchax.tensor import OperatorNotFound, Tensor
from torchax.view import NarrowInfo, View

from ccl_jax.training.library.pytorch import gradients, kinks, normalization, operations, recurrent

PyTree = Any

aten = torch.ops.aten


class _Detached(NarrowInfo):
    """A slice that passes writes on to its tensor, but no gradients."""

    def transform_tensor(self, jax_array: jax.Array) -> jax.Array:
        return jax.lax.stop_gradient(jax_array)

    def update_tensor(self, new_value: jax.Array, jax_array: jax.Array) -> jax.Array:
        return _overwritten(jax_array, super().update_tensor(new_value, jax_array))


@jax.custom_jvp
def _overwritten(old: jax.Array, new: jax.Array) -> jax.Array:
    """The result of a write that autograd does not see: the new values with the old gradient."""
    return new


_overwritten.defjvp(lambda values, tangents: (values[1], tangents[0]))


def _data(x: Tensor | View) -> View:
    return View(x, _Detached(...), x._env)


def _has_gradient(x: Tensor | View) -> bool:
    return torch.is_grad_enabled() and x.dtype.is_floating_point and not x.is_frozen


for _kind in (Tensor, View):
    # JAX places the arrays, so PyTorch sees only one device, and moving a tensor does nothing.
    _kind.device = property(lambda self: torch.device("cpu"))
    _kind.is_meta = False
    _kind.cpu = _kind.cuda = lambda self, *args, **kwargs: self
    # In torchax, `type_as` modifies its tensor, and `data` passes gradients.
    _kind.type_as = lambda self, other: self.to(other.dtype)
    _kind.data = property(_data, Tensor.data.fset)
    # JAX computes the gradients, so PyTorch's autograd must record nothing.
    _kind.is_frozen = False
    _kind.requires_grad = property(_has_gradient, lambda self, value: None)
    _kind.requires_grad_ = lambda self, requires_grad=True: self
    _kind.retain_grad = lambda self: None
    _kind.register_hook = gradients.register_hook
    _kind.new_tensor = lambda self, data, dtype=None, **_: torch.tensor(data).to(
        dtype or self.dtype
    )
# Some operations of torchax read this attribute from slices too.
View._elem = property(View.jax, View.update)


class Environment(torchax.tensor.Environment):
    """Adds `torch.no_grad`, constants and further operations to torchax.

    Attributes:
      draws: The results of the random operations so far.
      pads_to_longest: Whether `pad_packed_sequence` was called without `total_length`.
    """

    def __init__(self) -> None:
        # Otherwise, the trace contains PyTorch's seed, and so differs between processes.
        with jax.ensure_compile_time_eval():
            super().__init__()
        self.override_op_definition(aten.detach.default, _detach)
        for table in (kinks, normalization, operations, recurrent):
            for operation, function in table.OPERATIONS.items():
                self.override_op_definition(operation, function)
        self.draws: list[jax.Array] = []
        self.pads_to_longest = False
        # By a tensor's id, the others that would share its memory in PyTorch, with their values.
        self._aliases: dict[int, list[tuple[Tensor, jax.Array]]] = collections.defaultdict(list)

    @contextlib.contextmanager
    def tracing(self, key: jax.Array) -> Iterator[None]:
        """Inside, PyTorch code runs in JAX, with PyTorch's rules for types and shapes."""
        with (
            warnings.catch_warnings(),
            jax.numpy_rank_promotion("allow"),
            jax.numpy_dtype_promotion("standard"),
            torch.enable_grad(),
            gradients.autograd_functions(),
            # These only validate or accelerate, and would branch on the values of tensors.
            mock.patch("torch.distributions.Distribution._validate_args", False),
            mock.patch("torch.backends.mha._is_fastpath_enabled", False),
            mock.patch("torch.nn.modules.transformer._detect_is_causal_mask", _is_declared_causal),
            self,
            self.override_property(prng=key),
        ):
            warnings.filterwarnings("ignore", "Explicitly requested dtype")  # int64 becomes int32.
            yield

    def _should_use_torchax_tensor(self, device: Any) -> bool:
        return True

    def _to_copy(self, the_tensor: Any, new_dtype: Any, new_device: Any) -> torch.Tensor:
        tensor: Any = self.v2t_iso(self._as_constant(the_tensor))
        if new_dtype in (None, tensor.dtype):
            return tensor
        return tensor.apply_jax(jnp.astype, mappings.t2j_dtype(new_dtype))

    def _get_op_or_decomp(self, func: Any) -> ops_registry.Operator:
        """Writes an operation that torchax lacks in terms of others, if possible."""
        try:
            return super()._get_op_or_decomp(func)
        except OperatorNotFound:
            name = getattr(func, "_opname", "")
            if name.endswith("_") and hasattr(aten, name[:-1]) and not _is_random(func):
                in_place = op_base.InplaceOp(getattr(aten, name[:-1]))
                self.override_op_definition(func, in_place, is_view_op=True)
            elif func in decomposition_table:
                self.override_op_definition(func, decomposition_table[func])
            elif name and func._can_decompose():
                self.override_op_definition(func, func.decompose)
            else:
                raise
        return self._ops[func]

    def dispatch(self, func: Any, types: Any, args: Any, kwargs: Any) -> Any:
        """Computes one function or operation of PyTorch."""
        if func is aten.lift_fresh.default:  # `torch.Tensor([1, 2])` must return a plain tensor.
            return args[0]
        if _is_random(func) or pytree.tree_any(_is_traced, (args, kwargs)):
            args, kwargs = pytree.tree_map_only(torch.Tensor, self._as_constant, (args, kwargs))
        if func is aten.copy_.default and not torch.is_grad_enabled() and _is_traced(args[0]):
            _data(args[0]).update(self._to_copy(args[1], args[0].dtype, None))
            return args[0]

        key, draws = self.prng_key, len(self.draws)
        result = super().dispatch(func, types, args, kwargs)
        if self.prng_key is not key and (_is_random(func) or len(self.draws) == draws):
            self.draws[draws:] = [result.jax()]
        if not torch.is_grad_enabled():
            result = _without_gradients(result, func)
        if getattr(func, "is_view", False) and isinstance(base := _source(args[0]), Tensor):
            self._add_views(base, [x for x in jax.tree.leaves(result) if isinstance(x, Tensor)])
        return result

    def _as_constant(self, x: torch.Tensor) -> torch.Tensor:
        """Converts a tensor from outside the module, such as a mask in a closure."""
        if _is_traced(x):
            return x
        with torch.utils._python_dispatch._disable_current_modes(), torch._C.DisableTorchFunction():
            return Tensor(self.t2j_copy(x.detach().clone()), self)

    def _add_views(self, base: Tensor, views: list[Tensor]) -> None:
        """Records the results of one operation, such as chunks, which do not overlap each other."""
        overlapping = [(base, base.jax()), *self._aliases[id(base)]]
        for view in views:
            self._aliases[id(view)] += overlapping
            for tensor, _ in overlapping:
                self._aliases[id(tensor)].append((view, view.jax()))

    def t2j_iso(self, tensors: PyTree) -> PyTree:
        """Returns the values of tensors."""
        self._check_aliases(tensors)
        return super().t2j_iso(pytree.tree_map_only(torch.Tensor, self._as_constant, tensors))

    def v2t_iso(self, views: PyTree) -> PyTree:
        """Replaces slices by tensors with their values."""
        self._check_aliases(views)
        return super().v2t_iso(views)

    def _check_aliases(self, tensors: PyTree) -> None:
        """In torchax, a write does not reach the views of a tensor. One batch may not reveal that."""
        for tensor in map(_source, pytree.tree_leaves(tensors)):
            group = self._aliases.get(id(tensor), [])
            if any(x is not tensor and x.jax() is not value for x, value in group):
                raise NotImplementedError("a tensor is read after an in-place change to its view")


def _is_traced(x: Any) -> bool:
    return isinstance(x, Tensor | View)


def _is_random(func: Any) -> bool:
    return torch.Tag.nondeterministic_seeded in getattr(func, "tags", ())


def _is_declared_causal(mask: Any, is_causal: bool | None = None, size: int | None = None) -> bool:
    return bool(is_causal)


def _source(x: Any) -> Any:
    """Returns the tensor that a slice refers to, or any other value itself."""
    return _source(x.parent) if isinstance(x, View) else x


def _without_gradients(result: PyTree, func: Any) -> PyTree:
    def without_gradient(x: Any) -> Any:
        if isinstance(x, View):
            return _data(x)
        return _detach(x) if type(x) is Tensor else x

    # An in-place operation returns its own argument, which the next one in a chain modifies again.
    if isinstance(func, torch._ops.OpOverload) and func._schema.is_mutable:
        return result
    return pytree.tree_map(without_gradient, result)


def _detach(x: Any) -> torch.Tensor:
    """`Tensor.detach`. torchax passes the gradients of slices through it."""
    return x.apply_jax(jax.lax.stop_gradient)
