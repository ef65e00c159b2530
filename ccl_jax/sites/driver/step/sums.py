"""Sums and means over all members of a group.

Each of the `sum_parts` travels up its spanning tree and back down, and all parts advance together. If
the exchange is secure, `secure_sums` masks the values.
"""

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax.numpy as jnp
import numpy as np

from ccl_jax.sites._transport import payloads
from ccl_jax.sites._transport.formats import Spec
from ccl_jax.sites._transport.protection import Protection
from ccl_jax.sites.driver.step import collectives, secure_sums, sum_parts, tree
from ccl_jax.sites.driver.step.compressed_sums import TileCompression
from ccl_jax.sites.driver.step.exchange import Exchange
from ccl_jax.sites.driver.step.fixed_point import GRADIENT_EXPONENT
from ccl_jax.sites.driver.step.secure_sums import Group, SecureSums, with_shared_noise

Leaves = list[np.ndarray]


class Attachment(NamedTuple):
    """A small value that is summed together with the arrays of a step, and needs no messages of its own.

    Attributes:
      value: This site's value.
      on_total: Is called with the total.
    """

    value: np.ndarray
    on_total: Callable[[np.ndarray], None]


class Sums:
    """The sums of training steps, which reuse their memory.

    Attributes:
      attachment: Is added to the next sum, and then removed.
    """

    def __init__(self, exchange: Exchange) -> None:
        self._exchange = exchange
        self._recycler = payloads.Recycler()
        self._secure = SecureSums(exchange, exchange.of_steps)
        self.attachment: Attachment | None = None

    def sum(
        self,
        name: str,
        arrays: Sequence[np.ndarray],
        compression: TileCompression | None = None,
        gradients: int = 0,
    ) -> Leaves:
        """Returns the totals, followed by this site's compression errors.

        Args:
          name: The name of the messages.
          arrays: This site's values.
          compression: Applies to each partial sum and to the total.
          gradients: The number of leading arrays whose scale may be unrelated to that of the others.
        """
        exchange, attachment, self.attachment = self._exchange, self.attachment, None
        attached = [attachment.value] if attachment else []
        errors: Leaves = []
        if exchange.is_secure:
            totals = self._secure.total(
                name, arrays, self._groups(gradients, len(arrays)), attached
            )
        else:
            specs = tuple(map(Spec.of, [*arrays, *attached]))
            parts = sum_parts.divide(exchange.members, specs, len(attached), compression)
            totals = sum_parts.allocate(self._recycler, specs)
            errors = sum_parts.allocate(
                self._recycler, specs[: len(compression.tiles)] if compression else ()
            )
            _sum_parts(
                exchange, name, parts, [*arrays, *attached], totals, errors, exchange.of_steps
            )
        if attachment:
            attachment.on_total(totals.pop())
        return totals + errors

    def mean(self, name: str, arrays: Sequence[np.ndarray]) -> Leaves:
        """Averages this site's arrays with those of the other members."""
        precise = [x.astype(np.promote_types(x.dtype, np.float32), copy=False) for x in arrays]
        pairs = zip(self.sum(name, precise), arrays, strict=True)
        return [np.asarray(x / len(self._exchange.members), like.dtype) for x, like in pairs]

    def _groups(self, gradients: int, count: int) -> list[Group]:
        exchange, others = self._exchange, Group(range(gradients, count))
        if exchange.colluders is None:
            return [Group(range(gradients), GRADIENT_EXPONENT), others]
        mechanism = exchange.privacy
        assert mechanism is not None
        std = mechanism.noise_multiplier * mechanism.clip / mechanism.expected_batch_size
        return [with_shared_noise(range(gradients), std, len(exchange.graph)), others]


def total(
    exchange: Exchange, name: str, arrays: Sequence[np.ndarray], protection: Protection
) -> Leaves:
    """Sums arrays outside of a training step; securely if the exchange is secure."""
    arrays = list(map(np.asarray, arrays))
    if exchange.is_secure:
        return secure_sums.total(exchange, name, arrays, protection)
    specs = tuple(map(Spec.of, arrays))
    parts = sum_parts.divide(exchange.members, specs, 0, None)
    totals = sum_parts.allocate(payloads.Recycler(), specs)
    _sum_parts(exchange, name, parts, arrays, totals, [], protection)
    return totals


def mean_model(exchange: Exchange, name: str, leaves: Leaves) -> Leaves:
    """Averages the members' models. Arrays that are equal everywhere are neither sent nor rounded."""
    means, differing = list(leaves), collectives.find_differing(exchange, name, leaves)
    if not differing:
        return means
    precise = [leaves[k].astype(_dtype_of_sum(leaves[k].dtype), copy=False) for k in differing]
    for k, x in zip(differing, total(exchange, name, precise, exchange.of_steps), strict=True):
        means[k] = np.asarray(x / len(exchange.members), leaves[k].dtype)
    return means


def _dtype_of_sum(dtype: np.dtype) -> np.dtype:
    """Integers and 16-bit floats would overflow, or lose too much."""
    return np.promote_types(dtype, np.float32 if jnp.issubdtype(dtype, jnp.inexact) else np.float64)


def _sum_parts(
    exchange: Exchange,
    name: str,
    parts: Sequence[sum_parts.Part],
    arrays: Leaves,
    totals: Leaves,
    errors: Leaves,
    protection: Protection,
) -> None:
    """Writes the totals, and the errors of this site's compressed messages."""
    encodings = [_PlainPart(part, arrays, totals, errors) for part in parts]
    tree.advance_together(
        [tree.walk(exchange, name, x.part.tree, x, protection) for x in encodings]
    )


class _PlainPart:
    """The encoding of one part of a sum without masks. `_sum_parts` has the arguments."""

    def __init__(
        self, part: sum_parts.Part, arrays: Leaves, totals: Leaves, errors: Leaves
    ) -> None:
        self.part, self._arrays, self._totals, self._errors = part, arrays, totals, errors
        self.formats = (part.coding.format, part.coding.format)
        # The tiles that this site wanted to send, and its message.
        self._wanted: Leaves = []
        self._sent: Any = None

    def reduce(self, of_children: list[Leaves], is_root: bool) -> Leaves:
        _, segments, lossy, (_, encode, decode) = self.part
        sums = [segment.of(self._arrays) for segment in segments]
        for message in of_children:
            sums = list(map(_add_received, sums, decode(message)))
        message = encode(sums)
        if lossy:
            self._wanted, self._sent = sums[:lossy], message
        return message

    def store(self, message: Leaves) -> None:
        _, segments, _, (_, _, decode) = self.part
        decoded = decode(message)
        sum_parts.copy(decoded, [segment.of(self._totals) for segment in segments])
        if self._wanted:
            sent = decoded if self._sent is message else decode(self._sent)
            for segment, wanted, x in zip(segments, self._wanted, sent, strict=False):
                np.subtract(wanted, x, out=segment.of(self._errors))


def _add_received(own: np.ndarray, received: np.ndarray) -> np.ndarray:
    """Returns the sum in the memory of the message, to which nothing else refers."""
    return np.asarray(np.add(own, received, out=received if received.flags.writeable else None))
