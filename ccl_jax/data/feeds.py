"""Feeds, which bring the samples that a `Sampler` has chosen to the training step.

A feed has an item for every step, which is moved to the device. It turns the item into a batch inside
the jitted step.

  OnDevice  The training set is on the device as a whole, and items are positions in it.
  OnHost    Items are the batches themselves. This serves any `Reader`, and runs with several
            processes (`ccl_jax.devices.hosts`).
"""

from collections.abc import Iterator
from typing import Any, Protocol

import jax
import jax.numpy as jnp
import numpy as np

from ccl_jax._core.batch import Batch
from ccl_jax.data._order import (  # noqa: F401 (public names of this module)
    ALL_AGENTS,
    Agents,
    CyclingBatches,
    FilledPartition,
    Sampler,
    Shuffler,
    fill_gaps,
    filled,
    order_of_agent,
    smaller_batch,
    steps_per_epoch,
)
from ccl_jax.data.examples import Reader

PyTree = Any

PADDING = -1
"""The index that stands for no sample."""


class Feed(Protocol):
    """What the training loop needs of a source of samples.

    Attributes:
      agents: Number of agents.
      steps: Steps of one epoch.
      constants: Arrays on the device that every step is given; they have no agents axis.
      item: Shapes of one item, `jax.ShapeDtypeStruct` leaves; all lead with the agents axis.
      here: The agents that the items of this process are for, an index into the agents axis.
      unreadable: Positions in the training set of the images that had to be left out so far; a run that
        goes on adds those that it knew of.
    """

    agents: int
    steps: int
    constants: PyTree
    item: PyTree
    here: Agents
    unreadable: set[int]

    def epoch(self, epoch: int, start: int = 0) -> Iterator[PyTree]:
        """The items of an epoch from its step `start` on; the same for the same seed and epoch.

        They have the agents of `here` only.
        """
        ...

    def fetch(self, constants: PyTree, item: PyTree) -> Batch:
        """Returns the batch of an item, inside the step. Its inputs are as they are stored."""
        ...


class OnDevice:
    """A `Feed` of arrays on the device. Items are `[agents, batch]` positions, with ~i for padding."""

    def __init__(self, inputs: np.ndarray, labels: np.ndarray, sampler: Sampler) -> None:
        self._sampler, self._shape = sampler, inputs.shape[1:]
        self.agents, self.steps = sampler.partition.agents, sampler.steps
        self.here: Agents = ALL_AGENTS
        self.unreadable: set[int] = set()
        # Each example in one piece. Of [n, H, W, C] a TPU puts n innermost; to fetch images, every
        # program would then begin with a copy of the whole set, padded to four times its size.
        self.constants = (jnp.asarray(inputs.reshape(len(inputs), -1)), jnp.asarray(labels))
        self.item = jax.ShapeDtypeStruct((self.agents, sampler.batch_size), jnp.int32)

    def epoch(self, epoch: int, start: int = 0) -> Iterator[np.ndarray]:
        rows, mask = self._sampler.rows_and_mask(epoch)
        yield from np.where(mask, rows, ~rows)[start:]

    def fetch(self, constants: PyTree, item: jax.Array) -> Batch:
        inputs, labels = constants
        rows, mask = jnp.maximum(item, ~item), item >= 0
        inputs = inputs[rows].reshape(*item.shape, *self._shape)
        return Batch(inputs, jnp.where(mask, labels[rows], 0), mask)


class OnHost:
    """A `Feed` whose items are batches.

    Args:
      examples: The training examples.
      sampler: Their order.
      here: The agents of this process.
      has_mask: Whether the batches have a mask. Without one, the sampler must never pad.
    """

    def __init__(
        self, examples: Reader, sampler: Sampler, here: Agents = ALL_AGENTS, has_mask: bool = True
    ) -> None:
        self._examples, self._sampler, self._has_mask = examples, sampler, has_mask
        self.agents, self.steps, self.here = sampler.partition.agents, sampler.steps, here
        self.unreadable = set() if examples.unreadable is None else examples.unreadable
        self.constants: PyTree = ()
        shape = (self.agents, sampler.batch_size)
        self.item = self._as_item(examples.batch_shapes(shape))

    def epoch(self, epoch: int, start: int = 0) -> Iterator[Batch]:
        rows, mask = self._sampler.rows_and_mask(epoch, self.here)
        return map(self._as_item, self._examples.batches(rows[start:], mask[start:], epoch - 1))

    def fetch(self, constants: PyTree, item: Batch) -> Batch:
        return item

    def _as_item(self, batch: Batch) -> Batch:
        return batch if self._has_mask else batch._replace(mask=None)
