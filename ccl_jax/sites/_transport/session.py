"""The protocol of one connection, which is the same at both ends and independent of gRPC.

HELLO  comes first, and names the sender's process.
BUSY   ends the connection, because another process of the receiver's site is connected.
ROW    carries the changes of one row of the `board`. It overtakes all data that have not left yet.
ASK    asks for the bytes of the `link`, and confirms the version of the receiver's row. It is also sent
       regularly, as a sign of life.
DATA   carries the bytes of the link.
PING   is answered with PONG, to measure the link.
"""

import collections
import threading
from collections.abc import Callable, Iterator
from typing import NamedTuple

from ccl_jax.sites._transport import frames
from ccl_jax.sites._transport.board import Board
from ccl_jax.sites._transport.frames import Frame, Kind, Refused
from ccl_jax.sites._transport.link import Link

BEAT_SECONDS = 2.0
"""The interval between calls of `Session.beat`."""

# A dead connection is noticed within 30 seconds. gRPC's pings cannot do this: their answers queue behind
# the data in the buffers of a tunnel or proxy, and would time out on a link that is only slow.
_SILENT_BEATS = 12
# A silence of this length is reported, because a living neighbour sends a frame with every beat.
_SUSPICIOUS_BEATS = 3
# Only whole frames are seen to arrive, so a chunk is at most as large as the most that the link has
# delivered between two beats. The first chunks arrive in time at 1 kB per second.
_FIRST_CHUNK_BYTES = 16 << 10


class Log(NamedTuple):
    """The functions that write a line to the log file, and that also show it to the user."""

    write: Callable[[str], None]
    warn: Callable[[str], None]


class Session:
    """One connection to an authenticated neighbour.

    One thread sends the frames of `outgoing`, and another passes arriving frames to `handle`. A third
    one calls `beat`.

    Args:
      board: The board of this process.
      link: The link to the neighbour.
      log: Receives the notes.
      peer: The neighbour's address and certificate, for the log.

    Attributes:
      instance: The neighbour's process, or 0 until its HELLO has arrived.
      versions: By process, the version of its row that the neighbour has, or is about to receive.
      is_accepted: Whether the neighbour uses this connection.
      is_duplicate: Whether the neighbour has answered with BUSY.
      closed: Set when the connection has ended.
    """

    def __init__(self, board: Board, link: Link, log: Log, peer: str = "") -> None:
        self._board, self._link, self._log, self._peer = board, link, log, peer
        self._control = collections.deque([frames.encode(Kind.HELLO, board.instance)])
        self._is_ending = False
        self._chunk_bytes = _FIRST_CHUNK_BYTES
        self._bytes_since_beat = self._bytes_per_beat = self._silent_beats = 0
        self.instance = 0
        self.versions: dict[int, int] = {}
        self.is_accepted = self.is_duplicate = False
        self.closed = threading.Event()

    @property
    def is_silent(self) -> bool:
        """Whether nothing has arrived for several beats."""
        return self._silent_beats >= _SUSPICIOUS_BEATS

    def send(self, frame: bytes) -> None:
        """Queues a frame ahead of all data."""
        with self._link.changed:
            self._control.append(frame)
            self._link.changed.notify_all()

    def end(self) -> None:
        """Ends the connection after the queued frames."""
        link = self._link
        with link.changed:
            self._is_ending, was_connected = True, link.connection is self
            if was_connected:
                self.send(self._ask())  # It confirms the neighbour's last row.
                link.connection = None
                link.outages.disconnect()
            link.changed.notify_all()
        if was_connected:
            self._log.write(f"Disconnected from {link.name}.")
            self._board.publish_links()

    def close(self) -> None:
        """Records that the connection has ended."""
        self.end()
        self.closed.set()

    def beat(self) -> bool:
        """Shows the neighbour that this site is alive, and returns False if the connection is dead.

        It counts calls instead of seconds, so that a pause of this process is not taken for silence.
        """
        self._bytes_per_beat, self._bytes_since_beat = self._bytes_since_beat, 0
        self._silent_beats = 0 if self._bytes_per_beat else self._silent_beats + 1
        self._ask_soon()
        return self._silent_beats < _SILENT_BEATS

    def outgoing(self) -> Iterator[bytes]:
        """Yields the frames to send, until the connection ends."""
        link = self._link
        while True:
            with link.changed:
                while (frame := self._next_frame()) is None:
                    if self._is_ending:
                        return
                    link.changed.wait()
                link.bytes_sent += len(frame)
            yield frame

    def handle(self, frame: bytes) -> None:
        """Processes a frame from the neighbour. An invalid one ends the connection."""
        self._link.bytes_received += len(frame)
        self._bytes_since_beat += len(frame)
        if self._is_ending:
            return
        try:
            self._dispatch(frames.decode(frame))
        except Refused as refused:
            self.reject(refused)

    def reject(self, refused: Refused) -> None:
        """Ends the connection because of an invalid frame, and names its sender."""
        self._log.warn(
            f"warning: {self._link.name} sent {refused}, and was disconnected. Use the same version at "
            "all sites."
        )
        self.end()

    def _next_frame(self) -> bytes | None:
        if self._control:
            return self._control.popleft()
        if self._link.connection is not self:
            return None
        return self._ask() if self._link.must_ask else self._link.next_frame(self._chunk_bytes)

    def _ask(self) -> bytes:
        version = self._board.version_of(self.instance)
        rate = min(self._bytes_per_beat, frames.CHUNK_BYTES)
        return frames.encode(Kind.ASK, *self._link.ask(), version, rate)

    def _ask_soon(self) -> None:
        with self._link.changed:
            self._link.must_ask = True
            self._link.changed.notify_all()

    def _dispatch(self, frame: Frame) -> None:
        kind, fields, body = frame
        if (kind == Kind.HELLO) != (self.instance == 0):
            raise Refused("frames in the wrong order")
        if kind == Kind.HELLO:
            self._on_hello(*fields)
        elif kind == Kind.BUSY:
            self.is_duplicate = True
            self.end()
        elif kind == Kind.ROW:
            instance, version = fields
            self._on_row(instance, version, body)
        else:
            with self._link.changed:
                if self._link.connection is self:
                    self._on_link_frame(frame)

    def _on_hello(self, instance: int) -> None:
        board, link, self.instance = self._board, self._link, instance
        if not instance:
            raise Refused("a HELLO without a process")
        with board.changed, link.changed:
            old = link.connection
            if old is not None and old.instance != instance:
                self.send(frames.encode(Kind.BUSY))
                self._is_ending = True
            # A neighbour may be back with the remedy, and must not learn of the failure again.
            if board.own.failure and board.has_told(link, "failure"):
                self._is_ending = True
            if link not in board.links.values():  # A check has called this site's own address.
                self._is_ending = True
            if self._is_ending:
                link.changed.notify_all()
                return
            board.forward(self)  # No data may overtake these rows.
            link.connect(self)
            link.ping()  # No messages can delay it yet.
        if old is not None:
            old.end()
        board.publish_links()
        self._log.write(f"Connected to {link.name} ({self._peer}), process {instance:016x}.")

    def _on_row(self, instance: int, version: int, body: memoryview) -> None:
        fields = frames.decode_json(bytes(body))
        with self._board.changed:
            self.versions[instance] = max(version, self.versions.get(instance, 0))
            self._board.merge(instance, version, fields)
        # The neighbour waits for this confirmation before it leaves.
        row = self._board.rows.get(instance)
        if (
            instance == self.instance
            and row
            and (row.failure or row.is_check or row.mark in row.ended)
        ):
            self._ask_soon()

    def _on_link_frame(self, frame: Frame) -> None:
        link = self._link
        if frame.kind == Kind.DATA:
            channel, offset = frame.fields
            link.deliver(channel, offset, frame.body)
        elif frame.kind == Kind.ASK:
            channel, offset, limit, link.seen_version, rate = frame.fields
            self._chunk_bytes = min(max(self._chunk_bytes, rate), frames.CHUNK_BYTES)
            self.is_accepted = True
            link.note_ask(channel, offset, limit)
            link.changed.notify_all()
        elif frame.kind == Kind.PING:
            self.send(frames.encode(Kind.PONG))
        else:
            link.timer.pong()
