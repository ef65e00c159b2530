"""Checksums of everything that a run reads besides its settings: data, code, graphs, links and weights.

Each input has a name that follows from the settings, and a checksum for each of its parts:

    {"data own.npz": {"images": ..., "labels": ...}, "model mine": {"mine.py": ..., "layers.py": ...}}
"""

import functools
import hashlib
import itertools
import json
import weakref
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from tqdm import tqdm

from ccl_jax import tasks
from ccl_jax.data import fetch
from ccl_jax.data.dataset import Dataset, ImageStore
from ccl_jax.models import model_files, pretrained
from ccl_jax.network import Speeds, link_file
from ccl_jax.runs import adapters, api, preparation
from ccl_jax.runs.adapters.images import sources
from ccl_jax.runs.config import Config
from ccl_jax.runs.preparation import own_code, provenance
from experiments._support import package_code, user_code
from experiments.study import plan, run_identity

Parts = dict[str, str]
Inputs = dict[str, Parts]

DATA = "data "
"""The beginning of the name of a dataset."""

# These settings select the images, labels and sites that are read from the same files.
_READING = ("image_size", "domain", "skip", "labels", "label_column", "group_column", "site_column")

_read = functools.lru_cache(maxsize=2)(api.read)
_parts_by_dataset: weakref.WeakKeyDictionary[sources.AnyDataset, Parts] = (
    weakref.WeakKeyDictionary()
)


class Change(NamedTuple):
    """A part of an input whose checksum differs."""

    name: str
    part: str

    def __str__(self) -> str:
        return f"{self.part} of {self.name}"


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
    if model_files.is_file(complete["model"]):
        functions[f"model {complete['model']}"] = _model_file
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


def changes(
    recorded: Mapping[str, Parts],
    expected: Mapping[str, Parts],
    equivalents: Mapping[str, str] = user_code.EQUIVALENTS,
) -> list[Change]:
    """Returns the recorded parts that differ. Renamed files and unknown inputs do not count.

    Args:
      recorded: The checksums of a record.
      expected: The checksums that it should have.
      equivalents: Translates checksums of the bytes of code to checksums of its syntax.
    """
    changed = []
    for name in sorted(recorded.keys() & expected.keys()):
        parts = translate(expected[name], equivalents)
        for part, checksum in translate(recorded[name], equivalents).items():
            if part not in parts and package_code.is_shared(part):
                continue  # Before format 8, components included some of the shared code.
            if checksum not in ([parts[part]] if part in parts else parts.values()):
                changed.append(Change(name, part))
    return changed


def differences(recorded: Mapping[str, Parts], expected: Mapping[str, Parts]) -> list[str]:
    """Names the `changes`."""
    return list(map(str, changes(recorded, expected)))


def translate(parts: Parts, equivalents: Mapping[str, str]) -> Parts:
    """Replaces checksums of the bytes of code by those of its syntax, if they are known."""
    return {part: equivalents.get(checksum, checksum) for part, checksum in parts.items()}


def package_parts(parts: Parts) -> Parts:
    """Returns the checksums of the package's code among those of one input."""
    return {part: parts[part] for part in parts if package_code.is_package_part(part)}


def covers_package(checksums: Mapping[str, Parts]) -> bool:
    """Whether the inputs include the package's code, which those of earlier records do not."""
    return any(map(package_parts, checksums.values()))


def code_names(settings: plan.Settings) -> list[str]:
    """Returns the names of the inputs that are code, for settings as in a record."""
    return own_code.component_names(run_identity.with_defaults(settings))


def digest(value: Any) -> str:
    """Returns a short checksum of a JSON value."""
    return hashlib.sha256(json.dumps(value, sort_keys=True).encode()).hexdigest()[:12]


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
    return user_code.checksums(component)


def _model_file(config: Config) -> Parts:
    return model_files.checksums(config.model)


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
