"""Makes the step of each matrix proportional to the size of its weights.

An optimizer like Adam or SOAP moves every weight by about the learning rate, so the best rate depends on
the scale of the model's weights. For a matrix W with n inputs, a relative step multiplies the update by

    max(rms(W_0), 0.25 / sqrt(n))

W_0 is the matrix at the first step, whether it is random or pretrained. The size is not measured again,
because larger weights would cause larger steps, and so grow exponentially.
"""

import math
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from ccl_jax import trees
from ccl_jax.algorithms._matrix_axes import MatrixAxes, Role

PyTree = Any

# Biases and the scales of normalization layers start at 0 or 1, which does not tell how far they should
# move. They get a size that is typical of initial weights.
VECTOR_SIZE = 0.05

# Lets a matrix that starts at or near zero train, such as a new classifier or a factor of LoRA. LeCun's
# initialization corresponds to 1, and GPT-2's standard deviation of 0.02 to 0.32 at a width of 256.
_SMALLEST_GAIN = 0.25


class RelativeStepState(NamedTuple):
    """The state of `scale_by_initial_size`.

    Attributes:
      sizes: For each parameter, the factor of each of its matrices; 0 before the first step.
    """

    sizes: PyTree


def scale_by_initial_size(axes_of: Callable[[PyTree], MatrixAxes]) -> optax.GradientTransformation:
    """Builds the transformation. `axes_of(params)` returns the roles of the parameters."""

    def init(params: PyTree) -> RelativeStepState:
        # Measuring waits for the first step, because pretrained weights may be loaded after `init`.
        return RelativeStepState(optax.tree.zeros_like(axes_of(params).map(_size, params)))

    def update(updates: PyTree, state: Any, params: PyTree = None) -> tuple[PyTree, Any]:
        current = axes_of(params).map(_size, params)
        sizes = jax.tree.map(lambda old, new: jnp.where(old > 0, old, new), state.sizes, current)
        updates = jax.tree.map(lambda x, size: x * size.astype(x.dtype), updates, sizes)
        return updates, RelativeStepState(sizes)

    return optax.GradientTransformation(init, update)


def _size(role: Role, parameter: jax.Array) -> jax.Array:
    """Returns the size of each matrix in a parameter, in a shape that broadcasts against it."""
    dtype = trees.sum_type(parameter)
    if role.axes is None:
        return jnp.asarray(VECTOR_SIZE, dtype)
    squares = jnp.square(jnp.asarray(parameter, dtype))
    rms = jnp.sqrt(squares.mean(axis=role.axes.inputs + role.axes.outputs, keepdims=True))
    inputs, _ = role.axes.sides(parameter.shape)
    return jnp.maximum(rms, _SMALLEST_GAIN / math.sqrt(inputs))
