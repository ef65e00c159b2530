"""The entry points of the trainer: they choose the adapter for some settings, and pass on its problem.

run = ccl_jax.load_run("runs/mine")
probabilities = run.predict(images)              # of the mean of all agents' models
probabilities = run.predict(images, agent=3)     # of one agent's
"""

import functools
import os
from pathlib import Path
from typing import Any

import optax

from ccl_jax import algorithms, tasks
from ccl_jax._core import messages
from ccl_jax.data import datasets
from ccl_jax.devices import environment, hosts, parallel
from ccl_jax.models import model_files
from ccl_jax.runs import adapters, loading, preparation, trainer, warm_start
from ccl_jax.runs._result import TrainResult
from ccl_jax.runs.adapters.images import ImageProblem, in_memory, sources
from ccl_jax.runs.checkpoints import Stopped
from ccl_jax.runs.config import Config
from ccl_jax.runs.loaded_run import LoadedRun, Predictor
from ccl_jax.runs.preparation import Run, building, python_objects, run_data
from ccl_jax.runs.preparation.python_objects import Objects
from ccl_jax.runs.problem import Problem, Request
from ccl_jax.runs.storage import unsaved
from ccl_jax.runs.storage.directory import RunDirectory
from ccl_jax.training import secure_sums
from ccl_jax.training.objective import Objective

# A graph of more takes long to build: a mixing matrix of 100,000 agents has 80 GB.
_MANY_AGENTS = 1000


@messages.python_names()
def train(
    config: Config,
    data: Any = None,
    *,
    model: Any = None,
    optimizer: optax.GradientTransformation | None = None,
    schedule: optax.Schedule | str | None = None,
    topology: Any = None,
    save: bool | None = None,
) -> TrainResult:
    """Trains and evaluates one run, and returns its summary and its models.

    The other arguments replace parts of `config` by Python objects. Objects are not stored: pass them
    again to resume the run, and pass the model to `load_run`. For a loss, metrics or clients of your
    own, register a task with `tasks.register`, and set `config.task`.

    Args:
      config: The settings.
      data: `(x_train, y_train, x_test, y_test)`; or `(x, y)`, of which 20% are held out for testing;
        or a `Dataset`. Inputs are images `[n, H, W, C]` or `[n, H, W]`, or vectors `[n, D]`. Integer
        pixels from 0 to 255 are standardized per channel; other inputs reach the model unchanged, as
        float32, or as int32 tokens `[n, D]` if the model accepts only integers. Labels are `[n]` class
        indices or strings. The default is `config.dataset`.
      model: A Linen or NNX module that maps inputs `[batch, H, W, C]` or `[batch, D]` to
        `(features [batch, F], logits [batch, classes])`. A Linen module is initialized from
        `config.seed`. An NNX module starts from its own parameters, and is not modified.
      optimizer: An Optax optimizer, which every agent applies after gossip. It replaces the algorithm
        and the learning rate of `config`; the metric "lr" is then 1, the factor of its updates. With
        `algorithm="tree-all-reduce"`, it is applied to the exact mean gradient instead. With "isolated"
        or "fedavg", it takes the local steps.
      schedule: An Optax schedule, which maps the step to the learning rate of `config.algorithm`.
      topology: A networkx graph, a mixing matrix `[agents, agents]` or a `Topology`. It also sets the
        number of agents. A networkx graph gets the mixing weights that `config.weights` names.
      save: Whether to write a run directory. With False, the run writes no files, and does not use the
        default compilation cache. By default, a run that is given data or objects is saved only if
        `config` asks for files, for example with `workdir`; any other run is saved.

    Returns:
      A `TrainResult`: the summary as a dictionary, with the attributes `params` (leaves
      `[agents, ...]`), `consensus` and `history`, and the method `predict`.

    Raises:
      ValueError: If the settings, the data or the run directory cannot be used.
      Diverged: If the loss is not finite.
      Stopped: If a signal interrupts a saved run, which can then be resumed.

    Example:
      >>> import networkx as nx
      >>> class Net(nn.Module):
      ...     @nn.compact
      ...     def __call__(self, x):
      ...         features = nn.relu(nn.Dense(16)(x))
      ...         return features, nn.Dense(2, name="head")(features)
      >>> x = jax.random.normal(jax.random.key(0), (500, 5))
      >>> config = ccl_jax.Config(partition="iid", lambda_m=0.1, lambda_d=0.1, epochs=10, quiet=True)
      >>> data, ring = (x, x[:, 0] > 0), nx.cycle_graph(4)
      >>> result = ccl_jax.train(config, data, model=Net(), optimizer=optax.adam(0.03), topology=ring)
      >>> result["consensus_accuracy"] > 0.9, result.params["head"]["kernel"].shape
      (True, (4, 16, 2))
    """
    if not isinstance(config, Config):
        raise ValueError(
            f"config is a {type(config).__name__}. Pass a ccl_jax.Config first, as in "
            "ccl_jax.train(ccl_jax.Config(epochs=10), data)."
        )
    with hosts.together():
        if config.task is not None and data is not None:
            raise ValueError(
                f"The task {config.task} has its own examples. Remove the argument data."
            )
        if config.task is not None and model is not None:
            raise ValueError(
                f"The task {config.task} has its own model. Remove the argument model."
            )
        config, objects = python_objects.collect(config, model, optimizer, schedule, topology)
        dataset: Any = None
        has_objects = data is not None or bool(python_objects.placeholders(config))
        if data is not None:
            config = in_memory.as_in_memory(config)
            dataset = in_memory.as_dataset(data, sources.separates_copies(config))
            in_memory.check_settings(config, dataset)
        if save is None:
            save = not has_objects or bool(unsaved.settings_that_need_files(config))
        if not save:
            config = unsaved.without_files(config)
        if config.task is not None and isinstance(config.epochs, tasks.ProvisionalEpochs):
            config, dataset = adapters.tasks.reading.with_own_length(config)
        run = _build(config, dataset, None, None, objects, save)
    try:
        result = trainer.run_to_end(run)
    except Stopped as error:
        # The caller has no flags, and may not have chosen the directory.
        settings = f"workdir={str(run.directory.path)!r}, resume=True"
        rest = ", ..." if has_objects else ""
        error.args = (f"{error} To continue: ccl_jax.train(config.replace({settings}){rest})",)
        raise
    if save and config.workdir is None and not config.quiet:
        path = str(run.directory.path)
        hosts.note(f"The run is saved in {path}. Load its models with ccl_jax.load_run({path!r}).")
    return result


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
    return _build(config, dataset, plan, data, Objects(), save=True)


prepare = hosts.together()(build)


def _build(
    config: Config,
    dataset: Any,
    plan: parallel.Plan | None,
    data: run_data.Data | None,
    objects: Objects,
    save: bool,
) -> Run:
    objects.check_complete(config)
    if dataset is not None and in_memory.names_other_data(config, dataset.name):
        config = in_memory.as_in_memory(config)
    kind = adapters.of(config)
    config, directory = building.begin(config, kind, objects, plan, save)
    request = make_request(config, directory, objects.model)
    with building.as_in_training(config):
        if data is None:
            problem = kind.of(request, dataset)
            return building.build(directory, problem, plan, objects)
        problem = ImageProblem(request, data.dataset)
        return building.build(directory, problem, plan, objects, lambda _, same: (same, data))


def make_request(config: Config, directory: RunDirectory, module: Any = None) -> Request:
    """Returns the arguments of a problem, which can read an earlier model of any kind."""

    def load(earlier: Path) -> LoadedRun:
        # An earlier model from a file is rebuilt from the file that the user has named for this run.
        named = config.model if _has_model_file(earlier) else None
        return _load(earlier, "last", named, checks_model=False)

    return Request(config, directory, module, functools.cache(lambda x: warm_start.read(x, load)))


def _has_model_file(directory: Path) -> bool:
    files = RunDirectory(directory)
    return files.settings_file.exists() and model_files.is_file(str(files.settings().get("model")))


def read(config: Config) -> Any:
    """Reads the data that some settings name. Several runs can share them as their `dataset`."""
    return adapters.of(config).read(config)


def divide(config: Config, dataset: Any = None) -> run_data.Data:
    """Returns the data of a run as they are divided among its agents, without building the run."""
    request = make_request(config, RunDirectory(config.workdir or ""))
    problem: Problem = adapters.of(config).of(request, dataset)
    return run_data.divide(problem.config, problem)[1]


def check_settings(config: Config) -> None:
    """Checks what can be known of settings without their data or JAX's devices; `prepare` checks all.

    A method is not built, which may start JAX, nor is a graph of many agents, for which there may be too
    few samples.
    """
    Objects().check_complete(config)
    algorithms.check_hyperparameters(config.algorithm, config.hyperparameters())
    kind = adapters.of(config)
    kind.check_settings(config)
    if config.agents <= _MANY_AGENTS:
        preparation.outline(config, kind.loss_of(config))


def check_method(config: Config) -> None:
    """Raises ValueError unless the algorithm supports the other settings, such as the graph."""
    algorithms.check_hyperparameters(config.algorithm, config.hyperparameters())
    outline_step(config)


def outline_step(config: Config) -> tuple[Objective, list["secure_sums.Obstacle"]]:
    """Returns a run's objective, and the settings with which real sites cannot use secure sums."""
    network, objective = preparation.outline(config, adapters.of(config).loss_of(config))
    method, gossips_statistics = algorithms.get(config.algorithm), config.gossip_batch_stats
    return objective, secure_sums.obstacles_of_step(method, network, objective, gossips_statistics)


@messages.python_names()
def load_run(
    directory: str | os.PathLike,
    checkpoint: str | int = "last",
    *,
    model: Any = None,
    personal: bool = False,
) -> LoadedRun:
    """Loads the trained models of a saved run. The training data are not needed.

    The task of a run must be registered first.

    Args:
      directory: The run directory. The run does not need to be finished.
      checkpoint: "last", "best" or a step number. The best one is the evaluated epoch with the highest
        consensus accuracy, or the best value of a task's first metric.
      model: The Linen or NNX module, if `train` was given one. Only its structure is used. For a
        model from a file, "FILE.py:NAME"; a stored run never imports a file by itself.
      personal: Whether the agents have their personal models, from a run with `personalize`. These are
        never differentially private.

    Returns:
      A `LoadedRun` with the variables of all agents (leaves `[agents, ...]`) and their mean.

    Raises:
      ValueError: If the directory holds no run, if the checkpoint does not exist or does not fit the
        model, if your model has been edited since, or if the run needs `model` and it is missing.

    Example:
      >>> config = ccl_jax.Config(agents=2, partition="iid", epochs=1, figures=False, quiet=True)
      >>> result = ccl_jax.train(config.replace(workdir="runs/example"))
      >>> run = ccl_jax.load_run("runs/example", checkpoint="best")
      >>> run.predict(jnp.zeros((5, 8, 8, 1), jnp.uint8)).shape
      (5, 10)
    """
    environment.check_fork()
    run = _load(directory, checkpoint, model, checks_model=True)
    return loading.with_personal_models(run) if personal else run


def _load(
    directory: str | os.PathLike, checkpoint: str | int, module: Any, checks_model: bool
) -> LoadedRun:
    files, is_named = RunDirectory(directory), isinstance(module, str)

    def restore(config: Config, checkpoints: Path) -> Predictor:
        return adapters.of(config).restore(
            Request(config, files, None if is_named else module), checkpoints, checks_model
        )

    named = module if is_named else None
    return loading.load(files, checkpoint, restore, adapters.check_registered, named)
