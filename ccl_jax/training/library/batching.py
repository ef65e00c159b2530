"""Stacked mini-batches from arrays in memory."""

import functools
import itertools
from collections.abc import Iterator, Sequence
from typing import Any

import jax
import numpy as np

from ccl_jax import privacy
from ccl_jax._core import messages, ranges
from ccl_jax._core.batch import Batch
from ccl_jax._core.randomness import check_seed
from ccl_jax.data import feeds, site_batches
from ccl_jax.data.missing_values import MissingValues, refuse_masked, refuse_overflow
from ccl_jax.data.partition import Partition
from ccl_jax.privacy import PrivateBatch
from ccl_jax.training.library import budget
from ccl_jax.training.library.annotated_batch import AnnotatedBatch
from ccl_jax.training.library.arguments import check_leading_axes

PyTree = Any


@messages.python_names()
def batches(
    inputs: PyTree,
    labels: Any,
    partition: Partition | Sequence[Any],
    batch_size: int,
    *,
    epochs: int = 1,
    start_epoch: int = 0,
    seed: int = 0,
    weights: Any = None,
    site_batch_sizes: Sequence[int | None] | None = None,
) -> Iterator[Batch]:
    """Iterates over stacked mini-batches, in the same order as the trainer.

    In each epoch, every agent sees each of its samples once. If the agents need different numbers of
    batches, each spreads its samples evenly over the epoch, so that every step represents all the
    data. All batches have the same shape: they are padded with samples of the same agent, repeated if
    necessary. Their mask is False: they enter batch statistics, but their losses are ignored. The first
    missing input or infinite value in a batch causes a warning.

    An agent with fewer samples than an epoch has steps has some empty batches. "fedavg" with weights or
    sampling then trains on the first example of the padding, so that the agent keeps its weight. This
    needs the batch as it was returned, or changed by `batch._replace(inputs=...)` or `jax.tree.map`.

    Args:
      inputs: The training inputs: an array or a pytree of arrays `[samples, ...]`, of any dtype.
        Memory-mapped arrays are read one batch at a time.
      labels: `[samples]`, the training labels; or the targets of a `loss_fn`, in the form of `inputs`.
      partition: A `Partition`, or a sequence with one array of sample indices per agent.
      batch_size: The number of samples per step of the largest agent.
      epochs: The number of epochs to iterate over.
      start_epoch: The number of epochs already done. If you call this function once per epoch, pass
        the epoch's index here, so that every epoch is shuffled differently.
      seed: The seed of the shuffling.
      weights: The nonnegative weights of the losses, `[samples]` or `[samples, tokens]`. They become the
        `mask` of each batch, with 0 for padding. "tree-all-reduce" then minimizes the weighted mean over
        the examples or tokens of all agents. With gossip, the weights apply within each agent's batch.
        Feature losses skip entries of weight 0, and weight all others equally.
      site_batch_sizes: The `site_batch_size` of `train_at_site` for each agent; None means
        whole batches. An agent uses a random subset of each batch, with larger weights in the `mask`, so
        that the expected gradient is unchanged. The subsets are repeated as padding up to the largest
        size. Batch statistics therefore equal those of a real site if its size divides the largest.
        To change such a batch, use `batch._replace(inputs=...)` or `jax.tree.map`. A new `Batch` would
        pass the larger weights to a `loss_fn`, which is wrong if it multiplies its losses by the mask.

    Returns:
      An iterator of `Batch` with NumPy arrays. An epoch has `ceil(largest shard / batch_size)` steps.

    Raises:
      ValueError: If the arrays differ in length or do not match the partition, if an entry with a
        weight above 0 is masked, or if the labels are the integers -1 and 1. The iterator raises it
        for a missing target with a weight above 0, and for a number that does not fit in JAX's 32 bits.

    Example:
      >>> inputs, labels = np.arange(12.0).reshape(6, 2), np.array([0, 0, 1, 1, 1, 1])
      >>> for batch in ccl_jax.batches(inputs, labels, [[0, 1], [2, 3, 4, 5]], batch_size=2):
      ...     print(batch.inputs.shape, batch.mask.tolist())
      (2, 2, 2) [[True, False], [True, True]]
      (2, 2, 2) [[True, False], [True, True]]
    """
    refuse_masked("The dataset", (inputs, labels), weights)
    inputs, labels, samples = as_arrays(inputs, labels)
    shards = _as_partition(partition, samples)
    ranges.check_range("epochs", epochs, ranges.at_least(0))
    ranges.check_range("start_epoch", start_epoch, ranges.at_least(0))
    check_seed(seed)
    feeds.steps_per_epoch(shards, batch_size)  # Checks the batch size before the first iteration.
    shuffler = feeds.Shuffler(shards, batch_size, seed)
    if weights is not None:
        weights = as_weights(weights, samples)
    _refuse_signs(labels, weights)
    _check_range_of_targets(labels)
    sizes = _as_batch_sizes(site_batch_sizes, shards.agents, batch_size)

    if min(sizes) < batch_size:
        warn_about_ignored_labels(labels, weights)

    has_empty_batches = shards.sizes.min() < shuffler.steps
    missing_values = MissingValues()

    def batch_at(epoch: int, position: int, rows: np.ndarray, is_real: np.ndarray) -> Batch:
        mask, origin, spare = weighted_mask(rows, is_real, weights), None, None
        if has_empty_batches:
            spare = weighted_mask(rows, feeds.filled(is_real) & ~is_real, weights)[:, : max(sizes)]
        if min(sizes) < batch_size:
            rows, scaled, positions = site_batches.subsample(
                rows, mask, range(len(sizes)), sizes, seed=seed, epoch=epoch, position=position
            )
            mask, origin = scaled, (mask, positions)
        batch = _select(inputs, labels, rows, mask, missing_values)
        return (
            batch if origin is None and spare is None else AnnotatedBatch.of(batch, origin, spare)
        )

    def iterate() -> Iterator[Batch]:
        # The trainer counts epochs from 1.
        for epoch in range(start_epoch + 1, start_epoch + epochs + 1):
            order = zip(*shuffler.rows_and_mask(epoch), strict=True)
            for position, (rows, is_real) in enumerate(order):
                yield batch_at(epoch, position, rows, is_real)

    return iterate()


@messages.python_names()
def private_batches(
    inputs: PyTree,
    labels: Any,
    partition: Partition | Sequence[Any],
    mechanism: "privacy.Mechanism",
    *,
    seed: int | None = None,
    groups: Any = None,
) -> Iterator[PrivateBatch]:
    """Iterates over the Poisson batches and noise keys of differentially private training.

    The iterator ends after `mechanism.steps` batches, when the privacy budget is spent. Use each batch
    for one step only.

    Args:
      inputs: The training inputs: an array or a pytree of arrays `[samples, ...]`.
      labels: `[samples]`, the training labels; or the targets of a `loss_fn`, in the form of `inputs`.
      partition: A `Partition`, or a sequence with one array of sample indices per agent.
      mechanism: The result of `privacy.calibrate`.
      seed: The seed of a simulation, whose mechanism has `secret=False`; the default is 0.
      groups: `[samples]`, the name or number of each sample's group, such as its patient. It is
        required if the mechanism has a `group_size`. A group must belong to one agent.

    Returns:
      An iterator of `PrivateBatch` with NumPy arrays, padded to `mechanism.padded_batch_size`.

    Raises:
      ValueError: If an agent has more samples than the mechanism is calibrated for, or if a secret
        mechanism is given a seed.

    Example:
      >>> def apply_fn(w, x):
      ...     return x, x @ w
      >>> x, y = np.ones((400, 5), np.float32), np.zeros(400, int)
      >>> shards, ring = np.arange(400).reshape(4, 100), ccl_jax.graphs.make("ring", 4)
      >>> mechanism = ccl_jax.privacy.calibrate(3.0, steps=20, dataset_size=100, sampling_rate=0.5)
      >>> init, step = ccl_jax.make_train_step(apply_fn, ring, optax.sgd(0.1), privacy=mechanism)
      >>> state, step = init(jnp.zeros((5, 2)), x[:1]), jax.jit(step)
      >>> for batch in ccl_jax.private_batches(x, y, shards, mechanism):
      ...     state, _ = step(state, batch)
      >>> int(state.step), round(mechanism.epsilon(), 1)
      (20, 3.0)
    """
    if mechanism.secret and seed is not None:
        raise ValueError(
            "A seed would reveal the noise of a secret mechanism. Remove the seed, or calibrate with "
            "secret=False for a simulation that is not private."
        )
    refuse_masked("The dataset", (inputs, labels, groups))
    inputs, labels, samples = as_arrays(inputs, labels)
    _refuse_signs(labels, None)
    _check_range_of_targets(labels)
    shards = _as_partition(partition, samples)
    check_seed(seed or 0)
    if groups is not None:
        groups = _as_groups(groups, shards, samples)
    sampler = privacy.Sampler(mechanism, shards, seed or 0, groups)
    missing_values = MissingValues()

    def iterate() -> Iterator[PrivateBatch]:
        for epoch in itertools.count(1):
            keys = sampler.noise_keys(epoch, feeds.ALL_AGENTS)
            for rows, mask, key in zip(*sampler.rows_and_mask(epoch), keys, strict=True):
                batch = _select(inputs, labels, rows, mask, missing_values)
                yield budget.sampled(mechanism, *batch, key)

    return itertools.islice(iterate(), mechanism.steps)


def as_arrays(inputs: PyTree, labels: Any) -> tuple[PyTree, PyTree, int]:
    """Returns both pytrees with NumPy leaves, and the number of samples."""
    is_tuple_of_numbers = isinstance(labels, tuple) and all(map(np.isscalar, labels))
    if isinstance(labels, list) or is_tuple_of_numbers:
        labels = np.asarray(labels)
    inputs, labels = jax.tree.map(np.asarray, (inputs, labels))
    shape = jax.tree.leaves((labels, inputs))[0].shape[:1] or (1,)
    fix = "Pass arrays, not lists, with one row per label."
    check_leading_axes("labels", labels, shape, fix)
    check_leading_axes("inputs", inputs, shape, fix)
    return inputs, labels, shape[0]


def _check_range_of_targets(targets: PyTree) -> None:
    """Checks the leaves with one number per sample. Others may be too large to read in advance."""
    refuse_overflow(
        "The array of targets", [x for x in jax.tree.leaves(targets) if x.size == len(x)]
    )


def _refuse_signs(labels: PyTree, weights: np.ndarray | None) -> None:
    """The built-in loss would ignore the class -1, and a compiled step cannot detect that."""
    if not (isinstance(labels, np.ndarray) and labels.ndim == 1 and labels.dtype.kind == "i"):
        return
    counted = labels if weights is None else labels[weights.reshape(len(labels), -1).any(axis=1)]
    if np.unique(counted).tolist() == [-1, 1]:
        raise ValueError(
            "The labels are -1 and 1, but the built-in loss ignores samples with a negative label. Use "
            "the labels 0 and 1, or convert them to floats for a loss_fn of your own."
        )


def warn_about_ignored_labels(labels: PyTree, weights: np.ndarray | None) -> None:
    """Warns if examples that the built-in loss ignores would take part in the choice of a subset."""
    if not (isinstance(labels, np.ndarray) and labels.ndim == 1 and labels.dtype.kind == "i"):
        return
    is_drawn = True if weights is None else weights.reshape(len(labels), -1).any(axis=1)
    if (is_drawn & (labels < 0)).any():
        messages.warn(
            "Some labels are negative. If the loss ignores these examples, a smaller batch changes the "
            "weight of its site. Give them the weight 0 with the argument weights."
        )


def _as_groups(groups: Any, shards: Partition, samples: int) -> np.ndarray:
    """Returns the groups as an array, and checks that no two agents share one."""
    groups = np.asarray(groups)
    check_leading_axes("groups", groups, (samples,), "Pass one group per label.")
    by_agent = np.concatenate([np.unique(groups[shard]) for shard in shards.indices])
    names, holders = np.unique(by_agent, return_counts=True)
    if holders.max() > 1:
        raise ValueError(
            f"The group {names[holders.argmax()]} has samples at {holders.max()} agents, each of which "
            "would spend the whole budget on it. Assign every group to one agent."
        )
    return groups


def as_weights(weights: Any, samples: int) -> np.ndarray:
    """Returns the checked weights of the losses."""
    refuse_masked("weights", weights)
    weights = np.asarray(weights)
    check_leading_axes("weights", weights, (samples,), "Pass one row of weights per label.")
    if weights.dtype.kind in "OSU" or not 0 <= weights.min() <= weights.max() < np.inf:
        raise ValueError(
            "weights contains a negative, infinite or missing value. Pass finite numbers, and use 0 "
            "to ignore a sample."
        )
    refuse_overflow("weights", weights)
    return weights


def _select(
    inputs: PyTree,
    labels: PyTree,
    rows: np.ndarray,
    mask: np.ndarray,
    missing_values: MissingValues,
) -> Batch:
    """Returns the checked batch of the samples `rows [agents, batch]`, with this mask."""

    def take(name: str, array: np.ndarray) -> np.ndarray:
        chosen = array[rows.ravel()]
        refuse_overflow(name, chosen, rows.ravel())
        return chosen.reshape(*rows.shape, *array.shape[1:])

    inputs = jax.tree.map(functools.partial(take, "The array of inputs"), inputs)
    labels = jax.tree.map(functools.partial(take, "The array of targets"), labels)
    missing_values.check(inputs, labels, mask, rows)
    return Batch(inputs, labels, mask)


def weighted_mask(rows: np.ndarray, is_real: np.ndarray, weights: np.ndarray | None) -> np.ndarray:
    """Returns the mask of the samples `rows`: their weights, if there are any, and 0 for padding."""
    if weights is None:
        return is_real
    mask = weights[rows]
    mask[~is_real] = 0
    return mask


def _as_batch_sizes(sizes: Any, agents: int, batch_size: int) -> list[int]:
    """Returns the argument `site_batch_sizes` with a number for every agent."""
    if sizes is None:
        return [batch_size] * agents
    if np.shape(sizes) != (agents,):
        raise ValueError(
            f"site_batch_sizes is {sizes!r}. Pass a list with a size or None for each of the {agents} "
            "agents."
        )
    return [
        site_batches.checked_size(f"site_batch_sizes[{agent}]", size, batch_size)
        for agent, size in enumerate(sizes)
    ]


def _as_partition(partition: Partition | Sequence[Any], samples: int) -> Partition:
    """Converts a sequence of index arrays, and checks that all indices exist."""
    if not isinstance(partition, Partition):
        shards = tuple(map(np.asarray, partition)) if np.iterable(partition) else ()
        if not shards or any(x.ndim != 1 or (x.size and x.dtype.kind not in "iu") for x in shards):
            raise ValueError(
                "partition must contain one array of integer sample indices per agent. Build it with "
                "ccl_jax.data.partition.make, or convert boolean masks with np.flatnonzero."
            )
        partition = Partition("partition", shards)
    largest = max(int(shard.max()) for shard in partition.indices)
    if largest >= samples:
        raise ValueError(
            f"The partition contains index {largest}, but there are only {samples} samples. Build "
            "the partition from the same labels."
        )
    return partition
