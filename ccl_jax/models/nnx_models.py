"""Gives a Flax NNX module the `init` and `apply` of a Linen module, which the trainer calls."""

import functools
import inspect
from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from ccl_jax.models.modes import IsFrozen, evaluation_mode_problems, mode_arguments, nothing_frozen

PyTree = Any

# The collection of all variables that are neither parameters nor random streams.
STATE = "state"


def is_module_class(candidate: Any) -> bool:
    """Whether this is a subclass of `nnx.Module`; does not import NNX."""
    bases = candidate.__mro__ if isinstance(candidate, type) else ()
    return any(base.__module__.startswith("flax.nnx") for base in bases)


def parameters_of(build: Callable[..., Any]) -> Mapping[str, inspect.Parameter]:
    """The arguments of a class or function. The metaclass of NNX hides those of a constructor."""
    if not is_module_class(build):
        return inspect.signature(build, follow_wrapped=False).parameters
    _, *arguments = inspect.signature(build.__init__).parameters.items()  # type: ignore[misc]
    return dict(arguments)


class _Structure(NamedTuple):
    """An NNX module without its values; the states hold shapes and dtypes."""

    train_graph: Any
    eval_graph: Any
    params: PyTree
    rng_keys: PyTree
    rng_counts: PyTree
    state: PyTree


class NnxModel:
    """An NNX module with Linen's interface.

    Its variables are nested dictionaries, which `nnx.update` accepts: "params" holds the `nnx.Param`
    variables, and "state", if there are any, the others, such as batch statistics.

    Args:
      build: `build(rngs)` returns a new module.
      name: What messages call the model.
      num_classes: The number of logits, if it is known.
    """

    def __init__(
        self, build: Callable[[Any], Any], name: str, num_classes: int | None = None
    ) -> None:
        self._build = build
        self.display_name = name
        self.num_classes = num_classes

    @classmethod
    def from_instance(cls, module: Any) -> "NnxModel":
        """A model whose initial variables are those of `module`, which is never modified."""
        from flax import nnx

        graph, state = nnx.split(nnx.clone(module))
        return cls(lambda rngs: nnx.merge(graph, _copy(state)), type(module).__name__)

    def init(self, key: jax.Array, inputs: jax.Array, train: bool = False) -> dict[str, PyTree]:
        """Returns the initial variables."""
        from flax import nnx

        variables = _variables(self._build(nnx.Rngs(key)))
        self.apply(variables, inputs)  # Like Linen's `init`, this fails if the inputs do not fit.
        return variables

    def apply(
        self,
        variables: Mapping[str, PyTree],
        inputs: jax.Array,
        train: bool = False,
        mutable: Any = False,
        rngs: Mapping[str, jax.Array] | None = None,
    ) -> Any:
        """Returns the outputs; unless `mutable` is False, also the new collections but "params"."""
        from flax import nnx

        structure = self._structure
        call_key, streams_key = jax.random.split(rngs["dropout"] if rngs else jax.random.key(0))
        module = nnx.merge(
            structure.train_graph if train else structure.eval_graph,
            _filled(structure.params, variables["params"]),
            _new_keys(structure.rng_keys, streams_key),
            jax.tree.map(lambda x: jnp.zeros(x.shape, x.dtype), structure.rng_counts),
            _filled(structure.state, variables.get(STATE, {})),
        )
        outputs = call(module, inputs, train, call_key)
        if mutable is False:
            return outputs
        return outputs, {name: tree for name, tree in _variables(module).items() if name == STATE}

    def abstract_module(self) -> Any:
        """Returns a new module, with shapes in place of its arrays."""
        from flax import nnx

        return nnx.eval_shape(lambda: self._build(nnx.Rngs(0)))

    @functools.cached_property
    def _structure(self) -> _Structure:
        from flax import nnx

        module = self.abstract_module()
        train_graph, *states = nnx.split(in_training_mode(module), *_filters())
        module.eval()
        return _Structure(train_graph, nnx.graphdef(module), *states)


def in_training_mode(module: Any, is_frozen: IsFrozen = nothing_frozen) -> Any:
    """Returns a copy in training mode, except for frozen batch norm and layers in evaluation mode."""
    from flax import nnx

    module = nnx.clone(module)
    modes = [(path, layer, name, getattr(layer, name)) for path, layer, name in _switches(module)]
    # Without a mode argument, a mode that the module passes to a layer is the user's own choice.
    passes_mode = bool(mode_arguments(type(module).__call__, train=True))
    module.train()
    for path, layer, name, in_evaluation in modes:
        has_frozen_statistics = name == "use_running_average" and is_frozen(path)
        if in_evaluation or has_frozen_statistics:
            setattr(layer, name, True)
        if has_frozen_statistics and passes_mode and type(layer) is nnx.BatchNorm:
            object.__setattr__(layer, "__class__", _frozen_batch_norm())
    return module


def mode_problems(module: Any, is_frozen: IsFrozen) -> Iterator[str]:
    """Yields a warning if `module.eval()` seems to have been called before training."""
    in_evaluation = {
        "/".join(map(str, path)): bool(getattr(layer, name))
        for path, layer, name in _switches(module)
        if not is_frozen(path) and getattr(layer, "rate", getattr(layer, "dropout_rate", None)) != 0
    }
    return evaluation_mode_problems(in_evaluation, "module.train()")


def _switches(module: Any) -> Iterator[tuple[tuple[Any, ...], Any, str]]:
    """Yields the path, the layer and the name of each attribute that `module.eval()` sets to True."""
    from flax import nnx

    for path, layer in nnx.iter_graph(module):
        for name in ("deterministic", "use_running_average"):
            if isinstance(layer, nnx.Module) and hasattr(layer, name):
                yield path, layer, name


@functools.cache
def _frozen_batch_norm() -> type:
    from flax import nnx

    class FrozenBatchNorm(nnx.BatchNorm):
        """Ignores the mode argument, which would take precedence over the layer's attribute."""

        def __call__(self, x: Any, use_running_average: Any = None, **options: Any) -> Any:
            return super().__call__(x, True, **options)

    return FrozenBatchNorm


def _filters() -> Any:
    from flax import nnx

    return nnx.Param, nnx.RngKey, nnx.RngCount, ...


def _variables(module: Any) -> dict[str, PyTree]:
    from flax import nnx

    params, _, _, state = map(nnx.to_pure_dict, nnx.state(module, *_filters()))
    return {"params": params, STATE: state} if state else {"params": params}


def _copy(state: PyTree) -> PyTree:
    """New variables, which belong to the current trace and may be mutated."""
    return jax.tree.map(lambda x: x, state)


def _filled(like: PyTree, values: PyTree) -> PyTree:
    """An NNX state with the leaves of a nested dictionary that has the same keys."""
    from flax import nnx

    # Exported files store list indices as strings, which sort differently.
    leaves = jax.tree.leaves(nnx.restore_int_paths(values))
    return jax.tree.unflatten(jax.tree.structure(like), leaves)


def _new_keys(like: PyTree, key: jax.Array) -> PyTree:
    """A new key for every random stream of a module."""
    shapes = [leaf.shape for leaf in jax.tree.leaves(like)]
    keys = [jax.random.split(jax.random.fold_in(key, k), shape) for k, shape in enumerate(shapes)]
    return jax.tree.unflatten(jax.tree.structure(like), keys)


def call(module: Any, inputs: PyTree, train: bool, key: jax.Array) -> PyTree:
    """Calls an NNX module with its mode and with random streams, if it has arguments for them."""
    from flax import nnx

    options: dict[str, Any] = {**mode_arguments(type(module).__call__, train)}
    if "rngs" in inspect.signature(type(module).__call__).parameters:
        options["rngs"] = nnx.Rngs(key)
    return module(inputs, **options)
