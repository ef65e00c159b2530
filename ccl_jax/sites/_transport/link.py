"""The ordered messages between this site and one neighbour, which survive lost connections.

The messages of each direction form one stream of bytes. The receiver asks for the bytes from an offset
up to a limit. A new connection therefore continues in the middle of a message, the unread bytes stay
bounded, and the sender frees whatever has arrived.

A stream belongs to a channel, a number that both ends have chosen and never use again. Opening another
channel abandons the stream. Nothing is kept for a restarted process, which meets its neighbours anew.
"""

import collections
import struct
import threading
import time
import zlib
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

from ccl_jax.sites._transport import frames, payloads, protection
from ccl_jax.sites._transport.formats import Format
from ccl_jax.sites._transport.frames import Kind, Refused
from ccl_jax.sites._transport.outages import Outages
from ccl_jax.sites._transport.protection import Protection
from ccl_jax.sites._transport.timing import LinkReport, LinkTimer

# The most bytes that are sent before they are read. The receiver therefore never has to stop reading the
# connection, which would hide the board and the end of the connection from it.
_WINDOW_BYTES = 64 << 20
_POLL_SECONDS = 0.05
# The checksums of a message's name and layout, and the length of its content.
_HEADER = struct.Struct("<IIQ")


class _Message(NamedTuple):
    """An outgoing message, whose header and content begin at the offset `start` of the stream."""

    start: int
    data: payloads.Parts
    name: str
    step: int

    @property
    def end(self) -> int:
        return self.start + len(self.data)


class Link:
    """The messages to and from one neighbour.

    The training thread calls `open`, `send` and `receive`. The threads of a connection call the methods
    from `connect` on, and hold `changed` meanwhile.

    Attributes:
      name: The neighbour's name.
      changed: Guards the attributes, and wakes the thread that sends.
      connection: The current connection, or None.
      outages: The time for which the neighbour has held up training, and its last process.
      timer: Measures the link.
      step: The current training step, for the timer.
      channel: The channel of both streams, or 0 before the first.
      seen_version: The version of this site's row that the neighbour has confirmed.
      must_ask: Whether an ASK frame is due.
      bytes_sent: The bytes of all frames that were sent, including repeated ones.
      bytes_received: The bytes of all frames that were received.
      names_sent: The names of the messages that this process has begun to send.
    """

    def __init__(self, name: str) -> None:
        self.name = name
        lock = threading.RLock()
        self.changed = threading.Condition(lock)
        # A chunk wakes only the training thread, and not the thread that sends.
        self._has_arrived = threading.Condition(lock)
        self.connection: Any = None
        self.outages, self.timer = Outages(), LinkTimer()
        self.step = self.seen_version = self.bytes_sent = self.bytes_received = 0
        self.names_sent: frozenset[str] = frozenset()
        self._recycler = payloads.Recycler()
        # The channel and the limit of the neighbour's last ASK on this connection.
        self._asked_channel = self._asked_limit = 0
        self.open(0)

    def open(self, channel: int) -> None:
        """Abandons both streams, and starts new ones."""
        with self.changed:
            self.channel, self.must_ask = channel, True
            self._unsent: collections.deque[_Message] = collections.deque()
            self._unconfirmed: collections.deque[_Message] = collections.deque()
            self._inbox: collections.deque[memoryview] = collections.deque()
            # Offsets in the outgoing stream, and in the incoming one.
            self._queued = self._sent = self._confirmed = 0
            self._received = self._read = self._limit = 0
            self.changed.notify_all()

    def send(self, name: str, format: Format, value: Any, kind: Protection, consents: bool) -> None:
        """Queues a message without copying it. Every message passes the gate of `protection` here."""
        protection.check(kind, self.name, consents)
        payload = format.encode(value)
        header = memoryview(_HEADER.pack(*_label(name, format), len(payload)))
        data = payloads.Parts([header, *payloads.between(payload, 0, len(payload))])
        with self.changed:
            self._unsent.append(_Message(self._queued, data, name, self.step))
            self._queued += len(data)
            self.changed.notify_all()

    def receive(self, name: str, format: Format, wait: Callable[[], None]) -> Any:
        """Waits for the next message, and returns its decoded value.

        Args:
          name: Its expected name.
          format: Its expected format.
          wait: Called regularly while nothing arrives. If it raises, the stream must be abandoned.

        Raises:
          Refused: If the neighbour sends anything else than the expected message.
        """
        header = self._fill(memoryview(bytearray(_HEADER.size)), wait)
        sent_name, sent_layout, length = _HEADER.unpack(header)
        expected_name, expected_layout = _label(name, format)
        if sent_name != expected_name:
            raise Refused(f"a message with another name instead of {name!r}")
        if sent_layout != expected_layout:
            raise Refused(f"other shapes or dtypes than expected in {name!r}")
        if not format.accepts_length(length):
            raise Refused(f"the unexpected length of {length:,} bytes in {name!r}")
        payload = self._fill(self._recycler.allocate(length), wait)
        try:
            return format.decode(payload)
        except Refused as refused:
            raise Refused(f"{refused} in {name!r}") from None

    @property
    def has_unsent(self) -> bool:
        """Whether a part of a message has not left yet."""
        return bool(self._unsent)

    @property
    def has_unread(self) -> bool:
        """Whether bytes have arrived that `receive` has not read."""
        return bool(self._inbox)

    def measure(self, steps: int, step_names: Iterable[str]) -> LinkReport:
        """Returns `LinkTimer.per_step`, and starts a new measurement of the latency."""
        with self.changed:
            self.ping()
            return self.timer.per_step(steps, step_names)

    def ping(self) -> None:
        """Measures the latency, if the neighbour is connected."""
        with self.changed:
            if self.connection is not None:
                self.timer.ping()
                self.connection.send(frames.encode(Kind.PING))

    def connect(self, connection: Any) -> None:
        """Switches to a new connection, on which all unconfirmed bytes are sent again."""
        if connection.instance != self.outages.instance:
            self.seen_version = 0
        self.connection, self.must_ask, self._asked_channel = connection, True, 0
        self.outages.connect(connection.instance)
        self.timer.connect()
        self._unsent.extendleft(reversed(self._unconfirmed))
        self._unconfirmed.clear()
        self._sent = self._confirmed

    def ask(self) -> tuple[int, int, int]:
        """Returns the channel, the offset and the limit of the bytes that this site wants."""
        self.must_ask, self._limit = False, self._read + _WINDOW_BYTES
        return self.channel, self._received, self._limit

    def note_ask(self, channel: int, offset: int, limit: int) -> None:
        """Records the neighbour's `ask`, and frees the messages that it has received."""
        self._asked_channel, self._asked_limit = channel, limit
        if channel != self.channel:
            return
        if not self._confirmed <= offset <= self._queued:
            raise Refused("a request for bytes that do not exist")
        self._confirmed, self._sent = offset, max(self._sent, offset)
        for queue in (self._unconfirmed, self._unsent):
            while queue and queue[0].end <= offset:
                queue.popleft()

    def next_frame(self, chunk_bytes: int) -> bytes | None:
        """Returns the next DATA frame or the PING after a timed message, if one may be sent now."""
        is_between_messages = not self._unsent or self._unsent[0].start == self._sent
        if is_between_messages and self.timer.end_message():
            return frames.encode(Kind.PING)
        if not self._unsent or self._asked_channel != self.channel:
            return None
        message, offset = self._unsent[0], self._sent
        end = min(message.end, offset + chunk_bytes, self._asked_limit)
        self.timer.set_paused(end <= offset)
        if end <= offset:
            return None
        if offset == message.start:
            self.timer.begin_message(message.step, message.name, len(message.data))
            if message.name not in self.names_sent:
                self.names_sent |= {message.name}
        if end == message.end:
            self._unconfirmed.append(self._unsent.popleft())
        self._sent = end
        pieces = message.data.between(offset - message.start, end - message.start)
        return frames.encode(Kind.DATA, self.channel, offset, body=pieces)

    def deliver(self, channel: int, offset: int, data: memoryview) -> None:
        """Queues bytes that have arrived, unless their stream was abandoned."""
        if channel != self.channel:
            return
        if not data or offset != self._received or offset + len(data) > self._limit:
            raise Refused("data that this site has not asked for")
        self._inbox.append(data)
        self._received += len(data)
        self._has_arrived.notify_all()

    def _fill(self, buffer: memoryview, wait: Callable[[], None]) -> memoryview:
        filled = 0
        while filled < len(buffer):
            if (piece := self._take(len(buffer) - filled)) is None:
                wait()
            else:
                buffer[filled : filled + len(piece)] = piece
                filled += len(piece)
        return buffer

    def _take(self, size: int) -> memoryview | None:
        """Returns at most `size` further bytes, or None after a short wait."""
        with self.changed:
            if not self._inbox:
                began = time.monotonic()
                self._has_arrived.wait(_POLL_SECONDS)
                self.timer.blocked_seconds += time.monotonic() - began
            if not self._inbox:
                return None
            piece = self._inbox.popleft()
            if len(piece) > size:
                self._inbox.appendleft(piece[size:])
                piece = piece[:size]
            self._read += len(piece)
            if self._limit - self._read < _WINDOW_BYTES * 7 // 8:
                self.must_ask = True
                self.changed.notify_all()
            return piece


def _label(name: str, format: Format) -> tuple[int, int]:
    return zlib.crc32(name.encode()), zlib.crc32(format.layout.encode())
