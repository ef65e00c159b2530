"""Measures the inputs of a study's runs without preparing them; see `ccl_jax.runs.inputs`.

A run adds its split and its graph to its record, but these depend on the seed. A study compares their
sources, which many runs share: the data as they are read, and the files that the settings name.
"""

import functools
import hashlib
import itertools
import weakref
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import numpy as np
from tqdm import tqdm

from ccl_jax import tasks
from ccl_jax.data import datasets, fetch
from ccl_jax.data.dataset import Dataset, ImageStore
from ccl_jax.models import model_files, pretrained
from ccl_jax.network import Speeds, link_file
from ccl_jax.runs import adapters, api, preparation
from ccl_jax.runs.adapters.images import sources
from ccl_jax.runs.config import OWN, Config
from ccl_jax.runs.inputs import Inputs, Parts, code, digest
from ccl_jax.runs.inputs.comparison import DEFINITION, VALUES, is_built_in
from ccl_jax.runs.preparation import provenance
from experiments.study import plan, run_identity

DATA = "data "
"""The beginning of the name of a dataset."""

# These settings select the images, labels and sites that are read from the same files.
_READING = ("image_size", "domain", "skip", "labels", "label_column", "group_column", "site_column")

_read = functools.lru_cache(maxsize=2)(api.read)
_parts_by_dataset: weakref.WeakKeyDictionary[sources.AnyDataset, Parts] = (
    weakref.WeakKeyDictionary()
)


def dataset(config: Config) -> Any:
    """Returns the dataset of a run, which is read once for many runs."""
    names = ["dataset", "task", "data_dir", "verify_checksums", "download", "mirror", *_READING]
    # These select the sites of a folder, the default image size and the normalisation.
    names += ["partition", "model", "dp_epsilon"]
    if config.task is not None:
        names += ["class_names", "regression", "schema", *tasks.BUILT_IN_SETTINGS]
    return _read(Config(**{name: getattr(config, name) for name in names}))


def forget_datasets() -> None:
    """Clears the cache of `dataset`, so that changed files are noticed."""
    _read.cache_clear()


def of(config: Config) -> Inputs:
    """Reads the inputs of a run and returns their checksums."""
    measured = {
        name: read(config) for name, read in readers(run_identity.settings_of(config)).items()
    }
    return {name: parts for name, parts in measured.items() if parts}


def readers(settings: plan.Settings) -> dict[str, Callable[[Config], Parts]]:
    """Returns the name of each input of a run, with the function that computes its checksums.

    Args:
      settings: The settings as in a record, without their defaults.
    """
    complete = run_identity.with_defaults(settings)
    functions: dict[str, Callable[[Config], Parts]] = {_data_name(complete): _data}
    for name in code_names(settings):
        functions[name] = functools.partial(_code, name)
    functions |= network_readers(settings)
    if pretrained.source_of(complete["model"]):
        functions[f"checkpoint {complete['model']}{_qualifiers(complete, ['norm'])}"] = _checkpoint
    if complete["init_from"]:
        functions[f"initial model {complete['init_from']}"] = _initial_model
    return functions


def network_readers(
    settings: plan.Settings, with_links: bool = True
) -> dict[str, Callable[[Config], Parts]]:
    """Returns those of the `readers` that read the graph and the table of links."""
    complete = run_identity.with_defaults(settings)
    functions: dict[str, Callable[[Config], Parts]] = {}
    if "file:" in complete["topology"]:
        qualifiers = _qualifiers(complete, ["agents", "weights", "algorithm"])
        functions[f"graph {complete['topology']}{qualifiers}"] = _graph
    if with_links and isinstance(complete["latency_ms"], str):
        functions[f"table {complete['latency_ms']}{_qualifiers(complete, ['agents'])}"] = _links
    return functions


def measure(study: plan.Study) -> tuple[Inputs, list[str]]:
    """Computes the checksums of all inputs of a study, without downloading a dataset.

    Returns:
      The checksums, and the names of the inputs that could not be read.

    Raises:
      ValueError: If the plan uses different data under one name, or the user's data are invalid.
    """
    forget_datasets()
    planned = {
        (name, config.data_dir, config.labels): (reader, config)
        for config in configs_of(study)
        for name, reader in readers(run_identity.settings_of(config)).items()
    }
    measured: Inputs = {}
    unreadable = []
    for (name, *_), (reader, config) in planned.items():
        may_download = _may_download(config)
        try:
            parts = reader(config.replace(download=False) if may_download else config)
        except (OSError, ValueError, ImportError):
            is_own = config.dataset in OWN or (config.task is not None and not may_download)
            if is_own and config.data_dir and Path(config.data_dir).exists():
                raise
            # Finished runs stay usable without their files. A missing run will report the error.
            unreadable.append(name)
            continue
        if parts and measured.setdefault(name, parts) != parts:
            raise ValueError(
                f"Study {study.name} reads the {name} from several paths whose contents differ. "
                "Give each path its own [data.NAME] table."
            )
    return measured, unreadable


def _may_download(config: Config) -> bool:
    if config.task is not None:
        return tasks.get(config.task).download is not None
    return config.dataset in datasets.downloadable() or config.dataset.startswith("hub:")


def configs_of(study: plan.Study) -> list[Config]:
    """Returns settings that together use all inputs of a study."""
    study = study.whole
    configs = [
        study.config(method, cell, **trial)
        for method, cell in study.planned_pairs()
        for trial in study.example_trials(method, cell)
    ]
    return configs or [study.defaults]


def covers_package(record: Mapping[str, Any]) -> bool:
    """Whether the inputs of a record include the package's code, which earlier ones do not."""
    return any(is_built_in(part) for parts in record.get("inputs", {}).values() for part in parts)


def code_names(settings: plan.Settings) -> list[str]:
    """Returns the names of the inputs that are code, for settings as in a record."""
    return code.names(run_identity.with_defaults(settings))


def _data_name(settings: plan.Settings) -> str:
    if settings["task"]:
        columns = ["label_column", "site_column", "group_column", "class_names", "schema"]
        if settings["text_column"]:
            columns += ["text_column", "prompt_column", "max_length", "model"]
        names = ["data_dir", *columns] if run_identity.reads_table(settings) else columns
        return f"{DATA}{settings['task']}{_qualifiers(settings, names)}"
    names = list(_READING)
    if settings["data_dir"]:
        names.append("dataset")
    if settings["partition"] in ("sites", "users"):
        names.append("partition")
    if pretrained.source_of(settings["model"]):
        names.append("model")
    return f"{DATA}{settings['data_dir'] or settings['dataset']}{_qualifiers(settings, names)}"


def _qualifiers(settings: plan.Settings, names: list[str]) -> str:
    stated = [f"{name}={settings[name]}" for name in names if settings[name]]
    return f" ({', '.join(stated)})" if stated else ""


def _data(config: Config) -> Parts:
    first = dataset(config)
    if isinstance(first, tasks.TaskDataset):
        if first.regression and not config.regression:
            raise ValueError(
                f"The column {config.label_column} has numbers, whose metrics differ from those of "
                "classes. Set regression = true in the plan, or list the classes in class_names."
            )
        if first.time_column and not config.time_column:
            raise ValueError(
                "The schema has a time to an event, whose metrics differ from those of classes. Set "
                f'time_column = "{first.time_column}" in the plan.'
            )
        return {"examples": digest([first.checksum, first.client_names])}
    if first not in _parts_by_dataset:
        _parts_by_dataset[first] = _of_datasets(sources.all_sets(config, first))
    return _parts_by_dataset[first]


def _of_datasets(sets: list[sources.AnyDataset]) -> Parts:
    images: list[Any] = []
    labels, groups = [], []
    for each in sets:
        if isinstance(each, Dataset):
            images.append(
                [each.image_shape, provenance.digest([each.train_images, each.test_images])]
            )
        else:
            images.append([_of_stream(each.train), _of_stream(each.test)])
        labels.append([each.class_names, each.train_labels.tolist(), each.test_labels.tolist()])
        groups.append([_numbered(each.users), _numbered(each.train_groups)])
    return {"images": digest(images), "labels": digest(labels), "sites and groups": digest(groups)}


def _numbered(names: np.ndarray | None) -> list[int] | None:
    """The names of groups can contain paths, which change when the data are moved."""
    return None if names is None else np.unique(names, return_inverse=True)[1].tolist()


def _of_stream(store: ImageStore) -> str:
    checksum = hashlib.sha256()
    for index in tqdm(range(len(store.labels)), "Computing checksums", unit="image", delay=5):
        try:
            checksum.update(store.read(index))
        except (OSError, ValueError):  # Training skips and reports a few unreadable images.
            checksum.update(b"unreadable")
    return checksum.hexdigest()


def _code(component: str, config: Config) -> Parts:
    if component.startswith("model ") and model_files.is_file(config.model):
        component = f"model {config.model}"  # The record has the path as the plan spells it.
    parts = code.of([component]).get(component, {})
    if not code.users_files({component: parts}):
        return parts
    # The files cover these parts too, and do not change when a global cache fills.
    return {part: parts[part] for part in parts if part not in (DEFINITION, VALUES)}


def _graph(config: Config) -> Parts:
    """Returns the `digest` of the list of all mixing matrices, which is read one row at a time."""
    topology = preparation.make_topology(config.replace(seed=0))
    checksum = hashlib.sha256(b"[")
    for number, matrix in enumerate(topology.sparse.weights.split()):
        checksum.update(b", [" if number else b"[")
        for agent, (start, end) in enumerate(itertools.pairwise(matrix.starts[0])):
            row = ["0.0"] * topology.agents
            weights = matrix.values[start:end].round(6).tolist()
            for column, weight in zip(matrix.columns[start:end], weights, strict=True):
                row[column] = repr(weight)
            checksum.update(f"{', ' if agent else ''}[{', '.join(row)}]".encode())
        checksum.update(b"]")
    checksum.update(b"]")
    return {"edges and weights": checksum.hexdigest()[:12]}


def _links(config: Config) -> Parts:
    assert isinstance(config.latency_ms, str)
    rows, _ = link_file.read(config.latency_ms)
    numbers = set(map(str, range(config.agents)))
    if preparation.may_name_clients(config) and any(set(row.ends) - numbers for row in rows):
        # The agent of a client depends on the data and the seed, so the names themselves count.
        named = sorted((row.ends, row.latency_ms, row.bandwidth_mbps) for row in rows)
        return {"named links": digest(named)}
    links = Speeds(latency_ms=config.latency_ms).for_agents(config.agents).links
    return {"links": digest([links.latency_ms.tolist(), links.bandwidth_mbps.tolist()])}


def _checkpoint(config: Config) -> Parts:
    return adapters.of(config).identify_model(config)


def _initial_model(config: Config) -> Parts:
    # Loading the model would start JAX before the run has requested its devices.
    path = Path(config.init_from or "")
    files = [path, Path(f"{path}.json"), *sorted(path.glob("checkpoints/**/*"))]
    files += sorted(path.glob("adapter_*"))
    checksums = [fetch.sha256(file) for file in files if file.is_file()]
    return {"weights": digest(checksums)} if checksums else {}
