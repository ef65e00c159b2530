"""A run: from its settings all is built and checked, ready to train; nothing is written."""

import contextlib
import dataclasses
from fractions import Fraction
from typing import Any

import jax
import jax.numpy as jnp

from ccl_jax import algorithms, models, tasks
from ccl_jax._core import messages
from ccl_jax._core.names import look_up_own
from ccl_jax.algorithms import capabilities
from ccl_jax.data import augment, datasets
from ccl_jax.devices import environment, hosts, memory, parallel
from ccl_jax.models import finetuning, pretrained
from ccl_jax.privacy import check_centring
from ccl_jax.runs import trackers
from ccl_jax.runs.config import Config
from ccl_jax.runs.fine_tuning import backbones, pinning
from ccl_jax.runs.preparation import (
    _balancing,
    _defaults,
    _parts,
    _small_agents,
    in_memory,
    protection,
    provenance,
    python_objects,
    run_data,
    sources,
    stored_data,
    task_data,
    task_model,
)
from ccl_jax.runs.preparation._parts import first_exact_step, make_topology  # noqa: F401 (re-exported)
from ccl_jax.runs.preparation._run import Run, step_memory  # noqa: F401 (public names of this module)
from ccl_jax.runs.preparation._workdir import (
    check_directory,
    new_workdir,
)
from ccl_jax.runs.preparation.python_objects import Objects
from ccl_jax.runs.storage import unsaved
from ccl_jax.runs.storage.directory import RunDirectory
from ccl_jax.training import private_step, secure_sums
from ccl_jax.training.merge import make_merge
from ccl_jax.training.objective import Objective

# A graph of more takes long to build: a mixing matrix of 100,000 agents has 80 GB.
_MANY_AGENTS = 1000


@messages.python_names()
def build(
    config: Config,
    dataset: datasets.Dataset | datasets.StreamedDataset | None = None,
    plan: parallel.Plan | None = None,
    data: run_data.Data | None = None,
) -> Run:
    """Builds and checks all parts of a run, without training it or creating its directory.

    With several processes, an error in `prepare` is raised in all of them.

    Args:
      config: The settings.
      dataset: The dataset, if it is already loaded.
      plan: The placement of the agents on devices. By default it follows the settings.
      data: The dataset together with its partition. By default both follow the settings.

    Returns:
      The `Run`, which `execute` trains.

    Raises:
      ValueError: If the settings, the data or the run directory cannot be used.

    Example:
      >>> config = ccl_jax.Config(dataset="digits", agents=4, batch_size=32, epochs=2)
      >>> ccl_jax.prepare(config).steps
      24
    """
    return build_with_objects(config, dataset, plan, data, Objects(), save=True)


def build_with_objects(
    config: Config,
    dataset: datasets.Dataset | datasets.StreamedDataset | None,
    plan: parallel.Plan | None,
    data: run_data.Data | None,
    objects: Objects,
    save: bool,
) -> Run:
    """Like `build`, with objects in place of the placeholders, and optionally without a directory."""
    objects.check_complete(config)
    if dataset is not None and in_memory.names_other_data(config, dataset.name):
        config = in_memory.as_in_memory(config)
    if config.seeds > 1:
        raise ValueError(
            f"seeds is {config.seeds}, but this function trains one run. Use ccl_jax.train_seeds "
            "for several."
        )
    environment.check_jax()
    environment.keep_programs(config.compile_cache)
    if save:
        directory = RunDirectory(config.workdir or new_workdir(config))
        config = check_directory(config, directory)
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

    if config.task is None:
        run = _build_images(config, directory, dataset, plan, data, objects)
    else:
        run = build_task(config, directory, dataset, plan or make_plan(config), objects)
    run = _balancing.apply(run)
    began_secret = config.resume and "privacy" in directory.made_with()
    return run.with_secret_noise() if run.config.dp_secret is not False or began_secret else run


def _build_images(
    config: Config,
    directory: RunDirectory,
    dataset: datasets.Dataset | datasets.StreamedDataset | None,
    plan: parallel.Plan | None,
    data: run_data.Data | None,
    objects: Objects,
) -> Run:
    # Data before the graph: a graph of far too many agents would not fit in memory.
    if data is None and config.resume:
        data = stored_data.load(config, directory, dataset)
    data = data or run_data.load(config, dataset)
    config = config.replace(batch_size=data.batch_size)
    data = protection.with_privacy(config, data)
    dataset = data.dataset
    model = make_model(config, dataset.num_classes) if objects.model is None else objects.model
    model = in_memory.fit_model(model, config, dataset)
    if config.resume:
        model = pinning.with_recorded_normalisation(model, config, directory)
    data = dataclasses.replace(data, dataset=backbones.keep_pixels(model, dataset))
    # Before JAX starts. Raises where images are too small for the model.
    prepare_memory(model, dataset.image_shape, data.padded_batch_size)
    plan = plan or make_plan(config)
    if objects.model is not None:
        python_objects.check_logits(model, dataset.image_shape, dataset.num_classes)
    in_memory.check_range(model, config, dataset)
    capabilities.check_platform(algorithms.get(config.algorithm), plan.platform)
    config = _defaults.complete(config, directory, objects)
    parts = _parts.for_data(config, data, plan, objects, dataset.class_names)
    weights = backbones.checksum(config, dataset.num_classes)
    checksums = provenance.checksums(config, data, parts["network"].topology, weights)
    if identity := backbones.identity(config, dataset.num_classes):
        checksums["pretrained"] = identity
    augmentation = augment.make(config.augment, dataset.image_shape[:2])
    run = Run(
        directory=directory, model=model, augmentation=augmentation, checksums=checksums, **parts
    )
    _check_ending(run)
    return run


def build_task(
    config: Config,
    directory: RunDirectory,
    dataset: Any,
    plan: parallel.Plan,
    objects: Objects,
    divide: task_data.Divide = task_data.divide,
) -> Run:
    """The second half of `build_with_objects` for a task, whose examples may be read already.

    A real site passes its own `divide`, which asks the other sites for their sizes.
    """
    with jax.enable_x64(False), precision(config):  # As in training.
        task_data.check_settings(config)
        capabilities.check_platform(algorithms.get(config.algorithm), plan.platform)
        dataset = dataset or sources.read_task(config)
        if not isinstance(dataset, tasks.TaskDataset):
            raise ValueError(f"The task {config.task} has its own examples. Remove the dataset.")
        dataset = dataclasses.replace(dataset, model=(config.model, config.train))
        if config.dp_epsilon is not None and dataset.means and dataset.releases is None:
            # Several runs may share the examples that were read, but each has its own noise.
            releases = protection.releases_of(config, is_simulated=True)
            dataset = sources.read_task(config, tasks.Site(releases=releases))
        task, config = dataset.task, config.replace(regression=dataset.regression)
        initial = task_model.initialize(task, dataset, config.seed)
        dataset = task_data.select(config, dataset)
        data: run_data.Data = divide(config, dataset, initial.num_classes)
        data = task_model.check_private_start(config, task, initial, data)
        config = _defaults.complete(config.replace(batch_size=data.batch_size), directory, objects)
        classes = dataset.class_names(initial.num_classes or 0)
        parts = _parts.for_data(config, data, plan, objects, classes)
        checksums = provenance.checksums(config, data, parts["network"].topology)
        if identity := backbones.identity(config):
            checksums["pretrained"] = identity
        run = Run(
            directory=directory,
            model=task.model,
            augmentation=augment.make("none"),
            checksums=checksums,
            **parts,
        )
        _check_ending(run)
        method = (run.algorithm, run.network, run.objective, run.schedule)
        prepared = task_model.prepare(config, dataset, run.data, initial, *method)
        return dataclasses.replace(run, task=prepared)


def _check_ending(run: Run) -> None:
    """Raises ValueError if the run could not end with a trained model."""
    config = run.config
    if config.final_merge:
        make_merge(
            run.network.topology, run.plan, run.network.speeds
        )  # Raises if it is impossible.
    # A server's model changes only at the end of a round. A time budget always ends with one.
    is_short = config.budget_seconds is None and run.steps < config.local_steps
    if is_short and algorithms.has_server_model(run.algorithm) and not config.resume:
        raise ValueError(
            f"The run's {run.steps:,} steps do not complete a round of {config.algorithm}, "
            "so its model would be untrained. Lower --local_steps, or raise --epochs."
        )


prepare = hosts.together()(build)


def rebuild(run: Run, config: Config, data: run_data.Data) -> Run:
    """Builds a variant of a run with another partition, graph, algorithm or length.

    This is much faster than `build`, because the model is not traced and the data are not hashed. The
    result keeps the model, devices, directory and checksums of `run`, so it is meant for
    `ImageFitter.make_data_step`, not for `trainer.execute`.

    Args:
      run: The run whose model and devices are reused.
      config: The new settings, with the same model and a batch size other than 0.
      data: The new data, with the same image shape and classes.
    """
    data = dataclasses.replace(data, batch_size=config.batch_size, agent_batch_sizes=())
    data = protection.with_privacy(config, data)
    parts = _parts.for_data(config, data, run.plan, Objects(), data.dataset.class_names)
    return _balancing.apply(dataclasses.replace(run, shared_seen=None, **parts))


def with_epoch_steps(run: Run, steps: Fraction) -> Run:
    """Returns the same run with epochs of so many steps on average, and with schedules to match."""
    config, objects = run.config, run.objects
    network, objective, schedule = _parts.make_parts(
        config, objects, run.objective.num_classes, steps, run.plan.blocks, data=run.data
    )
    if config.site_batch_size and run.network.rates is not None:
        network = network.balanced(run.network.rates.seconds_per_step, run.network.forwarding)
    algorithm, data = _small_agents.make_algorithm(config, objects, run.data, steps)
    warmup_steps = objective.lambda_warmup_steps
    return dataclasses.replace(
        run,
        algorithm=algorithm,
        objective=dataclasses.replace(run.objective, lambda_warmup_steps=warmup_steps),
        network=network,
        schedule=schedule,
        data=dataclasses.replace(data, period_steps=steps),
        steps=int(steps * config.epochs),
        shared_seen=vars(run).get("seen", run.shared_seen),
    )


def make_model(config: Config, num_classes: int) -> finetuning.Model:
    """The network that each agent of a run trains."""
    if pretrained.source_of(config.model):
        return backbones.make_model(config, num_classes)
    if config.train != finetuning.ALL:
        raise ValueError(
            f"--train={config.train} requires a pretrained model, but {config.model} is not "
            "pretrained. Remove --train, or pass --model=hub:NAME."
        )
    return models.make(config.model, num_classes, norm=config.norm, dtype=jnp.dtype(config.dtype))


def prepare_memory(
    model: finetuning.Model, image_shape: tuple[int, int, int], batch_size: int
) -> None:
    """Lets the C library keep what a large model's steps allocate (`devices.memory`)."""
    if models.forward_bytes(model, image_shape, batch_size) >= memory.LARGE:
        memory.share_main_heap()
        memory.keep_freed()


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


def check_settings(config: Config) -> None:
    """Checks what can be known of settings without their data or JAX's devices; `prepare` checks all.

    A method is not built, which may start JAX, nor is a graph of many agents, for which there may be too
    few samples.
    """
    Objects().check_complete(config)
    algorithms.check_hyperparameters(config.algorithm, config.hyperparameters())
    if config.task is None:
        _check_image_settings(config)
    else:
        task_data.check_settings(config)
    if config.agents <= _MANY_AGENTS:
        _parts.make_parts(config, Objects())


def check_method(config: Config) -> None:
    """Raises ValueError unless the algorithm supports the other settings, such as the graph."""
    algorithms.check_hyperparameters(config.algorithm, config.hyperparameters())
    _parts.make_parts(config, Objects())


def outline_step(config: Config) -> tuple[Objective, list[secure_sums.Obstacle]]:
    """Returns a run's objective, and the settings with which real sites cannot use secure sums."""
    network, objective, _ = _parts.make_parts(config, Objects())
    method, gossips_statistics = algorithms.get(config.algorithm), config.gossip_batch_stats
    return objective, secure_sums.obstacles_of_step(method, network, objective, gossips_statistics)


def _check_image_settings(config: Config) -> None:
    sources.check_data_settings(config)
    check_centring(config)
    directory = RunDirectory(config.workdir or "")
    if config.resume and pinning.is_compared_by_content(config, directory):
        config = pinning.pin_for_resume(config, directory)
    make_model(config, num_classes=2)
    augment.make(config.augment)
