"""Runs real sites in threads, with a network and disks that can fail.

Faults strike only at a connection or at a disk. Otherwise, the sites run unchanged, except for three
things. Frames cross between sessions in memory instead of over gRPC. Compiled programs are shared
between restarts. Polls and timeouts are shorter.
"""

import ast
import contextlib
import dataclasses
import errno
import functools
import threading
import time
from pathlib import Path

import jax
import numpy as np

from ccl_jax.network import _sum_plan, _tiles
from ccl_jax.runs.preparation import provenance
from ccl_jax.runs.storage import directory, signals
from ccl_jax.sites._transport import diagnosis, frames, link, node
from ccl_jax.sites.arrays import _description, _function, _result
from ccl_jax.sites.driver import (
    balancing,
    call,
    ledger,
    meeting,
    outcomes,
    replicas,
)
from ccl_jax.sites.driver.checkpoints import SiteCheckpoints
from ccl_jax.sites.driver.step import site_step
from tests.sites.schedules import secrecy

# The schedule that is running, and the process that the calling thread belongs to.
current = None
local = threading.local()


class Killed(BaseException):
    """Unwinds a killed process, which meanwhile can neither send nor write."""


@dataclasses.dataclass(eq=False)
class Life:
    """One process of a site."""

    name: str
    is_serving: bool = False
    is_dead: bool = False
    signal: int = 0
    call: int = 0
    node: "MemoryNode | None" = None
    thread: threading.Thread | None = None
    error: BaseException | None = None
    calls: outcomes.Outcomes = dataclasses.field(default_factory=outcomes.Outcomes)

    def check(self):
        if self.is_dead:
            raise Killed
        return self.signal


class MemoryNode(node.Node):
    """A node whose connections are threads that hand frames from one session to the other."""

    def _serve(self):
        return None

    def __enter__(self):
        self.life, self.schedule = local.life, current
        self.life.node = self
        return super().__enter__()

    def dial(self, entry, own_link, timeout_seconds=None):
        other = self.schedule.lives.get(entry.name)
        peer = other and other.node
        if not peer or peer._is_closing.is_set() or not self._is_up(peer):
            return
        own = self._new_session(own_link, entry, "memory")
        theirs = peer._new_session(peer.board.links[self.site], self.entries[self.site], "memory")
        for sender, arguments in ((self, (own, theirs, peer)), (peer, (theirs, own, self))):
            threading.Thread(target=sender._pump, args=arguments, daemon=True).start()
        while self._is_up(peer) and not (own.closed.wait(0.02) and theirs.closed.wait(0.02)):
            pass
        own.close()
        # The other end may notice a broken connection only after this site has dialled again.
        threading.Timer(self.schedule.lag_seconds, theirs.close).start()

    def _is_up(self, peer):
        is_cut = self.schedule.is_cut(self.life.name, peer.life.name)
        return not (is_cut or self.life.is_dead or peer.life.is_dead)

    def _pump(self, source, sink, peer):
        try:
            for frame in source.outgoing():
                self.schedule.happen(self.life, frames.Kind(frame[0]).name)
                if self.schedule.is_slow(self.life.name, peer.life.name):
                    time.sleep(0.02)
                if not self._is_up(peer):
                    source.close()
                    time.sleep(self.schedule.lag_seconds)
                    break
                sink.handle(frame)
        except Exception as error:
            self.schedule.crashes.append(error)
        finally:
            sink.close()


def install(patch):
    """Applies all changes with a `pytest.MonkeyPatch`."""
    patch.setattr(call, "Node", MemoryNode)
    patch.setattr(diagnosis, "explain", lambda *_: "")
    patch.setattr(node, "_REDIAL_SECONDS", 0.03)
    patch.setattr(link, "_POLL_SECONDS", 0.02)
    patch.setattr(meeting, "_RETURN_SECONDS", 1.0)
    # Like the real value, this outlasts the outages that --patience=inf is expected to survive unaided.
    patch.setattr(call, "FAREWELL_SECONDS", 1.5)
    _install_processes(patch)
    _install_disks(patch)
    _install_small_parts(patch)
    _install_other_processors(patch)
    _install_observers(patch)
    _install_caches(patch)


def _before(patch, owner, name, hook):
    original = getattr(owner, name)

    def hooked(*arguments, **options):
        hook(*arguments)
        return original(*arguments, **options)

    patch.setattr(owner, name, hooked)


def _install_processes(patch):
    """Each thread has the memory and the signals of a process, and ends if it is killed."""

    def interrupt_sum(own_call):
        if local.life.check() and own_call.disclosure.subject == "sum":
            raise KeyboardInterrupt

    def parse_alone(*arguments, **options):
        with parsing:
            return parse(*arguments, **options)

    patch.setattr(outcomes, "of", lambda _: local.life.calls)
    patch.setattr(signals, "stop_signals", lambda: contextlib.nullcontext(local.life.check))
    _before(patch, call.Call, "poll", interrupt_sum)
    _before(patch, call.Call, "must_tell", lambda *_: local.life.check())
    # NumPy parses the headers of its files with `ast`, which is not thread-safe in Python 3.11.
    parse, parsing = ast.parse, threading.RLock()
    patch.setattr(ast, "parse", parse_alone)


def _install_disks(patch):
    def write(path, needs_space=True):
        name = next(x for x in Path(path).parts if x.startswith("run-")).removeprefix("run-")
        life = current.lives[name]
        current.happen(life, "write")
        life.check()
        if needs_space and current.is_disk_full(name):
            raise OSError(errno.ENOSPC, "No space left on device")

    patch.setattr("os.fsync", lambda _: None)
    patch.setattr("ccl_jax.runs.checkpoints._sync", lambda *_: None)
    _before(patch, directory.RunDirectory, "write_text", lambda run, *_: write(run.path))
    _before(patch, directory.RunDirectory, "log", lambda run, _: write(run.path))
    _before(patch, _result, "save_model", lambda path, *_: write(path))
    _before(patch, SiteCheckpoints, "_write_state", lambda saved, *_: write(saved.path))
    _before(patch, SiteCheckpoints, "drop", lambda saved, _: write(saved.path, needs_space=False))
    _before(patch, SiteCheckpoints, "save", lambda *_: current.back_up(local.life.name))


def _install_small_parts(patch):
    """Small models are divided among the trees like large ones, so faults hit the middle of a sum."""
    patch.setattr(_sum_plan, "_MIN_SHARE_BYTES", 4)
    patch.setattr(_sum_plan, "_ENOUGH_PARTS", 4)
    patch.setattr(_sum_plan, "_MIN_PART_BYTES", 4)
    patch.setattr(_tiles, "_EFFICIENT_TILE_SIZE", 1100)


def _install_other_processors(patch):
    """With the method "rounding", site b rounds differently. With "followers", site c is slow."""
    take_step, steps_to_afford = site_step.SiteStep.__call__, replicas.Verifier._steps_to_afford

    def perturb(x):
        return x * np.float32(1 + 2**-22) if x.dtype == np.float32 else x

    def step(self, state, item):
        state, metrics = take_step(self, state, item)
        if current.plan.method == "rounding" and local.life.name == "b":
            params, algorithm = jax.tree.map(perturb, (state.params, state.algorithm))
            state = state._replace(params=params, algorithm=algorithm)
        return state, metrics

    def afford(verifier, arrays):
        # The runs are shorter than the usual interval between restorations.
        return 5 if current.plan.method == "rounding" else steps_to_afford(verifier, arrays)

    def measure(step, state, batch_size, may_follow):
        return balancing.Speed(0.0001, 1.0 if local.life.name == "c" else 0.1, batch_size, 0.01)

    patch.setattr(site_step.SiteStep, "__call__", step)
    patch.setattr(replicas.Verifier, "_steps_to_afford", afford)
    patch.setattr(replicas, "_EXCHANGES_PER_COMPARISON", 2)
    patch.setattr(balancing, "measure", measure)


def _install_observers(patch):
    """Records what really happens, for comparison with the sites' reports."""

    def observe_step(step, staged, state, item, communicate):
        if not np.all(jax.tree.leaves(item)[0] == 1):  # A follower repeats updates without a batch.
            local.life.check()
            current.observe_step(local.life, int(state.step), step._exchange.members, item)

    def observe_message(group, *_):
        if not getattr(group, "has_ledger_entry", False):
            entries = ledger.read(group.call.connection.ledger).values()
            run_id = group.call.board.own.run
            group.has_ledger_entry = any(x.id == run_id and x.has_begun for x in entries)
            assert group.has_ledger_entry or not run_id, (
                "The ledger lacks a call that sends messages."
            )

    _before(patch, site_step.SiteStep, "_run", observe_step)
    _before(patch, meeting.Group, "send", observe_message)
    secrecy.observe(patch, lambda masked: current.masked.append(masked))


_programs, _compiling = {}, threading.RLock()


def _install_caches(patch):
    def cache(owner, name, key):
        compute = getattr(owner, name)

        def cached(*arguments):
            plan = current.plan
            whole_key = (name, plan.method, plan.names, plan.topology, key(*arguments))
            with _compiling:
                if whole_key not in _programs:
                    _programs[whole_key] = compute(*arguments)
                return _programs[whole_key]

        patch.setattr(owner, name, cached)

    cache(site_step.SiteStep, "_compile", lambda step, _: str(step._item))
    cache(_function, "UserProgram", lambda parts, initial, site, batch, steps, _: (site, steps))
    cache(_description, "describe", lambda program, _, __, options: options and options.data.digest)
    patch.setattr(provenance, "made_with", functools.cache(provenance.made_with))
