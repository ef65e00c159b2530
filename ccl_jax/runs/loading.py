"""Loads the trained models of a stored run.

run = ccl_jax.load_run("runs/mine")
probabilities = run.predict(images)              # of the mean of all agents' models
probabilities = run.predict(images, agent=3)     # of one agent's
"""

import dataclasses
import os
from collections.abc import Callable, Mapping
from typing import Any

import jax
import numpy as np

from ccl_jax import algorithms, graphs, models, tasks, trees
from ccl_jax._core import messages
from ccl_jax._core.names import look_up_own
from ccl_jax.data.dataset import DatasetInfo
from ccl_jax.devices import environment
from ccl_jax.models import pretrained
from ccl_jax.network import Network, Round
from ccl_jax.privacy import Guarantee
from ccl_jax.runs import preparation
from ccl_jax.runs._loaded_run import LoadedRun
from ccl_jax.runs._loaded_task import LoadedTask, join_variables, split_variables
from ccl_jax.runs.checkpoints import Checkpoints
from ccl_jax.runs.config import Config
from ccl_jax.runs.fine_tuning import backbones, pinning
from ccl_jax.runs.preparation import (
    closed_over,
    in_memory,
    make_model,
    object_checksums,
    python_objects,
    run_data,
    sources,
    task_data,
)
from ccl_jax.runs.reporting import console
from ccl_jax.runs.storage import formats, frozen_file, personal_file, site_task_file, task_file
from ccl_jax.runs.storage.directory import RunDirectory
from ccl_jax.training import (
    FunctionalModel,
    TrainState,
    as_functional,
    evaluated_weights,
    evaluation,
    scores,
)
from ccl_jax.training.evaluation import consensus
from ccl_jax.training.library import step_parts
from ccl_jax.training.library.parameters import Layout
from ccl_jax.training.library.train_step import make_train_step
from ccl_jax.training.metrics import Metric
from ccl_jax.training.progress import Row
from ccl_jax.training.scorer import Scorer

PyTree = Any


Loader = Callable[[], LoadedRun]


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
      model: The Linen or NNX module, if `train` was given one. Only its structure is used.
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
    run = _load(RunDirectory(directory), checkpoint, model)
    return with_personal_models(run) if personal else run


def with_personal_models(run: LoadedRun, params: PyTree = None) -> LoadedRun:
    """Gives the agents of a run their personal `params`; by default, those in its directory."""
    layout = run.layout if isinstance(run, LoadedTask) else Layout(run.consensus["params"], None)
    own = run.agents["params"]
    with jax.enable_x64(False):
        if params is None:
            params = personal_file.read(RunDirectory(run.directory), run.step, layout.select(own))
        agents = run.agents | {"params": layout.complete(jax.device_put(params), own)}
    return dataclasses.replace(run, agents=agents, is_personal=True, row=None, privacy=None)


def load_weights(directory: str | os.PathLike[str]) -> LoadedRun:
    """Like `load_run`, for a new run, which may continue with an edited model."""
    return _load(RunDirectory(directory), "last", None, checks_model=False)


def _load(
    files: RunDirectory, checkpoint: str | int, model: Any, checks_model: bool = True
) -> LoadedRun:
    if site_task_file.exists(files):
        return _load_site_task(files, checkpoint, model, checks_model)
    config = _config(files, files.settings())
    saved = Checkpoints(files.checkpoints, metric=config.metrics()[0])
    step = saved.choose(checkpoint)
    if checkpoint == "best":
        _warn_about_better_epoch(files, config.metrics()[0], saved.row(step))
    config = pinning.locate(config, files)
    if config.task is not None:
        pinning.check_unchanged(files, backbones.identity(config))
        if model is not None:
            raise ValueError(f"The task {config.task} has its own model. Omit `model`.")
        with jax.enable_x64(False):
            return _load_task(files, config, saved, step, checks_model)
    info = _info(files, config)
    model = in_memory.fit_model(_make_model(files, config, info, model), config, info)
    pinning.check_unchanged(files, backbones.identity(config, info.num_classes))
    model = pinning.with_recorded_normalisation(model, config, files)
    evaluation.forget_own(model)
    held = files.own_agents()  # A site has the models of its own agents.
    own = config if held is None else config.replace(agents=len(held))
    with jax.enable_x64(False):  # As in training.
        shapes = models.shapes(model, info.image_shape)
        params, model_state = _models(config, shapes, saved, step, own.agents)
        if checks_model:
            image = jax.ShapeDtypeStruct((1, *info.image_shape), np.float32)
            object_checksums.check_loaded_model(files, config, as_functional(model), shapes, image)
        agents = {"params": params, **model_state}
        run = LoadedRun(
            files.path, own, info, step, saved.row(step), model, agents, consensus(agents)
        )
        run = dataclasses.replace(run, privacy=_guarantee(files))
        return run if held is None or config.process_id is None else _at_real_site(run, saved)


def _warn_about_better_epoch(files: RunDirectory, metric: Metric, loaded: Row | None) -> None:
    """A run that has not finished may lack its best epoch."""
    key = f"consensus_{metric.name}"
    rows = [row for row in files.read_metrics() if row.get(key) is not None]
    best = max(rows, key=lambda row: metric.sign * row[key], default=None)
    if best and loaded and metric.sign * (best[key] - loaded[key]) > 0:
        messages.warn(
            f"The best checkpoint is that of epoch {loaded['epoch']}. Epoch {best['epoch']} had a "
            f"better {key}, but has no checkpoint."
        )


def _load_task(
    files: RunDirectory, config: Config, saved: Checkpoints, step: int, checks_model: bool
) -> LoadedTask:
    task, model, shapes, inputs = _model_of_task(files, config)
    layout = Layout(shapes[0], model.trainable or task.trainable)
    trainable = layout.select(shapes[0]), shapes[1]
    agents = join_variables(task, *_models(config, trainable, saved, step, config.agents))
    frozen = frozen_file.read_params(files, layout.frozen(shapes[0]), saved.path)
    if checks_model:
        closed_over.check_unchanged(files, model, shapes, inputs)
        object_checksums.check_loaded_model(files, config, model, shapes, inputs)
    stored = agents, layout, frozen, _guarantee(files), _columns(files), _profile(files), inputs
    return LoadedTask.of(files.path, config, step, saved.row(step), task, model, *stored)


def _load_site_task(
    files: RunDirectory, checkpoint: str | int, given_model: Any, checks_model: bool
) -> LoadedTask:
    """Loads the final models of a task at a real site, whose only agent is the site itself."""
    stored = site_task_file.read(files)
    config = _config(files, stored.settings)
    if given_model is not None:
        raise ValueError(f"The task {config.task} has its own model. Omit `model`.")
    if checkpoint != "last":
        raise ValueError(
            f"{files.path} is a real site's run of a task, of which only the final models can be "
            "loaded. Omit the checkpoint."
        )
    with jax.enable_x64(False):
        task, model, shapes, inputs = _model_of_task(files, config)
        layout = Layout(shapes[0], model.trainable or task.trainable)
        own, mean, row = site_task_file.read_models(files, (layout.select(shapes[0]), shapes[1]))
        result = files.path / site_task_file.RESULT
        frozen = frozen_file.read_params(files, layout.frozen(shapes[0]), result)
        if checks_model:
            closed_over.check_unchanged(files, model, shapes, inputs)
        mean = layout.complete(mean[0], frozen), mean[1]
    agents = trees.stack(join_variables(task, *own), 1)
    config = config.replace(agents=1)
    further = layout, frozen, _guarantee(files), _columns(files), _profile(files), inputs
    run = LoadedTask.of(files.path, config, row["step"], row, task, model, agents, *further)
    return dataclasses.replace(run, site=stored.number, consensus=join_variables(task, *mean))


def _columns(files: RunDirectory) -> Mapping[str, list[str]]:
    stored = task_file.read(files)
    return stored.columns if stored else {}


def _profile(files: RunDirectory) -> tasks.profile.Profile:
    stored = task_file.read(files)
    return tasks.profile.Profile(**stored.profile if stored else {})


def _model_of_task(
    files: RunDirectory, config: Config
) -> tuple[tasks.Task, FunctionalModel, tuple[PyTree, PyTree], PyTree]:
    """Returns the task, its model, the shapes of one agent's variables, and a batch of zeros."""
    stored = task_file.read(files)
    task = tasks.get(config.data_name).for_data(stored.preprocessing if stored else None)
    task = task.for_model(config.model, config.train)
    inputs = stored and stored.inputs
    if inputs is None:
        inputs = _read_task_again(files, config).train.example_inputs()
    inputs = jax.tree.map(lambda x: np.zeros(x.shape, x.dtype), inputs)
    model, *initial = task.init(jax.random.key(config.seed), inputs)
    return task, model, jax.eval_shape(lambda: step_parts.initial_variables(*initial)), inputs


def score_task(
    run: LoadedTask, agent: int | None, data_dir: str | None
) -> tuple[dict[str, float], int, bool]:
    """Scores one model on its run's test examples, or on all examples of other data.

    Returns:
      The metrics, the number of examples, and whether the data are the run's own.
    """
    config, task = run.config.replace(data_dir=data_dir or run.config.data_dir), run.task
    files = RunDirectory(run.directory)
    dataset = _read_task_again(files, config)
    checksum = dataset.checksum[:12]
    if site_task_file.exists(files):
        settings, _, _, trained_on = site_task_file.read(files)
    else:
        settings, trained_on = files.settings(), files.made_with().get("data", {}).get("examples")
    has_changed = trained_on not in (None, "", checksum)
    # Another site may keep its data under the same path, so only the examples can tell.
    is_own = (
        not (data_dir and has_changed)
        or tasks.profile.beginning_of(dataset) == run.profile.beginning
    )
    if is_own:
        splits = [task_data.select(config, dataset).test]
        # Other examples give another split, and so does the earlier rule for private runs.
        has_other_split = has_changed and not dataset.train.may_be_random
        if config.dp_epsilon:
            has_other_split = has_changed or not formats.has_current_rules(settings)
        if has_other_split and (splits[0].name == "train" or dataset.is_table):
            raise ValueError(
                f"The task now holds out other examples than when {files.path} was trained, so the "
                "model could be tested on its training examples. Pass the original --data_dir, or "
                "new examples as --inputs."
            )
    else:
        splits = [x for x in dict.fromkeys([dataset.train, dataset.test, dataset.validation]) if x]
    variables, alone = split_variables(task, run.variables(agent)), graphs.make("ring", 1)
    _, step = make_train_step(
        run.functions, alone, "isolated", learning_rate=0.1, loss_fn=task.loss_fn
    )
    with jax.enable_x64(False), preparation.precision(config):
        parts = step_parts.of(step)
        scorer = Scorer.of(parts, variables, splits[0], task.metrics, task.eval_batch_size)
        totals = scores.join([scorer.totals(variables, split) for split in splits])
    return scorer.compute(totals, scores.apply_if_defined), sum(x.size for x in splits), is_own


def _read_task_again(files: RunDirectory, config: Config) -> tasks.TaskDataset:
    """Reads the examples of a stored run's task, which gets the sums over sites of that run."""
    stored = task_file.read(files)
    sums = stored.sums if stored else ()

    def total(values: PyTree, call: int) -> PyTree:
        if call >= len(sums):  # The run is from before its task summed anything.
            return values
        leaves = [np.array(x) if isinstance(x, list) else x for x in sums[call]]
        return jax.tree.unflatten(jax.tree.structure(values), leaves)

    preprocessing = stored.preprocessing if stored else None
    site = tasks.Site(total=total, preprocessing=preprocessing, has_sums=bool(sums))
    if site_task_file.exists(files):
        of_site = site_task_file.read(files)
        site = site._replace(name=of_site.name, number=of_site.number)
    dataset = sources.read_task(config.replace(resume=False), site)
    tasks.columns.check(dataset.columns, _columns(files), str(files.path))
    return dataset


def _guarantee(files: RunDirectory) -> Guarantee | None:
    if not (files.path / "privacy.json").exists():
        return None
    try:
        return formats.guarantee(files.read_json("privacy.json"))
    except (TypeError, ValueError):
        raise ValueError(f"{files.path}/privacy.json is damaged. Restore or delete it.") from None


def _at_real_site(run: LoadedRun, saved: Checkpoints) -> LoadedRun:
    """Replaces the mean of a site's own agents by the consensus model, if the site has stored it."""
    run = dataclasses.replace(run, site=run.config.process_id)
    if (leaves := saved.consensus(run.step)) is not None:
        stored = jax.tree.unflatten(jax.tree.structure(run.consensus), jax.device_put(leaves))
        return dataclasses.replace(run, consensus=stored)
    # After a final merge, every agent has the consensus model.
    has_ended = run.row is not None and run.row["epoch"] == run.config.epochs
    return dataclasses.replace(run, has_consensus=run.config.final_merge and has_ended)


def _make_model(files: RunDirectory, config: Config, info: DatasetInfo, given: Any) -> Any:
    """The model that the settings name, or the module that the caller has `given` in its place."""
    if "model" not in python_objects.placeholders(config):
        if given is not None:
            raise ValueError(
                f"{files.path} was trained with the registered model {config.model}. Omit `model`."
            )
        return make_model(config, info.num_classes)
    if given is None:
        raise ValueError(
            f"{files.path} was trained with a module that was passed in Python ({config.model}). Load "
            "it with ccl_jax.load_run(directory, model=module). To use the commands, train with a "
            "model that is registered with ccl_jax.models.register."
        )
    return python_objects.as_model(given)


def _config(files: RunDirectory, there: dict[str, Any]) -> Config:
    """Returns the settings of a run. Raises ValueError unless its method and model are registered."""
    made = there.pop("made_with", {})
    try:
        # No path of the machine that made it is asked for, and no processes are joined.
        config = Config(**there | {"workdir": str(files.path), "resume": False})
        algorithms.get(config.algorithm)
        is_object = "model" in python_objects.placeholders(config)
        if config.task is not None:
            tasks.get(config.task)
        elif not pretrained.source_of(config.model) and not is_object:
            look_up_own("model", config.model, models.MODELS)
        return config
    except (TypeError, ValueError) as error:
        version = [f"ccl_jax {made['ccl_jax']}"] if "ccl_jax" in made else []
        made_with = " ".join([*version, *console.given_extensions(made.get("command", []))])
        by = f", made with {made_with}," if made_with else ""
        raise ValueError(f"{files.path}/config.json{by} cannot be used: {error}") from None


def _info(files: RunDirectory, config: Config) -> DatasetInfo:
    """Reads dataset.json, or the dataset if that file is missing."""
    if not (files.path / "dataset.json").exists():
        return DatasetInfo.of(run_data.load(config).dataset)
    try:
        return DatasetInfo.from_json(files.read_json("dataset.json"))
    except (ValueError, TypeError, AttributeError):
        raise ValueError(f"{files.path}/dataset.json is damaged") from None


def _models(
    config: Config, shapes: tuple[PyTree, PyTree], saved: Checkpoints, step: int, held: int
) -> tuple[PyTree, PyTree]:
    """The `(params, model_state)` in use at a checkpoint of `held` agents, given one agent's shapes."""
    stack = lambda tree, agents: jax.tree.map(
        lambda x: jax.ShapeDtypeStruct((agents, *x.shape), x.dtype), tree
    )
    params, model_state = shapes
    layout = Layout(params, None)
    like = TrainState(**dict.fromkeys(TrainState._fields))._replace(
        params=stack(params, held), model_state=stack(model_state, held)
    )
    # Which models an algorithm uses depends neither on an Optax optimizer nor on the edges of the graph.
    placeholders = python_objects.placeholders(config)
    config = config.replace(hparam=()) if "optimizer" in placeholders else config
    config = config.replace(topology="ring") if "topology" in placeholders else config
    algorithm = python_objects.Objects().make_algorithm(config)
    if algorithm.models is not algorithms.Algorithm._field_defaults["models"]:
        talk = Round(Network(preparation.make_topology(config)), 0)
        start = lambda params: algorithm.init(layout.trained(params), talk)
        begun = jax.eval_shape(start, stack(params, config.agents))
        own = lambda x: jax.ShapeDtypeStruct((held, *x.shape[1:]) if x.ndim else (), x.dtype)
        like = like._replace(algorithm=jax.tree.map(own, begun))
    arrays = saved.arrays(step)
    state = saved.read(step, like, arrays)
    # The state of an optimizer object is known only from the checkpoint.
    in_use = algorithm.models(layout.trained(state.params), state.algorithm)
    weights = evaluated_weights.to_average(in_use, arrays)
    return layout.complete(weights, state.params), state.model_state
