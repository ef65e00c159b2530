"""When messages arrive, if those of one agent share its bandwidth.

Times are whole nanoseconds. They are exact, so a resumed run continues with the same times, and a step
that starts from the same relative times as an earlier one has the same result.
"""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from ccl_jax.network import _ring
from ccl_jax.network.speeds import Rates

NANOSECONDS = 10**9


def nanoseconds(seconds: float) -> int:
    """Converts seconds to the unit of the clock."""
    return round(seconds * NANOSECONDS)


class Burst(NamedTuple):
    """Messages of `size` bytes that one agent sends to several others, from the time `ready` on."""

    sender: int
    receivers: Sequence[int]
    size: float
    ready: int


class Wires:
    """The connections of all agents to the network.

    The messages of a burst share the sender's bandwidth equally, and later bursts queue behind them. A
    receiver's bandwidth serves messages in the order in which they begin to arrive.

    Attributes:
      uplinks: The time at which each agent has sent everything so far.
      downlinks: The time from which each agent's full bandwidth is available for receiving.
    """

    def __init__(self, rates: Rates, uplinks: Sequence[int], downlinks: Sequence[int]) -> None:
        self._rates = rates
        self._bandwidths = rates.bytes_per_second.tolist()
        self.uplinks, self.downlinks = list(uplinks), list(downlinks)

    def transmit(self, bursts: Sequence[Burst]) -> list[dict[int, int]]:
        """Sends the bursts in their order, and returns each one's times of arrival by receiver."""
        messages = []
        for number, (sender, receivers, size, ready) in enumerate(bursts):
            start = max(ready, self.uplinks[sender])
            shared_seconds = len(receivers) * size / self._bandwidths[sender]
            for receiver in receivers:
                link_seconds = size / self._rates.link_bytes_per_second(sender, receiver)
                duration = nanoseconds(max(shared_seconds, link_seconds))
                self.uplinks[sender] = max(self.uplinks[sender], start + duration)
                first_byte = start + nanoseconds(self._rates.latency_seconds(sender, receiver))
                messages.append((first_byte, first_byte + duration, receiver, size, number))

        arrivals: list[dict[int, int]] = [{} for _ in bursts]
        for first_byte, last_byte, receiver, size, number in sorted(messages):
            start = max(first_byte, self.downlinks[receiver])
            self.downlinks[receiver] = start + nanoseconds(size / self._bandwidths[receiver])
            arrivals[number][receiver] = max(last_byte, self.downlinks[receiver])
        return arrivals

    def all_reduce(self, ready: Sequence[int], size: float) -> list[int]:
        """Runs a ring all-reduce with messages of `size` bytes, and returns when each agent ends."""
        rates, agents = self._rates, len(ready)
        links = [(sender, (sender + 1) % agents) for sender in range(agents)]
        latencies = [nanoseconds(rates.latency_seconds(*link)) for link in links]
        transfers = [nanoseconds(rates.transfer_seconds(*link, size)) for link in links]
        starts = []
        for (sender, receiver), latency, transfer in zip(links, latencies, transfers, strict=True):
            received = self.downlinks[receiver] + nanoseconds(size / self._bandwidths[receiver])
            starts.append(max(ready[sender], self.uplinks[sender], received - transfer - latency))
        arrivals = _ring.last_arrivals(*np.array([starts, latencies, transfers], float)).tolist()
        for (sender, receiver), latency, arrival in zip(links, latencies, arrivals, strict=True):
            self.uplinks[sender], self.downlinks[receiver] = int(arrival) - latency, int(arrival)
        return list(map(max, ready, self.downlinks))
