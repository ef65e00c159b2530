"""The differentially private form of an agent's gradient, for `make_step`."""

import dataclasses
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp

from ccl_jax import losses, lowering, privacy
from ccl_jax._core.batch import Batch
from ccl_jax.algorithms import Algorithm
from ccl_jax.losses import needs
from ccl_jax.network import Network
from ccl_jax.privacy import PrivateBatch, centring
from ccl_jax.training import custom_loss
from ccl_jax.training._model import FunctionalModel
from ccl_jax.training.gradient import Seen, make_loss_fn
from ccl_jax.training.objective import Objective

PyTree = Any


def check_algorithm(algorithm: Algorithm) -> None:
    """Raises ValueError unless an algorithm reads the data only through the agent's own gradient."""
    if algorithm.combine is not None:
        raise ValueError(
            "Algorithms with cross-gradients, such as ngc and cga, cannot be used with differential "
            "privacy, because they send gradients of the neighbours' models without noise. Use another "
            "--algorithm, such as qg-dsgdm-n."
        )


def protect(model: FunctionalModel, algorithm: Algorithm) -> FunctionalModel:
    """Checks the algorithm, and makes the cross-features of examples independent."""
    check_algorithm(algorithm)

    def evaluate(params: PyTree, model_state: PyTree, inputs: PyTree) -> Any:
        def of_example(example: PyTree) -> PyTree:
            outputs = model.evaluate(params, model_state, _as_batch(example))
            return jax.tree.map(lambda x: x[0], outputs)

        return jax.vmap(of_example)(inputs)

    return dataclasses.replace(model, evaluate=evaluate)


def group_size(agents_at_once: int | None) -> int | None:
    """Returns the largest number of agents whose models a device may compute at once.

    The agents of a group share convolutions on a TPU. One non-finite example would change the
    gradients of all of them, which the privacy guarantee does not cover.
    """
    return 1 if lowering.platform() == "tpu" else agents_at_once


def make_gradient_fn(
    model: FunctionalModel, objective: Objective, network: Network
) -> Callable[..., Any]:
    """Like `gradient.make_gradient_fn`, with the objective's privacy mechanism and a `PrivateBatch`."""
    mechanism, loss_fn = objective.privacy, make_loss_fn(model, objective)
    assert mechanism is not None
    is_shared = mechanism.colluders is not None
    noise_share = network.noise_share(mechanism.noise_share) if is_shared else 1.0

    def gradient_fn(
        params: PyTree,
        model_state: PyTree,
        batch: PrivateBatch,
        received: dict[str, Any],
        warmup_factor: jax.Array,
        key: jax.Array,
    ) -> tuple[PyTree, Seen]:
        def example_loss(params: PyTree, example: PyTree) -> tuple[jax.Array, PyTree]:
            inputs, label, targets, dropout_key = example
            one = Batch(_as_batch(inputs), _as_batch(label), jnp.ones(1, bool))
            needed = {name: _for_example(received[name], targets[name]) for name in received}
            loss, aux = loss_fn(params, model_state, one, needed, warmup_factor, dropout_key)
            _check_unchanged(model_state, aux.model_state)
            return loss, (aux.cross_entropy, aux.losses, aux.correct, aux.metrics)

        if is_shared:
            _check_precision(params)
        size = len(batch.mask)
        targets = {name: _by_example(value, size) for name, value in received.items()}
        examples = (batch.inputs, batch.labels, targets, jax.random.split(key, size))
        bounds = mechanism.clip * _relative_weights(objective, batch)
        grads, (cross_entropies, parts, correct, metrics) = privacy.noisy_mean(
            jax.grad(example_loss, has_aux=True),
            mechanism,
            params,
            examples,
            jnp.where(batch.mask, bounds, 0.0),
            batch.noise_key,
            noise_share,
        )
        return grads, Seen(
            _hide_non_finite(losses.masked_mean(cross_entropies, batch.mask), params),
            {name: losses.masked_mean(values, batch.mask) for name, values in parts.items()},
            jnp.where(batch.mask, correct, 0).sum(dtype=jnp.int32),
            model_state,
            {},
            custom_loss.mean_over_examples(metrics, batch.mask),
        )

    return centring.with_centring(gradient_fn)


def _as_batch(example: PyTree) -> PyTree:
    return jax.tree.map(lambda x: x[None], example)


def _by_example(received: Any, size: int) -> jax.Array:
    """Returns the array of a feature loss's input, with the `size` examples as its first axis.

    An example has several rows of features if there is one for each token.
    """
    if isinstance(received, needs.NeighborFeatures | needs.NeighborLogits):
        degree, _, width = received[0].shape
        return received[0].reshape(degree, size, -1, width).swapaxes(0, 1)
    if received.ndim == 0:
        return jnp.broadcast_to(received, size)
    return received.reshape(size, -1, received.shape[-1])


def _for_example(received: Any, rows: jax.Array) -> Any:
    """Returns a feature loss's input for a batch of one example, from an entry of `_by_example`."""
    if isinstance(received, needs.NeighborFeatures | needs.NeighborLogits):
        return type(received)(rows, received.mask)
    return rows


def _relative_weights(objective: Objective, batch: PrivateBatch) -> jax.Array:
    """Returns each example's class weight, divided by the largest one.

    The clipping norms are scaled by these, because clipping to one norm would undo the weights.
    """
    if not objective.class_weights:
        return jnp.ones(batch.mask.shape, jnp.float32)
    weights = jnp.asarray(objective.class_weights, jnp.float32)
    return (weights / weights.max())[batch.labels]


def _check_precision(params: PyTree) -> None:
    for leaf in jax.tree.leaves(params):
        if leaf.dtype not in (jnp.float32, jnp.float64):
            raise ValueError(
                f"Shared noise does not support trainable parameters in {leaf.dtype}, because each site "
                "would round its gradient coarsely before the sum. Store them in float32."
            )


def _check_unchanged(before: PyTree, after: PyTree) -> None:
    """Raises ValueError if the traced forward pass has updated the model's state."""
    pairs = zip(jax.tree.leaves(before), jax.tree.leaves(after), strict=True)
    if any(old is not new for old, new in pairs):
        raise ValueError(privacy.BATCH_NORM)


def _hide_non_finite(loss: jax.Array, params: PyTree) -> jax.Array:
    """Returns a loss that is finite exactly if the parameters are.

    The trainer stops or skips a step at a non-finite loss. The other agents would notice that, so it
    must not depend on the examples.
    """
    finite = jnp.stack([jnp.isfinite(leaf).all() for leaf in jax.tree.leaves(params)]).all()
    return jnp.where(finite, jnp.nan_to_num(loss), jnp.nan)
