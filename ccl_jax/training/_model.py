"""The form in which the training step sees a model: two pure functions."""

import dataclasses
import functools
from collections.abc import Callable
from typing import Any

import jax

from ccl_jax import models
from ccl_jax.models.finetuning import Model

PyTree = Any
Outputs = Any  # (features, logits), unless the objective has a `loss_fn`.


@dataclasses.dataclass(frozen=True)
class FunctionalModel:
    """A model with a training mode, as two pure functions of one agent.

    Use it instead of a plain `apply_fn` if the model has dropout or state such as batch statistics.
    `from_nnx`, `from_linen` and `from_equinox` build one from a module. With a `loss_fn`, the outputs
    can be any pytree instead of `(features, logits)`.

    Attributes:
      train: `train(params, model_state, inputs, key) -> ((features, logits), model_state)`, the
        forward pass in training mode. The key differs for every agent and step. If the function has
        the keyword argument `is_frozen`, it receives a function that tells whether the layer with a
        given path, such as `("backbone", "norm")`, is frozen and should keep its statistics.
      evaluate: `evaluate(params, model_state, inputs) -> (features, logits)`, the forward pass in
        evaluation mode. Cross-features are computed with it.
      per_sample: Whether the outputs for a sample are independent of the rest of the batch, except
        through `model_state`. If so, batches may be concatenated or split, which is faster.
      trainable: The default for the argument `trainable` of `make_train_step`.
      module: The module that the functions apply, if any. It is used only for checks.
      check: `check(inputs)` raises ValueError if a converted model differs from its original on this
        batch. `init` and the trainer call it before training.

    Example:
      >>> def evaluate(params, model_state, inputs):
      ...     features = jnp.tanh(inputs @ params["hidden"])
      ...     return features, features @ params["head"]
      >>> def train(params, model_state, inputs, key):
      ...     noisy_inputs = inputs + 0.1 * jax.random.normal(key, inputs.shape)
      ...     return evaluate(params, model_state, noisy_inputs), model_state
      >>> model = ccl_jax.FunctionalModel(train, evaluate, per_sample=True)
      >>> init, step = ccl_jax.make_train_step(model, ccl_jax.graphs.make("ring", 4), optax.sgd(0.1))
    """

    train: Callable[[PyTree, PyTree, PyTree, jax.Array], tuple[Outputs, PyTree]]
    evaluate: Callable[[PyTree, PyTree, PyTree], Outputs]
    per_sample: bool = False
    trainable: Any = dataclasses.field(default=None, compare=False)
    module: Any = dataclasses.field(default=None, compare=False)
    check: Callable[[PyTree], None] | None = dataclasses.field(default=None, compare=False)

    def forward(self, variables: tuple[PyTree, PyTree], inputs: PyTree) -> Outputs:
        """Calls `evaluate` with the pair (params, model_state)."""
        return self.evaluate(*variables, inputs)


def as_functional(model: Model | FunctionalModel) -> FunctionalModel:
    """Converts a Linen module or a fine-tuned model; returns a `FunctionalModel` unchanged."""
    if isinstance(model, FunctionalModel):
        return model
    return FunctionalModel(
        train=functools.partial(models.apply_train, model),
        evaluate=functools.partial(models.apply_eval, model),
        per_sample=True,
    )
