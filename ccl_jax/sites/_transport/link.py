"""The ordered messages between this site and one neighbour, which survive lost connections.

A link logs every message until the neighbour has saved a checkpoint after it. On each new connection,
the neighbour names the first message that it needs, and the link sends the log from there. A short
outage therefore loses nothing, and neither does a restart: the neighbour repeats the steps since its
checkpoint with the same messages.

If training continues without the neighbour, the link is dropped and its log is discarded. `rejoin`
starts it again at a later step with a message in the slot `REJOIN`, which tells the neighbour to
continue from that step. A step after the end of the run means that the link is never used again.
"""

import bisect
import collections
import threading
import time
from collections.abc import Callable, Iterable
from typing import Any

from ccl_jax.sites._transport.formats import Format
from ccl_jax.sites._transport.frames import Chunk, Key, Label, Message, Refused

# The slot before the first message of a step.
REJOIN = -1

# The connection is not read while this many bytes wait, which makes a fast sender pause.
_MAX_WAITING_BYTES = 64 << 20
_CHUNK_OVERHEAD_BYTES = 1 << 10


class Link:
    """The messages to and from one neighbour.

    The training thread calls `send`, `receive`, `drop` and `rejoin`. The threads of a connection call
    `next_message` and `deliver`. All of them hold `changed` while they use the attributes.

    Attributes:
      name: The neighbour's name.
      changed: Notified whenever the link changes.
      connection: The current connection, or None.
      disconnected_at: The monotonic time at which the last connection ended.
      next_to_send: The key from which the log is sent; None until the neighbour is ready to train.
      next_to_receive: The key of the first message that this site still needs.
      last_step_received: The last step of which a message has arrived, read or not.
      last_step_delivered: The neighbour's `last_step_received` when it first connected to this process.
      last_rejoin_step: The last step at which the neighbour may rejoin; negative if it may not.
      first_step: The link is not used before this step.
      is_dropped: Whether training continues without the neighbour.
      peer_saved_step: The step of the neighbour's last checkpoint.
      bytes_sent: The bytes of all frames that were sent, including repeated ones.
      bytes_received: The bytes of all frames that were received.
    """

    def __init__(self, name: str) -> None:
        self.name = name
        self.changed = threading.Condition()
        self.connection: Any = None
        self.disconnected_at = time.monotonic()
        self.next_to_send: Key | None = None
        self.next_to_receive = Key(0, REJOIN)
        self.last_step_received = -1
        self.last_step_delivered: int | None = None
        self.last_rejoin_step = -1
        self.first_step = 0
        self.is_dropped = False
        self.peer_saved_step = 0
        self.bytes_sent = 0
        self.bytes_received = 0
        self._log: list[Message] = []
        self._log_start = Key(0, REJOIN)
        self._inbox: collections.deque[Chunk] = collections.deque()
        self._inbox_bytes = 0

    def start(self, step: int, log_start: Key, log: Iterable[Message] = ()) -> None:
        """Sets the step at which this process starts, and the log that its checkpoint holds."""
        with self.changed:
            self.first_step, self.next_to_receive = step, Key(step, REJOIN)
            self._log_start, self._log = log_start, list(log)
            self.last_step_received = max(-1, step - 1)
            self.changed.notify_all()

    def logged(self) -> tuple[Key, list[Message]]:
        """Returns the key from which the log is complete, and its messages."""
        with self.changed:
            return self._log_start, list(self._log)

    def is_used(self, step: int) -> bool:
        """Whether messages are exchanged in this step."""
        return not self.is_dropped and step >= self.first_step

    @property
    def has_gap(self) -> bool:
        """Whether the neighbour needs messages that are no longer in the log."""
        with self.changed:
            return self.next_to_send is not None and self.next_to_send < self._log_start

    def begin_step(self, step: int) -> None:
        """Records that messages of earlier steps are no longer needed."""
        with self.changed:
            self.next_to_receive = max(self.next_to_receive, Key(step, REJOIN))

    def send(self, message: Message) -> None:
        """Adds a message to the log without waiting for the network."""
        with self.changed:
            is_new = not self._log or message.key > self._log[-1].key
            if is_new and self.is_used(message.key.step):
                self._log.append(message)
                self.changed.notify_all()

    def receive(self, key: Key, name: str, format: Format, wait: Callable[[], None]) -> Any:
        """Waits for a message and returns its decoded value.

        Args:
          key: The position of the message.
          name: Its expected name.
          format: Its expected format.
          wait: Called about ten times per second while nothing arrives. It may drop the link or raise.

        Returns:
          The value, or None if the link is not used in this step. That includes the case in which the
          neighbour turns out to rejoin at a later step, which is then `first_step`.

        Raises:
          Refused: If the neighbour sends anything else than the expected message.
        """
        label = Label.of(name, format.layout)
        payload, filled = bytearray(), 0
        while self.is_used(key.step):
            chunk = self._take(key)
            if chunk is None:
                wait()
                continue
            _check(chunk, key, label, name, format)
            if chunk.offset == 0:  # Also after a reconnection, which repeats the whole message.
                payload, filled = bytearray(chunk.length), 0
            if (chunk.offset, chunk.length) != (filled, len(payload)):
                raise Refused(f"the chunks of {name!r} out of order")
            payload[filled : filled + len(chunk.data)] = chunk.data
            filled += len(chunk.data)
            if filled == len(payload):
                with self.changed:
                    self.next_to_receive = Key(key.step, key.slot + 1)
                try:
                    return format.decode(payload)
                except Refused as refused:
                    raise Refused(f"{refused} in {name!r} at step {key.step + 1}") from None
        return None

    def drop(self) -> None:
        """Continues without the neighbour."""
        with self.changed:
            self.is_dropped = True
            self._log.clear()

    def rejoin(self, message: Message) -> None:
        """Uses the link again from the step of `message`, whose slot is `REJOIN`."""
        with self.changed:
            self.is_dropped = False
            self.first_step = max(self.first_step, message.key.step)
            self._log_start, self._log = message.key, [message]
            if self.next_to_send is not None:
                self.next_to_send = max(self.next_to_send, message.key)
            self.changed.notify_all()

    def connect(self, connection: Any) -> None:
        """Switches to a new connection, on which everything that is unread will be sent again."""
        with self.changed:
            self.connection, self.next_to_send = connection, None
            self._inbox.clear()
            self._inbox_bytes = 0
            self.changed.notify_all()

    def disconnect(self, connection: Any) -> None:
        """Records that a connection has ended. Chunks that have arrived can still be read."""
        with self.changed:
            if self.connection is connection:
                self.connection, self.next_to_send = None, None
                self.disconnected_at = time.monotonic()
            self.changed.notify_all()

    def resume_at(self, key: Key, last_step_delivered: int) -> None:
        """Starts sending, from the first message that the neighbour needs."""
        with self.changed:
            self.next_to_send = key
            if self.last_step_delivered is None:
                self.last_step_delivered = last_step_delivered
            self.changed.notify_all()

    def acknowledge(self, step: int) -> None:
        """Discards the messages before the step of the neighbour's new checkpoint."""
        with self.changed:
            self.peer_saved_step = step
            self._discard_before(Key(step, REJOIN))

    def next_message(self) -> Message | None:
        """Returns the next message for the current connection, if there is one."""
        with self.changed:
            if self.next_to_send is None or self.has_gap:
                return None
            position = bisect.bisect_left(self._log, (self.next_to_send,))
            if position == len(self._log):
                return None
            message = self._log[position]
            self.next_to_send = Key(message.key.step, message.key.slot + 1)
            return message

    def deliver(self, chunk: Chunk, connection: Any) -> None:
        """Queues a chunk that has arrived; waits while the queue is full."""
        with self.changed:
            self.changed.wait_for(
                lambda: self._inbox_bytes < _MAX_WAITING_BYTES or self.connection is not connection
            )
            if self.connection is connection:
                self._inbox.append(chunk)
                self.last_step_received = max(self.last_step_received, chunk.key.step)
                self._inbox_bytes += len(chunk.data) + _CHUNK_OVERHEAD_BYTES
                self.changed.notify_all()

    def _take(self, key: Key) -> Chunk | None:
        """Returns the next chunk that is not older than `key`, or None after a short wait."""
        with self.changed:
            if not self._inbox:
                self.changed.wait(0.1)
            while self._inbox:
                chunk = self._inbox[0]
                if chunk.key > key and chunk.key.slot == REJOIN:
                    if chunk.key.step > self.last_rejoin_step:
                        raise Refused(f"an invalid request to skip to step {chunk.key.step + 1}")
                    self.first_step = chunk.key.step
                    self._discard_before(chunk.key)
                    return None
                self._inbox.popleft()
                self._inbox_bytes -= len(chunk.data) + _CHUNK_OVERHEAD_BYTES
                self.changed.notify_all()
                if chunk.key >= key:
                    return chunk
            return None

    def _discard_before(self, key: Key) -> None:
        """Discards messages that the neighbour will not need, whether or not they have been sent."""
        del self._log[: bisect.bisect_left(self._log, (key,))]
        self._log_start = max(self._log_start, key)
        if self.next_to_send is not None:
            self.next_to_send = max(self.next_to_send, key)
        self.changed.notify_all()


def _check(chunk: Chunk, key: Key, label: Label, name: str, format: Format) -> None:
    """Compares a chunk's header with the expected message, before memory is allocated for it."""
    expected = f"{name!r} at step {key.step + 1}"
    if chunk.key != key:
        raise Refused(
            f"message {chunk.key.slot} of step {chunk.key.step + 1} instead of {expected}"
        )
    if chunk.label.name != label.name:
        raise Refused(f"a message with another name instead of {expected}")
    if chunk.label.layout != label.layout:
        raise Refused(f"other shapes or dtypes than expected in {expected}")
    if not format.accepts_length(chunk.length):
        raise Refused(f"the unexpected length of {chunk.length:,} bytes in {expected}")
