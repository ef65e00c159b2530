"""Real sites on 127.0.0.1 for tests: their keys, their processes, and a proxy that can be cut."""

import concurrent.futures
import contextlib
import math
import re
import socket
import subprocess
import sys
import tarfile
import threading
import time
from pathlib import Path
from unittest import mock

from ccl_jax.runs.storage import signals
from ccl_jax.runs.storage.directory import RunDirectory
from ccl_jax.sites._transport import identity, site_file
from ccl_jax.sites.driver import outcomes
from experiments import site
from experiments._support import commands, connection_flags, site_flags

ROOT = Path(__file__).parents[2]


def reserve_port():
    """Returns a free port that the system gives to no parallel test for a minute."""
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        socket.create_connection(server.getsockname()),
    ):
        # The end that closes first stays in TIME_WAIT, in which a server can still take the port.
        server.accept()[0].close()
        return server.getsockname()[1]


def free_addresses(count):
    return [f"127.0.0.1:{reserve_port()}" for _ in range(count)]


def map_in_threads(function, arguments):
    """Calls a function in parallel, and raises an error even if the other sites wait forever."""
    futures = [concurrent.futures.Future() for _ in arguments]

    def call(future, argument):
        try:
            future.set_result(function(argument))
        except BaseException as error:
            future.set_exception(error)

    for pair in zip(futures, arguments, strict=True):
        threading.Thread(target=call, args=pair, daemon=True).start()
    concurrent.futures.wait(futures, return_when=concurrent.futures.FIRST_EXCEPTION)
    concurrent.futures.wait(futures, timeout=120)
    return [future.result() for future in futures if future.done()]


def write_site_file(folder, names, addresses=None, graph="", days=365):
    """Writes sites.toml and the keys; returns the path of the file."""
    text = graph + "\n"
    for name, address in zip(names, addresses or free_addresses(len(names)), strict=True):
        key, certificate = identity.create(name, days)
        (folder / f"{name}.key").write_bytes(key)
        text += site_file.format_entry(site_file.Entry(name, address, certificate))
    (folder / "sites.toml").write_text(text)
    return folder / "sites.toml"


def unpack(archive, folder):
    """Extracts stored runs, given a name such as "e3ae6277/sites"."""
    with tarfile.open(ROOT / f"tests/released/{archive}.tar.xz") as tar:
        tar.extraction_filter = getattr(tarfile, "data_filter", lambda member, _: member)
        tar.extractall(folder)


def summary_of(folder):
    return RunDirectory(folder).summary()


def flags_of(name, data, folder):
    """The flags that differ between sites."""
    own = [f"--name={name}", f"--data_dir={data / name}.npz", f"--workdir={folder / name}"]
    return [f"--sites={folder / 'sites.toml'}", *own]


def trusting_flags_of(name, data, folder):
    """Like `flags_of`, with the consent that a run without privacy needs."""
    return [*flags_of(name, data, folder), "--trust_peers"]


def run_site(flags):
    """Runs experiments.site without the cost of importing JAX again."""
    values = commands.FlagValues()
    connection_flags.define(values)
    site_flags.define_settings(values, site.SETTINGS)
    values(["site", *flags])
    site._run(
        site_flags.given_settings(values, site.SETTINGS), connection_flags.given(values), None
    )


def run_in_threads(flags_by_site):
    """Calls `run_site` for each list of flags."""
    map_in_threads(run_site, flags_by_site)


def forget_calls(sites_file, name):
    """Lets a site in a thread lose the results in its memory, as a process does that exits."""
    (entry,) = [x for x in site_file.read(sites_file).entries if x.name == name]
    outcomes._outcomes.pop(identity.fingerprint(entry.certificate), None)


def train(names, data, folder, *flags):
    """Writes a site file, and runs the command with the same flags at all sites."""
    folder.mkdir(exist_ok=True)
    write_site_file(folder, names)
    run_in_threads([[*flags, *flags_of(name, data, folder)] for name in names])


def exit_codes_in_threads(flags_by_site):
    """Like `run_in_threads`, but through the command's handling of errors."""
    codes = []

    def run_all():
        with concurrent.futures.ThreadPoolExecutor(len(flags_by_site)) as pool:
            codes.extend(pool.map(site.main, [["site", *flags] for flags in flags_by_site]))

    # A command changes global state, which threads that end in any order would not restore.
    assert commands.guard(run_all) == 0
    return codes


def common_difference(errors, sites):
    """Returns the list of differences in the output of some sites, which must all have the same."""
    found = re.findall(r"error: The sites differ: (.*?)\. Start all sites", errors)
    assert len(found) == sites and len(set(found)) == 1, errors
    return found[0]


@contextlib.contextmanager
def serving(workdir):
    """Runs --serve for a finished site in a thread, until the context ends."""
    is_over = threading.Event()
    stop_signals = lambda: contextlib.nullcontext(is_over.is_set)
    with (
        mock.patch.object(signals, "stop_signals", stop_signals),
        concurrent.futures.ThreadPoolExecutor(1) as pool,
    ):
        served = pool.submit(run_in_threads, [[f"--workdir={workdir}", "--resume", "--serve"]])
        try:
            yield
        finally:
            is_over.set()
            served.result()


class Processes(contextlib.AbstractContextManager):
    """Sites as processes, which write to NAME.log; those that still run at the end are killed."""

    def __init__(self, folder):
        self._folder, self.running = folder, {}

    def __exit__(self, *_):
        for name in self.running:
            self.kill(name)

    def start(self, name, flags, prefix=()):
        flags = [*flags, f"--step_file={self._folder / name}.step"]
        self.run(name, [*prefix, sys.executable, "-m", "tests.support.digits_of_sites", *flags])

    def run(self, name, command, cwd=ROOT):
        with (self._folder / f"{name}.log").open("a") as log:
            self.running[name] = subprocess.Popen(command, stdout=log, stderr=log, cwd=cwd)

    def kill(self, name):
        self.running[name].kill()
        self.running[name].wait()

    def log(self, name):
        return (self._folder / f"{name}.log").read_text()

    def step(self, name):
        """The last step that a site from `start` has computed."""
        file = self._folder / f"{name}.step"
        return int(file.read_text()) if file.exists() else 0

    def wait_until(self, condition, seconds=120):
        deadline = time.monotonic() + seconds
        while not condition():
            assert time.monotonic() < deadline, self._logs()
            assert all(p.poll() in (None, 0, -9) for p in self.running.values()), self._logs()
            time.sleep(0.02)

    def wait(self, seconds=120, code=0):
        for process in self.running.values():
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(seconds)
            assert process.returncode == code, self._logs()

    def _logs(self):
        return "\n".join(f"--- {name}\n{self.log(name)}" for name in self.running)


class Proxy(contextlib.AbstractContextManager):
    """Forwards TCP connections to `target`, records their bytes, and can drop them.

    Like a tunnel, it buffers what it cannot deliver at `bytes_per_second`. While `is_cut`, it neither
    reads nor closes its connections.
    """

    def __init__(self, target, bytes_per_second=math.inf):
        self._bytes_per_second, self.is_cut, self.connections = bytes_per_second, False, 0
        self._target = site_file.split_address(target)
        self._server = socket.create_server(("127.0.0.1", 0))
        self._sockets = []
        self.address = f"127.0.0.1:{self._server.getsockname()[1]}"
        self.recorded = bytearray()
        threading.Thread(target=self._accept, daemon=True).start()

    def __exit__(self, *_):
        self._sockets.append(self._server)
        self.drop_connections()

    def drop_connections(self):
        while self._sockets:
            with contextlib.suppress(OSError), self._sockets.pop() as connection:
                connection.shutdown(socket.SHUT_RDWR)

    def _accept(self):
        with contextlib.suppress(OSError):
            while True:
                caller = self._server.accept()[0]
                try:
                    callee = socket.create_connection(self._target)
                except OSError:
                    caller.close()
                    continue
                self._sockets += [caller, callee]
                self.connections += 1
                for pair in ((caller, callee), (callee, caller)):
                    pair[0].setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                    threading.Thread(target=self._copy, args=pair, daemon=True).start()

    def _copy(self, source, sink):
        with contextlib.suppress(OSError):
            while data := source.recv(int(min(1 << 16, self._bytes_per_second / 20))):
                time.sleep(len(data) / self._bytes_per_second)
                while self.is_cut and source in self._sockets:
                    time.sleep(0.05)
                self.recorded += data
                sink.sendall(data)
            sink.shutdown(socket.SHUT_WR)
