"""A batch that also says how its examples were chosen."""

from collections.abc import Iterable, Sequence
from typing import Any

import jax
import jax.numpy as jnp

from ccl_jax._core.batch import Batch


@jax.tree_util.register_pytree_node_class
class AnnotatedBatch(Batch):
    """A `Batch` with facts about its examples that only some steps need. It unpacks into three values.

    Attributes:
      origin: If the batch holds a random subset of each agent's examples, with scaled weights as its
        mask: the mask of the whole batches, `[agents, batch, ...]`, and the positions of the examples in
        them, `[agents, subset]`. A `loss_fn` then gets the mask that it would get without subsampling.
      spare: If some agents have fewer samples than an epoch has steps: a mask that marks the first
        example of each empty batch, on which FedAvg lets the agent train.
    """

    origin: tuple[Any, Any] | None = None
    spare: Any = None

    @classmethod
    def of(
        cls, batch: Iterable[Any], origin: tuple[Any, Any] | None, spare: Any = None
    ) -> "AnnotatedBatch":
        """Adds the attributes to the inputs, labels and mask of a batch."""
        result = cls(*batch)
        result.origin, result.spare = origin, spare
        return result

    def with_spare_examples(self) -> "AnnotatedBatch":
        """Returns the batch in which the spare examples enter the loss."""
        if self.spare is None:
            return self

        def adding_spare(mask: Any) -> jax.Array:
            return jnp.asarray(mask).at[:, 0].max(self.spare[:, 0].astype(mask.dtype))

        origin = self.origin and (adding_spare(self.origin[0]), self.origin[1])
        return self.of((self.inputs, self.labels, adding_spare(self.mask)), origin)

    def _replace(self, **changes: Any) -> "AnnotatedBatch":
        # A new mask may empty a batch on purpose.
        spare = None if "mask" in changes else self.spare
        return self.of(Batch(*self)._replace(**changes), self.origin, spare)

    def tree_flatten(self) -> tuple[tuple[Any, ...], None]:
        return (*self, self.origin, self.spare), None

    @classmethod
    def tree_unflatten(cls, _: None, children: Sequence[Any]) -> "AnnotatedBatch":
        return cls.of(children[:3], *children[3:])
