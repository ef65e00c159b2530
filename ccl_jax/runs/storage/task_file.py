"""task.json, which a run of a task has instead of dataset.json.

It holds the task's metrics, the values with which a diverged run counts, the shapes of the inputs, and
the statistics that the task has summed. Results can therefore be read without the task's code, and
models can be loaded without its data.
"""

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from ccl_jax.runs.storage import formats
from ccl_jax.runs.storage.directory import RunDirectory
from ccl_jax.training.metrics import Metric

PyTree = Any

NAME = "task.json"


class TaskFile(NamedTuple):
    """The content of the file.

    Attributes:
      metrics: The metrics, without their functions. The first one decides.
      chance: The value with which a diverged run counts, for each recorded key that has one.
      inputs: The shapes of an example batch; None if it has other containers than dictionaries, lists
        and tuples.
      sums: The leaves of each result of the task's `sum_over_sites`, as numbers and nested lists.
      columns: The names of the columns of any tables among the inputs.
      preprocessing: The argument of `Task.for_data`.
      profile: The fields of the `Profile` of the training examples.
      separates_copies: Whether the split keeps the copies of an example on one side.
    """

    metrics: tuple[Metric, ...]
    chance: dict[str, float]
    inputs: PyTree
    sums: Sequence[Any] = ()
    columns: Mapping[str, list[str]] = {}
    preprocessing: Mapping[str, Any] | None = None
    profile: Mapping[str, Any] = {}
    separates_copies: bool = True


def write(directory: RunDirectory, content: TaskFile) -> None:
    """Writes the file. The `inputs` may be an example batch, and the `sums` any pytrees."""
    try:
        shapes = _encode(content.inputs)
    except TypeError:
        shapes = None
    stored = content._asdict() | {
        "metrics": [metric.to_json() for metric in content.metrics],
        "inputs": shapes,
        "sums": list(map(jax.tree.leaves, content.sums)),
    }
    directory.write_json(NAME, stored)


def read(directory: RunDirectory) -> TaskFile | None:
    """Reads the file. Returns None for a run on images."""
    if not (directory.path / NAME).exists():
        return None
    try:
        stored = formats.task(directory.read_json(NAME))
        metrics = tuple(Metric(**entry) for entry in stored["metrics"])
        return TaskFile(
            metrics,
            dict(stored["chance"]),
            _decode(stored["inputs"]),
            stored.get("sums", ()),
            stored.get("columns", {}),
            stored.get("preprocessing"),
            stored.get("profile", {}),
            stored["separates_copies"],
        )
    except (KeyError, TypeError, ValueError, AttributeError):
        raise ValueError(f"{directory.path / NAME} is damaged. Restore it.") from None


def _encode(tree: PyTree) -> Any:
    if hasattr(tree, "dtype"):
        return {"dtype": tree.dtype.name, "shape": tree.shape}
    if type(tree) is dict and all(isinstance(key, str) for key in tree):
        return {"dict": {key: _encode(value) for key, value in tree.items()}}
    if type(tree) in (list, tuple):
        return {type(tree).__name__: list(map(_encode, tree))}
    raise TypeError(type(tree))


def _decode(stored: Any) -> PyTree:
    if stored is None:
        return None
    if "dtype" in stored:
        return jax.ShapeDtypeStruct(tuple(stored["shape"]), jnp.dtype(stored["dtype"]))
    if "dict" in stored:
        return {key: _decode(value) for key, value in stored["dict"].items()}
    if "list" in stored:
        return list(map(_decode, stored["list"]))
    return tuple(map(_decode, stored["tuple"]))
