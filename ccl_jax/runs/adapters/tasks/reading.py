"""Reads the examples of a task, for a new run or as a stored run has read them."""

from collections.abc import Collection
from typing import Any

import jax
import numpy as np

from ccl_jax import tasks
from ccl_jax.runs.config import Config
from ccl_jax.runs.preparation import building, stored_run
from ccl_jax.runs.storage import site_task_file, task_file
from ccl_jax.runs.storage.directory import RunDirectory

PyTree = Any


def read(config: Config, site: tasks.Site = tasks.Site()) -> tasks.TaskDataset:  # noqa: B008
    """Reads the examples of a run's task."""
    if config.resume and (stored := stored_run(config)):
        site = continuing(stored, site)
    if config.task == tasks.tabular.NAME and site.name is None:
        building.request_devices(config)  # Its trial models start JAX.
    task, shows_progress = tasks.get(config.data_name), config.progress and not config.quiet
    settings = {name: getattr(config, name) for name in (*tasks.SETTINGS, *tasks.BUILT_IN_SETTINGS)}
    files = (config.data_dir, config.download, config.mirror)
    return tasks.load(task, *files, shows_progress, site, **settings)


def continuing(directory: RunDirectory, site: tasks.Site) -> tasks.Site:
    """Makes a task keep the preprocessing and the split with which the run in a directory has begun."""
    if (stored := task_file.read(directory)) is None:
        return site
    return site._replace(
        preprocessing=stored.preprocessing,
        has_sums=bool(stored.sums),
        separates=stored.separates_copies,
    )


def read_again(files: RunDirectory, config: Config) -> tasks.TaskDataset:
    """Reads the examples of a stored run's task, which gets the sums over sites of that run."""
    stored = task_file.read(files) or task_file.TaskFile((), {}, None)

    def total(values: PyTree, call: int) -> PyTree:
        if call >= len(stored.sums):  # The run is from before its task summed anything.
            return values
        leaves = [np.array(x) if isinstance(x, list) else x for x in stored.sums[call]]
        return jax.tree.unflatten(jax.tree.structure(values), leaves)

    site = tasks.Site(
        total=total,
        preprocessing=stored.preprocessing,
        has_sums=bool(stored.sums),
        separates=stored.separates_copies,
    )
    if site_task_file.exists(files):
        of_site = site_task_file.read(files)
        site = site._replace(name=of_site.name, number=of_site.number)
    dataset = read(config.replace(resume=False), site)
    tasks.columns.check(dataset.columns, stored.columns, str(files.path))
    return dataset


def with_choices(config: Config, dataset: tasks.TaskDataset, given: Collection[str]) -> Config:
    """Returns the settings of a command, with those that the task chooses for its data."""
    config = config.replace(**dataset.label_settings)
    if (length := dataset.task.length) is None or "epochs" in given:
        return config
    return config.replace(epochs=max(length.epochs, config.warmup_epochs))


def with_own_length(config: Config) -> tuple[Config, tasks.TaskDataset]:
    """Reads the examples, and takes the epochs from a run that continues, or else from the task."""
    dataset = read(config)
    if config.resume and (stored := stored_run(config)):
        return config.replace(epochs=stored.read_json("config.json")["epochs"]), dataset
    return with_choices(config, dataset, given=()), dataset
