"""The public function that trains at a real site."""

import dataclasses
import os
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import jax

from ccl_jax import algorithms
from ccl_jax._core import messages, ranges
from ccl_jax._core.settings import AUTO
from ccl_jax.devices import environment, memory
from ccl_jax.runs.checkpoints import Stopped
from ccl_jax.runs.storage.directory import RunDirectory
from ccl_jax.sites._transport import labels
from ccl_jax.sites.arrays import (
    _bad_values,
    _checks,
    _columns,
    _data,
    _description,
    _disclosure,
    _garbage,
    _task,
)
from ccl_jax.sites.arrays._devices import Placement
from ccl_jax.sites.arrays._program import UserProgram
from ccl_jax.sites.arrays._result import SiteResult
from ccl_jax.sites.arrays._run import Run
from ccl_jax.sites.arrays._task import Summary
from ccl_jax.sites.driver import (
    absences,
    earlier_results,
    run_identity,
    step_times,
    summing,
)
from ccl_jax.sites.driver.call import Call
from ccl_jax.sites.driver.checkpoints import SiteCheckpoints
from ccl_jax.sites.driver.connection import PATIENCE_SECONDS, Connection, from_site_file
from ccl_jax.sites.driver.disclosure import Disclosure
from ccl_jax.sites.driver.site_log import SiteLog
from ccl_jax.sites.driver.step.routing import graph_of_sites
from ccl_jax.training.library import step_parts
from ccl_jax.training.state import TrainState
from ccl_jax.training.step_metrics import StepMetrics

PyTree = Any

_SPELLINGS = {
    **messages.LIBRARY_SPELLINGS,
    "serve": ("serve=True", ""),
    "resume": ("train_at_site", ""),
}


@messages.python_names(_SPELLINGS)
def train_at_site(
    step: Callable[..., Any],
    state: PyTree,
    data: Any,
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
    model_state: PyTree = None,
    devices: int | Sequence[Any] | None = None,
    validation: Any = None,
    validate_every: int | None = None,
    early_stopping: int | None = None,
    share_validation: bool | None = None,
    validation_metrics: str | Sequence[str] = (),
    best_metric: str = "loss",
    best_mode: str | None = None,
    read_threads: int = 1,
    site_batch_size: int | str | None = None,
    proxy: str | None = None,
    trust_peers: bool = False,
    ledger: str | os.PathLike | None = None,
    dp_total_epsilon: float | None = None,
) -> SiteResult:
    """Runs a step from `make_train_step` on this site's data, together with the other sites.

    Every site makes the same call with its own `name` and `data`. The sites are the agents of the step's
    graph, in the order of their names. Without privacy and missed steps, the result equals, up to
    rounding, that of a simulation with `batches` and the same `batch_size` and `seed`. Compression
    magnifies such rounding errors. "diloco" always averages in the last step.

    The run is refused unless the step is differentially private or every site passes
    `trust_peers=True`, because the other sites could recover single examples. That holds even with
    "tree-all-reduce" and three or more sites, which mask their gradients and learn only the total.

    Training begins when all sites are connected, and have the same initial state and computation.
    Repeating the call resumes an interrupted run, and returns the result of a finished one. With more
    `steps`, it extends a finished run, and all sites may then pass another learning rate or schedule.
    docs/sites.md describes the setup, docs/site_operation.md failures, and docs/site_reference.md the
    messages that leave a site.

    Compiled functions are cached in JAX's `jax_compilation_cache_dir` if that is set, and otherwise in
    ~/.cache/ccl_jax or under `XDG_CACHE_HOME`, so a restart is faster.
    `JAX_ENABLE_COMPILATION_CACHE=false` disables the cache.

    Args:
      step: The step from `make_train_step`.
      state: The initial parameters of one model, also when the run is resumed. The result of `init` also
        works, but holds the models of all sites, and model.npz then includes the frozen parameters.
      data: This site's `(inputs, targets)`, each an array or a pytree of arrays `[examples, ...]`.
        A third entry can hold the `weights`. It can also be a random-access source, whose element i is
        such a tuple for one example. A `grain.MapDataset` continues through its epochs as with `repeat`.
        Sources and lazy arrays are read up to three times for checks, and then a few batches at a time.
        Named columns, as in a DataFrame, must have the same order at all sites and in `validation`.
      sites: The path of the site file.
      name: This site's name in that file.
      batch_size: The number of examples per step at the largest site, which all sites must pass.
        Omit it for a private step.
      steps: The total number of steps. For a private step, the default is that of its mechanism.
      workdir: The directory for checkpoints, metrics and the log. The default is runs/NAME. Results of
        `sum_over_sites` in it are offered to neighbours that lack them.
      seed: The seed of the shuffling.
      weights: The weights of the losses, as for `batches`.
      groups: The group of each example, as for `private_batches`.
      shared: Named values that must be exactly equal at all sites, such as a vocabulary. Neighbours
        receive them, or a checksum if they are long.
      on_step: `on_step(state, metrics)` is called after each step, with leaves `[1, ...]`. It may
        keep these arrays; on an accelerator, the state is therefore copied in every step. After a
        failure, steps may be repeated or skipped. It can raise `StopTraining`. Any other exception is
        passed on after a checkpoint has been saved.
      key: The path of this site's private key. The default is NAME.key, next to the site file or in
        the current directory.
      listen: The local "HOST:PORT", if it differs from the site's address.
      patience: The seconds to wait for a neighbour that has failed, and with `min_sites` for any
        disconnected neighbour.
      min_sites: The number of connected sites that may continue once another has been away for
        `patience` seconds. It must be a majority, and requires exact averages or a gossip method that
        tolerates dropped messages. By default, all sites are required.
      serve: At a finished site, whether to offer the result to a neighbour that missed the end.
      checkpoint_every: The number of steps between checkpoints, or 0 to save by time only. If sites
        must save the same steps, the smallest number applies, in whole rounds of "diloco".
      checkpoint_minutes: The minutes between checkpoints, or 0 to disable the timer. A private run
        saves after every step.
      progress: Whether to show the progress on stderr.
      model_state: The other variables of the initial model, such as batch statistics.
      devices: The number or list of the devices among which each batch is divided. The default is the
        mesh or the devices on which the parameters were placed, and otherwise all local devices.
      validation: Held-out examples in a form of `data`. The consensus model is validated at the end as
        by `evaluate`, and best.npz in `workdir` keeps the best one. A site without such examples passes
        empty arrays, or only the other validation options.
      validate_every: The number of steps between further validations.
      early_stopping: The number of validations without improvement after which the run ends. With the
        schedule of `recommended`, it does not end before the learning rate has decayed.
      share_validation: Whether the sites pool their validation scores. The default is True, except in a
        private run. Its guarantee does not cover them, so True needs `trust_peers=True`.
      validation_metrics: Any of "balanced_accuracy", "macro_f1" and "auc". To pool them, the sites
        exchange counts per class.
      best_metric: The metric that selects the best model and controls early stopping.
      best_mode: "min" or "max". It is required for the metrics of a `loss_fn`.
      read_threads: The number of threads that read batches ahead, unless the data are arrays in memory.
        More than one requires a thread-safe source. With 0, the calling thread reads.
      site_batch_size: The number of examples that this site computes at once, in training and in
        validation, if it is slower than the others. It trains on a random subset of each batch, with the
        same expected gradient. A warning reports a loss or an algorithm for which that does not keep the
        objective. The size can change when the run resumes. A private step does not support it.
        With "auto", the sites time their steps before a new
        run begins, and this site takes a smaller training batch if it is slow. It keeps the whole batch
        if the step is private, or if a smaller one would change the objective. With uncompressed
        "tree-all-reduce", a slow site may also receive the updated model from a neighbour. The optimizer
        state that its `on_step` sees is then some steps old.
      proxy: The HTTP proxy through which this site dials its neighbours, as "http://HOST:PORT" or
        "http://USER:PASSWORD@HOST:PORT". The password is sent only to the proxy.
      trust_peers: Whether this site accepts that the others could recover its examples. Every message
        that differential privacy does not cover needs this consent. Sums are still masked if the step
        allows that.
      ledger: The file in which this site records its runs and sums. Use one for each set of patients.
        The default is ~/.local/state/ccl_jax/ledgers/NAME.jsonl, or is under `XDG_STATE_HOME`.
      dp_total_epsilon: The largest epsilon of all runs in the ledger together. The site refuses a run
        that would exceed it, and therefore any run without differential privacy.

    Returns:
      A `SiteResult` with the consensus model, this site's state and a summary.

    Raises:
      ValueError: If an argument or a value in the data is invalid, which is checked before any
        connection is made, if the sites differ, if a site refuses the run, if the `proxy` rejects the
        login, or if the `proxy` of a new run is unreachable or refuses this site.
      ConnectionError: If a neighbour refuses this site or sends an invalid message, if a required site
        has diverged, or if it has raised an exception and has not returned within `patience`.
      Diverged: If the parameters are no longer finite, or if the run ends with an exploded loss.
      Stopped: If a signal interrupts the run, which is saved.

    Notes:
      **Frozen parameters.** If `state` holds one model's parameters, the frozen ones are held once
      per device, and are not saved. `load_site_model` takes them from its argument.

      **Grain datasets.** A `grain.MapDataset` continues through its epochs, so `random_map` and `mix`
      give new elements in every epoch. Only the first epoch determines the site's size and the
      checksum of its data. In two cases, the site prints a warning and repeats the first epoch
      instead:

      - The dataset is sliced after it was shuffled or mixed. Its later epochs would include examples
        from outside the slice.
      - A shuffled or mixed dataset is used with privacy or with the argument `weights`. Both need
        each example at a fixed position.

      **The best model.** If a site drops out, two validations are compared by their means over the
      sites that took part in both. The `validation_metrics` instead cover all sites that took part in
      each validation. Scores that are not finite are reported by site. A model with such a score can
      replace the best model only if that model had no finite score at the same site either.

      **Traffic of validations.** A validation does not send arrays that are equal at all sites, such
      as constant buffers and models after an exact average. The best model goes only to sites that
      lack it.

      **Early stopping.** Validations with a score that is not finite do not count, and extending a
      run resets the count.

      **Exceptions in callbacks.** After `StopTraining`, all sites end after the next exchange, or
      after a few more with gossip. Any other exception in `on_step` saves a checkpoint. After any
      exception, the sites that need this site save and exit after `patience` seconds.

      **Extending a run.** All sites may pass a new learning rate, schedule or Optax optimizer. A new
      optimizer must have the same kind of state, because the state is kept. An extension
      whose learning rate is 0 is refused. The call with the earlier number of `steps` still returns its
      own result.

    Example:
      >>> def train(name, x, y):
      ...     ring = ccl_jax.graphs.make("ring", 3)
      ...     _, step = ccl_jax.make_train_step(
      ...         lambda w, x: x @ w, ring, loss_fn=optax.squared_error, **ccl_jax.recommended(1000)
      ...     )
      ...     params = jnp.zeros(x.shape[1])
      ...     options = {"sites": "sites.toml", "name": name, "trust_peers": True}
      ...     return ccl_jax.train_at_site(step, params, (x, y), batch_size=32, steps=1000, **options)
    """
    parts = step_parts.of(step)
    privacy, topology = parts.objective.privacy, parts.network.topology
    batch_size, steps = _checks.batch_size_and_steps(batch_size, steps, privacy)
    checkpoint_every = _checks.whole_number("checkpoint_every", checkpoint_every, 0)
    ranges.check_range("checkpoint_minutes", checkpoint_minutes, ranges.NOT_NEGATIVE)
    ranges.check_range("seed", seed, ranges.SEED)
    _checks.check_callback(on_step)
    initial = _checks.initial_model(state, model_state, topology.agents)
    shared = _checks.shared_values({} if shared is None else shared)
    read_threads = _checks.whole_number("read_threads", read_threads, 0)
    criterion = _checks.criterion(best_metric, best_mode)
    balances = isinstance(site_batch_size, str) and site_batch_size == AUTO
    own_data = _data.SiteData(
        data,
        weights,
        groups,
        batch_size,
        seed,
        privacy,
        read_threads,
        None if balances else site_batch_size,
        fills_empty_batches=algorithms.has_server_model(parts.algorithm),
    )
    validating = _checks.validation_options(
        validation,
        validate_every,
        early_stopping,
        share_validation,
        validation_metrics,
        criterion,
        parts,
    )

    connection = from_site_file(
        sites, name, key, listen, patience, proxy, trust_peers, min_sites, ledger, dp_total_epsilon
    )
    connection = dataclasses.replace(connection, flags=own_data.flags, balances=balances)
    _checks.graph(topology, "the step's graph", connection)
    directory = RunDirectory(workdir or Path("runs") / name)
    stored = _description.read(directory)
    obstacles = _disclosure.obstacles_to_masks(parts, connection, stored)
    parts = parts.with_masks(not obstacles)
    connection = dataclasses.replace(connection, secure_sums=not obstacles)
    sent, guarantee = _disclosure.of_run(parts, obstacles, steps, own_data, validating, directory)
    options = _task.Options(
        steps, checkpoint_every, checkpoint_minutes, on_step, progress, validating, guarantee
    )
    # The data of a run that has begun cannot change, so only new data are checked.
    is_new_validation = stored is None or not stored["settings"]["has_validation"]
    columns = own_data.columns
    if validating is not None and is_new_validation:
        columns = _columns.combine(columns, validating.data.columns)
    columns = _columns.to_settings(columns if stored is None else {}, topology.agents)
    placement = Placement(initial.params, isinstance(initial, TrainState), devices)
    model_bytes = sum(getattr(x, "nbytes", 0) for x in jax.tree.leaves(initial.params))
    with (
        environment.caching_programs(),
        placement.as_context(),
        memory.returning_large_buffers(model_bytes),
    ):
        with _garbage.collecting_rarely(), _checks.explaining_agents_axis(initial, topology.agents):
            program = UserProgram(
                parts, initial, connection.site, own_data.example, steps, placement
            )
            arguments = {"batch_size": batch_size, "seed": seed}
            description = _description.describe(program, arguments, shared, validating)
        _bad_values.check_labels(program, "data", own_data)
        if validating is not None:
            _bad_values.check_labels(program, "validation data", validating.data)
        try:
            with directory.lock():
                if stored is None:
                    _check_values(program, own_data, options, SiteLog(directory.path))
                summary, final_state = _run(
                    program,
                    description,
                    columns,
                    own_data,
                    options,
                    connection,
                    sent,
                    directory,
                    serve,
                )
        except Stopped as stopped:
            stopped.args = (f"{stopped} Repeat the call to continue.",)
            raise
        directory = earlier_results.directory_of(directory, steps)
        result = _task.read(program, directory, summary, final_state)
        if privacy is not None:
            _task.check_private_loss(program, directory)
    if progress and (times := step_times.describe(summary)):
        SiteLog(None).note(times)
    if progress or not summary["complete"]:
        SiteLog(None).note(absences.describe(summary))
    params, model_state = result.consensus
    return result._replace(consensus=(placement.for_user(params), model_state))


def _check_values(
    program: UserProgram, data: _data.SiteData, options: _task.Options, log: SiteLog
) -> None:
    check = _bad_values.DataCheck(program, data)
    with log.recording_errors():
        for warning in check.before_training(options.steps, options.validation):
            log.note(f"warning: {warning}")


def _run(
    program: UserProgram,
    description: _description.Description,
    columns: Mapping[str, Any],
    data: _data.SiteData,
    options: _task.Options,
    connection: Connection,
    disclosure: Disclosure,
    workdir: RunDirectory,
    serves: bool,
) -> tuple[Summary, TrainState | None]:
    """Trains, resumes or serves a run. Returns its summary, and its final state if that is in memory."""
    network, log = program.program.network, SiteLog(workdir.path)
    directory = earlier_results.directory_of(workdir, options.steps)
    record, summary, change = None, None, None
    if (stored := _description.read(directory)) is not None:
        summary, extended_at = _earlier_end(directory, options.steps)
        changed = _description.changes_since(
            stored, description, program, directory, extended_at is not None
        )
        change = {"step": extended_at, "changed": changed} if changed else None
        _checks.check_steps(directory, options.steps)
        if extended_at is not None and not serves:
            _checks.check_extension(program, extended_at, options.steps)
        record = run_identity.resumed_record(directory, connection)
    digest = data.digest if record is None else data.scan.continuing(record.data_digest)
    validation = (options.validation.data.digest or "empty") if options.validation else ""
    own = run_identity.OwnData(digest, data.facts, connection, workdir, validation)
    if record is not None and not serves:
        own.check_resumed(record)
    settings = description["versions"] | {"steps": options.steps} | description["settings"]
    if record is None:  # A run that has begun verifies its data and its step instead.
        settings = {**data.settings, **settings}
    settings |= description["computations"] | dict(columns) | summing.settings_of_stored(workdir)
    settings["secure_sums"] = connection.secure_sums
    if summary is not None:  # Handing on the result of a finished run costs no privacy.
        disclosure = disclosure._replace(spending=None)
    graph, name = graph_of_sites(network.topology), f"run of {options.steps} steps"
    roster = record.roster if record else ()
    call = Call(connection, workdir.path, log, graph, name, settings, own, disclosure, roster)
    summing.offer_stored(call, workdir)
    run = Run(call, workdir, options.steps, record)

    def record_change() -> None:
        """A learning rate that another site refuses must not become part of the run."""
        if stored is not None and change is not None:
            changes = [*stored.get("changes", []), change]
            directory.write_json(_description.PROGRAM_FILE, description | {"changes": changes})
            listed = ", ".join(map(labels.of, changed))
            log.note(f"Extending the run after step {change['step']}. Changed: {listed}.")

    with log.recording_errors():
        if serves:
            return run.serve(summary), None
        if summary is not None:
            log.note(f"The joint training in {directory.path} has already finished.")
            return run.finish_again(summary), None
        with _garbage.collecting_rarely():
            task = _task.ArrayTask(
                program, data, options, connection.names, run.group, directory, log
            )
        if record is None:
            directory.write_json(_description.PROGRAM_FILE, description)
        if (shorter := directory.summary()) is not None:
            earlier_results.keep(directory, shorter, options.steps)
        return run.train(task, record_change), run.final_state


def _earlier_end(directory: RunDirectory, steps: int) -> tuple[Summary | None, int | None]:
    """Returns the summary if a call has already ended, or else the step from which it extends a run."""
    summary = directory.summary()
    if (
        summary is None
        or max(SiteCheckpoints(directory.checkpoints).steps(), default=0) > summary["steps"]
    ):
        return None, None
    if steps in (summary["steps"], summary.get("planned_steps")):
        return summary, None
    return None, summary["steps"]
