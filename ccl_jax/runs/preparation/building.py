"""Builds and checks a run from its settings and its problem. Nothing is written."""

import contextlib
import dataclasses
from collections.abc import Callable, Iterator
from fractions import Fraction

import jax

from ccl_jax import algorithms, privacy
from ccl_jax._core.names import look_up_own
from ccl_jax.algorithms import capabilities
from ccl_jax.data.class_weights import class_weights
from ccl_jax.devices import environment, parallel
from ccl_jax.runs import trackers
from ccl_jax.runs.config import Config
from ccl_jax.runs.fine_tuning import pinning
from ccl_jax.runs.preparation import (
    _balancing,
    _procedure,
    _small_agents,
    _speeds,
    _workdir,
    protection,
    run_data,
    run_inputs,
    untrained,
)
from ccl_jax.runs.preparation._run import Run
from ccl_jax.runs.preparation.python_objects import Objects
from ccl_jax.runs.preparation.run_data import Data
from ccl_jax.runs.problem import Problem
from ccl_jax.runs.storage import unsaved
from ccl_jax.runs.storage.directory import RunDirectory
from ccl_jax.training import private_step, secure_sums
from ccl_jax.training.merge import make_merge
from ccl_jax.training.procedure import Procedure

Divide = Callable[[Config, Problem], tuple[Problem, Data]]


def begin(
    config: Config, kind: type[Problem], objects: Objects, plan: parallel.Plan | None, save: bool
) -> tuple[Config, RunDirectory]:
    """Makes the checks that need no data. Returns the settings with the choices of a stored run."""
    if config.seeds > 1:
        raise ValueError(
            f"seeds is {config.seeds}, but this function trains one run. Use ccl_jax.train_seeds "
            "for several."
        )
    environment.check_jax()
    environment.keep_programs(config.compile_cache)
    if save:
        directory = RunDirectory(config.workdir or _workdir.new_workdir(config))
        config = _workdir.check_directory(config, directory, kind.identify_model)
    else:
        directory, config = unsaved.NoDirectory(), pinning.pin(config)
    trackers.check_installed(["tensorboard"] * config.tensorboard)
    for name in config.track:  # Without its package, a run warns and continues.
        look_up_own("tracker", name, trackers.REGISTRY)
    if plan is None:
        request_devices(config)  # Some methods start JAX where they are built, as optax does.
    algorithm = objects.make_algorithm(config)  # Raises before data are read.
    if config.dp_epsilon is not None:
        private_step.check_algorithm(algorithm)
    return config, directory


def build(
    directory: RunDirectory,
    problem: Problem,
    plan: parallel.Plan | None,
    objects: Objects,
    divide: Divide | None = None,
) -> Run:
    """Builds a run, inside `as_in_training`. Real sites pass their own `divide`."""
    config = problem.config
    # The data come before the graph, because a graph of far too many agents would not fit in memory.
    problem, data = (divide or divide_as_stored(directory))(config, problem)
    config = config.replace(batch_size=data.batch_size)
    data = protection.protect(config, problem, data)
    problem.check_model(data.padded_batch_size)
    plan = plan or make_plan(config)
    capabilities.check_platform(algorithms.get(config.algorithm), plan.platform)

    facts = _facts(config, problem, data, plan, data.steps_per_epoch)
    # A stored run keeps the choices with which it began.
    if not (config.resume and directory.settings_file.exists()):
        if _workdir.needs_fine_tuning_rate(config) and objects.schedule is None:
            config = config.replace(lr=problem.fine_tuning_rate(config))
        config = _procedure.with_defaults(config, objects, facts)
    procedure, data = _procedure_for(config, objects, problem, data, facts)
    inputs = run_inputs.of(config, problem, data, procedure.network)
    steps = data.steps_per_epoch * config.epochs
    run = Run(config, directory, problem, data, plan, procedure, steps, inputs, objects)
    _check_ending(run)
    problem.check(run)
    run = _balancing.apply(untrained.checked(run))
    began_secret = config.resume and "privacy" in directory.made_with()
    return run.with_secret_noise() if config.dp_secret is not False or began_secret else run


def divide_as_stored(directory: RunDirectory) -> Divide:
    """Returns `run_data.divide`, for a run that may continue the one in a directory."""

    def divide(config: Config, problem: Problem) -> tuple[Problem, Data]:
        divided = run_data.divide(config, problem)
        if not config.resume or run_inputs.has_same_split(directory, *divided):
            return divided
        # Some partitions depend on the batch size, but a batch size is only chosen after the partition.
        problem, data = run_data.divide(config.replace(batch_size=0), problem)
        return problem, dataclasses.replace(data, batch_size=config.batch_size)

    return divide


def rebuild(run: Run, config: Config, problem: Problem, data: Data) -> Run:
    """Builds a variant of a run with another partition, graph, algorithm or length.

    This is much faster than `build`, because the model is not traced and the data are not hashed. The
    result keeps the devices, directory and inputs of `run`, so it is meant for
    `Fitter.make_data_step`, not for `trainer.execute`.

    Args:
      run: The run whose devices are reused.
      config: The new settings, with the same model and a batch size other than 0.
      problem: The new examples, with the same model.
      data: Their division.
    """
    data = dataclasses.replace(data, batch_size=config.batch_size, agent_batch_sizes=())
    data = protection.protect(config, problem, data)
    facts = _facts(config, problem, data, run.plan, data.steps_per_epoch)
    procedure, data = _procedure_for(config, Objects(), problem, data, facts)
    steps = data.steps_per_epoch * config.epochs
    rebuilt = Run(config, run.directory, problem, data, run.plan, procedure, steps, run.inputs)
    return _balancing.apply(rebuilt)


def with_epoch_steps(run: Run, steps: Fraction) -> Run:
    """Returns the same run with epochs of so many steps on average, and with schedules to match."""
    config, rates = run.config, run.network.rates
    facts = _facts(config, run.problem, run.data, run.plan, steps)
    procedure, data = _procedure_for(config, run.objects, run.problem, run.data, facts)
    if config.site_batch_size and rates is not None:
        network = procedure.network.balanced(rates.seconds_per_step, run.network.forwarding)
        procedure = dataclasses.replace(procedure, network=network)
    data = dataclasses.replace(data, period_steps=steps)
    return dataclasses.replace(
        run, procedure=procedure, data=data, steps=int(steps * config.epochs)
    )


def _facts(
    config: Config, problem: Problem, data: Data, plan: parallel.Plan, steps: int | Fraction
) -> _procedure.Facts:
    if steps * config.epochs >= 2**31:  # They are counted in int32.
        raise ValueError(
            f"epochs is {config.epochs}, and an epoch has {steps} steps; it must be at most "
            f"{(2**31 - 1) // steps}"
        )
    return _procedure.Facts(
        problem.loss_fn,
        len(problem.class_names),
        steps,
        tuple(data.partition.sizes.tolist()),
        plan.blocks,
        # A simulation of sites refuses the methods that real sites cannot run.
        sites=not data.location.shares_models,
        speeds=_speeds.of(config, problem, data.partition),
    )


def _procedure_for(
    config: Config, objects: Objects, problem: Problem, data: Data, facts: _procedure.Facts
) -> tuple[Procedure, Data]:
    """Returns the procedure with its class weights and privacy, and the data in the order it needs."""
    procedure = _procedure.make_procedure(config, objects, facts)
    if config.dp_noise == privacy.SHARED:
        is_off = facts.sites and not config.secure_sums
        found = procedure.obstacles_to_masks()
        secure_sums.require_for_shared_noise(found or [secure_sums.SWITCHED_OFF] * is_off)
    weights = class_weights(config.class_weights, problem.class_names, data.class_totals)
    objective = dataclasses.replace(
        procedure.objective, class_weights=weights, privacy=data.privacy
    )
    algorithm, data = _small_agents.adjust(procedure.algorithm, data)
    return dataclasses.replace(procedure, algorithm=algorithm, objective=objective), data


def _check_ending(run: Run) -> None:
    """Raises ValueError if the run could not end with a trained model."""
    config = run.config
    if config.final_merge:
        make_merge(run.network.topology, run.plan, run.network.speeds)  # Raises if impossible.
    # A server's model changes only at the end of a round. A time budget always ends with one.
    is_short = config.budget_seconds is None and run.steps < config.local_steps
    if is_short and algorithms.has_server_model(run.algorithm) and not config.resume:
        raise ValueError(
            f"The run's {run.steps:,} steps do not complete a round of {config.algorithm}, "
            "so its model would be untrained. Lower --local_steps, or raise --epochs."
        )


@contextlib.contextmanager
def as_in_training(config: Config) -> Iterator[None]:
    """A context in which JAX computes without 64-bit types, and with the run's precision."""
    with jax.enable_x64(False), precision(config):
        yield


def precision(config: Config) -> contextlib.AbstractContextManager[None]:
    """A context in which matrix products have the precision that the settings ask for."""
    if config.precision == "highest":
        return jax.default_matmul_precision("highest")
    return contextlib.nullcontext()


def make_plan(config: Config) -> parallel.Plan:
    """Where the agents of a run are; on a CPU it asks for virtual devices first."""
    request_devices(config)
    devices = config.devices or parallel.usable_devices(config.agents, config.batch_devices)
    return parallel.Plan(devices, config.spmd, config.batch_devices)


def request_devices(config: Config) -> None:
    """Asks for a run's virtual devices, if it is to be on a CPU; of no effect once JAX runs."""
    processes = config.num_processes or 1
    blocks = parallel.cpu_devices(config.agents, processes)
    most = min(blocks * config.batch_devices, parallel.MOST_CPU_DEVICES)
    parallel.request_cpu_devices(-(-(config.devices or most) // processes))
