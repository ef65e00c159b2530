"""A site's own examples, and their batches."""

import functools
import hashlib
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from ccl_jax._core import messages
from ccl_jax._core.batch import Batch
from ccl_jax.data import feeds, site_batches
from ccl_jax.data.examples import Reader
from ccl_jax.privacy import Guarantee, Mechanism
from ccl_jax.sites.arrays import _columns, _reading
from ccl_jax.sites.driver import fingerprints
from ccl_jax.sites.driver.disclosure import Disclosure
from ccl_jax.training.library import batching, examples, grain_sources
from ccl_jax.training.library.annotated_batch import AnnotatedBatch
from ccl_jax.training.objective import Objective

RANDOM_DIGEST = hashlib.sha256(b"random").hexdigest()
"""Replaces the digest of values that differ each time they are read."""

_ROWS_PER_READ = 64


class Scan(NamedTuple):
    """The result of reading all data.

    Attributes:
      digest: The SHA-256 of all examples, weights and groups, or `target_digest` if they are random.
      target_digest: The SHA-256 of the targets, weights and groups, or `RANDOM_DIGEST` if those are.
      has_negative_label: Whether any integer among the targets is negative.
      largest_label: The largest integer among the targets.
      largest_magnitude: The largest absolute value among the floats.
      has_non_finite: Whether any float is missing, or is infinite in the precision of JAX.
    """

    digest: str = ""
    target_digest: str = ""
    has_negative_label: bool = False
    largest_label: float = -np.inf
    largest_magnitude: float = 0.0
    has_non_finite: bool = False

    def continuing(self, recorded: str) -> str:
        """Returns the `recorded` digest of a run if these may be its data, and otherwise `digest`.

        Two readings of random data can be equal by chance.
        """
        return recorded if recorded in (RANDOM_DIGEST, self.target_digest) else self.digest


class OrderedData(NamedTuple):
    """A form of the argument `data` with which a task draws the batches of its simulation.

    Attributes:
      examples: The examples.
      given: The data from which they were selected, with the names of any columns.
      steps: The number of steps of an epoch.
      order: Maps an epoch, counted from 1, to its rows and their mask, both `[steps, batch]`. A private
        run does not use it.
      disclosure: The messages of the task's run.
      guarantee: The statement of a private task.
      settings: Further values that must be equal at all sites of a new run.
      flags: The flags that connect the site, which are saved for --resume.
      digest: Replaces the SHA-256 of the examples, if these are computed from other data.
    """

    examples: Reader
    given: Any
    steps: int
    order: Callable[[int], tuple[np.ndarray, np.ndarray]]
    disclosure: Disclosure
    guarantee: Guarantee | None = None
    settings: Mapping[str, Any] = {}
    flags: Mapping[str, Any] = {}
    digest: str = ""


class SiteData:
    """The checked arguments of `train_at_site` that describe the data.

    Attributes:
      examples: The examples.
      scan: The result of reading them.
      digest: The digest of that scan.
      columns: The names of their columns, which the other sites compare.
      settings: The `OrderedData.settings`, which they compare too.
      flags: The `OrderedData.flags`.
      facts: Everything else that the other sites learn about the data.
      example: A batch with the shapes and dtypes of the run, which all sites have in common.
      own_example: A batch with the shapes and dtypes that this site computes.
      site_batch_size: The length of that batch.
      is_whole_batch: Whether that is the length of `example`.
      reader: Reads the batches ahead.
    """

    def __init__(
        self,
        data: Any,
        weights: Any,
        groups: Any,
        batch_size: int,
        seed: int,
        privacy: Mechanism | None,
        read_threads: int = 0,
        site_batch_size: Any = None,
        fills_empty_batches: bool = False,
    ) -> None:
        self._fills_empty_batches = fills_empty_batches
        if site_batch_size is not None:
            site_batches.check_not_private(privacy is not None)
        site_batch_size = site_batches.checked_size("site_batch_size", site_batch_size, batch_size)
        self._ordered = data if isinstance(data, OrderedData) else None
        if self._ordered is None:
            _check_marked_gaps("data", data)
            self.examples = examples.of("data", data, weights)
        else:
            self.examples, data = self._ordered.examples, self._ordered.given
        self.disclosure = None if self._ordered is None else self._ordered.disclosure
        self.guarantee = None if self._ordered is None else self._ordered.guarantee
        self.settings = {} if self._ordered is None else self._ordered.settings
        self.flags = {} if self._ordered is None else dict(self._ordered.flags)
        self._size = self.examples.size
        read_first = functools.partial(self.examples.take, np.zeros(1, int))
        self._has_weights = self.examples.has_weights
        if privacy is not None and self._has_weights:
            raise ValueError(
                "weights cannot be combined with privacy, which clips the gradient of each example. "
                "Pass the weights in the targets, and apply them in loss_fn."
            )
        if privacy is None and groups is not None:
            raise ValueError(
                "groups has no effect without privacy. Remove it, or make the step private."
            )
        needs_fixed_order = weights is not None or privacy is not None
        self._repeats_first_epoch = _must_repeat_first_epoch(data, needs_fixed_order)
        if self.examples.is_in_memory or not (
            read_threads and _reading.works_in_a_thread(read_first)
        ):
            read_threads = 0
        self.reader = _reading.Reader(read_threads)
        self._groups, self._privacy = groups, privacy
        self._batch_size, self._seed = batch_size, seed
        # The size of a private dataset is secret, and its batches do not depend on other sites.
        self.facts = {"examples": int(privacy.dataset_size) if privacy else self._size}
        if privacy and privacy.colluders:  # The roster outlasts this site's directory.
            self.facts["colluders"] = int(privacy.colluders)
        self.example = self.own_example = self._batch_function([self._size], 0, batch_size)(0)
        self.resize(site_batch_size)
        if (
            not self.is_whole_batch
            and self.examples.is_in_memory
            and isinstance(data, tuple | list)
        ):
            labels = batching.as_arrays(*data[:2])[1]
            batching.warn_about_ignored_labels(labels, self.examples.weights)
        numbered_groups = None if groups is None else np.unique(groups, return_inverse=True)[1]
        self.scan = _scan("data", self.examples, numbered_groups)
        if self._ordered is not None and self._ordered.digest:
            self.scan = self.scan._replace(digest=self._ordered.digest)
        self.digest, self.columns = self.scan.digest, _columns.of_data(data)

    def resize(self, site_batch_size: int) -> None:
        """Sets the length of the batches that this site computes."""
        self.site_batch_size = site_batch_size
        self.is_whole_batch = site_batch_size == self._batch_size
        if not self.is_whole_batch:
            self.own_example = self._batch_function([self._size], 0, site_batch_size)(0)

    def batches(self, sizes: Sequence[int], site: int, steps: range) -> Iterator[Any]:
        """Yields this site's rows of `ccl_jax.batches` for some steps, as `[1, batch, ...]`."""
        return self.reader.map(self._batch_function(sizes, site, self.site_batch_size), steps)

    def rows_of(self, sizes: Sequence[int], site: int, step: int, batch: Any) -> np.ndarray:
        """Returns the numbers of the examples in one of the `batches`, unless the run is private."""
        epoch, position = divmod(step, self.epoch_steps(sizes))
        rows, _ = self._order(sizes, site, epoch)
        return rows[position] if self.is_whole_batch else rows[position][batch.origin[1][0]]

    def epoch_steps(self, sizes: Sequence[int]) -> int:
        """Returns the number of steps of an epoch."""
        return self._ordered.steps if self._ordered else -(-max(sizes) // self._batch_size)

    def _order(self, sizes: Sequence[int], site: int, epoch: int) -> tuple[np.ndarray, np.ndarray]:
        """Returns the rows of an epoch, which counts from 0, and their mask."""
        if self._ordered is not None:
            return self._ordered.order(epoch + 1)
        rows, mask = feeds.order_of_agent(sizes, site, self._batch_size, epoch + 1, self._seed)
        return rows, feeds.filled(mask) if self._fills_empty_batches else mask

    def _batch_function(self, sizes: Sequence[int], site: int, length: int) -> Callable[[int], Any]:
        """Returns a function from the number of a step to its batch of `length` examples."""
        if self._privacy is not None:
            return self._private_batch_function(self._privacy)

        order = functools.lru_cache(maxsize=2)(functools.partial(self._order, sizes, site))

        def batch_of(step: int) -> Batch:
            epoch, position = divmod(step, self.epoch_steps(sizes))
            rows, mask = (x[None, position] for x in order(epoch))
            source_epoch = 0 if self._repeats_first_epoch else epoch
            if length == self._batch_size:
                return self.examples.batch(rows, mask, source_epoch)
            subsample = functools.partial(
                site_batches.subsample,
                agents=[site],
                sizes=[length],
                seed=self._seed,
                epoch=epoch + 1,
                position=position,
            )
            return self._read_subset(rows, mask, source_epoch, subsample)

        return batch_of

    def _read_subset(
        self, rows: np.ndarray, mask: np.ndarray, epoch: int, subsample: Callable[..., Any]
    ) -> Batch:
        """The subset depends on the weights, so a source that provides them is read for all rows."""
        data = self.examples
        if self._has_weights and data.weights is None:
            *whole, mask = data.batch(rows, mask, epoch)
            (inputs, targets), weights, positions = subsample(whole, mask)
        else:
            mask = batching.weighted_mask(rows, mask, data.weights)
            rows, weights, positions = subsample(rows, mask)
            inputs, targets = data.take(rows, epoch)
        return AnnotatedBatch.of((inputs, targets, weights), (mask, positions))

    def _private_batch_function(self, privacy: Mechanism) -> Callable[[int], Any]:
        numbers, lock = np.arange(self._size), threading.Lock()
        samples = batching.private_batches(
            numbers, numbers, [numbers], privacy, groups=self._groups
        )

        def batch_of(step: int) -> Any:
            with lock:  # The samples are independent, so threads may draw them in any order.
                batch = next(samples)
            epoch = 0 if self._repeats_first_epoch else step // privacy.steps_per_epoch
            inputs, targets = self.examples.take(batch.inputs, epoch)
            return batch._replace(inputs=inputs, labels=targets)

        return batch_of


class HeldOutData:
    """The checked argument `validation`. `SiteData` documents the other attributes.

    Attributes:
      examples: The examples, or None if this site has none.
    """

    def __init__(self, data: Any) -> None:
        _check_marked_gaps("validation", data)
        self.examples: Reader | None = data
        is_checked = isinstance(data, Reader)  # As those of a task are.
        try:
            if data is not None and not is_checked:
                self.examples = examples.held_out("validation", data)
        except examples.NoExamplesError:
            self.examples = None
        self.scan, self.columns = Scan(), {}
        if self.examples is not None:
            self.scan = _scan("validation", self.examples, None)
            self.columns = {} if is_checked else _columns.of_data(data)
        self.digest = self.scan.digest


def ignores_labels(scan: Scan, objective: Objective) -> bool:
    """Whether the built-in loss ignores some labels, which the choice of a subset does not know."""
    has_ignored_class = not all(objective.class_weights or [1])
    return objective.loss_fn is None and (scan.has_negative_label or has_ignored_class)


def _check_marked_gaps(name: str, data: Any) -> None:
    """Reports missing values that would not become NaN when the data are converted to arrays."""
    if not isinstance(data, tuple | list):
        return
    for leaf in jax.tree.leaves(data):
        if hasattr(leaf, "iloc") and np.asarray(leaf).dtype == object:
            for row, *column in np.argwhere(np.asarray(leaf.isna()))[:1]:
                place = f", column {leaf.columns[column[0]]!r}" if column else ""
                raise ValueError(
                    f"At this site, {name} has a missing value in row {row}{place}. Remove or replace "
                    "the missing values, and convert the table to numbers with astype."
                )


def _must_repeat_first_epoch(data: Any, needs_fixed_order: bool) -> bool:
    """Warns and returns True if the later epochs of a Grain dataset would give wrong results."""
    if grain_sources.has_moving_split(data):
        reason = (
            "it is a slice of a shuffled or mixed dataset, whose later epochs would include the "
            "examples outside of the slice. Slice the source before you shuffle or mix it."
        )
    elif needs_fixed_order and grain_sources.may_reorder(data):
        reason = (
            "privacy and the argument weights need each example at a fixed position. Build it only "
            "from source, slice, concatenate, map and random_map; or, without privacy, return "
            "(inputs, targets, weights) from the source."
        )
    else:
        return False
    messages.warn(f"Only the first epoch of data is used, because {reason}")
    return True


def _scan(name: str, data: Reader, groups: np.ndarray | None) -> Scan:
    """Reads all data, and does so twice if they may be random. Refuses missing targets."""

    def scan_once() -> Scan:
        checksum, of_targets = hashlib.sha256(), hashlib.sha256(b"targets")
        label, magnitude, has_negative_label, has_non_finite = -np.inf, 0.0, False, False
        for block, is_target in data.blocks():
            fingerprints.update(checksum, block)
            if is_target and data.may_be_random:
                fingerprints.update(of_targets, block)
            if not block.size:
                continue
            if is_target and block.dtype.kind in "iu":
                label = max(label, int(block.max()))
                has_negative_label |= bool(block.min() < 0)
            if (limit := _largest_float(block.dtype)) is not None:
                with np.errstate(invalid="ignore"):
                    largest = float(np.abs(block).max())
                has_non_finite |= not largest <= limit
                magnitude = max(magnitude, largest)
        for array in (data.weights, groups):
            if array is not None:
                fingerprints.update(checksum, array)
                fingerprints.update(of_targets, array)
        digests = checksum.hexdigest(), of_targets.hexdigest()
        return Scan(*digests, has_negative_label, label, magnitude, has_non_finite)

    scan = scan_once()
    if scan.has_non_finite:  # A batch checks its targets, and the run must not meet them later.
        for start in range(0, data.size, _ROWS_PER_READ):
            data.batch(np.arange(start, min(start + _ROWS_PER_READ, data.size))[None])
    if not data.may_be_random or (second := scan_once()).digest == scan.digest:
        return scan
    has_fixed_targets = second.target_digest == scan.target_digest
    messages.warn(
        f"{name} changes each time it is read, so a resumed run can verify only its "
        f"{'targets' if has_fixed_targets else 'size'}, and is not reproducible. Seed the random "
        "transformations, for example with Grain's random_map."
    )
    digest = scan.target_digest if has_fixed_targets else RANDOM_DIGEST
    return scan._replace(digest=digest, target_digest=digest)


def _largest_float(dtype: np.dtype) -> float | None:
    """Returns the largest value that stays finite in JAX, or None if the dtype is not a float."""
    if not jnp.issubdtype(dtype, jnp.floating):
        return None
    return float(jnp.finfo(jax.dtypes.canonicalize_dtype(dtype)).max)
