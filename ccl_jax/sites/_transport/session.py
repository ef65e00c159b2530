"""The protocol of one connection, which is the same at both ends and independent of gRPC.

HELLO   comes first, with the settings. The connection ends if they differ.
ROSTER  follows, and is repeated whenever the sender's roster changes.
READY   is sent once the training step is compiled. It names the first message that is needed.
DATA    frames carry the messages of the link from there on.
SAVED   announces a checkpoint, after which older messages can be discarded.
REFUSE  ends the connection, with a reason.
BYE     ends it because the sender is interrupted or has failed.
"""

import collections
import contextlib
import dataclasses
import secrets
import signal
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from ccl_jax.sites._transport import frames
from ccl_jax.sites._transport.frames import Chunk, Key, Kind, Refused
from ccl_jax.sites._transport.link import Link
from ccl_jax.sites._transport.roster import Roster

# After a crash, a neighbour may consider the old connection alive until its keepalive ping times out.
_DUPLICATE_SECONDS = 45


@dataclasses.dataclass
class Process:
    """The state of this site that all of its connections share.

    Attributes:
      name: The name of this site.
      settings: The values that must be equal at all sites. Keys that one site lacks are not compared.
      roster: The public facts about all sites.
      links: The link to each neighbour, by its number.
      warn: Shows a line to the user.
      is_check: Whether this process only tests its connections.
      run: Further values that must be equal, known once the step is compiled; None before.
      saved_step: The step of the last checkpoint.
      failure: An error that ends this process, which the training thread raises.
      farewells: By name, the signal that has stopped a neighbour, or 0 if it left after an error.
      verdicts: The outcome of the last handshake by name: a problem, or None.
      instance: A random name of this process, which distinguishes a restart from a reconnection.
    """

    name: str
    settings: Mapping[str, Any]
    roster: Roster
    links: Mapping[int, Link]
    warn: Callable[[str], None]
    is_check: bool = False
    run: Mapping[str, Any] | None = None
    saved_step: int = 0
    failure: Exception | None = None
    farewells: dict[str, int] = dataclasses.field(default_factory=dict)
    verdicts: dict[str, str | None] = dataclasses.field(default_factory=dict)
    instance: str = dataclasses.field(default_factory=lambda: secrets.token_hex(8))
    started_at: float = dataclasses.field(default_factory=time.monotonic)
    refused_as_duplicate_at: dict[str, float] = dataclasses.field(default_factory=dict)

    def connections(self) -> list["Session"]:
        """Returns the current connections."""
        sessions = [link.connection for link in self.links.values()]
        return [session for session in sessions if session is not None]


class Session:
    """One connection to an authenticated neighbour.

    One thread sends the frames of `outgoing`, and another passes arriving frames to `handle`.

    Attributes:
      closed: Set when the connection has ended.
      peer_instance: The `Process.instance` of the neighbour, once its HELLO has arrived.
    """

    def __init__(self, process: Process, link: Link) -> None:
        self._process, self._link = process, link
        self._control: collections.deque[bytes] = collections.deque()
        self._is_ending = False
        self._is_ready = False
        self._uptime_ms = int(1000 * (time.monotonic() - process.started_at))
        self._is_younger = False
        self.closed = threading.Event()
        self.peer_instance: str | None = None
        self.send(
            Kind.HELLO,
            instance=process.instance,
            uptime_ms=self._uptime_ms,
            is_check=process.is_check,
            settings=dict(process.settings),
        )

    def send(self, kind: Kind, **fields: Any) -> None:
        """Queues a control frame."""
        with self._link.changed:
            self._control.append(frames.encode_control(kind, **fields))
            self._link.changed.notify_all()

    def send_ready(self) -> None:
        """Asks for messages, if this site is ready to train and has not asked yet."""
        with self._link.changed:
            if self._process.run is None or self._is_ready:
                return
            self._is_ready = True
            step, slot = self._link.next_to_receive
            heard = self._link.last_step_received
            self.send(Kind.READY, step=step, slot=slot, heard=heard, run=dict(self._process.run))
            if self._process.saved_step:
                self.send(Kind.SAVED, step=self._process.saved_step)

    def refuse(self, reason: str, is_duplicate: bool = False) -> None:
        """Ends the connection, and tells the neighbour why."""
        self.send(Kind.REFUSE, reason=reason, is_duplicate=is_duplicate)
        self.end()

    def end(self) -> None:
        """Ends the connection after the queued control frames."""
        with self._link.changed:
            self._is_ending = True
            self._link.disconnect(self)

    def close(self) -> None:
        """Records that the connection has ended."""
        self.end()
        self.closed.set()

    def outgoing(self) -> Iterator[bytes]:
        """Yields the frames to send, until the connection ends."""
        link = self._link
        chunks: Iterator[bytes] = iter(())
        while True:
            with link.changed:
                if self._control:
                    frame: bytes | None = self._control.popleft()
                elif self._is_ending:
                    return
                elif (frame := next(chunks, None)) is None:
                    message = link.next_message() if link.connection is self else None
                    if message is None:
                        link.changed.wait()
                    else:
                        chunks = frames.encode_message(message)
            if frame is not None:
                link.bytes_sent += len(frame)
                yield frame

    def handle(self, frame: bytes) -> None:
        """Processes a frame from the neighbour. An invalid one ends the connection."""
        self._link.bytes_received += len(frame)
        if self._is_ending:
            return
        try:
            self._dispatch(frames.decode(frame))
        except Refused as refused:
            self._process.warn(f"warning: {self._link.name} sent {refused}, and was disconnected.")
            self.refuse(f"{self._link.name} sent {refused}. Use the same version at all sites.")

    def _dispatch(self, frame: Chunk | frames.Control) -> None:
        is_hello = not isinstance(frame, Chunk) and frame.kind == Kind.HELLO
        if is_hello != (self.peer_instance is None):
            raise Refused("frames in the wrong order")
        if isinstance(frame, Chunk):
            if not self._is_ready:
                raise Refused("a message before this site was ready to receive it")
            self._link.deliver(frame, self)
            return
        handlers: dict[Kind, Callable[..., None]] = {
            Kind.HELLO: self._on_hello,
            Kind.ROSTER: self._on_roster,
            Kind.READY: self._on_ready,
            Kind.SAVED: self._link.acknowledge,
            Kind.REFUSE: self._on_refuse,
            Kind.BYE: self._on_bye,
        }
        handlers[frame.kind](**frame.fields)

    def _on_hello(
        self, instance: str, uptime_ms: int, is_check: bool, settings: dict[str, Any]
    ) -> None:
        process, link = self._process, self._link
        self.peer_instance = instance
        self._is_younger = (self._uptime_ms, process.instance) < (uptime_ms, instance)
        difference = self._difference(process.settings, settings)
        with link.changed:
            old = link.connection
            if old is not None and old.peer_instance != instance:
                self.refuse("Another process with this name is connected.", is_duplicate=True)
                return
            if process.is_check:
                process.verdicts[link.name] = difference
                # A site that trains may still refuse this one, and ends the connection itself.
                if is_check:
                    self.end()
                return
            if is_check:
                self.end()
                return
            if difference:
                self._end_because_of(difference)
                return
            if old is not None:
                old.end()
            link.connect(self)
        process.farewells.pop(link.name, None)
        self.send(Kind.ROSTER, **process.roster.to_fields())
        self.send_ready()

    def _on_roster(self, entries: dict[str, Any], is_final: bool) -> None:
        process = self._process
        process.refused_as_duplicate_at.pop(self._link.name, None)
        if process.roster.merge(entries, is_final):
            for session in process.connections():
                session.send(Kind.ROSTER, **process.roster.to_fields())

    def _on_ready(self, step: int, slot: int, heard: int, run: dict[str, Any]) -> None:
        # If this site is not ready yet, the neighbour makes the comparison later.
        if difference := self._difference(self._process.run or {}, run):
            if not self._is_younger:
                self.send(Kind.REFUSE, reason=difference, is_duplicate=False)
            self._end_because_of(difference)
            return
        self._link.resume_at(Key(step, slot), heard)

    def _on_refuse(self, reason: str, is_duplicate: bool) -> None:
        process, name = self._process, self._link.name
        self.end()
        if not is_duplicate:
            process.failure = ConnectionError(
                f"{name} closed the connection. {frames.printable(reason)}"
            )
            return
        problem = (
            f"This site was started twice: {name} is already connected to another process with the "
            "same name. Stop one of them, or check --name."
        )
        process.verdicts[name] = problem
        since = process.refused_as_duplicate_at.setdefault(name, time.monotonic())
        if time.monotonic() - since > _DUPLICATE_SECONDS:
            process.failure = ValueError(problem)

    def _on_bye(self, signal: int) -> None:
        self._process.farewells[self._link.name] = _known_signal(signal)
        self.end()

    def _difference(self, own: Mapping[str, Any], other: Mapping[str, Any]) -> str | None:
        here, there = self._process.name, self._link.name
        differences = [
            f"{name} is {value!r} at {here} and {frames.printable(repr(other[name]), 200)} at {there}"
            for name, value in own.items()
            if other.get(name, value) != value
        ]
        if not differences:
            return None
        return (
            f"The sites differ: {'; '.join(differences)}. Start all sites with the same settings, site "
            "file and versions."
        )

    def _end_because_of(self, difference: str) -> None:
        """Only the site that was started later exits, so a mistake elsewhere never stops a run."""
        if self._is_younger:
            self._process.failure = ValueError(difference)
        else:
            self._process.warn(f"warning: {difference}")
        self.end()


def _known_signal(number: int) -> int:
    with contextlib.suppress(ValueError):
        return signal.Signals(number)
    return 0
