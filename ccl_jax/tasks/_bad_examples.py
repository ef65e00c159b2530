"""Decides which examples of a task are searched for a bad one, and describes it.

Training would report such an example as a divergence, although no learning rate can avoid it. Each
function here returns a message, or None.
"""

import jax
import jax.numpy as jnp
import numpy as np

from ccl_jax._core import jaxprs
from ccl_jax.data.examples import Examples
from ccl_jax.tasks._dataset import TaskDataset
from ccl_jax.training.library import bad_data
from ccl_jax.training.library.step_parts import StepParts
from ccl_jax.training.scorer import Variables, at_once

# A gradient is worth three forward passes, so this share of the samples costs 5% of training.
_CHECKED_SHARE = 0.15
# Examples with so many bytes of activations take about a second, and are checked in any run.
_CHEAP_BYTES = 2 << 30

# The size of a first update, which moves parameters away from special values such as 0.
_PERTURBATION = 1e-3


def before_training(
    parts: StepParts, variables: Variables, dataset: TaskDataset, batch_size: int, samples: int
) -> str | None:
    """Checks the loss of the training examples, for a run that draws so many `samples`.

    If they are too many for a short run, it checks a part, including those with the extreme values.
    """
    train = dataset.train
    forward = jax.make_jaxpr(parts.model.forward)(variables, train.example_inputs())
    cheap = _CHEAP_BYTES // max(1, jaxprs.activation_bytes(forward))
    count = max(cheap, int(_CHECKED_SHARE * samples), 2 * batch_size)
    test = bad_data.loss_test(parts, _near(variables), is_training=True)
    positions = bad_data.sample(train, count)
    return _search("loss", test, dataset, train, positions, at_once(parts, batch_size))


def after_divergence(
    parts: StepParts,
    variables: Variables,
    dataset: TaskDataset,
    batch_size: int,
    positions: np.ndarray,
) -> str | None:
    """Checks the loss and also the gradient of the training examples of the last steps."""
    test = bad_data.loss_test(parts, _near(variables), is_training=True, with_gradient=True)
    size = at_once(parts, batch_size)
    return _search("loss or gradient", test, dataset, dataset.train, positions, size)


def in_test_set(
    parts: StepParts, variables: Variables, dataset: TaskDataset, batch_size: int
) -> str | None:
    """Checks the loss of all test examples."""
    test = bad_data.loss_test(parts, [variables], is_training=False)
    positions = np.arange(dataset.test.size)
    return _search("loss", test, dataset, dataset.test, positions, at_once(parts, batch_size))


def _near(variables: Variables) -> list[Variables]:
    """Returns the untrained model and one close to it.

    A good example can fail on the untrained model alone, as when an input of zeros meets a bias of zeros
    before a normalization. Training can succeed in that case.
    """
    rng = np.random.default_rng(0)

    def perturb(x: np.ndarray) -> np.ndarray:
        if not jnp.issubdtype(x.dtype, jnp.floating):
            return x
        return x + (_PERTURBATION * rng.standard_normal(x.shape, np.float32)).astype(x.dtype)

    return [variables, (jax.tree.map(perturb, jax.device_get(variables[0])), variables[1])]


def _search(
    quantity: str,
    test: bad_data.Test,
    dataset: TaskDataset,
    split: Examples,
    positions: np.ndarray,
    batch_size: int,
) -> str | None:
    if (found := next(bad_data.search(test, split.batch, positions, batch_size), None)) is None:
        return None
    cause = f", which has {found.value_in_words} in its {found.array}" if found.array else ""
    return (
        f"The {quantity} of the untrained model is not finite on {dataset.locate(split, found.row)} of "
        f"the task {dataset.name}{cause}. Correct or remove this example if it has a value outside the "
        "range of the model or the loss, such as a token beyond the embedding or a label beyond the "
        "logits. Otherwise, check the loss and the scale of the inputs."
    )
