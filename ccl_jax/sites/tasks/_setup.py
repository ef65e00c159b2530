"""Reads a task at a site, and builds the run that a simulation would train."""

import dataclasses
from collections.abc import Callable, Collection, Mapping
from typing import Any

import numpy as np

from ccl_jax import privacy, tasks
from ccl_jax.data.partition import Partition
from ccl_jax.devices import hosts, parallel
from ccl_jax.runs import alone, api
from ccl_jax.runs.adapters.tasks import TaskProblem, agent_by_client, reading
from ccl_jax.runs.config import MAY_DIFFER, Config
from ccl_jax.runs.fine_tuning import pinning
from ccl_jax.runs.inputs import code
from ccl_jax.runs.preparation import Run, building, protection, provenance, run_data
from ccl_jax.runs.preparation.python_objects import Objects
from ccl_jax.runs.problem import Problem
from ccl_jax.runs.storage import site_task_file
from ccl_jax.runs.storage.directory import RunDirectory
from ccl_jax.sites import defaults
from ccl_jax.sites._transport import frames
from ccl_jax.sites._transport.comparison import fingerprint
from ccl_jax.sites.driver.connection import Connection
from ccl_jax.sites.joint_run import stopping
from ccl_jax.training import private_step

Numbers = Mapping[str, np.ndarray]
"""Each site's "examples" and "protected" units, and the known sizes of the "classes"."""

# These settings can be paths, which may differ between sites. The sites compare the graph itself.
_PATHS = ("topology", "latency_ms")


def simulated(config: Config, given: Collection[str], min_sites: int | None) -> tuple[Config, Any]:
    """Reads a task whose clients are the sites. Returns the settings that they would choose."""
    dataset = reading.read(config)
    config = reading.with_choices(config, dataset, given)
    examples = dataset.select(config.split_rules()).train
    sizes = np.array(list(map(len, examples.by_client().values())))
    if len(sizes) < 2:
        raise ValueError(
            f"The task {config.task} has fewer than two clients in {config.data_dir}, but a simulation "
            "needs one for each site. For a table, pass --site_column or a folder with a file for each "
            "site. Otherwise, return train_clients in its TaskData."
        )
    chosen = with_defaults(config, given, len(sizes)).replace(resume=config.resume)
    return chosen.replace(batch_size=_batch_size(chosen, given, dataset, sizes, min_sites)), dataset


def with_defaults(config: Config, given: Collection[str], sites: int) -> Config:
    """Chooses the method for one agent per site, and checks the settings before any site waits."""
    config = defaults.with_masks(config.replace(resume=False), given, sites)
    config = config.replace(agents=sites)
    api.check_settings(config)
    algorithm = Objects().make_algorithm(config)
    if config.dp_epsilon is not None:
        private_step.check_algorithm(algorithm)
    return _pinned(config)


def _pinned(config: Config) -> Config:
    """Pins a pretrained model. A run that has begun keeps its commit, whatever was uploaded since."""
    if site_task_file.exists(directory := RunDirectory(config.workdir or "")):
        recorded = site_task_file.read(directory).settings.get("model", "")
        if recorded.partition("@")[0] == config.model:
            return config.replace(model=recorded)
    return pinning.pin(config)


def must_agree(config: Config, connection: Connection) -> dict[str, Any]:
    """Returns the values that must be equal at all sites, and are known before the task reads."""
    settings = provenance.shared_settings(config) | stopping.shared_settings(config, connection)
    own = {*MAY_DIFFER, *_PATHS, *privacy.OF_EACH_SITE}
    shared = {name: settings[name] for name in settings.keys() - own}
    shared |= provenance.shared_model(TaskProblem.identify_model(config))
    files = code.users_files(code.of([f"task {config.task}"]))
    checksum = fingerprint(frames.checksum(sorted(set(files.values()))), [])
    return dict(sorted(shared.items())) | {"the code of the task": checksum}


def schema_of(dataset: tasks.TaskDataset) -> dict[str, Any]:
    """Returns the further value that must be equal at all sites, if the task has a schema."""
    preprocessing = dataset.preprocessing or {}
    if not (dataset.is_public or (dataset.is_table and "schema" in preprocessing)):
        return {}
    agreed = preprocessing if dataset.is_public else preprocessing["schema"]
    return {"the schema": fingerprint(frames.checksum(agreed), [])}


def site_of(config: Config, connection: Connection) -> tasks.Site:
    """Describes this site for its task, without a means to sum over the others."""
    name = connection.names[connection.site]
    releases = protection.releases_of(config, is_simulated=False) if config.dp_epsilon else None
    return tasks.Site(name, connection.site, releases=releases)


def read(config: Config, connection: Connection, site: tasks.Site) -> tasks.TaskDataset:
    """Reads this site's examples."""
    name = site.name
    dataset = reading.read(config, site)
    if foreign := sorted(set(dataset.client_names) & set(connection.names) - {name}):
        raise ValueError(
            f"The data of the site {name} include the client {foreign[0]}, which is another site, so "
            "its examples would count twice. Pass a --data_dir with only this site's examples."
        )
    return dataset


def hold_out(
    config: Config, dataset: tasks.TaskDataset, connection: Connection
) -> tuple[tasks.TaskDataset, alone.Stopping | None]:
    """Takes the examples for early stopping out of the training examples."""
    if (epochs := connection.flags.get("early_stopping")) is None:
        return dataset, None
    divided = dataset.select(
        config.replace(validation=connection.flags["validation"]).split_rules()
    )
    test = dataset.select(config.split_rules()).test
    return dataclasses.replace(divided, test=test), alone.Stopping(divided.test, epochs)


def build(
    config: Config,
    given: Collection[str],
    dataset: tasks.TaskDataset,
    connection: Connection,
    count: Callable[[Config, TaskProblem], Numbers],
) -> Run:
    """Checks this site's examples, and builds the run for the numbers that `count` returns."""

    def divide(config: Config, _: Problem) -> tuple[Problem, run_data.Data]:
        numbers = count(config, problem)
        size = _batch_size(
            config, given, problem.dataset, numbers["examples"], connection.min_sites
        )
        return problem, _divide(config.replace(batch_size=size), problem, connection.site, numbers)

    directory = RunDirectory(config.workdir or "")
    with building.as_in_training(config):
        problem = TaskProblem.of(api.make_request(config, directory), dataset)
        run = building.build(directory, problem, parallel.Plan(1), Objects(), divide)
    return run.with_secret_noise()


def problem_of(run: Run) -> TaskProblem:
    """Returns the problem of a run from `build`."""
    assert isinstance(run.problem, TaskProblem)
    return run.problem


def _batch_size(
    config: Config,
    given: Collection[str],
    dataset: tasks.TaskDataset,
    examples: np.ndarray,
    min_sites: int | None,
) -> int:
    """Applies the task's choice and `defaults.masked_batch_size`, unless the user has chosen a size."""
    length = dataset.task.length
    usual = run_data.batch_size_for(config, length.steps if length else None, examples)
    if "batch_size" in given or not config.secure_sums or config.dp_epsilon is not None:
        return usual
    size, notes = defaults.masked_batch_size(usual, examples, min_sites)
    for note in notes:
        hosts.note(f"note: {note}")
    return size


def _divide(config: Config, problem: TaskProblem, site: int, totals: Numbers) -> run_data.Data:
    """Returns the data of all sites, of which the others are known only by their sizes."""
    is_here = np.arange(config.agents) == site
    others = np.where(is_here, 0, totals["examples"])
    starts = np.where(is_here, 0, problem.train.size + np.cumsum(others) - others)
    pairs = zip(starts, totals["examples"], strict=True)
    shards = Partition("sites", tuple(np.arange(x, x + size, dtype=np.int32) for x, size in pairs))
    # Only the sum of these rows is used.
    report = run_data.describe(shards, np.outer(is_here, totals["classes"]))
    report["agent_by_client"] = agent_by_client(config, problem.dataset, shards)
    batch_size, _ = run_data.choose_batch_size(config.batch_size, shards)
    data = run_data.of(config, problem, shards, report, batch_size)
    return dataclasses.replace(data, patients=totals["protected"])
