"""The boards and links of processes, whose frames a test moves itself, without threads or sockets."""

from ccl_jax.sites._transport import frames
from ccl_jax.sites._transport.board import Board
from ccl_jax.sites._transport.link import Link
from ccl_jax.sites._transport.protection import Protection
from ccl_jax.sites._transport.session import Log, Session

NAMES = "abcdefgh"
CHANNEL = 7


class Starved(Exception):
    """A link has read everything that has arrived, and waits for more."""


class Process:
    """One process of a site, whose links have opened `CHANNEL`."""

    def __init__(self, site, neighbors, is_valid=lambda row: True):
        self.site, self.warnings = site, []
        self.links = {neighbor: new_link(NAMES[neighbor]) for neighbor in neighbors}
        self.board = Board(site, self.links, is_valid)

    def session(self, neighbor):
        log = Log(lambda line: None, self.warnings.append)
        return Session(self.board, self.links[neighbor], log)

    def row_of(self, other):
        return self.board.rows.get(other.board.instance)


class Cable:
    """A new connection between two processes.

    Attributes:
      ends: The session of each process.
      carried: For each process, the decoded frames that it has sent.
    """

    def __init__(self, one, other):
        self.ends = (one.session(other.site), other.session(one.site))
        self.carried = ([], [])

    def carry(self, sender):
        """Delivers the next frame of the end 0 or 1, and returns whether there was one."""
        if (frame := take_frame(self.ends[sender])) is not None:
            self.carried[sender].append(frames.decode(frame))
            self.ends[1 - sender].handle(frame)
        return frame is not None

    def cut(self):
        for end in self.ends:
            end.close()


def take_frame(session):
    """Returns the next frame of `Session.outgoing`, or None instead of waiting."""
    with session._link.changed:
        return session._next_frame()


def settle(*cables):
    """Delivers frames until none is left."""
    while sum(cable.carry(sender) for cable in cables for sender in (0, 1)):
        pass


def chain(count):
    """Returns connected processes of the sites 0, 1, ..., and the cables between them."""
    sites = range(count)
    processes = [Process(k, [x for x in sites if abs(x - k) == 1]) for k in sites]
    cables = list(map(Cable, processes, processes[1:]))
    settle(*cables)
    return processes, cables


def new_link(name="peer"):
    """Returns a link on `CHANNEL` that does not sleep if nothing has arrived."""
    link = Link(name)
    link.open(CHANNEL)
    link._has_arrived.wait = lambda timeout: None
    return link


def send(link, name, format, value):
    link.send(name, format, value, Protection.PUBLIC, consents=False)


def starve():
    raise Starved
