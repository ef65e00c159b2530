"""Calls the function of a task, in a simulation or at a real site, and downloads its files."""

import copy
import dataclasses
import hashlib
import json
import math
import os
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import jax
import numpy as np

from ccl_jax.data import fetch
from ccl_jax.privacy.statistics import Releases
from ccl_jax.tasks import _means
from ccl_jax.tasks._dataset import TaskDataset, checked
from ccl_jax.tasks._definition import SETTINGS, PreparedData, Task, TaskData, optional_parameters

PyTree = Any


class Site(NamedTuple):
    """The place at which a task is read. The default is a simulation, which holds all clients.

    Attributes:
      name: The name of the real site.
      number: Its position among the sites, in the order of their names.
      total: `total(values, call)` returns the sum over all sites for a call, counted from 0.
      sites: The number of real sites that `total` covers.
      preprocessing: That of a stored run, which the task then uses instead of computing one.
      has_sums: Whether a stored run has used sums over sites.
      is_check: Whether a real site only checks its setup, without summing over the others.
      releases: Adds noise to the sums of `mean_over_sites`; None if they are exact.
      noisy_total: Like `total`, for such sums. Its third argument tells whether they protect groups.
      separates: Whether the split keeps copies on one side. A stored run keeps its own rule.
    """

    name: str | None = None
    number: int = 0
    total: Callable[[PyTree, int], PyTree] = lambda values, call: values
    sites: int = 1
    preprocessing: Mapping[str, Any] | None = None
    has_sums: bool = False
    is_check: bool = False
    releases: Releases | None = None
    noisy_total: Callable[[PyTree, int, bool], PyTree] = lambda values, call, has_groups: values
    separates: bool = True


def load(
    task: Task,
    data_dir: str | None,
    download: bool = True,
    mirror: str | None = None,
    progress: bool = True,
    site: Site = Site(),  # noqa: B008
    **settings: Any,
) -> TaskDataset:
    """Calls the function of a task, downloads its files if necessary, and checks the examples."""
    takes_means = "mean_over_sites" in optional_parameters(task.read)
    if takes_means and site.releases and site.name and not site.is_check:
        # A real site sends each mean at once, before the examples can show that the call is wrong.
        alone = site._replace(is_check=True, total=Site().total)
        load(task, data_dir, download, mirror, progress, alone, **settings)
    sums: list[PyTree] = []
    calls: list[_means.Bounded] = []
    means: list[np.ndarray] = []

    def sum_over_sites(values: PyTree, total: Callable[..., PyTree] = site.total) -> PyTree:
        sums.append(jax.tree.map(_as_64_bits, total(values, len(sums))))
        return jax.tree.map(copy.copy, sums[-1])

    def mean_over_sites(values: Any, low: Any, high: Any, groups: Any = None) -> np.ndarray:
        calls.append(_means.Bounded.of(values, low, high, groups))
        means.append(mean_of(calls[-1]))
        return copy.copy(means[-1])

    def mean_of(bounded: _means.Bounded) -> np.ndarray:
        if site.releases is None:
            return bounded.mean(*sum_over_sites(bounded.in_units(bounded.sums)))
        if site.is_check:  # A check must release nothing.
            sum_over_sites(())  # As in the run, each mean counts as one sum.
            return bounded.middle
        name, sensitivity = f"mean {len(calls)}", math.sqrt(bounded.sums.size)
        noisy = bounded.in_units(site.releases.noisy(name, bounded.sums, sensitivity))

        def total(values: PyTree, call: int) -> PyTree:
            return site.noisy_total(values, call, bounded.has_groups)

        return bounded.mean(*sum_over_sites(noisy, total))

    def read(path: Path | None) -> TaskData:
        for earlier in (sums, calls, means):  # The function may have failed in another folder.
            earlier.clear()
        offered: dict[str, Any] = {
            "sum_over_sites": sum_over_sites,
            "mean_over_sites": mean_over_sites,
            "site": site.name,
            "place": site,
        }
        offered |= dict.fromkeys(SETTINGS) | settings
        return task.read(path, **{name: offered[name] for name in optional_parameters(task.read)})

    reader = dataclasses.replace(task, read=read)
    data = _read(reader, data_dir, download and fetch.is_allowed(), mirror, progress)
    if not isinstance(data, TaskData):
        raise ValueError(
            f"The function of the task {task.name} returns a {type(data).__name__}. Return "
            "ccl_jax.tasks.TaskData(train=(inputs, targets), test=(inputs, targets))."
        )
    try:
        dataset = checked(task.name, data, task.loss_fn is None, site.number)
    except ValueError as error:
        raise ValueError(f"task {task.name}: {error}") from error
    if isinstance(data, PreparedData):  # Its preprocessing has all that is needed of its sums.
        sums.clear()
        names = ["preprocessing", "regression", "time_column", "notes", "draft", "test_rows"]
        names += ["is_public", "group"]
        dataset = dataclasses.replace(dataset, **{name: getattr(data, name) for name in names})
        if data.is_public:  # The examples are raw, so they do not show a change of the bounds.
            text = dataset.checksum + json.dumps(data.preprocessing, sort_keys=True)
            dataset = dataclasses.replace(
                dataset, checksum=hashlib.sha256(text.encode()).hexdigest()
            )
    elif task.preprocess is not None or data.preprocessing is not None:
        dataset = dataclasses.replace(dataset, preprocessing=_as_json(task, data.preprocessing))
    for call in calls if site.releases else ():
        call.check_protects(task.name, dataset.train)
    return dataclasses.replace(
        dataset,
        sums=tuple(sums),
        means=tuple(means),
        releases=site.releases,
        notes=(*dataset.notes, *(note for call in calls for note in call.notes)),
        is_one_site=site.name is not None,
        separates=site.separates,
    )


def _as_json(task: Task, statistics: Any) -> dict[str, Any]:
    """Checks the `preprocessing` of a user's task, and converts its arrays to lists."""
    if task.preprocess is None or not isinstance(statistics, Mapping | None):
        raise ValueError(
            f"The preprocessing of the task {task.name} must be a dictionary with the keyword arguments "
            "of a function. Pass that function to tasks.register as preprocess."
        )
    arrays = {name: np.asarray(value) for name, value in (statistics or {}).items()}
    for name, array in arrays.items():
        if array.dtype.kind not in "biuf" or not np.isfinite(array).all():
            raise ValueError(
                f"preprocessing[{name!r}] of the task {task.name} is {array!s:.80}. Pass finite numbers."
            )
    return {name: array.tolist() for name, array in arrays.items()}


def _as_64_bits(x: Any) -> Any:
    """Gives a simulation the types that `ccl_jax.sum_over_sites` returns."""
    if type(x) in (bool, int, float):
        return x
    array = np.asarray(x)
    return array.astype(np.int64 if array.dtype.kind in "biu" else np.float64)


def _read(
    task: Task, data_dir: str | None, may_download: bool, mirror: str | None, progress: bool
) -> TaskData:
    path = None if data_dir is None else Path(os.path.expanduser(data_dir))
    # As for datasets, a download may create the last folder of the path.
    may_be_created = path and task.download and may_download and path.parent.is_dir()
    if path is not None and not path.exists() and not may_be_created:
        raise ValueError(f"The path {path} does not exist. Check --data_dir.")
    if task.download is None:
        try:
            return task.read(path)
        except FileNotFoundError as error:
            raise ValueError(_missing(task, error)) from error
        except (TypeError, AttributeError) as error:
            if path is not None or "NoneType" not in str(error):
                raise
            raise ValueError(
                f"The task {task.name} failed without a data directory ({error}). Pass --data_dir."
            ) from error

    parent = path or fetch.cache()
    folder = parent / task.download.folder
    errors = []
    for place in filter(None, (path, folder)):
        try:
            return task.read(place)
        except (FileNotFoundError, NotADirectoryError) as error:
            errors.append(error)
    if parent.is_file():
        raise ValueError(_missing(task, errors[0]))
    if not may_download:
        raise ValueError(
            f"{_missing(task, errors[0])} To download the files, omit --nodownload and unset "
            f"{fetch.SWITCH}."
        )
    fetch.fetch(task.download, parent, mirror, progress=progress)
    try:
        return task.read(folder)
    except FileNotFoundError as error:
        raise ValueError(_missing(task, error)) from error


def _missing(task: Task, error: OSError) -> str:
    reason = str(error).rstrip(".")
    return f"The task {task.name} cannot read its files ({reason}). Check --data_dir."
