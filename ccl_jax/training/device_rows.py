"""Computes the `Rows` of many models on the devices that hold them.

The examples are arranged in batches, and sent to all devices in *pages* of several batches. A *job*
shows some batches of a page to one model. Each device takes the jobs of its own agents, and an equal
share of those of the consensus model, so the agents' models never move.
"""

import dataclasses
import functools
import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import PartitionSpec

from ccl_jax import lowering, trees
from ccl_jax._core.batch import Batch
from ccl_jax._core.constants import Jit
from ccl_jax.data.examples import Reader
from ccl_jax.devices.parallel import BATCH, Plan
from ccl_jax.network.device_blocks import AXIS
from ccl_jax.training import scorer, stacks
from ccl_jax.training.scorer import Rows, Scorer, Variables

PyTree = Any

CONSENSUS = -1
"""The number of the consensus model, next to those of the agents."""

PAGE_BYTES = 64 << 20
"""The size of a page with its results. Examples up to this size stay on the devices."""

# The models that a TPU evaluates at once. Their channels lie side by side in its lanes.
_TOGETHER_ON_TPU = 8

# The number of jobs of one device in one call, unless their results are too large.
_MAX_JOBS = 64


class Models(NamedTuple):
    """The models to evaluate, on the devices.

    Attributes:
      stacked: The agents' `(params, model_state)`, with leaves `[agents, ...]`; None if there are none.
      consensus: One model, of which each device has a copy.
      frozen: The arrays that all models share, likewise.
    """

    stacked: Variables | None
    consensus: Variables
    frozen: PyTree

    def of_consensus(self) -> Variables:
        """Returns the variables with which a `Scorer` evaluates the consensus model."""
        return with_frozen(self.consensus, self.frozen)


def with_frozen(variables: Variables, frozen: PyTree) -> Variables:
    """Frozen arrays are passed with the model state, so that no executable contains them."""
    return variables[0], (variables[1], frozen)


@dataclasses.dataclass(frozen=True, eq=False)
class Pages:
    """Batches of one length.

    Attributes:
      positions: `[pages, batches, length]`, the examples. Padding repeats those of the same batch.
      mask: The same shape, False for padding. The last page may end with empty batches.
    """

    positions: np.ndarray
    mask: np.ndarray


class DeviceRows:
    """Evaluates models on some examples.

    Args:
      task: The model and its loss.
      scoring: Its scorer for these examples.
      examples: The examples.
      plan: The devices.
      together: The number of models that a device computes at once; see `models_at_once`.
    """

    def __init__(
        self, task: scorer.Task, scoring: Scorer, examples: Reader, plan: Plan, together: int
    ) -> None:
        self._examples, self._plan, self._together = examples, plan, together
        self._program = _program(task, scoring.needs, _Placement(plan), lowering.platform())
        self.lanes = plan.devices * together
        self.row_bytes = math.ceil(stacks.bytes_of(scoring.shapes) / scoring.batch_size)
        self._example_bytes = stacks.bytes_of(examples.batch_shapes((1, 1)))
        is_small = examples.size * self._example_bytes <= PAGE_BYTES
        self._is_resident = is_small or examples.arrays is not None
        self._on_devices: dict[Pages, list[Batch]] = {}

    def arrange(self, batches: Iterable[tuple[np.ndarray, int]]) -> list[Pages]:
        """Puts batches into pages, given the positions of each and the length to which it is padded."""
        by_length: dict[int, list[np.ndarray]] = {}
        for positions, length in batches:
            by_length.setdefault(length, []).append(positions)
        return [self._as_pages(some, length) for length, some in by_length.items()]

    def __call__(self, models: Models, arrangement: Sequence[Pages], choices: np.ndarray) -> Rows:
        """Returns rows with leaves `[passes, examples, ...]`. Those of absent examples are 0.

        Args:
          models: The models.
          arrangement: The result of `arrange`.
          choices: The number of the model in each pass over the examples: `[passes, 1]`, or
            `[passes, examples]` if it is the same within each batch.
        """
        size, result = self._examples.size, None
        for pages in arrangement:
            for positions, mask, page in zip(
                pages.positions, pages.mask, self._read(pages), strict=True
            ):
                for passes, batches, rows in self._of_page(models, page, positions, mask, choices):
                    if result is None:
                        shape = (len(choices), size)
                        result = jax.tree.map(
                            lambda x, s=shape: np.zeros(s + x.shape[2:], x.dtype), rows
                        )
                    batch, column = np.nonzero(mask[batches])
                    target = passes[batch], positions[batches[batch], column]
                    for whole, part in zip(*map(jax.tree.leaves, (result, rows)), strict=True):
                        whole[target] = part[batch, column]
        assert result is not None
        return result

    def prepare(self, models: Models, pages: Pages) -> None:
        """Compiles the program for some pages, by evaluating a single batch."""
        if self._is_resident:
            page, mask = next(iter(self._read(pages))), np.zeros_like(pages.mask[0])
            mask[0] = True
            next(self._of_page(models, page, pages.positions[0], mask, np.array([[CONSENSUS]])))

    def _as_pages(self, batches: Sequence[np.ndarray], length: int) -> Pages:
        fitting = PAGE_BYTES // (length * (self._example_bytes + self.row_bytes))
        count = math.ceil(len(batches) / max(fitting, self.lanes))
        shape = (count, math.ceil(len(batches) / count), length)
        positions, mask = np.zeros(shape, int), np.zeros(shape, bool)
        for index, batch in enumerate(batches):
            # The outputs for this padding are as finite as those for the batch itself.
            positions[divmod(index, shape[1])] = np.resize(batch, length)
            mask[divmod(index, shape[1])][: len(batch)] = True
        return Pages(positions, mask)

    def _read(self, pages: Pages) -> Iterable[Batch]:
        if pages in self._on_devices:
            return self._on_devices[pages]
        placed = map(self._plan.copy_to_all, self._examples.batches(pages.positions, pages.mask))
        return self._on_devices.setdefault(pages, list(placed)) if self._is_resident else placed

    def _of_page(
        self,
        models: Models,
        page: Batch,
        positions: np.ndarray,
        mask: np.ndarray,
        choices: np.ndarray,
    ) -> Iterator[tuple[np.ndarray, np.ndarray, Rows]]:
        """Yields passes and batches, and the rows of these pairs with leaves `[pairs, length, ...]`."""
        plan, count = self._plan, np.count_nonzero(mask.any(axis=1))
        agents = 0 if models.stacked is None else len(jax.tree.leaves(models.stacked)[0])
        has_one_model = choices.shape[1] == 1
        span = math.ceil(len(positions) / self.lanes) if has_one_model else 1
        passes, first = (x.ravel() for x in np.mgrid[: len(choices), :count:span])
        numbers = choices[passes, 0 if has_one_model else positions[first, 0]]

        # A lane is one of the models that a device computes at once, and takes one job in each slot.
        per_block, lanes_of_block = max(1, agents // plan.blocks), self.lanes // plan.blocks
        is_consensus = numbers == CONSENSUS
        block = np.where(is_consensus, np.cumsum(is_consensus) % plan.blocks, numbers // per_block)
        slot, lane = np.divmod(_rank_within(block), lanes_of_block)
        lane += block * lanes_of_block
        local = np.where(is_consensus, CONSENSUS, numbers % per_block)
        jobs = np.stack([local, first, np.minimum(span, count - first)], axis=1)

        job_bytes = span * positions.shape[1] * self.row_bytes
        most = max(1, agents) if has_one_model else len(positions)
        slots = max(1, min(most, _MAX_JOBS, PAGE_BYTES // (self.lanes * job_bytes)))
        for start in range(0, slot.max() + 1, slots):
            now = np.flatnonzero((start <= slot) & (slot < start + slots))
            table = np.zeros((self.lanes, slots, 3), np.int32)
            table[lane[now], slot[now] - start] = jobs[now]
            results = plan.fetch(self._program(span, models, page, plan.each(table)))
            job, offset = np.nonzero(np.arange(span) < jobs[now, 2:])
            index = lane[now][job], slot[now][job] - start, offset
            rows = jax.tree.map(lambda x, index=index: x[index], results)
            yield passes[now][job], first[now][job] + offset, rows


def models_at_once(plan: Plan, agents: int, agents_at_once: int | None) -> int:
    """Returns the number of models that a device computes at once. Elsewhere, one is fastest."""
    fastest = _TOGETHER_ON_TPU if lowering.platform() == "tpu" else 1
    return math.gcd(agents // plan.blocks, lowering.group_size(fastest, agents_at_once))


def _rank_within(values: np.ndarray) -> np.ndarray:
    """Returns for each value how many equal ones precede it."""
    order = np.argsort(values, kind="stable")
    return (np.arange(len(values)) - np.searchsorted(values[order], values[order]))[
        np.argsort(order)
    ]


class _Placement:
    """A plan that equals any other with the same devices."""

    def __init__(self, plan: Plan) -> None:
        self.plan = plan

    def __hash__(self) -> int:
        return hash(self.plan.mesh)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, _Placement) and other.plan.mesh == self.plan.mesh


@functools.lru_cache(maxsize=16)
def _program(
    task: scorer.Task, needs: scorer.Needs, placement: _Placement, platform: str
) -> Callable[..., Rows]:
    """Returns `rows(span, models, page, jobs)`, which runs of the same model share.

    `jobs` is `[lanes, slots, 3]`: a model, its first batch, and a number of batches up to `span`. The
    leaves of the result are `[lanes, slots, span, length, ...]`.
    """
    del platform  # It only tells programs apart.

    def on_device(span: int, models: Models, page: Batch, jobs: jax.Array) -> Rows:
        def of_job(count: jax.Array, number: jax.Array, first: jax.Array) -> Rows:
            variables = with_frozen(_select(models, number), models.frozen)

            def of_batch(offset: jax.Array) -> Rows:
                batch = jax.tree.map(
                    lambda x: jax.lax.dynamic_slice_in_dim(x, first + offset, 1), page
                )
                return scorer.rows_of(task, needs, variables, batch)

            return stacks.map_stack(of_batch, jnp.arange(span), count)

        def of_slot(slot: jax.Array) -> Rows:
            numbers, first, counts = slot.T
            return lowering.over_agents(functools.partial(of_job, counts.max()))(numbers, first)

        used = jobs[..., 2].any(axis=0).sum()
        by_slot = stacks.map_stack(of_slot, jobs.swapaxes(0, 1), used)
        return jax.tree.map(lambda x: x.swapaxes(0, 1), by_slot)

    def rows(span: int, *arguments: PyTree) -> Rows:
        shared, each = PartitionSpec(), PartitionSpec((AXIS, BATCH))
        specs: Any = (PartitionSpec(AXIS), shared, shared)
        return jax.shard_map(
            functools.partial(on_device, span),
            mesh=placement.plan.mesh,
            in_specs=(Models(*specs), shared, each),
            out_specs=each,
            check_vma=False,
        )(*arguments)

    return Jit(rows, static_argnums=(0,), place=placement.plan.replicate)


def _select(models: Models, number: jax.Array) -> Variables:
    if models.stacked is None:
        return models.consensus
    own = jax.tree.map(lambda x: x[jnp.maximum(number, 0)], models.stacked)
    return trees.where(number == CONSENSUS, models.consensus, own)
