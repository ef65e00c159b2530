"""Evaluation: how good each agent's model is, how good their mean is, and how much they disagree.

Papers differ in what they report (local models, the consensus model, each agent's own distribution), so
all of it is measured: mean, min, max and std over the agents' own models on the whole test set, their
accuracy by class, the consensus model (the parameter mean), and the consensus distance. Sums are masked
and divided once, so every test image counts exactly once whatever the batch size. Metrics that are
registered (`metrics`) are given the logits of all of them.

It runs where training does: each device shows the test set to its own agents, and the consensus model
its share of it. Models never come to the host. If all agents have the same model, it is evaluated once.
"""

import functools
import math
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.sharding import PartitionSpec

from ccl_jax import lowering, models
from ccl_jax.data import augment, feeds
from ccl_jax.data.dataset import Dataset, DatasetInfo, StreamedDataset
from ccl_jax.devices.parallel import BATCH, Plan
from ccl_jax.models import finetuning
from ccl_jax.models.finetuning import Model
from ccl_jax.network.device_blocks import AXIS
from ccl_jax.training import metrics

PyTree = Any

# Agents whose models a TPU evaluates at once: their channels lie side by side in its lanes.
TOGETHER_ON_TPU = 8

# Multiples of 1, 2 and 5 in which people count.
_INTERVALS = tuple(step * 10**power for power in range(6) for step in (1, 2, 5))


class Evaluation(NamedTuple):
    """How good the agents' models are, and their mean.

    Attributes:
      local_accuracy: `[agents]` float64 in [0, 1], each agent's model on the whole test set.
      local_loss: `[agents]` float64, mean cross-entropy of the same.
      consensus_accuracy: Accuracy of the mean model.
      consensus_loss: Cross-entropy of the mean model.
      consensus_distance: Root of the mean squared l2 distance of the agents to the mean model.
      accuracy_by_class: `[agents, classes]` float64, each agent's model on the test images of each
        class, NaN for a class without any; None if not measured.
      metrics: What is recorded of `ccl_jax.training.metrics`, by name.
    """

    local_accuracy: np.ndarray
    local_loss: np.ndarray
    consensus_accuracy: float
    consensus_loss: float
    consensus_distance: float
    accuracy_by_class: np.ndarray | None = None
    metrics: dict[str, float] = {}  # noqa: RUF012 (never changed, always replaced)

    def summary(self, class_counts: np.ndarray | None = None) -> dict[str, float]:
        """The scalars that tables show.

        Args:
          class_counts: `[agents, classes]` training samples. Adds the mean over agents of
            `own_distribution_accuracy`.
        """
        local, own = self.local_accuracy, {}
        if class_counts is not None and self.accuracy_by_class is not None:
            accuracy = own_distribution_accuracy(self.accuracy_by_class, class_counts)
            # The metric is undefined if the test set has none of the agents' classes.
            if not np.isnan(accuracy).all():
                own["local_accuracy_own_distribution"] = float(np.nanmean(accuracy))
        if self.accuracy_by_class is not None:
            # Classes without test samples are NaN.
            balanced = np.nanmean(self.accuracy_by_class, axis=1)
            own["local_balanced_accuracy_mean"] = float(balanced.mean())
        return {
            "local_accuracy_mean": float(local.mean()),
            "local_accuracy_min": float(local.min()),
            "local_accuracy_max": float(local.max()),
            "local_accuracy_std": float(local.std()),
            **own,
            "local_loss_mean": float(self.local_loss.mean()),
            "consensus_accuracy": self.consensus_accuracy,
            "consensus_loss": self.consensus_loss,
            "consensus_distance": self.consensus_distance,
            **self.metrics,
        }


def own_distribution_accuracy(
    accuracy_by_class: np.ndarray, class_counts: np.ndarray
) -> np.ndarray:
    """Accuracy of each agent on a test set whose classes are as frequent as in its training data.

    Args:
      accuracy_by_class: `[agents, classes]`, NaN for classes without test images, which are left out.
      class_counts: `[agents, classes]` training samples.

    Returns:
      `[agents]`: sum over classes c of p_ic accuracy_ic, with p_ic the share of class c in the samples
      of agent i; NaN for an agent without samples of tested classes.
    """
    tested = ~np.isnan(accuracy_by_class)
    samples = np.where(tested, class_counts, 0)
    correct = (samples * np.where(tested, accuracy_by_class, 0)).sum(axis=1)
    total = samples.sum(axis=1)
    return np.divide(correct, total, out=np.full(len(total), np.nan), where=total > 0)


def consensus(tree: PyTree) -> PyTree:
    """The mean over agents of every leaf `[agents, ...]`."""
    return jax.tree.map(lambda x: x.mean(axis=0), tree)


@jax.jit
def consensus_distance(params: PyTree) -> jax.Array:
    """sqrt(mean over agents of ||x_i - mean x||^2): how much the agents disagree; scalar."""
    return jnp.sqrt(_squared_distances(params, consensus(params)).mean())


def _mean_in_order(rows: jax.Array) -> jax.Array:
    """Like `rows.mean(axis=0)`, for which XLA chooses the order of the sum by shape and layout."""
    dtype = jax.eval_shape(jnp.mean, rows).dtype
    rows = rows.astype(np.promote_types(dtype, np.float32))
    total, _ = jax.lax.scan(lambda total, row: (total + row, None), rows[0], rows[1:])
    return (total / len(rows)).astype(dtype)


def _squared_distances(params: PyTree, mean: PyTree) -> jax.Array:
    """`[agents]` squared l2 distances of models, leaves `[agents, ...]`, to one."""
    square = lambda x, m: jnp.square(x - m[None]).reshape(len(x), -1).sum(axis=1)
    return jax.tree.reduce(jnp.add, jax.tree.map(square, params, mean))


def interval(training_passes: float, evaluation_passes: float) -> int:
    """The fewest epochs (1, 2, 5, 10, ...) at which evaluating costs under a tenth of training.

    Args:
      training_passes: Forward passes that an epoch of training is worth.
      evaluation_passes: Forward passes of one evaluation.
    """
    cheap = (k for k in _INTERVALS if evaluation_passes < 0.1 * k * training_passes)
    return next(cheap, _INTERVALS[-1])


class Evaluator:
    """Evaluates models on a dataset's test set.

    A set in memory is kept on every device; of a streamed one each batch is decoded once an evaluation
    and shown to all models. Test images that cannot be read are left out, as in training.

    One compiled program does it all: every device shows some of its models shares of the images. The
    agents' own models see all shares, the consensus model one on each device.

    Args:
      model: Returns (features, logits) for one agent.
      dataset: Where the test images come from.
      batch_size: Images a forward pass. None: 500, but 25 of a set in memory on a CPU, as what they
        need stays in its caches.
      plan: Where the agents are; default: all on one device.
      workers: Threads that decode a streamed set.
      max_unreadable: Test images of a streamed set that may be unreadable.
      agents_at_once: The largest number of models that a device evaluates at once.
    """

    def __init__(
        self,
        model: Model,
        dataset: Dataset | StreamedDataset,
        batch_size: int | None = None,
        *,
        plan: Plan | None = None,
        workers: int = 16,
        max_unreadable: int = 10,
        agents_at_once: int | None = None,
    ) -> None:
        forget_own(model)
        self._plan = plan or Plan()
        self._model, frozen = finetuning.divide(model)
        self._dataset, self._frozen = dataset, self._plan.replicate(frozen)
        fastest = TOGETHER_ON_TPU if lowering.platform() == "tpu" else 1
        self._together = lowering.group_size(fastest, agents_at_once)
        streamed = isinstance(dataset, StreamedDataset)
        if batch_size is None:
            batch_size = 500 if streamed else images_per_pass()
        self._batch_size = batch_size
        self._chunks: dict[int, Any] = {}
        self._workers, self._skipped = workers, feeds.Skipped(max_unreadable)

    def __call__(
        self, params: PyTree, model_state: PyTree, *, with_mean: bool = True
    ) -> Evaluation:
        """Evaluates all agents' models and their mean; all processes must call it.

        Args:
          params: Leaves `[agents, ...]`, where the plan has put them.
          model_state: Likewise.
          with_mean: If False, the mean model sees no image: its accuracy and loss are NaN, and
            registered metrics are left out.
        """
        plan = self._plan
        stacked = plan.on_mesh((params, model_state))
        agents = jax.tree.leaves(params)[0].shape[0]
        block = agents // plan.blocks
        # One agent after another where this is what convolutions are fastest at.
        together = math.gcd(block, self._together)
        info, platform, logits = DatasetInfo.of(self._dataset), lowering.platform(), []
        key = (self._model, info, plan.mesh, together, platform, bool(metrics.REGISTRY))
        try:
            share, average = programs(*key)
        except TypeError:  # The model has an array among its attributes, which cannot be looked up.
            share, average = programs.__wrapped__(*key)
        mean, distances = average(stacked)
        squares, squares_with_state = plan.fetch(distances)
        are_identical = not np.any(squares_with_state)

        shape = (plan.blocks, plan.batch_devices, together)
        shares = math.prod(shape)
        # The first share that is shown to each model, and how many: devices with the same agents divide
        # them.
        several = np.int32(plan.blocks * together)
        all_shares = np.broadcast_to(several * np.arange(shape[1])[None, :, None], shape)
        each_one, of_mean = np.arange(shares), np.int32(with_mean or are_identical)
        classes = self._dataset.num_classes
        hits, losses = np.zeros((plan.blocks, block, classes)), np.zeros((plan.blocks, block))
        whole, sizes = np.full(2, 0.0 if with_mean else np.nan), np.zeros(classes, np.int64)
        for labels, chunk in self._images(shares):
            # All are under way before the first result is waited for.
            first = plan.each(all_shares.ravel())
            found = {
                start: share(stacked, self._frozen, chunk, start, first, several)
                for start in range(0, 0 if are_identical else block, together)
            }
            found_mean = share(mean, self._frozen, chunk, 0, plan.each(each_one), of_mean)
            found, found_mean = plan.fetch((found, found_mean))
            for start, sums in found.items():
                models = slice(start, start + together)
                by_device = [np.asarray(x, np.float64).reshape(*shape, -1) for x in sums[:2]]
                hits[:, models] += by_device[0].sum(axis=1)
                losses[:, models] += by_device[1].sum(axis=(1, 3))
            if are_identical:
                hits += np.asarray(found_mean[0], np.float64).sum(axis=0)
                losses += np.asarray(found_mean[1], np.float64).sum()
            whole += [np.asarray(x, np.float64).sum() for x in found_mean[:2]]
            real = labels != feeds.PADDING
            sizes += np.bincount(labels[real], minlength=classes)
            if metrics.REGISTRY and with_mean:
                by_model = _in_order([*found.values()], found_mean, shape, agents)
                logits.append((by_model[real], labels[real]))
        size, hits = sizes.sum(), hits.reshape(agents, classes)
        distance = math.sqrt(np.asarray(squares, np.float64).mean())
        return Evaluation(
            hits.sum(axis=1) / size,
            losses.reshape(agents) / size,
            float(whole[0] / size),
            float(whole[1] / size),
            distance,
            hits / np.where(sizes > 0, sizes, np.nan),
            _measure(logits),
        )

    def _images(self, shares: int) -> Any:
        """Labels of a chunk of the test set, `PADDING` where there is no image, and the chunk.

        Chunks are `[rows, batch, ...]` with a multiple of `shares` rows.
        """
        dataset, plan = self._dataset, self._plan
        size = len(dataset.test_labels)
        if isinstance(dataset, StreamedDataset):
            # A batch at a time, which is divided into shares.
            batch = -(-min(self._batch_size, size) // shares)
            rows = shares
        else:
            rows = -(-size // min(self._batch_size, size))
            rows = -(-rows // shares) * shares
            batch = -(-size // rows)
        indices = np.full(-(-size // (rows * batch)) * rows * batch, feeds.PADDING)
        indices[:size] = np.arange(size)
        indices = indices.reshape(-1, rows, batch)
        if isinstance(dataset, StreamedDataset):
            decoded = feeds.decode_ahead(
                dataset.test, indices, dataset.stored_side, self._skipped, workers=self._workers
            )
            known = lambda labels, mask: np.where(mask, labels, feeds.PADDING).ravel()
            return ((known(*chunk[1:]), plan.replicate(chunk)) for chunk in decoded)
        if shares not in self._chunks:
            shown = np.maximum(indices[0], 0)
            whole = dataset.test_images[shown], dataset.test_labels[shown], indices[0] >= 0
            self._chunks[shares] = plan.replicate(jax.tree.map(jnp.asarray, whole))
        padding = (0, indices.size - size)
        labels = np.pad(dataset.test_labels, padding, constant_values=feeds.PADDING)
        return [(labels, self._chunks[shares])]


def _in_order(own: list[Any], mean: Any, shape: tuple[int, int, int], count: int) -> np.ndarray:
    """`[images, agents + 1, classes]`: the logits in what `share` returns, the mean model's last.

    Args:
      own: Of the agents' own models, some of each device at a time; empty if they equal the mean.
      mean: Of the mean model.
      shape: Blocks of agents, devices for each block, models at once.
      count: The number of agents.
    """
    # Where a device has not shown a share to a model, there are zeros.
    by_device = lambda found: found[2].reshape(*shape, -1, found[2].shape[-1])
    consensus = by_device(mean).sum(axis=(0, 1, 2))
    if not own:
        return np.stack([consensus] * (count + 1), axis=1)
    agents = np.concatenate([by_device(each).sum(axis=1) for each in own], axis=1)
    return np.stack([*agents.reshape(-1, *consensus.shape), consensus], axis=1)


def _measure(chunks: list[tuple[np.ndarray, np.ndarray]]) -> dict[str, float]:
    """What is recorded of registered metrics, given logits and labels; {} without any."""
    if not chunks:
        return {}
    logits, labels = map(np.concatenate, zip(*chunks, strict=True))
    found = np.array([metrics.measure(of_model, labels) for of_model in logits.swapaxes(0, 1)])
    return metrics.summary(found[:-1], found[-1:])


@functools.lru_cache(maxsize=16)
def programs(
    model: Model,
    info: DatasetInfo,
    mesh: jax.sharding.Mesh,
    together: int,
    platform: str,
    with_logits: bool = False,
) -> tuple[Any, Any]:
    """The programs that show models a share of the images, and that make their mean.

    Runs with the same network and data share them, whatever their method.

    Args:
      model: Returns (features, logits) for one agent.
      info: How images are normalised.
      mesh: Where the agents are.
      together: How many agents of a device are evaluated at once.
      platform: What it is compiled for, as `lowering.platform` says.
      with_logits: Whether the first also returns logits, for registered metrics.
    """
    del platform  # Tells programs apart.
    shares = mesh.size * together

    def batch_sums(frozen, params, model_state, images, labels, mask):
        whole = finetuning.join(model, frozen)
        _, logits = _forward(whole, info, params, model_state, images)
        loss = optax.losses.softmax_cross_entropy_with_integer_labels(logits, labels)
        hit = (logits.argmax(axis=-1) == labels) & mask
        of_class = labels[:, None] == jnp.arange(info.num_classes)[None]
        hits = (hit[:, None] & of_class).sum(axis=0, dtype=jnp.int32)
        return hits, jnp.where(mask, loss, 0.0).sum(), logits if with_logits else None

    def share(stacked, frozen, chunk, start, first, several):
        chunk = jax.tree.map(lambda x: x.reshape(shares, -1, *x.shape[1:]), chunk)

        def one_model(variables, first):
            def show(i, sums):
                images = jax.tree.map(lambda x: x[first + i], chunk)
                hits, losses, logits = jax.lax.map(
                    lambda b: batch_sums(frozen, *variables, *b), images
                )
                hits, at = sums[0] + hits.sum(axis=0), first + i
                losses = sums[1].at[at].set(losses.sum())
                return hits, losses, sums[2].at[at].set(logits) if with_logits else None

            logits = jnp.zeros((*chunk[1].shape, info.num_classes)) if with_logits else None
            none = jnp.zeros(info.num_classes, jnp.int32), jnp.zeros(shares), logits
            return jax.lax.fori_loop(0, several, show, none)

        cut = lambda x: jax.lax.dynamic_slice_in_dim(x, start, together)
        return lowering.over_agents(one_model)(jax.tree.map(cut, stacked), first)

    def mean_over_agents(x):
        # Each device sums a part of the numbers, in the order of the agents: sums are the same on any
        # number of devices, and none has to hold all models.
        numbers = x.reshape(len(x), -1)
        padded = jnp.pad(numbers, [(0, 0), (0, -numbers.shape[1] % mesh.shape[AXIS])])
        part = jax.lax.all_to_all(padded, AXIS, split_axis=1, concat_axis=0, tiled=True)
        mean = _mean_in_order(part)
        # The mean of equal numbers can round to another, which would hide that models are identical.
        mean = jnp.where((part == part[:1]).all(axis=0), part[0].astype(mean.dtype), mean)
        mean = jax.lax.all_gather(mean, AXIS, tiled=True)
        return mean[: numbers.shape[1]].reshape(x.shape[1:])

    def average(stacked):
        mean = jax.tree.map(mean_over_agents, stacked)
        again = jax.tree.map(lambda m, x: jnp.broadcast_to(m[None], x.shape), mean, stacked)
        as_floats = jax.tree.map(lambda x, m: x.astype(m.dtype), stacked, mean)
        return again, (_squared_distances(stacked[0], mean[0]), _squared_distances(as_floats, mean))

    spread, each = PartitionSpec(AXIS), PartitionSpec((AXIS, BATCH))
    options = dict(mesh=mesh, check_vma=False)
    share = jax.shard_map(
        share,
        in_specs=(spread, PartitionSpec(), PartitionSpec(), PartitionSpec(), each, PartitionSpec()),
        out_specs=each,
        **options,
    )
    average = jax.shard_map(average, in_specs=spread, out_specs=spread, **options)
    return jax.jit(share), jax.jit(average)


def features_and_logits(
    model: Model, info: DatasetInfo, variables: dict[str, PyTree], images: jax.Array
) -> tuple[jax.Array, jax.Array]:
    """One model's features and logits; compiled once for each number of images.

    Args:
      model: A flax module, images -> (features, logits).
      info: How the dataset is normalised.
      variables: Of one model: "params", perhaps "batch_stats".
      images: `[n, H, W, C]` pixels, of which the middle is seen.

    Returns:
      `[n, F]` and `[n, classes]` float32.
    """
    size = min(images_per_pass(), max(1, len(images)))
    model, frozen = finetuning.divide(model)
    try:
        program = _in_batches_compiled(model, info, size)
    except TypeError:  # As in `Evaluator`. It is then compiled in every call.
        program = _in_batches_compiled.__wrapped__(model, info, size)
    return program(frozen, variables, images)


def forget_own(model: Model) -> None:
    """Drops compiled programs where a model is a user's own, before a run trains or is loaded.

    In a notebook, a cell may have changed a function that the model calls. The model is then equal to
    that of before, and its programs would go on with the old function.
    """
    if not models.is_built_in(model):
        programs.cache_clear()
        _in_batches_compiled.cache_clear()


def images_per_pass() -> int:
    """Images a forward pass: as many as a processor's caches hold, or keep an accelerator busy."""
    return 25 if lowering.platform() == "cpu" else 500


def _in_batches(
    model: Model,
    info: DatasetInfo,
    size: int,
    frozen: PyTree,
    variables: PyTree,
    images: jax.Array,
) -> tuple[jax.Array, jax.Array]:
    model = finetuning.join(model, frozen)
    params, state = variables["params"], {k: v for k, v in variables.items() if k != "params"}
    number, rest = len(images), -len(images) % size
    padded = jnp.pad(images, [(0, rest), (0, 0), (0, 0), (0, 0)])
    batches = padded.reshape(-1, size, *images.shape[1:])
    found = jax.lax.map(lambda batch: _forward(model, info, params, state, batch), batches)
    return jax.tree.map(lambda x: x.reshape(-1, x.shape[-1])[:number], found)


@functools.lru_cache(maxsize=64)
def _in_batches_compiled(model: Model, info: DatasetInfo, size: int) -> Any:
    return jax.jit(functools.partial(_in_batches, model, info, size))


def _forward(
    model: Model,
    dataset: Dataset | StreamedDataset | DatasetInfo,
    params: PyTree,
    state: PyTree,
    images: jax.Array,
) -> tuple[jax.Array, jax.Array]:
    """Features and logits of images as the dataset has them, which are cropped and normalised."""
    images = augment.centre_crop(images, dataset.image_shape[:2])
    images = augment.normalize(images, dataset.mean, dataset.std, dataset.scale)
    return models.apply_eval(model, params, state, images)
