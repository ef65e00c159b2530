"""Watches over the sites of a run: when one is gone, all end, each with a line that names it.

JAX alone notices late, or ends a process with a stack trace. Here process 0 and each other site send
each other a sign of life; process 0 passes on who is gone.

Nothing in the package uses this module. It remains for programs that import `ccl_jax.devices.watch`.
"""

import contextlib
import os
import socket
import sys
import threading
import time
from collections.abc import Sequence

SIGN_SECONDS = 5.0
SILENT_SECONDS = 45.0

# A site that fails may have told others why: they can say that first.
OWN_WORDS_SECONDS = 5.0

# What is sent: one of these, or the number of a site that is gone.
_ALIVE, _BYE = b"\xff", b"\xfe"
MOST_SITES = 250


class Watch:
    """The connections of a site to process 0, or of process 0 to all others.

    Args:
      site: Which one this is.
      address: This host's, at which the others reach process 0.

    Attributes:
      port: Of process 0, the port to which the others have to connect.
    """

    def __init__(self, site: int, address: str) -> None:
        self._site = site
        self._names: Sequence[str] = ()
        self.port = 0
        self._connections: dict[int, socket.socket] = {}
        self._ended = threading.Lock()
        self._listener = None
        if site == 0:
            family = socket.AF_INET6 if ":" in address else socket.AF_INET
            self._listener = socket.create_server((address, 0), family=family)
            self.port = self._listener.getsockname()[1]

    def begin(self, names: Sequence[str], address: str, port: int) -> None:
        """Meets the others, who all do this at the same time, and watches from then on.

        Args:
          names: What to call each site in a message.
          address: Of process 0.
          port: That of its `Watch`.

        Raises:
          OSError: They cannot be reached.
        """
        self._names = names
        if self._listener is None:
            connection = socket.create_connection((address, port), timeout=SILENT_SECONDS)
            connection.sendall(bytes([self._site]))
            self._connections[0] = connection
        else:
            self._listener.settimeout(SILENT_SECONDS)
            while len(self._connections) < len(self._names) - 1:
                connection, _ = self._listener.accept()
                connection.settimeout(SIGN_SECONDS)
                with contextlib.suppress(OSError):
                    number = int.from_bytes(connection.recv(1))
                    if 0 < number < len(self._names):  # Else it is somebody else.
                        self._connections[number] = connection
            self._listener.close()
        for other, connection in self._connections.items():
            connection.settimeout(SILENT_SECONDS)
            threading.Thread(target=self._listen, args=(other, connection), daemon=True).start()
        threading.Thread(target=self._live, daemon=True).start()

    def end(self) -> None:
        """Tells the others that this site ends as they do."""
        self._send(_BYE)

    def _live(self) -> None:
        while True:
            self._send(_ALIVE)
            time.sleep(SIGN_SECONDS)

    def _send(self, sign: bytes) -> None:
        for connection in self._connections.values():
            with contextlib.suppress(OSError):  # Who listens to it knows.
                connection.sendall(sign)

    def _listen(self, other: int, connection: socket.socket) -> None:
        gone, how = other, "has disconnected"
        try:
            while (sign := connection.recv(1)) == _ALIVE:
                pass
            if sign == _BYE:
                return
            if sign:
                gone, how = int.from_bytes(sign), "has disconnected"
        except TimeoutError:
            how = f"has not responded for {SILENT_SECONDS:.0f} seconds"
        except OSError:
            pass
        self._give_up(gone, how)

    def _give_up(self, gone: int, how: str) -> None:
        """Ends this process, in whatever it waits for the others."""
        if not self._ended.acquire(blocking=False):
            return
        self._send(bytes([gone]))
        time.sleep(OWN_WORDS_SECONDS)
        who = (
            f"{self._names[gone]} {how}, and training requires all sites. When it is available "
            "again"
        )
        if gone == self._site:
            who = (
                "The other sites have stopped because this site did not respond. When it is "
                "reachable again"
            )
        with contextlib.suppress(OSError, ValueError):  # Who started this may have left.
            below = "\n" * sys.stderr.isatty()  # A progress bar.
            text = f"{below}error: {who}, restart all sites with --resume."
            print(text, file=sys.stderr, flush=True)
        os._exit(1)


def relay(coordinator: str) -> int:
    """Opens a port of this host that leads to HOST:PORT, and stays open when that is gone.

    JAX ends a process with a stack trace as soon as its connection to the coordinator closes, before
    anybody can say why.

    Returns:
      The port, on 127.0.0.1.
    """
    host, _, port = coordinator.rpartition(":")
    listener = socket.create_server(("127.0.0.1", 0))

    def carry(source: socket.socket, sink: socket.socket) -> None:
        with contextlib.suppress(OSError):
            while data := source.recv(1 << 16):
                sink.sendall(data)

    def serve() -> None:
        while True:
            near, _ = listener.accept()
            try:
                far = socket.create_connection((host.strip("[]"), int(port)), timeout=10)
            except OSError:  # It has not started yet: JAX tries again.
                near.close()
                continue
            far.settimeout(None)
            for ends in ((near, far), (far, near)):
                threading.Thread(target=carry, args=ends, daemon=True).start()

    threading.Thread(target=serve, daemon=True).start()
    return listener.getsockname()[1]
