"""The protocol of one connection, which is the same at both ends and independent of gRPC.

HELLO     comes first, with the settings and the roster. The connection ends if the settings differ,
          or if the two sites belong to different runs. A site that refuses sends its reason instead.
SUM       frames carry a stored sum to a neighbour that is still computing it. Such a connection has
          no other purpose, and the receiver ends it; see `handover`.
ROSTER    follows, and is repeated whenever the sender's roster changes.
READY     is sent once the sender can train. It names its view, and the first byte that is needed.
DATA      frames carry the messages of the link from there on.
CREDIT    reports that data frames were read, so that more may be sent.
SAVED     announces a checkpoint, after which older messages can be discarded.
LIMIT     names the bytes of messages after which the receiver should save a checkpoint.
ALIVE     is sent regularly, with the number of bytes that have arrived since the previous one.
PING      is answered with PONG, to measure the link.
TIMES     reports the time that a step takes at a site, and is forwarded.
LINKS     reports the links that a site uses for gossip, and is forwarded; see `quorum`.
STOP      asks all sites to end the run at a step, and is forwarded.
FAILED    announces that the sender leaves, or that the receiver must, and why; see `failures`.
NOTED     answers it. The sender waits for this proof that all its earlier frames have arrived.
FINISHED  announces that the sender has saved its result.
REFUSE    ends the connection, with a reason.
BYE       ends it because the sender is interrupted or has failed.
"""

import collections
import dataclasses
import io
import secrets
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from ccl_jax.sites._transport import comparison, frames, handover, quorum, timing
from ccl_jax.sites._transport.failures import Failure, Refusal
from ccl_jax.sites._transport.frames import Chunk, Kind, Refused
from ccl_jax.sites._transport.handover import Activity, HandedOver, Handover, Stage
from ccl_jax.sites._transport.link import Link
from ccl_jax.sites._transport.quorum import Quorum
from ccl_jax.sites._transport.roster import Roster
from ccl_jax.sites._transport.stop_requests import StopRequest, StopRequests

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

# After a crash, a neighbour may consider the old connection alive until it notices the silence.
_DUPLICATE_SECONDS = 45

REFUSAL = "refusal"
"""The only setting in the HELLO of a site that refuses."""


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
      limit_bytes: The size of the largest log that it can keep for a neighbour, if there is a limit.
      stop_requests: The request to end the run early.
      times: The times that the sites have reported.
      failure: An error that ends this process, which the training thread raises.
      departure: The reason why this process leaves, if the neighbours must learn of it.
      farewells: The names of the neighbours that have announced that they leave, or cannot connect
        because their settings differ.
      verdicts: The outcome of the last handshake by name: a problem, or None.
      instance: A random name of this process, which distinguishes a restart from a reconnection.
      peer_settings: By name, the settings that a neighbour has sent to a check.
      log: Writes a line to the log file only.
      handover: The stage of this site, and the sums that it offers.
      quorum: The links that the sites have reported.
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
    departure: Failure | None = None
    farewells: set[str] = dataclasses.field(default_factory=set)
    verdicts: dict[str, str | None] = dataclasses.field(default_factory=dict)
    instance: str = dataclasses.field(default_factory=lambda: secrets.token_hex(8))
    started_at: float = dataclasses.field(default_factory=time.monotonic)
    refused_as_duplicate_at: dict[str, float] = dataclasses.field(default_factory=dict)
    peer_settings: dict[str, dict[str, Any]] = dataclasses.field(default_factory=dict)
    log: Callable[[str], None] = lambda text: None
    limit_bytes: int | None = None
    stop_requests: StopRequests = dataclasses.field(default_factory=StopRequests)
    times: timing.Reports = dataclasses.field(default_factory=timing.Reports)
    handover: Handover = dataclasses.field(default_factory=Handover)
    quorum: Quorum = dataclasses.field(default_factory=Quorum)

    def connections(self) -> list["Session"]:
        """Returns the current connections."""
        sessions = [link.connection for link in self.links.values()]
        return [session for session in sessions if session is not None]

    def announce(self, kind: Kind, **fields: Any) -> None:
        """Sends a control frame on all current connections."""
        for session in self.connections():
            session.send(kind, **fields)

    def depart(self, failure: Failure) -> None:
        """Tells the neighbours why this site leaves. Only the first reason counts."""
        if self.departure is None:
            self.departure = failure
            self.announce(Kind.FAILED, **failure._asdict())

    def request_stop(self, attempt: int, step: int) -> None:
        """Records a `StopRequest` of this site or of a neighbour, and forwards it if it is new."""
        request = StopRequest(attempt, step)
        self.stop_requests.add(request, lambda: self.announce(Kind.STOP, **request._asdict()))

    def report_times(self, **fields: Any) -> None:
        """Records a `timing.Report` of any site, and forwards it if it is new."""
        report = timing.Report(**fields)
        if self.times.add(report):
            # A site sends its report to its own neighbours itself.
            informed = () if report.site == self.name else (report.site, *report.links)
            for link in self.links.values():
                if link.name not in informed and (session := link.connection) is not None:
                    session.send(Kind.TIMES, **fields)

    def report_links(self, **fields: Any) -> None:
        """Records a `quorum.Report` of any site, and forwards it if it is new."""
        if self.quorum.add(quorum.Report(**fields)):
            self.announce(Kind.LINKS, **fields)

    def announce_roster(self) -> None:
        """Sends the roster on all current connections."""
        self.announce(Kind.ROSTER, **self.roster.to_fields())


class Session:
    """One connection to an authenticated neighbour.

    One thread sends the frames of `outgoing`, and another passes arriving frames to `handle`. A third
    one calls `beat`.

    Args:
      process: This site.
      link: The link to the neighbour.
      peer: The neighbour's address and certificate, for the log.

    Attributes:
      closed: Set when the connection has ended.
      peer_instance: The `Process.instance` of the neighbour, once its HELLO has arrived.
    """

    def __init__(self, process: Process, link: Link, peer: str = "") -> None:
        self._process, self._link, self._peer = process, link, peer
        self._control: collections.deque[bytes] = collections.deque()
        self._is_ending = False
        self._is_ready = False
        self._uptime_ms = int(1000 * (time.monotonic() - process.started_at))
        self._is_younger = False
        self._chunk_bytes = _FIRST_CHUNK_BYTES
        self._bytes_received = self._bytes_at_last_beat = self._silent_beats = 0
        self._sum: io.StringIO | None = None  # Set if the neighbour is going to hand over a sum.
        self._stage = process.handover.stage(is_leaving=process.departure is not None)
        self.closed = threading.Event()
        self.peer_instance: str | None = None
        settings, roster = process.settings, process.roster.to_fields()
        if process.departure is not None and process.departure.is_refusal:
            # Without consent, even the names of columns and classes must stay here.
            settings, roster = {REFUSAL: process.departure.message}, {"statuses": {}, "agreed": []}
        self.send(
            Kind.HELLO,
            instance=process.instance,
            uptime_ms=self._uptime_ms,
            is_check=process.is_check,
            settings={**settings, **handover.to_settings(self._stage)},
            roster=roster,
        )

    @property
    def process(self) -> Process:
        """The process that answers on this connection."""
        return self._process

    @property
    def is_silent(self) -> bool:
        """Whether nothing has arrived for several beats."""
        return self._silent_beats >= _SUSPICIOUS_BEATS

    def send(self, kind: Kind, **fields: Any) -> None:
        """Queues a control frame."""
        with self._link.changed:
            self._control.append(frames.encode_control(kind, **fields))
            self._link.changed.notify_all()

    def send_ready(self, again: bool = False) -> None:
        """Asks for messages, if this site is ready to train and has not asked yet."""
        with self._link.changed:
            if self._process.run is None or (self._is_ready and not again):
                return
            self._is_ready = True
            self._link.ping()  # No messages can delay it yet.
            if (request := self._process.stop_requests.current) is not None:
                self.send(Kind.STOP, **request._asdict())
            self.send(Kind.READY, **self._link.position(), run=dict(self._process.run))
            if self._process.saved_step:
                self.send(Kind.SAVED, step=self._process.saved_step)
            if self._process.limit_bytes is not None:
                self.send(Kind.LIMIT, size=self._process.limit_bytes)

    def refuse(self, reason: str, is_duplicate: bool = False) -> None:
        """Ends the connection, and tells the neighbour why."""
        self._process.log(f"Refused {self._link.name}: {reason}")
        self.send(Kind.REFUSE, reason=reason, is_duplicate=is_duplicate)
        self.end()

    def expel(self, failure: Failure) -> None:
        """Ends the connection, and makes the neighbour leave because of its own failure."""
        self._process.log(f"Refused {self._link.name}: {failure.message}")
        self.send(Kind.FAILED, **failure._asdict())
        self.end()

    def end(self) -> None:
        """Ends the connection after the queued control frames."""
        with self._link.changed:
            self._is_ending = True
            was_connected = self._link.disconnect(self)
        if was_connected:
            self._process.log(f"Disconnected from {self._link.name}.")

    def close(self) -> None:
        """Records that the connection has ended."""
        self.end()
        self.closed.set()

    def beat(self) -> bool:
        """Shows the neighbour that this site is alive, and returns False if the connection is dead.

        It counts calls instead of seconds, so that a pause of this process is not taken for silence.
        """
        size = self._bytes_received - self._bytes_at_last_beat
        self._bytes_at_last_beat += size
        self._silent_beats = 0 if size else self._silent_beats + 1
        self.send(Kind.ALIVE, size=size)
        return self._silent_beats < _SILENT_BEATS

    def outgoing(self) -> Iterator[bytes]:
        """Yields the frames to send, until the connection ends."""
        link = self._link

        def chunk_bytes() -> int:
            return self._chunk_bytes

        while True:
            with link.changed:
                # The neighbour learns from READY to which view the data belong.
                may_send = link.connection is self and self._is_ready
                if self._control:
                    frame: bytes | None = self._control.popleft()
                elif self._is_ending:
                    return
                elif (frame := link.next_frame(chunk_bytes) if may_send else None) is None:
                    link.changed.wait()
            if frame is not None:
                link.bytes_sent += len(frame)
                yield frame

    def handle(self, frame: bytes) -> None:
        """Processes a frame from the neighbour. An invalid one ends the connection."""
        self._link.bytes_received += len(frame)
        self._bytes_received += len(frame)
        if self._is_ending:
            return
        try:
            self._dispatch(frames.decode(frame))
        except Refused as refused:
            self.reject(refused)

    def reject(self, refused: Refused) -> None:
        """Ends the connection because of an invalid frame, and names its sender."""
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
            Kind.LIMIT: self._link.note_limit,
            Kind.STOP: self._process.request_stop,
            Kind.ALIVE: self._on_alive,
            Kind.PING: lambda: self.send(Kind.PONG),
            Kind.PONG: self._link.note_pong,
            Kind.TIMES: self._process.report_times,
            Kind.LINKS: self._process.report_links,
            Kind.FAILED: self._on_failed,
            Kind.NOTED: self._link.note_informed,
            Kind.CREDIT: self._link.credit,
            Kind.FINISHED: self._link.note_finished,
            Kind.REFUSE: self._on_refuse,
            Kind.BYE: self._on_bye,
            Kind.SUM: self._on_sum,
        }
        handlers[frame.kind](**frame.fields)

    def _on_hello(
        self,
        instance: str,
        uptime_ms: int,
        is_check: bool,
        settings: dict[str, Any],
        roster: dict[str, Any],
    ) -> None:
        process, link = self._process, self._link
        if not frames.has_fields(roster, {"statuses": dict, "agreed": list}):
            raise Refused("a HELLO frame with unexpected fields")
        self.peer_instance = instance
        self._is_younger = (self._uptime_ms, process.instance) < (uptime_ms, instance)
        peer = None if is_check or process.is_check else handover.stage_in(settings)
        if peer is not None and not self._meet(peer):
            return
        difference = self._difference(process.settings, settings)
        difference = difference or self._other_run(roster["agreed"])
        has_begun = process.roster.agreed or roster["agreed"]
        if peer is not None and not has_begun and (self._stage.is_leaving or peer.is_leaving):
            # The reason for leaving must reach all sites, also if it is the setting that differs.
            difference = None
        with link.changed:
            old = link.connection
            if old is not None and old.peer_instance != instance:
                self.refuse("Another process with this name is connected.", is_duplicate=True)
                return
            if process.is_check:
                if not difference:
                    process.roster.merge(**roster)
                    process.peer_settings[link.name] = settings
                process.verdicts[link.name] = difference
                # A site that trains may still refuse this one, and ends the connection itself.
                if is_check:
                    self.end()
                return
            if is_check or self._is_after_refusal():
                self.end()
                return
            if difference:
                self._end_because_of(difference)
                return
            if old is not None:
                old.end()
            link.connect(self)
        process.log(
            f"Connected to {link.name} ({self._peer}), process {frames.printable(instance)}."
        )
        process.farewells.discard(link.name)
        if process.departure is not None:
            self.send(Kind.FAILED, **process.departure._asdict())
            return
        self.send(Kind.ROSTER, **process.roster.to_fields())
        for report in process.quorum.reports():
            self.send(Kind.LINKS, **report._asdict())
        self.send_ready()

    def _is_after_refusal(self) -> bool:
        """Whether the neighbour knows of the refusal. It may be back with the remedy, and must stay."""
        departure, link = self._process.departure, self._link
        if departure is None or not departure.is_refusal:
            return False
        return link.knows_failure or (link.failure is not None and link.failure.is_refusal)

    def _meet(self, peer: Stage) -> bool:
        """Returns whether both sites are at the same stage, and otherwise deals with the connection."""
        process, name = self._process, self._link.name
        own = self._stage
        if own.has_passed(peer, process.name) or peer.has_passed(own, name):
            process.handover.meet_in_other_call(process.name, own, self._link, peer)
            self.end()
            return False
        if difference := handover.describe_other_sum(process.name, own, name, peer):
            self._end_because_of(difference)
            return False
        process.handover.peers[name] = peer
        if own.activity == Activity.WAITING and own.label in peer.checksums:
            process.handover.confirmed.add(name)
        if own.works_with(peer):
            return True
        if peer.lacks_sum_of(own):
            self._send_sum(peer.label)
        elif own.lacks_sum_of(peer):
            self._sum = io.StringIO()
        elif own.will_move_on(peer) or peer.will_move_on(own):
            self.end()
        else:
            self._end_because_of(handover.describe_other_stage(process.name, own, name, peer))
        return False

    def _send_sum(self, label: str) -> None:
        process, name = self._process, self._link.name
        process.log(f"Sending the sum {label!r} to {name} ({self._peer}).")
        process.handover.transfers[name] = self.closed
        text = process.handover.texts[label]
        for start in range(0, len(text), _FIRST_CHUNK_BYTES):
            end = start + _FIRST_CHUNK_BYTES
            self.send(Kind.SUM, text=text[start:end], is_last=end >= len(text))

    def _on_sum(self, text: str, is_last: bool) -> None:
        if self._sum is None:
            raise Refused("a sum that this site has not asked for")
        self._sum.write(text)
        # A sum can be too long because this site's values have changed. A refusal would stop the sender.
        if is_last or self._sum.tell() > self._process.handover.max_characters:
            self._process.failure = HandedOver(self._link.name, self._sum.getvalue())
            self.end()

    def _on_roster(self, statuses: dict[str, Any], agreed: list[Any]) -> None:
        process = self._process
        process.refused_as_duplicate_at.pop(self._link.name, None)
        if process.roster.merge(statuses, agreed):
            process.announce_roster()
        if difference := self._other_run(agreed):
            self._end_because_of(difference)

    def _on_ready(self, run: dict[str, Any], **position: int) -> None:
        # If this site is not ready yet, the neighbour makes the comparison later.
        if difference := self._difference(self._process.run or {}, run):
            if not self._is_younger:
                self.send(Kind.REFUSE, reason=difference, is_duplicate=False)
            self._end_because_of(difference)
            return
        with self._link.changed:
            if self._link.connection is self:
                self._link.resume_at(**position)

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

    def _on_alive(self, size: int) -> None:
        self._chunk_bytes = min(max(self._chunk_bytes, size), frames.CHUNK_BYTES)

    def _on_failed(self, site: str, message: str, is_final: bool, is_refusal: bool) -> None:
        process, link = self._process, self._link
        site, message = frames.printable(site, 200), frames.printable(message, 4000)
        link.failure = failure = Failure(site, message, is_final, is_refusal)
        self.send(Kind.NOTED)
        if is_refusal and not process.handover.has_result:
            # This thread forwards it, because the training thread may compute for a long time.
            process.depart(failure)
            process.failure = Refusal(message)
        elif is_final and site == process.name:
            process.depart(failure)
            process.failure = ConnectionError(failure.message)
        elif process.departure is None:
            process.warn(f"warning: {link.name} is stopping. {failure.message}")

    def _on_bye(self, signal: int) -> None:
        cause = "was interrupted" if signal else "has stopped after an error"
        self._process.log(f"{self._link.name} {cause}.")
        self._process.farewells.add(self._link.name)
        self.end()

    def _difference(self, own: Mapping[str, Any], other: Mapping[str, Any]) -> str | None:
        return comparison.describe_difference(self._process.name, own, self._link.name, other)

    def _other_run(self, agreed: list[Any]) -> str | None:
        own = self._process.roster.run_id
        if own is None or not agreed or own == frames.checksum(agreed):
            return None
        return (
            f"The sites belong to different runs: {self._process.name} continues the run {own}, and "
            f"{self._link.name} the run {frames.checksum(agreed)}. Pass the --workdir of the same run "
            "at both sites, or start a new run with a new --workdir at every site."
        )

    def _end_because_of(self, difference: str) -> None:
        """Only the site that was started later exits, so a mistake elsewhere never stops a run."""
        self._process.farewells.add(self._link.name)
        if self._is_younger:
            self._process.failure = ValueError(difference)
        else:
            self._process.warn(f"warning: {difference}")
        self.end()
