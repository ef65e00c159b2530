"""The sums of a training step, which need all members of the exchange.

Each of the `sum_parts` travels up its spanning tree and back down. All parts advance together, one edge
at a time, and a site sends a part on as soon as it has that part's messages. The order of the messages
and additions does not depend on timing. If the exchange is secure, `secure_sums` masks the values.
"""

from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple

import numpy as np

from ccl_jax.sites._transport import payloads
from ccl_jax.sites._transport.formats import Spec
from ccl_jax.sites.driver.step import sum_parts
from ccl_jax.sites.driver.step.compressed_sums import TileCompression
from ccl_jax.sites.driver.step.exchange import (
    ArraysBySite,
    Edge,
    Exchange,
    add_received,
    mean_over_agents,
    sum_over_agents,
)
from ccl_jax.sites.driver.step.fixed_point import GRADIENT_EXPONENT
from ccl_jax.sites.driver.step.secure_sums import Group, SecureSums, with_shared_noise


class Attachment(NamedTuple):
    """A small value that is summed together with the arrays of a step, and needs no messages of its own.

    Attributes:
      value: This site's value.
      on_total: Is called with the total. It may raise an exception to abandon the step.
    """

    value: np.ndarray
    on_total: Callable[[np.ndarray], None]


class Sums:
    """Sums arrays over the agents of all members of an exchange.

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
        values: ArraysBySite,
        compression: TileCompression | None = None,
        gradients: int = 0,
    ) -> dict[int, list[np.ndarray]]:
        """Returns the totals for each site in this process, followed by its compression errors.

        Args:
          name: The name of the messages.
          values: The arrays `[agents, ...]` of each site in this process.
          compression: Applies to each partial sum and to the total.
          gradients: The number of leading arrays whose scale may be unrelated to that of the others.
        """
        sums = {site: list(map(sum_over_agents, arrays)) for site, arrays in values.items()}
        if not self._exchange.is_secure:
            return self._total(name, sums, compression)
        attachment, self.attachment = self.attachment, None
        attached = [attachment.value] if attachment else []
        count = len(sums[self._exchange.here[0]])
        groups = [Group(range(gradients), GRADIENT_EXPONENT), Group(range(gradients, count))]
        if self._exchange.colluders is not None:
            mechanism = self._exchange.privacy
            assert mechanism is not None
            std = mechanism.noise_multiplier * mechanism.clip / mechanism.expected_batch_size
            groups[0] = with_shared_noise(range(gradients), std, len(self._exchange.graph))
        totals = self._secure.total(name, sums, groups, attached)
        if attachment:
            attachment.on_total(totals.pop())
        return dict.fromkeys(sums, totals)

    def mean(self, name: str, values: ArraysBySite) -> list[np.ndarray]:
        """Averages the arrays `[agents, ...]` of each site in this process."""

        def total(sums: ArraysBySite) -> list[np.ndarray]:
            return self._total(name, sums, None, self._exchange.divides_means)[
                self._exchange.here[0]
            ]

        return mean_over_agents(values, total)

    def _total(
        self,
        name: str,
        sums: ArraysBySite,
        compression: TileCompression | None,
        is_divided: bool = True,
    ) -> dict[int, list[np.ndarray]]:
        """Like `sum`, for arrays without an agents axis."""
        assert not self._exchange.is_secure
        attachment, self.attachment = self.attachment, None
        attached = [attachment.value] if attachment else []
        sums = {site: [*arrays, *attached] for site, arrays in sums.items()}
        specs = tuple(map(Spec.of, sums[self._exchange.here[0]]))
        parts = sum_parts.divide(
            self._exchange.members, specs, len(attached), compression, is_divided
        )

        lossy = len(compression.tiles) if compression else 0
        totals = sum_parts.allocate(self._recycler, specs)
        errors = {site: sum_parts.allocate(self._recycler, specs[:lossy]) for site in sums}
        running = [_sum_part(self._exchange, name, part, sums, totals, errors) for part in parts]
        sum_parts.advance_together(running)
        if attachment:
            attachment.on_total(totals.pop())
        return {site: totals + errors[site] for site in sums}


def _sum_part(
    exchange: Exchange,
    name: str,
    part: sum_parts.Part,
    values: ArraysBySite,
    totals: list[np.ndarray],
    errors: Mapping[int, list[np.ndarray]],
) -> Iterator[None]:
    """Writes a part's totals and errors. It yields between sending and receiving, at every depth."""
    tree, segments, lossy, (format, encode, decode) = part
    sums = {site: [x.of(arrays) for x in segments] for site, arrays in values.items()}
    messages: dict[int, Any] = {}

    def at(depth: int) -> list[int]:
        return tree.at(depth, exchange.here)

    def up(depth: int) -> list[Edge]:
        return tree.up(at(depth))

    def down(depth: int) -> list[Edge]:
        return tree.down(at(depth))

    def keep_error(site: int, decoded: list[np.ndarray]) -> None:
        for segment, wanted, sent in zip(segments[:lossy], sums[site], decoded, strict=False):
            np.subtract(wanted, sent, out=segment.of(errors[site]))

    height = tree.height
    for depth in range(height, 0, -1):
        messages = {site: encode(sums[site]) for site in at(depth)}
        outgoing = {edge: (format, messages[edge[0]]) for edge in up(depth)}
        receive = exchange.send(name, outgoing, exchange.of_steps)
        for site in at(depth) if lossy else ():
            keep_error(site, decode(messages[site]))
        yield
        for (site, _), message in receive(dict.fromkeys(down(depth - 1), format)).items():
            sums[site] = list(map(add_received, sums[site], decode(message)))

    results = [segment.of(totals) for segment in segments]
    messages = {site: encode(sums[site]) for site in at(0)}
    for depth in range(height + 1):
        if not lossy:  # Logging the totals instead of the message frees its memory.
            messages = {
                site: sum_parts.copy(message, results) for site, message in messages.items()
            }
        if depth < height:
            outgoing = {edge: (format, messages[edge[0]]) for edge in down(depth)}
            receive = exchange.send(name, outgoing, exchange.of_steps)
        for site in at(depth) if lossy else ():  # The children need not wait for the decoding.
            sum_parts.copy(decode(messages[site]), results)
            if depth == 0:
                keep_error(site, results)
        if depth < height:
            yield
            received = receive(dict.fromkeys(up(depth + 1), format))
            messages = {site: message for (site, _), message in received.items()}
