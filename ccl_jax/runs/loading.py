"""Loads the trained models from a run directory. `api.load_run` chooses their adapter."""

import dataclasses
from collections.abc import Callable
from pathlib import Path
from typing import Any

import jax

from ccl_jax import algorithms, trees
from ccl_jax._core import messages
from ccl_jax.models import model_files
from ccl_jax.network import Network, Round
from ccl_jax.privacy import Guarantee
from ccl_jax.runs import preparation
from ccl_jax.runs.checkpoints import Checkpoints
from ccl_jax.runs.config import Config
from ccl_jax.runs.fine_tuning import pinning
from ccl_jax.runs.loaded_run import LoadedRun, Predictor
from ccl_jax.runs.preparation import python_objects
from ccl_jax.runs.reporting import console
from ccl_jax.runs.storage import formats, personal_file, site_task_file
from ccl_jax.runs.storage.directory import RunDirectory
from ccl_jax.training import TrainState, evaluated_weights
from ccl_jax.training.library.parameters import Layout
from ccl_jax.training.metrics import Metric
from ccl_jax.training.progress import Row

PyTree = Any

Restore = Callable[[Config, Path], Predictor]
"""Returns the model of a stored run, given its settings and the folder of its checkpoints."""


def load(
    files: RunDirectory,
    checkpoint: str | int,
    restore: Restore,
    check: Callable[[Config], None] = lambda config: None,
    model_file: str | None = None,
) -> LoadedRun:
    """Loads a checkpoint.

    `check` raises ValueError if the stored settings name something unknown. `model_file` is the
    FILE.py:NAME that the user has passed, which replaces the stored one.
    """
    with jax.enable_x64(False):  # As in training.
        config = _config(files, files.settings(), check, model_file)
        is_site, held = site_task_file.exists(files), files.own_agents()
        # Until a real site has finished, its checkpoints can be read if it has recorded their agent.
        if is_site and (held is None or site_task_file.has_models(files)):
            return _load_result_of_site(files, checkpoint, restore, config)
        saved = Checkpoints(files.checkpoints, metric=config.metrics()[0])
        step = saved.choose(checkpoint)
        if checkpoint == "best":
            _warn_about_better_epoch(files, config.metrics()[0], saved.row(step))
        config = pinning.locate(config, files)
        predictor = restore(config, saved.path)
        own = config if held is None else config.replace(agents=len(held))
        trained = _models(config, predictor.trained(predictor.shapes), saved, step, own.agents)
        row, guarantee = saved.row(step), _guarantee(files)
        run = LoadedRun.of(files.path, own, predictor, step, row, trained, guarantee)
        if is_site:  # The consensus model is computed at the end.
            number = site_task_file.read(files).number
            return dataclasses.replace(run, site=number, has_consensus=False)
        return run if held is None or config.process_id is None else _at_real_site(run, saved)


def with_personal_models(run: LoadedRun, params: PyTree = None) -> LoadedRun:
    """Gives the agents of a run their personal `params`; by default, those in its directory."""
    layout, own = run.predictor.layout, run.agents["params"]
    with jax.enable_x64(False):
        if params is None:
            params = personal_file.read(RunDirectory(run.directory), run.step, layout.select(own))
        agents = run.agents | {"params": layout.complete(jax.device_put(params), own)}
    return dataclasses.replace(run, agents=agents, is_personal=True, row=None, privacy=None)


def _load_result_of_site(
    files: RunDirectory,
    checkpoint: str | int,
    restore: Restore,
    config: Config,
) -> LoadedRun:
    """Loads the final models that `train_at_site` has trained. The only agent is the site itself."""
    stored = site_task_file.read(files)
    if checkpoint != "last":
        raise ValueError(
            f"{files.path} is the run of a real site, of which only the final models can be "
            "loaded. Omit the checkpoint."
        )
    site_task_file.check_finished(files)
    config = pinning.locate(config, files)
    predictor = restore(config, files.path / site_task_file.RESULT)
    own, mean, row = site_task_file.read_models(files, predictor.trained(predictor.shapes))
    described = (files.path, config.replace(agents=1), predictor, row["step"], row)
    run = LoadedRun.of(*described, trees.stack(own, 1), _guarantee(files))
    consensus = predictor.join(predictor.layout.complete(mean[0], predictor.frozen), mean[1])
    return dataclasses.replace(run, site=stored.number, consensus=consensus)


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


def _guarantee(files: RunDirectory) -> Guarantee | None:
    if not (files.path / "privacy.json").exists():
        return None
    try:
        return formats.guarantee(files.read_json("privacy.json"))
    except (TypeError, ValueError):
        raise ValueError(f"{files.path}/privacy.json is damaged. Restore or delete it.") from None


def _at_real_site(run: LoadedRun, saved: Checkpoints) -> LoadedRun:
    """Uses the consensus model that a site with images has stored in a checkpoint, up to format 12."""
    run = dataclasses.replace(run, site=run.config.process_id)
    if (leaves := saved.consensus(run.step)) is not None:
        stored = jax.tree.unflatten(jax.tree.structure(run.consensus), jax.device_put(leaves))
        return dataclasses.replace(run, consensus=stored)
    # After a final merge, every agent has the consensus model.
    has_ended = run.row is not None and run.row["epoch"] == run.config.epochs
    return dataclasses.replace(run, has_consensus=run.config.final_merge and has_ended)


def _config(
    files: RunDirectory,
    there: dict[str, Any],
    check: Callable[[Config], None],
    model_file: str | None,
) -> Config:
    """Returns the settings of a run. Raises ValueError unless its method and model are registered."""
    made = there.pop("made_with", {})
    model_files.require_named(there, files.path, model_file)
    if model_file is not None:
        if not model_files.is_file(str(there.get("model"))):
            raise ValueError(f"The model of {files.path} is not from a file. Remove --model.")
        there["model"] = model_file
    try:
        # No path of the machine that made it is asked for, and no processes are joined.
        config = Config(**there | {"workdir": str(files.path), "resume": False})
        algorithms.get(config.algorithm)
        check(config)
        return config
    except (TypeError, ValueError) as error:
        version = [f"ccl_jax {made['ccl_jax']}"] if "ccl_jax" in made else []
        made_with = " ".join([*version, *console.given_extensions(made.get("command", []))])
        by = f", made with {made_with}," if made_with else ""
        raise ValueError(f"{files.settings_file}{by} cannot be used: {error}") from None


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
