"""Gives a PyTorch classifier the `init` and `apply` of a Linen module, which the trainer calls.

This file imports PyTorch only once a user's file has done so.
"""

import contextlib
import hashlib
import random
import sys
from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from ccl_jax.models.nnx_models import STATE
from ccl_jax.training import FunctionalModel
from ccl_jax.training.library import torch_models

PyTree = Any

_FORMS = "Return logits [batch, classes], or (features, logits), in training and in evaluation."


class _Converted(NamedTuple):
    """The result of `from_torch`, with what is known about the original module.

    Attributes:
      model: The functions of inputs with their channels first.
      variables: The initial parameters and buffers.
      example: Zeros in the form of the module's inputs.
      head: The layer whose input serves as the features; None unless the module returns only logits.
      has_features: False if the logits stand in for the features.
      frozen: A checksum of the parameters that are not trained; None if there are none.
    """

    model: FunctionalModel
    variables: dict[str, PyTree]
    example: np.ndarray
    head: str | None
    has_features: bool
    frozen: str | None


class TorchModel:
    """A PyTorch module with Linen's interface, for images `[batch, H, W, C]` or for vectors.

    Its variables are dictionaries with the names of `state_dict()`: "params" holds the trained
    parameters, and "state", if there are any, the buffers. The first call converts the module, because
    finding its last layer needs the shape of the inputs.

    Args:
      build: Returns a new module.
      name: What messages call the model.
      seed: The seed with which the module is built.
    """

    def __init__(self, build: Callable[[], Any], name: str, seed: int) -> None:
        self._build, self.display_name, self._seed = build, name, seed
        self._result: _Converted | None = None

    def init(self, key: jax.Array, inputs: jax.Array, train: bool = False) -> dict[str, PyTree]:
        """Returns the initial variables, which depend on the seed instead of the key."""
        return dict(self._convert(inputs).variables)

    def apply(
        self,
        variables: Mapping[str, PyTree],
        inputs: jax.Array,
        train: bool = False,
        mutable: Any = False,
        rngs: Mapping[str, jax.Array] | None = None,
    ) -> Any:
        """Returns `(features, logits)`; unless `mutable` is False, also the new "state"."""
        model, state = self._convert(inputs).model, dict(variables.get(STATE, {}))
        arguments = (dict(variables["params"]), state, _channels_first(inputs))
        if train:
            outputs, state = model.train(*arguments, rngs["dropout"] if rngs else jax.random.key(0))
        else:
            outputs = model.evaluate(*arguments)
        pair = outputs if isinstance(outputs, tuple | list) else (outputs, outputs)
        if len(pair) != 2 or not all(isinstance(x, jax.Array) for x in pair):
            raise ValueError(f"{self.display_name} returns other outputs in training. {_FORMS}")
        # `squeeze()` drops the axis of a batch of one.
        outputs = tuple(x.reshape(len(inputs), -1).astype(jnp.float32) for x in pair)
        return outputs if mutable is False else (outputs, {STATE: state} if state else {})

    # The following methods need an earlier call of `init` or `apply`.

    @property
    def has_features(self) -> bool:
        """False if the logits stand in for the features."""
        return self._converted.has_features

    @property
    def frozen_checksum(self) -> str | None:
        """Identifies the frozen parameters, which checkpoints omit; None if there are none."""
        return self._converted.frozen

    def initial(self, seed: int) -> tuple[PyTree, PyTree]:
        """Returns the initial `(params, model_state)` of a run with some seed."""
        variables = dict(self._converted.variables)
        if seed != self._seed:
            module, _ = self._built(seed, self._converted.example)
            variables = _variables(*torch_models.from_torch(module)[1:])
        return variables.pop("params"), variables

    def check(self, inputs: jax.Array) -> None:
        """Raises ValueError if the converted model differs from PyTorch on a batch."""
        if check := self._converted.model.check:
            check(_channels_first(inputs))

    def notes(self) -> Iterator[str]:
        """Yields what a user should know of the model before it trains."""
        if (head := self._converted.head) is not None:
            yield (
                f"{self.display_name} returns only logits, so its features are the input of its "
                f"layer {head!r}."
            )
        yield from torch_models.mode_problems(self._converted.model.module)

    def state_dict(self, arrays: Mapping[str, np.ndarray]) -> dict[str, Any]:
        """Returns the module's own `state_dict()`, with these parameters and buffers."""
        import torch

        module, _ = self._built(self._seed, self._converted.example)
        tensors = dict(module.named_parameters()) | dict(module.named_buffers())
        for name, value in arrays.items():
            tensors[name].detach().copy_(torch.from_numpy(value))
        return module.state_dict()

    @property
    def _converted(self) -> _Converted:
        assert self._result is not None
        return self._result

    def _convert(self, inputs: jax.Array) -> _Converted:
        if self._result is None:
            # Two examples, so that `squeeze()` keeps the axis of the batch.
            example = _channels_first(np.zeros((2, *inputs.shape[1:]), inputs.dtype)).copy()
            module, (outputs, head) = self._built(self._seed, example)
            has_features = head is not None or isinstance(outputs, tuple | list)
            with jax.ensure_compile_time_eval():  # The first call may be traced.
                model, params, state = torch_models.from_torch(module, head)
            variables, frozen = _variables(params, state), _frozen_checksum(module)
            self._result = _Converted(model, variables, example, head, has_features, frozen)
        return self._result

    def _built(self, seed: int, example: np.ndarray) -> tuple[Any, tuple[Any, str | None]]:
        """Returns a new module and the result of `_try_on`, whose call initializes lazy layers."""
        with seeded(seed):
            module = self._build().cpu()
            return module, _try_on(module, example)


@contextlib.contextmanager
def seeded(seed: int) -> Iterator[None]:
    """Seeds the global generators with which a module may draw its weights, and restores them."""
    with contextlib.ExitStack() as stack:
        stack.callback(random.setstate, random.getstate())
        stack.callback(np.random.set_state, np.random.get_state())
        random.seed(seed)
        np.random.seed(seed % 2**32)
        if torch := sys.modules.get("torch"):
            stack.callback(torch.set_rng_state, torch.get_rng_state())
            torch.default_generator.manual_seed(seed)
        yield


def _try_on(module: Any, example: np.ndarray) -> tuple[Any, str | None]:
    """Returns a module's outputs in PyTorch and, if these are only logits, their linear layer."""
    import torch

    layers = dict(module.named_modules())
    modes = {name: layer.training for name, layer in layers.items()}
    called: list[str] = []
    hooks = [
        layer.register_forward_pre_hook(lambda *_, name=name: called.append(name))
        for name, layer in layers.items()
        if isinstance(layer, torch.nn.Linear)
    ]
    try:
        with torch.no_grad():
            outputs = module.eval()(torch.from_numpy(example))
    except Exception as error:  # The user's code may raise any type.
        reason = str(error).partition("\n")[0].rstrip(".")
        raise ValueError(
            f"{type(module).__name__} fails in PyTorch on inputs of shape {list(example.shape)} "
            f"({type(error).__name__}: {reason}). Adapt the model to these inputs."
        ) from error
    for hook in hooks:
        hook.remove()
    for name, layer in layers.items():
        layer.training = modes[name]

    outputs = outputs.get("logits") if isinstance(outputs, Mapping) else outputs
    pair = outputs if isinstance(outputs, tuple | list) else (outputs, outputs)
    if len(pair) != 2 or not all(torch.is_tensor(x) and x.shape[:1] == (2,) for x in pair):
        raise ValueError(f"{type(module).__name__} has outputs of another form. {_FORMS}")
    if pair is outputs:
        return outputs, None
    heads = [name for name in called if layers[name].out_features == pair[1][0].numel()]
    return outputs, heads[-1] if heads else None


def _channels_first(inputs: Any) -> Any:
    return inputs.transpose(0, 3, 1, 2) if inputs.ndim == 4 else inputs


def _variables(params: PyTree, state: PyTree) -> dict[str, PyTree]:
    return {"params": params, STATE: state} if state else {"params": params}


def _frozen_checksum(module: Any) -> str | None:
    frozen = [x for x in module.parameters() if not x.requires_grad]
    checksum = hashlib.sha256()
    for tensor in frozen:
        checksum.update(tensor.float().numpy().tobytes())
    return checksum.hexdigest()[:12] if frozen else None
