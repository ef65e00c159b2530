"""Separate hosts on one Linux machine, with delay, limited bandwidth, firewalls and cut cables.

Each host is a network namespace with its own TCP stack and one TUN interface. A thread forwards the
IP packets between these interfaces, so the hosts reach each other and nothing else. The namespaces
have no names and end with this process, so several programs can use the same addresses at once.

This needs `unshare`, `nsenter`, `ip`, /dev/net/tun and permission to create user namespaces.
"""

import contextlib
import dataclasses
import fcntl
import functools
import os
import sched
import select
import socket
import struct
import subprocess
import sys
import threading
import time

UNSHARE = ("unshare", "--user", "--map-root-user", "--net")
ETHERNET_HEADER_BYTES = 14
MTU = 1500
# From linux/if_tun.h.
TUNSETIFF, IFF_TUN, IFF_NO_PI = 0x400454CA, 0x0001, 0x1000
TCP_SYN, TCP_ACK = 0x02, 0x10


@functools.cache
def is_supported() -> bool:
    probe = [*UNSHARE, "ip", "tuntap", "add", "cable", "mode", "tun"]
    try:
        return subprocess.run(probe, capture_output=True, check=False).returncode == 0
    except FileNotFoundError:
        return False


@dataclasses.dataclass
class Cable:
    """One direction of a host's link, which transmits one packet at a time."""

    megabits: float
    busy_until: float = 0.0

    def transmit(self, packet: bytes, ready_at: float) -> float:
        """Returns the time at which the transmission of the packet ends."""
        bits = 8 * (len(packet) + ETHERNET_HEADER_BYTES)
        self.busy_until = max(ready_at, self.busy_until) + bits / (self.megabits * 1e6)
        return self.busy_until


class Host:
    """A network namespace.

    Attributes:
        address: Its IPv4 address.
        prefix: The start of a command line that runs a program on this host.
        allowed: Pairs of a peer's address and a local TCP port. Other incoming connections time out.
        is_cut: While true, all packets from and to this host are lost.
        bytes_sent: The size of its packets so far, including an Ethernet header for each.
    """

    def __init__(self, address: str, megabits: float) -> None:
        self.address = address
        self.allowed: set[tuple[str, int]] = set()
        self.is_cut = False
        self.bytes_sent = 0
        self.uplink, self.downlink = Cable(megabits), Cable(megabits)
        self._channel, theirs = socket.socketpair()
        with theirs:
            command = [*UNSHARE, sys.executable, "-P", __file__, address]
            self._process = subprocess.Popen(command, stdin=theirs.fileno())
        (self._interface,) = socket.recv_fds(self._channel, 1, 1)[1]
        target = f"--target={self._process.pid}"
        self.prefix = ["nsenter", target, "--user", "--net", "--preserve-credentials"]

    def fileno(self) -> int:
        return self._interface

    def accepts(self, packet: bytes) -> bool:
        if packet[9] != socket.IPPROTO_TCP:
            return False
        segment = packet[4 * (packet[0] & 0x0F) :]
        opens_connection = segment[13] & (TCP_SYN | TCP_ACK) == TCP_SYN
        source, port = socket.inet_ntoa(packet[12:16]), int.from_bytes(segment[2:4])
        return not opens_connection or (source, port) in self.allowed

    def close(self) -> None:
        os.close(self._interface)
        self._channel.close()
        self._process.wait()


class Network(contextlib.AbstractContextManager):
    """`count` hosts on one switch. Each host's link carries `megabits` per second in each direction."""

    def __init__(
        self, count: int, round_trip_ms: float = 0, megabits: float = float("inf")
    ) -> None:
        self.hosts = [Host(f"10.77.0.{k}", megabits) for k in range(1, count + 1)]
        self._by_address = {socket.inet_aton(host.address): host for host in self.hosts}
        self._delay_seconds = round_trip_ms / 2000
        self._events = sched.scheduler(delayfunc=lambda _: None)
        self._is_open = True
        self._thread = threading.Thread(target=self._forward, daemon=True)
        self._thread.start()

    def set_speed(self, round_trip_ms: float, megabits: float) -> None:
        """Changes the delay and the bandwidth for all later packets."""
        self._delay_seconds = round_trip_ms / 2000
        for host in self.hosts:
            host.uplink.megabits = host.downlink.megabits = megabits

    def __exit__(self, *_: object) -> None:
        self._is_open = False
        self._thread.join()
        for host in self.hosts:
            host.close()

    def _forward(self) -> None:
        while self._is_open:
            timeout = self._events.run(blocking=False) or 0.1
            for sender in select.select(self.hosts, [], [], timeout)[0]:
                self._send(sender, os.read(sender.fileno(), MTU))

    def _send(self, sender: Host, packet: bytes) -> None:
        is_ipv4 = packet[0] >> 4 == 4
        receiver = self._by_address.get(packet[16:20])
        if not is_ipv4 or receiver is None:
            return
        sender.bytes_sent += len(packet) + ETHERNET_HEADER_BYTES
        if sender.is_cut or receiver.is_cut or not receiver.accepts(packet):
            return
        at_switch = sender.uplink.transmit(packet, time.monotonic())
        self._events.enterabs(at_switch, 0, self._switch, (receiver, packet, at_switch))

    def _switch(self, receiver: Host, packet: bytes, ready_at: float) -> None:
        arrival = receiver.downlink.transmit(packet, ready_at) + self._delay_seconds
        self._events.enterabs(arrival, 0, os.write, (receiver.fileno(), packet))


def hold_namespace(address: str) -> None:
    """Runs in a new namespace: passes its interface to the parent, and waits until the parent closes."""
    interface = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(interface, TUNSETIFF, struct.pack("16sH22x", b"cable", IFF_TUN | IFF_NO_PI))
    for command in (
        f"ip address add {address}/24 dev cable",
        # The long queue avoids losses while the forwarding thread waits for a core.
        f"ip link set cable up mtu {MTU} txqueuelen 10000",
        "ip link set lo up",
    ):
        subprocess.run(command.split(), check=True)
    with socket.socket(fileno=sys.stdin.fileno()) as channel:
        socket.send_fds(channel, [b"."], [interface])
        channel.recv(1)


if __name__ == "__main__":
    hold_namespace(sys.argv[1])
