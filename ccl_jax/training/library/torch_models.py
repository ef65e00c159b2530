"""Converts PyTorch modules, including those of transformers and peft, to pure functions."""

from collections.abc import Iterator
from typing import Any

import jax

from ccl_jax.models.modes import IsFrozen, evaluation_mode_problems, nothing_frozen
from ccl_jax.training import FunctionalModel

PyTree = Any


def from_torch(module: Any, head: str | None = None) -> tuple[FunctionalModel, PyTree, PyTree]:
    """Converts a PyTorch module for `make_train_step`. Requires the extra `torch`.

    The parameters that require gradients are trained, and the model holds one copy of the others.
    The module is neither modified nor referenced, so you can delete it to free its memory.
    In training, each layer keeps its own mode, and frozen batch norm layers keep their statistics.
    Cross-features use evaluation mode, in which samples must not influence each other.

    Before training, `model.check(inputs)` compares the conversion with PyTorch on the example batch.
    `init` and the trainer call it; call it yourself if you write your own step.

    Args:
      module: A `torch.nn.Module`. Inputs that are a dictionary or a tuple are passed as its keyword
        or positional arguments. If it returns a dictionary with "logits", as Hugging Face models do,
        the logits are the outputs.
      head: The name of the last layer, such as "classifier". The outputs are then `(features,
        logits)`, where the features are the input of that layer. CCL needs them.

    Returns:
      `(model, params, model_state)`: the `FunctionalModel`, the trainable parameters and the
      persistent buffers. Both are dictionaries with the names of `module.state_dict()`.

    Raises:
      ValueError: If the extra is missing, or if the module has nothing to train. The model raises it
        before training if an operation is not supported, or if a result differs from PyTorch's.

    Example:
      >>> from torch import nn
      >>> module = nn.Sequential(nn.Linear(5, 16), nn.ReLU(), nn.Linear(16, 3))
      >>> model, params, model_state = ccl_jax.from_torch(module, head="2")
      >>> [x.shape for x in model.evaluate(params, model_state, jnp.ones((8, 5)))]
      [(8, 16), (8, 3)]
    """
    try:
        import torch

        from ccl_jax.training.library.pytorch import comparison
        from ccl_jax.training.library.pytorch.skeleton import Mode, Skeleton, arrays_of
    except ImportError as error:
        raise ValueError(
            f"PyTorch models require the extra torch ({error}). Install it in the project's folder "
            "with: pip install '.[torch]'"
        ) from error

    if not isinstance(module, torch.nn.Module):
        raise ValueError(f"from_torch got a {type(module).__name__}. Pass a torch.nn.Module.")
    if head is not None and head not in dict(module.named_modules()):
        raise ValueError(f"The module has no layer {head!r}. Pass a name from its named_modules().")
    trained = [name for name, x in module.named_parameters() if x.requires_grad]
    if not trained:
        raise ValueError(
            "No parameter requires gradients. Call requires_grad_() on those to train."
        )

    skeleton, frozen = Skeleton(module, head), arrays_of(module)
    params = {name: frozen.pop(name) for name in trained}
    saved = module.state_dict().keys()
    model_state = {name: frozen.pop(name) for name, _ in module.named_buffers() if name in saved}
    initial, checked_shapes = (dict(params), dict(model_state)), set()

    def in_training(is_frozen: IsFrozen) -> frozenset[str]:
        def keeps_statistics(path: str, layer: Any) -> bool:
            names = [name for name, _ in layer.named_parameters(path)]
            has_statistics = getattr(layer, "track_running_stats", False) and bool(names)
            return has_statistics and all(name in frozen or is_frozen([name]) for name in names)

        layers = skeleton.module.named_modules()
        return frozenset(k for k, x in layers if x.training and not keeps_statistics(k, x))

    def train(
        params: PyTree,
        model_state: PyTree,
        inputs: PyTree,
        key: jax.Array,
        *,
        is_frozen: IsFrozen = nothing_frozen,
    ) -> tuple[PyTree, PyTree]:
        mode = Mode(in_training(is_frozen))
        call = skeleton.call(frozen | params | model_state, inputs, key, mode)
        if lost := sorted(call.changed.keys() - model_state.keys()):
            raise ValueError(
                f"The module modifies {lost[0]!r} in training. Register it as a persistent buffer."
            )
        return call.outputs, model_state | call.changed

    def evaluate(params: PyTree, model_state: PyTree, inputs: PyTree) -> PyTree:
        arrays = frozen | params | model_state
        return skeleton.call(arrays, inputs, jax.random.key(0), Mode()).outputs

    def check(inputs: PyTree) -> None:
        shapes = str(jax.eval_shape(lambda x: x, inputs))
        if shapes not in checked_shapes:
            comparison.check(skeleton, frozen, initial, inputs, in_training(nothing_frozen))
            checked_shapes.add(shapes)

    model = FunctionalModel(train, evaluate, per_sample=True, module=skeleton.module, check=check)
    return model, params, model_state


def mode_problems(module: Any) -> Iterator[str]:
    """Yields a warning if the module seems to have been left in evaluation mode."""
    in_evaluation = {
        name: not layer.training
        for name, layer in module.named_modules()
        if getattr(layer, "track_running_stats", False)
        or ("Dropout" in type(layer).__name__ and getattr(layer, "p", 0))
    }
    return evaluation_mode_problems(in_evaluation, "module.train()")
