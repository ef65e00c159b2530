"""Hosts with limited bandwidth, whose packets the Linux kernel forwards.

`separate_hosts` forwards packets in Python, which can also delay them, but would take a whole core for
16 busy hosts. This module needs `unshare`, `nsenter`, `ip`, `tc` and permission to create user
namespaces.
"""

import contextlib
import subprocess
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from experiments.benchmark.separate_hosts import UNSHARE


class Host(NamedTuple):
    """A network namespace with one interface, which is named cable.

    Attributes:
      address: Its IPv4 address.
      prefix: The start of a command line that runs a program on this host.
    """

    address: str
    prefix: list[str]


@contextlib.contextmanager
def hosts(count: int, megabits: float) -> Iterator[list[Host]]:
    """Yields hosts on one switch. Each host's link carries `megabits` per second in each direction."""
    limit = f"root tbf rate {megabits}mbit burst 4kb latency 400ms"
    with contextlib.ExitStack() as stack:
        switch = _enter(stack.enter_context(_namespace(UNSHARE)))
        _run(switch, "ip link add name switch up type bridge")
        created = []
        for k in range(1, count + 1):
            process = stack.enter_context(_namespace([*switch, "unshare", "--net"]))
            host = Host(f"10.77.0.{k}", _enter(process))
            _run(
                switch,
                f"ip link add name port{k} type veth peer name cable netns {process}",
                f"ip link set dev port{k} master switch up",
                f"tc qdisc add dev port{k} {limit}",
            )
            _run(
                host.prefix,
                f"ip address add {host.address}/24 dev cable",
                "ip link set dev cable up",
                "ip link set dev lo up",
                f"tc qdisc add dev cable {limit}",
            )
            created.append(host)
        yield created


@contextlib.contextmanager
def _namespace(unshare: Sequence[str]) -> Iterator[int]:
    """Yields the ID of a process that keeps a new namespace alive until its input is closed."""
    command = [*unshare, "sh", "-c", "echo; exec cat"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        process.stdout.readline()
        yield process.pid


def _enter(process: int) -> list[str]:
    return ["nsenter", f"--target={process}", "--user", "--net", "--preserve-credentials"]


def _run(prefix: Sequence[str], *commands: str) -> None:
    for command in commands:
        subprocess.run([*prefix, *command.split()], check=True)
