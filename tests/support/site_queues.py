"""A group of sites without connections: each has a thread, and its messages travel through queues."""

import collections
import concurrent.futures
import queue
from typing import NamedTuple

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from ccl_jax.sites._transport.protection import Protection
from ccl_jax.sites.driver.step.exchange import Exchange
from ccl_jax.sites.driver.step.masks import Masks


class Sent(NamedTuple):
    """One message. `round` is the time of its arrival if every message takes one unit."""

    sender: int
    receiver: int
    round: int
    name: str
    layout: str
    payload: bytes
    protection: Protection


class _Abandoned(Exception):
    """Another site has raised an exception."""


class _QueueExchange(Exchange):
    """Encodes and decodes its messages like a real site."""

    def __init__(self, graph, site, queues, messages):
        super().__init__(graph, site)
        self._queues, self._messages, self.clock = queues, messages, 0

    def send(self, neighbor, name, format, value, protection):
        assert self.members.has_edge(self.site, neighbor)
        payload = bytes(format.encode(value))
        sent = Sent(self.site, neighbor, self.clock + 1, name, format.layout, payload, protection)
        self._messages.append(sent)
        self._queues[self.site, neighbor].put(sent)

    def receive(self, neighbor, name, format):
        if (sent := self._queues[neighbor, self.site].get(timeout=100)) is None:
            raise _Abandoned
        assert (sent.name, sent.layout) == (name, format.layout)
        assert format.accepts_length(len(sent.payload))
        self.clock = max(self.clock, sent.round)
        return format.decode(memoryview(bytearray(sent.payload)))


class Sites:
    """The members of a group, by default all sites of the graph.

    Attributes:
      exchanges: The exchange of each member, by its number in ascending order.
      messages: All messages so far.
    """

    def __init__(self, graph, is_secure=False, members=None):
        members = graph if members is None else members
        self._queues = {edge: queue.SimpleQueue() for edge in members.to_directed().edges}
        self.messages = []
        self.exchanges = {
            site: _QueueExchange(graph, site, self._queues, self.messages)
            for site in sorted(members)
        }
        keys = {site: X25519PrivateKey.generate() for site in members}
        public = {site: key.public_key().public_bytes_raw() for site, key in keys.items()}
        for site, exchange in self.exchanges.items():
            exchange.set_members(members)
            if is_secure:
                exchange.is_secure, exchange.masks = True, Masks(site, keys[site], public)

    def run(self, function):
        """Calls `function(exchange)` at all members together, and returns their results in order."""
        with concurrent.futures.ThreadPoolExecutor(len(self.exchanges)) as pool:
            futures = [pool.submit(function, exchange) for exchange in self.exchanges.values()]
            done, _ = concurrent.futures.wait(futures, return_when="FIRST_EXCEPTION")
            if failed := [future for future in done if future.exception()]:
                for unread in self._queues.values():
                    unread.put(None)
                raise failed[0].exception()
        assert all(unread.empty() for unread in self._queues.values())
        return [future.result() for future in futures]

    @property
    def rounds(self):
        """The length of the longest chain of messages that had to wait for each other."""
        return max((message.round for message in self.messages), default=0)

    def bytes_by(self, field):
        """Counts the bytes of the payloads by a field of `Sent`."""
        counts = collections.Counter()
        for message in self.messages:
            counts[getattr(message, field)] += len(message.payload)
        return counts
