"""Runs real sites in threads, with a network and disks that can fail.

The command and `train_at_site` run unchanged, except for three things. Frames cross between sessions in
memory instead of over gRPC. Compiled programs are shared between restarts.
Polls and timeouts are shorter.
"""

import ast
import contextlib
import dataclasses
import errno
import functools
import threading
from pathlib import Path

import jax
import numpy as np

from ccl_jax import models, training
from ccl_jax.devices import environment
from ccl_jax.network import _sum_plan, _tiles
from ccl_jax.runs import results, trainer
from ccl_jax.runs.adapters.images import model as image_model
from ccl_jax.runs.fitting import Fitter
from ccl_jax.runs.preparation import provenance
from ccl_jax.runs.storage import directory, signals
from ccl_jax.sites._transport import diagnosis, frames, link, node
from ccl_jax.sites.arrays import _description, _function
from ccl_jax.sites.driver import (
    departure,
    ending,
    fingerprints,
    group,
    history,
    joint_sum,
    model_mean,
    protocols,
    rehearsal,
    replicas,
    start,
)
from ccl_jax.sites.driver.checkpoints import SiteCheckpoints
from ccl_jax.sites.driver.neighbors import Neighbors
from ccl_jax.sites.driver.step import site_step
from ccl_jax.sites.images.task import ImageTask
from tests.sites.schedules import secrecy
from tests.sites.schedules.plan import STEPS

_FINAL_REPORT = frames.Label.of("final report", "").name
_GRADIENTS = [frames.Label.of(name, "").name for name in ("gradients", "masked gradients")]

# The schedule that is running, and the process that the calling thread belongs to.
current = None
local = threading.local()


class Killed(BaseException):
    """Unwinds a killed process, which meanwhile can neither send nor write."""


@dataclasses.dataclass(eq=False)
class Life:
    """One process of a site."""

    name: str
    data_version: int
    is_serving: bool = False
    is_dead: bool = False
    signal: int = 0
    node: "MemoryNode | None" = None
    thread: threading.Thread | None = None
    error: BaseException | None = None
    calls: history.History = dataclasses.field(default_factory=history.History)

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
        theirs = peer._new_session(peer.process.links[self.site], self.entries[self.site], "memory")
        pumps = [
            threading.Thread(target=sender._pump, args=arguments, daemon=True)
            for sender, arguments in ((self, (own, theirs, peer)), (peer, (theirs, own, self)))
        ]
        for pump in pumps:
            pump.start()
        while self._is_up(peer) and not (own.closed.wait(0.02) and theirs.closed.wait(0.02)):
            pass
        for end, session in ((self, own), (peer, theirs)):
            session.close()
            end._sessions.discard(session)

    def _is_up(self, peer):
        is_cut = self.schedule.is_cut(self.life.name, peer.life.name)
        return not (is_cut or self.life.is_dead or peer.life.is_dead)

    def _pump(self, source, sink, peer):
        try:
            for frame in source.outgoing():
                for event in _events(frames.decode(frame), self.site):
                    self.schedule.happen(self.life, event)
                if not self._is_up(peer):
                    break
                sink.handle(frame)
                self._observe_release(frames.decode(frame))
        except Exception as error:
            self.schedule.crashes.append(error)
        finally:
            sink.close()

    def _observe_release(self, frame):
        if isinstance(frame, frames.Chunk):
            sender = (self.life.name, frame.key.step)
            if attempt := self.schedule.attempts.get((*sender, bytes(frame.data))):
                self.schedule.truth_of(self.process.roster.run_id).releases[sender].add(attempt)


def _events(frame, site):
    if isinstance(frame, frames.Control):
        others = [x for key, x in frame.fields.get("statuses", {}).items() if key != str(site)]
        is_ready = any(status["token"] for _, status in others)
        return [frame.kind.name, *["another site is ready"] * is_ready]
    return [f"step {frame.key.step}", *["final report"] * (frame.label.name == _FINAL_REPORT)]


def _write(path, event):
    """Called before a site writes into its run directory."""
    names = [part for part in Path(path).parts if part.startswith("run-")]
    if not names:
        return
    life = current.lives[names[-1].removeprefix("run-")]
    current.happen(life, event)
    life.check()
    if current.is_disk_full(life.name):
        raise OSError(errno.ENOSPC, "No space left on device")


def install(patch):
    """Applies all changes with a `pytest.MonkeyPatch`."""
    patch.setattr("ccl_jax.sites.driver.life.Node", MemoryNode)
    patch.setattr(diagnosis, "explain", lambda *_: "")
    patch.setattr(node, "_REDIAL_SECONDS", 0.03)
    patch.setattr(link, "_POLL_SECONDS", 0.03)
    patch.setattr(start, "_POLL_SECONDS", 0.02)
    patch.setattr(group, "_POLL_SECONDS", 0.02)
    # Like the real value, this outlasts the outages that --patience=inf is expected to survive unaided.
    patch.setattr(ending, "_FAREWELL_SECONDS", 2.5)
    patch.setattr(joint_sum, "PATIENCE_SECONDS", 2.5)
    patch.setattr("ccl_jax.sites.driver.neighbors._RETRY_SECONDS", 1.0)
    patch.setattr(start, "_RETURN_SECONDS", 1.0)
    patch.setattr(history, "of", lambda _: local.life.calls)
    _install_small_parts(patch)
    _install_short_logs(patch)
    _install_rounding(patch)
    _install_signals(patch)
    _install_disks(patch)
    _install_observers(patch)
    secrecy.observe(patch, lambda masked: current.masked.append(masked))
    _install_caches(patch)
    _serialize_parsing(patch)


def _install_small_parts(patch):
    """Small models are divided among the trees like large ones, so faults hit the middle of a sum."""
    patch.setattr(_sum_plan, "_MIN_SHARE_BYTES", 4)
    patch.setattr(_sum_plan, "_ENOUGH_PARTS", 4)
    patch.setattr(_sum_plan, "_MIN_PART_BYTES", 4)
    patch.setattr(_tiles, "_EFFICIENT_TILE_SIZE", 1100)


def _install_short_logs(patch):
    """With the feature "short logs", the sites behave as if their model were large."""

    def shorten(protocol, *_):
        if current.plan.feature == "short logs":
            protocol._logged_steps = 1

    _before(patch, protocols.GroupProtocol, "take_step", shorten)


def _install_rounding(patch):
    """At some sites, every step changes the last bits of the model and of the optimizer state."""
    take_step = site_step.SiteStep.__call__

    def perturb(x):
        return x * np.float32(1 + 2**-22) if x.dtype == np.float32 else x

    def step(self, state, item):
        state, metrics = take_step(self, state, item)
        if (names := current.plan.rounds_differently) and local.life.name in names:
            params, algorithm = jax.tree.map(perturb, (state.params, state.algorithm))
            state = state._replace(params=params, algorithm=algorithm)
        return state, metrics

    def afford(verifier, arrays):
        # The runs are shorter than the usual interval between restorations.
        return 5 if current.plan.rounds_differently else steps_to_afford(verifier, arrays)

    steps_to_afford = replicas.Verifier._steps_to_afford
    patch.setattr(site_step.SiteStep, "__call__", step)
    patch.setattr(replicas.Verifier, "_steps_to_afford", afford)
    patch.setattr(replicas, "_EXCHANGES_PER_COMPARISON", 2)


def _serialize_parsing(patch):
    """NumPy parses the headers of its files with `ast`, which is not thread-safe in Python 3.11."""
    parse, lock = ast.parse, threading.RLock()

    def parse_alone(*arguments, **options):
        with lock:
            return parse(*arguments, **options)

    patch.setattr(ast, "parse", parse_alone)


def _before(patch, owner, name, hook):
    original = getattr(owner, name)

    def hooked(*arguments, **options):
        hook(*arguments)
        return original(*arguments, **options)

    patch.setattr(owner, name, hooked)


def _install_signals(patch):
    def stop_signals():
        life = getattr(local, "life", None)
        return contextlib.nullcontext(life.check if life else lambda: 0)

    def before_start(_):
        # The threads that offer earlier results belong to no life, and end with their node.
        if hasattr(local, "life") and local.life.check():
            raise KeyboardInterrupt

    patch.setattr(signals, "stop_signals", stop_signals)
    patch.setattr(trainer, "stop_signals", stop_signals)
    _before(patch, Neighbors, "check_before_start", before_start)
    _before(patch, joint_sum._AllSites, "_raise_if_ended", before_start)
    _before(patch, joint_sum, "_unconfirmed", before_start)
    _before(patch, departure, "_needs_delivery", lambda *_: local.life.check())


def _install_disks(patch):
    def write_file(run, name, _):
        _write(run.path, f"write {name}")

    def write_checkpoint(saved, folder, arrays):
        is_last = arrays[".step"] == STEPS
        _write(folder, "write last checkpoint" if is_last else "write checkpoint")

    patch.setattr("os.fsync", lambda _: None)
    _before(patch, directory.RunDirectory, "write_text", write_file)
    _before(patch, rehearsal, "check_disk", lambda path, _: _write(path, "write probe"))
    patch.setattr("ccl_jax.runs.checkpoints._sync", lambda *_: None)
    _before(patch, directory.RunDirectory, "log", lambda run, _: _write(run.path, "write metrics"))
    _before(patch, SiteCheckpoints, "_write_state", write_checkpoint)
    _before(patch, SiteCheckpoints, "save", lambda *_: current.back_up(local.life.name))


def _install_observers(patch):
    """Records what really happens, for comparison with the sites' reports."""
    receive_all = Neighbors._receive_all

    def observe_messages(self, key, name, incoming):
        received = receive_all(self, key, name, incoming)
        truth = current.truth_of(self.process.roster.run_id)
        truth.data_versions[local.life.name].add(local.life.data_version)
        truth.heard.update((*edge, key.step) for edge in received)
        truth.has_gaps |= len(received) < len(incoming)
        return received

    def observe_skip(self, neighbor, _):
        truth = current.truth_of(self.process.roster.run_id)
        truth.has_gaps = True
        truth.rejoined_at[self.here[0]].add(self.links[neighbor].first_step)

    def observe_models(exchange, name, own):
        if isinstance(exchange, Neighbors):  # The verdict also runs simulations.
            truth = current.truth_of(exchange.process.roster.run_id)
            leaves = jax.tree.leaves(own[exchange.here[0]])
            truth.final_models[local.life.name].append([x[0] for x in leaves])

    def observe_regrouping(self, *_):
        current.truth_of(self.process.roster.run_id).has_regrouped = True

    def observe_attempt(step, state, item):
        has_data = any(x.dtype == bool and x.any() for x in jax.tree.leaves(item))
        local.attempt = object() if has_data else None

    def observe_gradient(_, message):
        if message.label.name in _GRADIENTS:
            content = (local.life.name, message.key.step, bytes(message.payload))
            is_forwarded = any(other[1:] == content[1:] for other in list(current.attempts))
            current.attempts.setdefault(content, None if is_forwarded else local.attempt)

    patch.setattr(Neighbors, "_receive_all", observe_messages)
    _before(patch, Neighbors, "skip_ahead", observe_skip)
    _before(patch, link.Link, "rejoin", lambda *_: _observe_rejoin())
    _before(patch, model_mean, "mean", observe_models)
    _before(patch, group.Group, "form", observe_regrouping)
    _before(patch, site_step.SiteStep, "__call__", observe_attempt)
    _before(patch, link.Link, "send", observe_gradient)


def _observe_rejoin():
    current.truth_of(local.life.node.process.roster.run_id).has_gaps = True


_programs, _compiling = {}, threading.RLock()


def _once(key, compute):
    with _compiling:
        if key not in _programs:
            _programs[key] = compute()
        return _programs[key]


def _key_of_program(parts, initial, site, *_):
    return site, float(initial.params["base"]) if current.plan.feature else None


def _key_of_description(program, arguments, shared, validation):
    return str(program.frozen_digests), validation and validation.data.digest


def _install_caches(patch):
    compile_step, init_state, shapes = (
        site_step.SiteStep._compile,
        training.init_state,
        models.shapes,
    )
    made_with, forward_bytes = provenance.made_with(), models.forward_bytes

    def kind_of_run():
        plan, is_secure = current.plan, current.plan.secure_sums
        return plan.method, plan.names, plan.topology, plan.uses_function, plan.feature, is_secure

    def cached_step(self, site, state):
        sizes = tuple(
            x.shape for x in jax.tree.leaves((self._program.constants, self._program.item))
        )
        program, self._copy_shapes = _once(
            ("step", kind_of_run(), sizes),
            lambda: (compile_step(self, site, state), self._copy_shapes),
        )
        return program

    def cached_state(model, algorithm, network, objective, shape, key, *, params, **options):
        def build(params):
            return init_state(model, algorithm, network, objective, shape, key, params=params)

        if params is None:
            return _once(("state", kind_of_run()), lambda: build(None))
        return _once(("state from a model", kind_of_run()), lambda: jax.jit(build))(params)

    def cache(owner, name, key=lambda *_: None):
        compute = getattr(owner, name)
        patch.setattr(
            owner, name, lambda *x: _once((name, kind_of_run(), key(*x)), lambda: compute(*x))
        )

    cache(ImageTask, "_fingerprints")
    cache(_description, "describe", key=_key_of_description)
    cache(_function, "UserProgram", key=_key_of_program)
    patch.setattr(fingerprints, "versions", functools.cache(fingerprints.versions))
    patch.setattr(site_step.SiteStep, "_compile", cached_step)
    patch.setattr(
        training.initial_state, "for_one_call", jax.jit
    )  # Its compiler options cannot be nested.
    patch.setattr(training, "init_state", cached_state)
    patch.setattr(models, "shapes", functools.cache(shapes))
    patch.setattr(models, "forward_bytes", functools.cache(forward_bytes))
    patch.setattr(Fitter, "models_of", lambda _, x: (x.params, x.model_state))
    patch.setattr(image_model, "is_shared", lambda model: True)
    patch.setattr(environment, "keep_programs", lambda folder: None)
    patch.setattr(provenance, "made_with", lambda: made_with)
    patch.setattr(results, "made_with", lambda: made_with)
