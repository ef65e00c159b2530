"""The emulated network really delays, limits and blocks. Otherwise, tests of failures could not fail."""

import subprocess
import sys

import pytest

from experiments.benchmark.separate_hosts import Network
from tests.sites.test_separate_hosts import needs_hosts

pytestmark = needs_hosts

PORT, SIZE = 9911, 500_000
RECEIVE = f"""
import socket
server = socket.create_server(("", {PORT}))
print(flush=True)
while True:
    with server.accept()[0] as connection:
        connection.recv({SIZE}, socket.MSG_WAITALL)
"""
SEND = f"""
import socket, sys, time
start = time.monotonic()
connection = socket.create_connection((sys.argv[1], {PORT}), timeout=1)
connected = time.monotonic()
connection.settimeout(60)
connection.sendall(bytes({SIZE}))
connection.recv(1)
print(connected - start, time.monotonic() - connected)
"""


@pytest.fixture
def hosts():
    """Three hosts. The first runs a server that only the second may reach."""
    with Network(3, round_trip_ms=40, megabits=4) as network:
        server, client, _ = network.hosts
        server.allowed = {(client.address, PORT)}
        command = [*server.prefix, sys.executable, "-c", RECEIVE]
        with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
            process.stdout.readline()
            yield network.hosts
            process.kill()


def send(sender, receiver):
    command = [*sender.prefix, sys.executable, "-c", SEND, receiver.address]
    return subprocess.run(command, capture_output=True, text=True, check=False)


def test_delay_bandwidth_and_byte_count(hosts):
    server, client, _ = hosts
    round_trip, transfer = map(float, send(client, server).stdout.split())
    assert round_trip >= 0.04 and transfer >= 8 * SIZE / 4e6
    # A frame of 1,514 bytes holds 1,448 bytes of data. On a busy machine, TCP repeats a few frames.
    assert SIZE * 1514 / 1448 <= client.bytes_sent <= 1.2 * SIZE


def test_the_firewall_and_a_cut_cable_block_connections(hosts):
    server, client, stranger = hosts
    assert "TimeoutError" in send(stranger, server).stderr
    server.is_cut = True
    assert "TimeoutError" in send(client, server).stderr
    server.is_cut = False
    assert send(client, server).returncode == 0
