"""Trains a prepared run: opens its directory, calls `fitting`, and writes the results."""

import contextlib
import dataclasses
import functools
from typing import Any

import jax

from ccl_jax._core import messages
from ccl_jax.devices import hosts
from ccl_jax.runs import _budget, fitting, loading, personal, results
from ccl_jax.runs._result import TrainResult
from ccl_jax.runs.checkpoints import Stopped
from ccl_jax.runs.config import Config
from ccl_jax.runs.fitting import Fitter, Stop
from ccl_jax.runs.loaded_run import LoadedRun
from ccl_jax.runs.preparation import (
    Run,
    as_in_training,
    known_problems,
    more_epochs,
    precision,
    provenance,
    run_inputs,
)
from ccl_jax.runs.reporting import console
from ccl_jax.runs.storage import site_task_file, unsaved
from ccl_jax.runs.storage.directory import RunDirectory, writing_to
from ccl_jax.runs.storage.signals import stop_signals
from ccl_jax.runs.trackers import Trackers
from ccl_jax.training.divergence import Diverged

Result = dict[str, Any] | Diverged


@messages.python_names()
def execute(run: Run) -> dict[str, Any]:
    """Trains a prepared run and writes its run directory.

    If its config has `resume=True`, an interrupted run continues and a finished run is not changed.

    Args:
      run: The result of `prepare`.

    Returns:
      The summary, a dictionary with entries such as "consensus_accuracy" and "steps".

    Raises:
      Diverged: If the loss is not finite. All metrics so far are saved.
      Stopped: If a signal interrupts the run, which is saved and can be resumed.
      OSError: If a file cannot be written.
      ValueError: If the run directory cannot be used, or another run is using it.

    Example:
      >>> config = ccl_jax.Config(dataset="digits", agents=4, epochs=1, quiet=True, figures=False)
      >>> ccl_jax.execute(ccl_jax.prepare(config.replace(workdir="runs/example")))["steps"]
      12
    """
    return dict(run_to_end(run))  # Lists of runs would otherwise keep all their models in memory.


def _personalize_saved(run: Run, summary: dict[str, Any], stop: Stop) -> dict[str, Any]:
    predictor = run.problem.predictor
    loaded = _loader(run)()
    with as_in_training(run.config), writing_to(run.directory.path):
        return personal.add(run, predictor.trained(predictor.split(loaded.agents)), summary, stop)[
            0
        ]


def _loader(run: Run) -> functools.partial[LoadedRun]:
    """Returns a function that loads the last checkpoint, without holding on to the data."""
    files, predictor = RunDirectory(run.directory.path.absolute()), run.problem.predictor
    return functools.partial(loading.load, files, "last", lambda *_: predictor)


def run_to_end(run: Run) -> TrainResult:
    """Like `execute`, with the models. A run without a directory writes no file."""
    with contextlib.ExitStack() as stack:
        # Models are of float32; JAX would make parts of a step float64 where a user has allowed it.
        stack.enter_context(jax.enable_x64(False))
        if not run.is_saved:  # Signals are not caught, because there is nothing to save.
            run_inputs.agree(run)
            stack.enter_context(precision(run.config))
            stack.enter_context(console.heedless_stderr())
            return _train(run, stop=lambda: 0)
        open_directory(run, stack)
        stop = stack.enter_context(stop_signals())
        if (summary := _resume(run)) is not None:
            if personal.is_pending(run.config, summary):
                hosts.note(f"Adding personal models to the finished run in {run.directory.path}.")
                summary = _personalize_saved(run, summary, stop)
            return TrainResult(summary, run.directory.read_metrics, _loader(run))
        stack.enter_context(precision(run.config))
        stack.enter_context(console.heedless_stderr())
        stack.enter_context(writing_to(run.directory.path))
        return _train(run, stop)


def open_directory(run: Run, stack: contextlib.ExitStack) -> None:
    """Keeps others out of the run directory while `stack` is open; makes it, unless the run goes on."""
    run_inputs.agree(run)
    with hosts.together():
        if run.config.resume and site_task_file.exists(run.directory):
            raise ValueError(
                f"{run.directory.path} holds the run of a real site. Continue it with experiments.site."
            )
        if run.config.workdir is None:
            run.directory.claim()
        stack.enter_context(run.directory.lock())
        if not run.config.resume:
            run.directory.create(settings_to_store(run))
            stack.push(functools.partial(_free_if_failed, run.directory))
    with hosts.together():
        run.directory.check_shared()


def settings_to_store(run: Run) -> dict[str, Any]:
    """Returns the settings of a run, with the versions and checksums of `made_with`."""
    made = provenance.made_with() | {"inputs": run_inputs.complete(run)}
    if run.privacy is not None and run.privacy.secret:
        made["privacy"] = {"randomness": "secret"}
    return dataclasses.asdict(run.config) | {"made_with": made}


def _free_if_failed(directory: RunDirectory, kind: type[BaseException] | None, *_: object) -> None:
    """Lets another run start where one has failed before there was anything to resume.

    That is so with an error in a user's own method, or too little memory, found by the first step.
    """
    if kind is None or not issubclass(kind, Exception) or issubclass(kind, (Stopped, OSError)):
        return
    if not hosts.is_first():  # Other processes may not even see the directory.
        return
    begun = directory.checkpoints.exists() or (directory.path / "metrics.jsonl").stat().st_size
    if not begun:
        (directory.path / "config.json").unlink()


def _resume(run: Run) -> dict[str, Any] | None:
    """With `resume`, says how the run goes on; returns its summary if it has ended already."""
    if not run.config.resume:
        return None
    with hosts.together():
        run_inputs.check_resumed(run)
    if (summary := _read_result(run.config)) is not None:
        return summary
    if more := more_epochs(run.directory, run.config):
        epochs = run.config.epochs
        hosts.note(
            f"Extending {run.directory.path} from {more} to {epochs} epochs, with the learning "
            f"rates of a run of {epochs} epochs. If the learning rate increases, the loss will "
            "rise for a few epochs."
        )
        run.directory.write_json("config.json", run.directory.settings() | {"epochs": epochs})
    return None


def _read_result(config: Config) -> dict[str, Any] | None:
    """The summary of a run that is resumed and has ended already; else None."""
    if not config.resume or config.workdir is None:
        return None
    try:
        summary = RunDirectory(config.workdir).summary()
    except ValueError as error:
        raise ValueError(
            f"{config.workdir}/summary.json is damaged: {error}. Delete it and resume the run to "
            "write it again."
        ) from None
    ended = summary is not None and summary["epochs"] == config.epochs
    # A shared file system may show the file to some of the processes later than to others.
    if not all(hosts.exchange(ended)):
        return None
    assert summary is not None
    if not personal.is_pending(config, summary):
        hosts.note(f"{config.workdir} has already finished; this is its result.")
    return summary


def _train(run: Run, stop: Stop) -> TrainResult:
    """Trains, and writes all files of the run directory but the first ones."""
    config = run.config
    if config.budget_seconds is not None:
        run = _budget.fit(Fitter(run))
    fitter = Fitter(run)
    for note in notes(run):
        hosts.note(f"note: {note}")
    results.write_data(run)
    with Trackers(run.directory, dataclasses.asdict(config), config.label) as trackers:
        with fitter.open_checkpoints() if run.is_saved else unsaved.NoCheckpoints() as saved:
            trained = fitting.train(fitter, saved, trackers, stop)
        summary = results.write_summary(run, trained, saved.best())
        personal_params = None
        if config.personalize:
            summary, (personal_params, _) = personal.add(run, trained.models, summary, stop)
        trackers.finish(summary)
    rows, last = trained.rows, trained.rows[-1]
    described = (run.directory.path, run.config, run.problem.predictor, last["step"], last)
    load = functools.partial(LoadedRun.of, *described, trained.models, run.data.guarantee)
    return TrainResult(summary, lambda: rows, load, personal_params)


def modelled_seconds(run: Run, steps: int) -> list[float]:
    """Returns the modelled time after each of the first steps of a run with speeds, without training."""
    with jax.enable_x64(False):
        return _budget.seconds_after_each_step(Fitter(run), steps)


def notes(run: Run) -> list[str]:
    """What a user should know of a run before it trains, one line each."""
    problems = [*known_problems.of(run), *run.problem.warnings(run)]
    if run.network.rates is not None:
        problems.append(f"The modelled time assumes {run.network.rates.describe()}.")
    if run.config.seconds_per_step is not None and run.objective.weights:
        problems.append(
            "--seconds_per_step must include the time of the feature losses, which is not added to it. "
            "A method without them needs a smaller value for a fair comparison."
        )
    return [*run.data.notes, *problems, *run.data.privacy_notes]
