"""The public function that trains at a real site."""

import dataclasses
import os
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import jax
import numpy as np

from ccl_jax import _messages, ranges, trees
from ccl_jax._library import step_parts
from ccl_jax.runs.checkpoints import Stopped
from ccl_jax.runs.directory import RunDirectory, plain
from ccl_jax.runs.preparation import provenance
from ccl_jax.sites._transport import site_file
from ccl_jax.sites.arrays import _checks, _data, _task
from ccl_jax.sites.arrays._program import UserProgram
from ccl_jax.sites.arrays._result import SiteResult
from ccl_jax.sites.driver import absences, fingerprints, recovery, run_identity
from ccl_jax.sites.driver.connection import (
    PATIENCE_SECONDS,
    Connection,
    default_key_path,
    from_site_file,
)
from ccl_jax.sites.driver.life import Site
from ccl_jax.sites.driver.site_log import SiteLog
from ccl_jax.sites.driver.step.routing import graph_of_sites
from ccl_jax.sites.driver.task import PyTree, Summary
from ccl_jax.training.step import StepMetrics, TrainState

_SPELLINGS = {
    **_messages.LIBRARY_SPELLINGS,
    "serve": ("serve=True", ""),
    "resume": ("train_at_site", ""),
}


@_messages.python_names(_SPELLINGS)
def train_at_site(
    step: Callable[..., Any],
    state: TrainState,
    data: tuple[PyTree, PyTree],
    *,
    sites: str | os.PathLike,
    name: str,
    batch_size: int | None = None,
    steps: int | None = None,
    workdir: str | os.PathLike | None = None,
    seed: int = 0,
    weights: Any = None,
    groups: Any = None,
    shared: Mapping[str, Any] | None = None,
    on_step: Callable[[TrainState, StepMetrics], Any] | None = None,
    key: str | os.PathLike | None = None,
    listen: str | None = None,
    patience: float = PATIENCE_SECONDS,
    min_sites: int | None = None,
    serve: bool = False,
    checkpoint_every: int = 0,
    checkpoint_minutes: float = 1.0,
    progress: bool = True,
) -> SiteResult:
    """Runs a step from `make_train_step` on this site's data, together with the other sites.

    Every site makes the same call with its own `name` and `data`. The sites are the agents of the step's
    graph, in the order of their names. Without privacy and missed steps, the result equals, up to
    rounding, that of a simulation with `batches` and the same `batch_size` and `seed`.

    Training begins when all sites are connected, and have the same initial state and computation.
    Repeating the call resumes an interrupted run, and returns the result of a finished one.
    docs/sites.md describes the setup, failures, and the messages that leave a site.

    Args:
      step: The step from `make_train_step`.
      state: The result of its `init`, also when the run is resumed.
      data: This site's `(inputs, targets)`, each an array or a pytree of arrays `[examples, ...]`.
        Memory-mapped arrays are read once for a checksum, and then one batch at a time.
      sites: The path of the site file.
      name: This site's name in that file.
      batch_size: The number of examples per step at the largest site. Omit it for a private step.
      steps: The total number of steps. For a private step, the default is that of its mechanism.
      workdir: The directory for checkpoints, metrics and the log. The default is runs/NAME.
      seed: The seed of the shuffling.
      weights: The weights of the losses, as for `batches`.
      groups: The group of each example, as for `private_batches`.
      shared: Named values that must be exactly equal at all sites, such as a vocabulary. Neighbours
        receive them, or a checksum if they are long.
      on_step: `on_step(state, metrics)` is called after each step, with leaves `[1, ...]`. After a
        failure, steps may be repeated or skipped.
      key: The path of this site's private key. The default is NAME.key, next to the site file or in
        the current directory.
      listen: The local "HOST:PORT", if it differs from the site's address.
      patience: The seconds to wait for a disconnected neighbour before continuing without it, if the
        method allows that.
      min_sites: With "tree-all-reduce", "all-reduce" or "diloco", the number of connected sites that may
        continue once another has been away for `patience` seconds. It must be a majority. By default,
        all sites are required.
      serve: At a finished site, whether to offer the result to a neighbour that missed the end.
      checkpoint_every: The number of steps between checkpoints, or 0 to save by time only.
      checkpoint_minutes: The minutes between checkpoints, or 0 to disable the timer. A private run
        saves after every step.
      progress: Whether to show the progress on stderr.

    Returns:
      A `SiteResult` with the consensus model, this site's state and a summary.

    Raises:
      ValueError: If an argument is invalid, which is checked before any connection is made, or if the
        sites differ.
      ConnectionError: If a neighbour refuses this site or sends an invalid message.
      Diverged: If the parameters are no longer finite.
      Stopped: If a signal interrupts the run, which is saved.

    Example:
      >>> def train(name, x, y):
      ...     ring = ccl_jax.graphs.make("ring", 3)
      ...     init, step = ccl_jax.make_train_step(
      ...         lambda w, x: x @ w, ring, optax.adam(0.01), loss_fn=optax.squared_error
      ...     )
      ...     state = init(jnp.zeros(x.shape[1]), x[:1])
      ...     return ccl_jax.train_at_site(
      ...         step, state, (x, y), batch_size=32, steps=1000, sites="sites.toml", name=name
      ...     )
    """
    parts = step_parts.of(step)
    privacy, topology = parts.objective.privacy, parts.network.topology
    batch_size, steps = _checks.batch_size_and_steps(batch_size, steps, privacy)
    checkpoint_every = _checks.whole_number("checkpoint_every", checkpoint_every, 0)
    ranges.check_range("checkpoint_minutes", checkpoint_minutes, ranges.NOT_NEGATIVE)
    ranges.check_range("seed", seed, ranges.SEED)
    _checks.check_callback(on_step)
    _checks.check_state(state, topology.agents)
    shared = _checks.shared_values({} if shared is None else shared)
    own_data = _data.SiteData(data, weights, groups, batch_size, seed, privacy)

    file = site_file.read(Path(sites))
    _checks.check_graph(topology, file)
    connection = dataclasses.replace(
        from_site_file(file, name, Path(key or default_key_path(Path(sites), name)), agents=1),
        listen=listen,
        patience_seconds=patience,
        min_sites=min_sites,
    )
    program = UserProgram(parts, state, connection.site, own_data.example)
    description = _describe(program, state, {"batch_size": batch_size, "seed": seed}, shared)
    _checks.check_labels(parts, state, own_data)

    directory = RunDirectory(workdir or Path("runs") / name)
    options = _task.Options(steps, checkpoint_every, checkpoint_minutes, on_step, progress)
    try:
        with directory.lock():
            summary = _run(program, description, own_data, options, connection, directory, serve)
    except Stopped as stopped:
        stopped.args = (f"{stopped} Repeat the call to continue.",)
        raise
    if progress or not summary["complete"]:
        SiteLog(None).note(absences.describe(summary))
    return _task.read(program, directory, summary)


def _describe(
    program: UserProgram, state: TrainState, arguments: Mapping[str, Any], shared: Mapping[str, Any]
) -> dict[str, Any]:
    """Returns the content of program.json, which other sites and later calls must match."""
    example = jax.tree.leaves_with_path(trees.shapes_of_one(program.program.item))
    privacy, choices = program.parts.objective.privacy, program.parts.choices
    settings = {
        "the kind of program": "train_at_site",
        **arguments,
        "the algorithm": choices.algorithm,
        "compression": choices.compression,
        "local_steps": program.parts.network.local_steps,
        "lambda_m": choices.lambda_m,
        "lambda_d": choices.lambda_d,
        "privacy": privacy and _rounded(dataclasses.asdict(privacy)),
        "the graph": fingerprints.of_values([program.program.network.topology.weights]),
        "the form of a batch": {trees.name_of(path): trees.form(x) for path, x in example},
        "the list of shared values": sorted(shared),
        **shared,
        **fingerprints.of_state(state),
    }
    return {
        "settings": plain(settings),
        "computations": program.computations(state),
        "versions": fingerprints.versions(),
        "made_with": provenance.made_with(),
    }


def _rounded(values: Mapping[str, Any]) -> dict[str, Any]:
    """The last digits of a calibrated noise multiplier may depend on the processor."""
    return {name: float(f"{x:.4g}") if isinstance(x, float) else x for name, x in values.items()}


def _run(
    program: UserProgram,
    description: Mapping[str, Any],
    data: _data.SiteData,
    options: _task.Options,
    connection: Connection,
    directory: RunDirectory,
    serves: bool,
) -> Summary:
    """Trains, resumes or serves the run in a directory, and returns its summary."""
    network, log = program.program.network, SiteLog(directory.path)
    record, summary = None, None
    if _checks.holds_run(directory, description, options.steps):
        record = run_identity.resumed_record(directory, connection, _data.is_valid_facts)
        summary = directory.summary()
    if summary is not None and summary["steps"] != options.steps:
        summary = None  # The run is extended.
    own = run_identity.OwnData(data.digest(), data.facts, _data.FACT_NAMES, connection)
    if record is not None and not serves:
        own.check_resumed(record)
    settings = description["versions"] | {"steps": options.steps} | description["settings"]
    site = Site(
        connection,
        directory,
        log,
        graph=graph_of_sites(network.topology, np.arange(network.topology.agents)),
        settings=settings | description["computations"],
        record=record,
        is_valid_facts=_data.is_valid_facts,
        has_common_state=recovery.has_common_state(program.parts.method, network.local_steps),
    )
    with log.recording_errors():
        if serves:
            site.serve(summary)
            return directory.read_json("summary.json")
        if summary is not None:
            log.note(f"{directory.path} has already finished; this is its result.")
            return site.finish_again(summary)
        names = [entry.name for entry in connection.entries]
        task = _task.ArrayTask(program, data, options, names, site.neighbors, directory, log)
        if record is None:
            directory.write_json(_checks.PROGRAM_FILE, description)
        with site.joined(own, task.for_sites):
            return site.train(task)
