"""The ordered messages between this site and one neighbour, which survive lost connections.

A link logs every message until the neighbour has saved a checkpoint after it. On each new connection,
the neighbour names the first message that it needs, and the link sends the log from there. A short
outage therefore loses nothing, and neither does a restart: the neighbour repeats the steps since its
checkpoint with the same messages.

If training continues without the neighbour, the link is dropped and its log is discarded. `rejoin`
starts it again at a later step with a message in the slot `REJOIN`, which tells the neighbour to
continue from that step. A step after the end of the run means that the link is never used again.

Messages belong to a numbered view, and flow only while both ends are in the same one. `change_view`
abandons all messages so far, after which keys can be used again.

A site that has finished also holds the run's result, as messages of the step `RESULT`. They are sent
only to a neighbour that asks for them, in any view.
"""

import bisect
import collections
import math
import threading
import time
import zlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

from ccl_jax.sites._transport import frames, payloads, protection
from ccl_jax.sites._transport.failures import Failure
from ccl_jax.sites._transport.formats import Format
from ccl_jax.sites._transport.frames import Chunk, Key, Kind, Label, Message, Refused
from ccl_jax.sites._transport.outages import Outages
from ccl_jax.sites._transport.timing import LinkReport, LinkTimer

# The slot before the first message of a step.
REJOIN = -1

# A step after the end of any run.
RESULT = 2**31

# The step of the first messages of a new view.
NEW_VIEW = -2

# A key before all messages.
NOTHING = Key(-3, 0)

_NO_PART = (NOTHING, memoryview(b""))

# A sender pauses while this many bytes are unread. The receiver therefore never has to stop reading
# the connection, which would hide control frames and the end of the connection from it.
_WINDOW_BYTES = 64 << 20
_CREDIT_BYTES = _WINDOW_BYTES // 8
_CHUNK_OVERHEAD_BYTES = 1 << 10

_POLL_SECONDS = 0.1


class Link:
    """The messages to and from one neighbour.

    The training thread calls `send`, `receive`, `drop` and `rejoin`. The threads of a connection call
    `next_frame` and `deliver`. All of them hold `changed` while they use the attributes.

    Attributes:
      name: The neighbour's name.
      is_trusted: Whether the neighbour may receive messages without protection.
      changed: Notified whenever the link changes, except by the arrival of a chunk.
      connection: The current connection, or None.
      outages: The time that was lost since the neighbour last completed a step.
      timer: Measures the link.
      view: The view of this site.
      peer_view: The view of the neighbour; None until it is ready to train on this connection.
      next_to_send: The key from which the log is sent; None until the neighbour is ready in this view.
      next_to_receive: The key of the first message that this site still needs.
      last_step_received: The last step of which a message has arrived, read or not.
      last_step_delivered: The neighbour's `last_step_received` when it first connected to this process.
      last_rejoin_step: The last step at which the neighbour may rejoin; negative if it may not.
      first_step: The link is not used before this step.
      is_dropped: Whether training continues without the neighbour.
      peer_last_key: If the neighbour has announced on this connection that it has finished, the last
        message that it can send; otherwise None.
      has_peer_finished: Whether the neighbour has ever announced that.
      has_peer_heard: Whether the neighbour knows that this site has finished.
      failure: The reason why the neighbour leaves or has left, if it is known.
      knows_failure: Whether the neighbour knows why this site leaves.
      has_sent_result: Whether the neighbour has fetched the messages of the step `RESULT`.
      peer_limit_bytes: The size of the largest log that the neighbour can keep for this site.
      bytes_sent: The bytes of all frames that were sent, including repeated ones.
      names_sent: The names of the messages that this process has begun to send.
      bytes_received: The bytes of all frames that were received.
    """

    def __init__(self, name: str, is_trusted: bool = False) -> None:
        self.name, self.is_trusted = name, is_trusted
        lock = threading.RLock()
        self.changed = threading.Condition(lock)
        # A chunk wakes only the training thread, and not the thread that sends.
        self._has_arrived = threading.Condition(lock)
        self.connection: Any = None
        self.outages = Outages()
        self.timer = LinkTimer()
        self.view = 0
        self.peer_view: int | None = None
        self.next_to_send: Key | None = None
        self.next_to_receive = Key(0, REJOIN)
        self.last_step_received = -1
        self.last_step_delivered: int | None = None
        self.last_rejoin_step = -1
        self.first_step = 0
        self.is_dropped = False
        self.peer_last_key: Key | None = None
        self.has_peer_finished = False
        self.has_peer_heard = False
        self.failure: Failure | None = None
        self.knows_failure = False
        self._result: Sequence[Message] = ()
        self.has_sent_result = False
        self.peer_limit_bytes: float = math.inf
        self.bytes_sent = 0
        self.names_sent: frozenset[str] = frozenset()
        self.bytes_received = 0
        # The neighbour's process that has asked to continue at `first_step`.
        self._offered_by: str | None = None
        self._log: list[Message] = []
        self._log_start = Key(0, REJOIN)
        self._inbox: collections.deque[Chunk] = collections.deque()
        self._sending: Iterator[bytes] = iter(())
        self._is_sending = False
        self._recycler = payloads.Recycler()
        # The bytes on this connection that were sent, received and read, and are not yet credited.
        self._sent_window = self._received_window = self._read_window = 0
        # The key and the start of the message that is being read.
        self._read_part = _NO_PART
        # The key, length and CRC of the start of a message that the neighbour has read.
        self._peer_part = (NOTHING, 0, 0)

    def start(self, step: int, log_start: Key, log: Iterable[Message] = (), view: int = 0) -> None:
        """Sets the step at which this process starts, and the log and view of its checkpoint."""
        with self.changed:
            self.first_step, self.next_to_receive = step, Key(step, REJOIN)
            self._log_start, self._log = log_start, list(log)
            self.last_step_received = max(-1, step - 1)
            self.outages.reset()
            self.view = view
            self._follow_request()

    def change_view(self, view: int, is_used: bool) -> None:
        """Discards the messages in both directions, and starts again at the step `NEW_VIEW`."""
        with self.changed:
            self.view, self.is_dropped, self.first_step = view, not is_used, NEW_VIEW
            self.next_to_receive = self._log_start = Key(NEW_VIEW, REJOIN)
            self._log, self._sending, self._read_part = [], iter(()), _NO_PART
            while self._inbox:
                self._grant_credit(self._inbox.popleft())
            self._follow_request()
            if self.connection is not None:
                self.connection.send_ready(again=True)

    def logged(self) -> tuple[Key, list[Message]]:
        """Returns the key from which the log is complete, and its messages."""
        with self.changed:
            return self._log_start, list(self._log)

    def is_used(self, step: int) -> bool:
        """Whether messages are exchanged in this step."""
        return not self.is_dropped and step >= self.first_step

    @property
    def is_in_other_view(self) -> bool:
        """Whether the neighbour is known to be in another view than this site."""
        return self.peer_view not in (None, self.view)

    @property
    def has_gap(self) -> bool:
        """Whether the neighbour needs messages that are no longer in the log."""
        with self.changed:
            return self.next_to_send is not None and self.next_to_send < self._log_start

    @property
    def last_key(self) -> Key:
        """The last message that the neighbour can get from the log, or `NOTHING`."""
        with self.changed:
            return NOTHING if self.has_gap or not self._log else self._log[-1].key

    @property
    def requested_step(self) -> int:
        """The step at which the neighbour was when it last asked for messages."""
        return self._peer_part[0].step

    @property
    def has_unsent(self) -> bool:
        """Whether the connected neighbour still needs a part of the log."""
        with self.changed:
            if self.next_to_send is None:
                return False
            return self._is_sending or self.next_to_send <= self.last_key

    def position(self) -> dict[str, int]:
        """Returns the fields of a READY frame that tell the neighbour where to continue."""
        with self.changed:
            key, part = self._read_part
            if key < self.next_to_receive:
                key, part = self.next_to_receive, memoryview(b"")
            heard = self.last_step_received
            return {
                "view": self.view,
                **key._asdict(),
                "offset": len(part),
                "crc": zlib.crc32(part),
                "heard": heard,
            }

    def begin_step(self, step: int) -> None:
        """Records that messages of earlier steps are no longer needed."""
        with self.changed:
            self.next_to_receive = max(self.next_to_receive, Key(step, REJOIN))

    def send(self, message: Message) -> None:
        """Adds a message to the log without waiting for the network."""
        self._admit(message)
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
        payload, filled = memoryview(b""), 0
        with self.changed:
            self._read_part = _NO_PART
        while self.is_used(key.step):
            with self.changed:  # A new connection must see every chunk that has left the inbox.
                if (chunk := self._take(key)) is not None:
                    _check(chunk, key, label, name, format)
                    if chunk.offset == 0:  # Also after a reconnection, if the message has changed.
                        payload, filled = self._recycler.allocate(chunk.length), 0
                    if (chunk.offset, chunk.length) != (filled, len(payload)):
                        raise Refused(f"the chunks of {name!r} out of order")
                    payload[filled : filled + len(chunk.data)] = chunk.data
                    filled += len(chunk.data)
                    self._read_part = (key, payload[:filled])
                    if filled == len(payload):
                        self.next_to_receive = Key(key.step, key.slot + 1)
                        self._read_part = _NO_PART
            if chunk is None:
                wait()
            elif filled == len(payload):
                try:
                    return format.decode(payload)
                except Refused as refused:
                    raise Refused(f"{refused} in {name!r} at step {key.step + 1}") from None
        return None

    def drop(self) -> None:
        """Continues without the neighbour."""
        with self.changed:
            self.is_dropped = True
            self._read_part = _NO_PART
            self._log.clear()

    def rejoin(self, message: Message) -> None:
        """Uses the link again from the step of `message`, whose slot is `REJOIN`."""
        self._admit(message)
        with self.changed:
            self.is_dropped = False
            # A restarted neighbour no longer knows that it has offered a later step.
            offered = self.first_step if self._offered_by == self.outages.instance else 0
            self.first_step = max(offered, message.key.step)
            self._log_start, self._log = message.key, [message]
            if self.next_to_send is not None:
                self.next_to_send = max(self.next_to_send, message.key)
            self.changed.notify_all()

    def offer_result(self, messages: Sequence[Message]) -> None:
        """Sets the messages of the step `RESULT`, once this site has finished."""
        for message in messages:
            self._admit(message)
        self._result = messages

    def ask_for_result(self) -> None:
        """Abandons the messages of training, and asks a neighbour that has finished for the result."""
        with self.changed:
            self.is_dropped = False
            self.next_to_receive = Key(RESULT, 0)
            self.outages.reset()
            if self.connection is not None:
                self.connection.send_ready(again=True)

    def connect(self, connection: Any) -> None:
        """Switches to a new connection, on which everything that is unread will be sent again."""
        with self.changed:
            self.connection, self.next_to_send, self.peer_last_key = connection, None, None
            self.peer_view = None
            if connection.peer_instance != self.outages.instance:
                self.failure = None
            self.outages.connect(connection.peer_instance)
            self.timer.connect()
            self._inbox.clear()
            self._sending = iter(())
            self._sent_window = self._received_window = self._read_window = 0
            self.changed.notify_all()

    def disconnect(self, connection: Any) -> bool:
        """Records that a connection has ended, and returns whether it was the current one.

        Chunks that have arrived can still be read.
        """
        with self.changed:
            self.changed.notify_all()
            if self.connection is not connection:
                return False
            self.connection, self.next_to_send, self.peer_last_key = None, None, None
            self.peer_view = None
            self.outages.disconnect()
            return True

    def resume_at(self, view: int, step: int, slot: int, offset: int, crc: int, heard: int) -> None:
        """Starts sending at the neighbour's `position`."""
        with self.changed:
            self.peer_view, self._peer_part = view, (Key(step, slot), offset, crc)
            if self.last_step_delivered is None:
                self.last_step_delivered = heard
            self._follow_request()

    def acknowledge(self, step: int) -> None:
        """Discards the messages before the step of the neighbour's new checkpoint."""
        with self.changed:
            if not self.is_in_other_view:
                self._discard_before(Key(step, REJOIN))

    def forget_before(self, step: int) -> None:
        """Discards earlier messages. If the neighbour asks for them again, the link `has_gap`."""
        with self.changed:
            if count := bisect.bisect_left(self._log, (Key(step, REJOIN),)):
                last = self._log[count - 1].key
                self._log_start = Key(last.step, last.slot + 1)
                del self._log[:count]

    def note_limit(self, size: int) -> None:
        """Records how many bytes the neighbour can keep for this site."""
        self.peer_limit_bytes = size

    def credit(self, size: int) -> None:
        """Lets this site send more, because the neighbour has read `size` bytes."""
        with self.changed:
            self._sent_window -= size
            self.changed.notify_all()

    def note_finished(self, step: int, slot: int, has_heard: bool) -> None:
        """Records that the neighbour has saved its result."""
        with self.changed:
            self.peer_last_key, self.has_peer_finished = Key(step, slot), True
            self.has_peer_heard = has_heard
            self.outages.reset()
            self.changed.notify_all()

    def note_informed(self) -> None:
        """Records that the neighbour has answered a FAILED frame."""
        self.knows_failure = True

    def measure(self, steps: int, step_names: Iterable[str]) -> list[float]:
        """Returns `LinkTimer.per_step`, and starts a new measurement of the latency."""
        with self.changed:
            self.ping()
            return list(LinkReport() if self.is_dropped else self.timer.per_step(steps, step_names))

    def ping(self) -> None:
        """Measures the latency, if the neighbour is connected."""
        with self.changed:
            if self.connection is not None:
                self.timer.ping()
                self.connection.send(Kind.PING)

    def note_pong(self) -> None:
        """Records that the neighbour has answered a PING."""
        with self.changed:
            self.timer.pong()

    def next_frame(
        self, chunk_bytes: Callable[[], int] = lambda: frames.CHUNK_BYTES
    ) -> bytes | None:
        """Returns the next data frame or PING for the current connection, if one may be sent now."""
        with self.changed:
            is_paused = self._sent_window >= _WINDOW_BYTES
            self.timer.set_paused(is_paused)
            if is_paused:
                return None
            while (frame := next(self._sending, None)) is None:
                if self.timer.end_message():
                    return frames.encode_control(Kind.PING)
                message = self._next_message()
                self._is_sending = message is not None
                if message is None:
                    return None
                size = frames.HEADER_BYTES + len(message.payload)
                if message.name and message.name not in self.names_sent:
                    self.names_sent |= {message.name}
                self.timer.begin_message(message.key.step, message.label.name, size)
                self._sending = frames.encode_message(
                    message, self._bytes_at_peer(message), chunk_bytes
                )
            self._sent_window += len(frame) - frames.HEADER_BYTES + _CHUNK_OVERHEAD_BYTES
            return frame

    def deliver(self, chunk: Chunk, connection: Any) -> None:
        """Queues a chunk that has arrived."""
        with self.changed:
            if self.connection is not connection:
                return
            if self._received_window >= _WINDOW_BYTES:
                raise Refused("more data than this site has asked for")
            self._received_window += len(chunk.data) + _CHUNK_OVERHEAD_BYTES
            if self.is_in_other_view and chunk.key.step != RESULT:
                self._grant_credit(chunk)
                return
            self._inbox.append(chunk)
            # Only a completed step is useful work. A site that fails in every step still begins one.
            if chunk.key.step > max(self.last_step_received, self.first_step):
                self.outages.reset()
            self.last_step_received = max(self.last_step_received, chunk.key.step)
            self._has_arrived.notify_all()

    def _admit(self, message: Message) -> None:
        protection.check(message.protection, self.name, self.is_trusted)

    def _follow_request(self) -> None:
        """Sends from the position that the neighbour has named, if that is valid in this view."""
        key = self._peer_part[0]
        is_valid = self.peer_view is not None and (
            self.peer_view == self.view or key.step == RESULT
        )
        self.next_to_send = key if is_valid else None
        self.changed.notify_all()

    def _next_message(self) -> Message | None:
        if self.next_to_send is None or self.has_gap:
            return None
        is_result = self.next_to_send.step == RESULT
        messages = self._result if is_result else self._log
        position = bisect.bisect_left(messages, (self.next_to_send,))
        if position == len(messages):
            return None
        message = messages[position]
        self.next_to_send = Key(message.key.step, message.key.slot + 1)
        self.has_sent_result |= is_result
        return message

    def _bytes_at_peer(self, message: Message) -> int:
        """The length of the start of a message that the neighbour read before a reconnection."""
        key, offset, crc = self._peer_part
        if key != message.key or offset <= 0:
            return 0
        # After a restart, a site may have computed other values for the same message.
        return offset if payloads.crc(message.payload, offset) == crc else 0

    def _take(self, key: Key) -> Chunk | None:
        """Returns the next chunk that is not older than `key`, or None after a short wait."""
        with self.changed:
            if not self._inbox:
                began = time.monotonic()
                self._has_arrived.wait(_POLL_SECONDS)
                self.timer.blocked_seconds += time.monotonic() - began
            while self._inbox:
                chunk = self._inbox[0]
                if chunk.key > key and chunk.key.slot == REJOIN:
                    if chunk.key.step > self.last_rejoin_step:
                        raise Refused(f"an invalid request to skip to step {chunk.key.step + 1}")
                    self.first_step, self._offered_by = chunk.key.step, self.outages.instance
                    self._discard_before(chunk.key)
                    return None
                self._grant_credit(self._inbox.popleft())
                if chunk.key >= key:
                    return chunk
            return None

    def _grant_credit(self, chunk: Chunk) -> None:
        self._read_window += len(chunk.data) + _CHUNK_OVERHEAD_BYTES
        if self._read_window >= _CREDIT_BYTES and self.connection is not None:
            self.connection.send(Kind.CREDIT, size=self._read_window)
            self._received_window -= self._read_window
            self._read_window = 0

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
