"""Copies modules with other tensors in place of their own."""

import copy
import types
from collections.abc import Iterator, Mapping
from typing import Any

import torch


def named_tensors(module: torch.nn.Module) -> Iterator[tuple[str, torch.Tensor]]:
    """Yields each parameter, buffer and plain tensor attribute once."""
    named = [*module.named_parameters(), *module.named_buffers()]
    for path, layer in module.named_modules():
        named += [(f"{path}.{name}", x) for name, x in vars(layer).items() if torch.is_tensor(x)]
    first = {id(tensor): name for name, tensor in reversed(named)}
    return ((name, tensor) for name, tensor in named if first[id(tensor)] == name)


def with_tensors(
    module: torch.nn.Module, old: Mapping[str, torch.Tensor], new: Mapping[str, torch.Tensor]
) -> torch.nn.Module:
    """Returns a copy in which each old tensor is replaced by the new one of the same name.

    `deepcopy` shares functions, so a closure that serves as a hook would still write to the original.
    Here, functions are copied too, and their variables refer to the parts of the copy.
    """
    memo: dict[int, Any] = {id(old[name]): new[name] for name in old}
    attributes = torch.utils._pytree.tree_leaves([vars(layer) for layer in module.modules()])
    functions = [x for x in attributes if isinstance(x, types.FunctionType)]
    for function in functions:
        cells = [memo.setdefault(id(x), types.CellType()) for x in function.__closure__ or ()]
        code, namespace = function.__code__, function.__globals__
        memo[id(function)] = types.FunctionType(code, namespace, closure=tuple(cells))
    result = copy.deepcopy(module, memo)

    def in_copy(value: Any) -> Any:
        return memo.get(id(value), value)

    for function in functions:
        own = memo[id(function)]
        own.__defaults__ = tuple(map(in_copy, function.__defaults__ or ()))
        own.__kwdefaults__ = function.__kwdefaults__
        vars(own).update(vars(function))
        for cell in function.__closure__ or ():
            if cell != types.CellType():  # Its variable has a value.
                memo[id(cell)].cell_contents = in_copy(cell.cell_contents)
    return result
