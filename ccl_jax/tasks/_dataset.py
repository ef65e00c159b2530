"""Reads and checks the examples of a task, and holds out parts of them."""

import contextlib
import dataclasses
import hashlib
import os
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from ccl_jax import trees
from ccl_jax._library import examples as example_readers
from ccl_jax._library.batching import Batch
from ccl_jax.data import fetch
from ccl_jax.data.dataset import TEST_PART, TEST_SEED
from ccl_jax.randomness import Stream, generator
from ccl_jax.tasks import _missing_values
from ccl_jax.tasks._definition import Task, TaskData
from ccl_jax.training import custom_loss

PyTree = Any

# The examples are checked in pieces of this size, so that they need not fit in memory.
_PIECE_BYTES = 4 << 20

_IMPUTE = "Remove or impute such values."


@dataclasses.dataclass(frozen=True, eq=False)
class Split:
    """Some examples of a task.

    Attributes:
      name: The argument of `TaskData` that holds them, "train" or "test".
      source: The user's examples.
      rows: `[size]`, the positions of these examples in the source.
      clients: `[size]`, indices of `TaskDataset.client_names`; None if the clients are unknown.
      labels: `[size]`, the targets if they are one integer per example; otherwise None.
    """

    name: str
    source: example_readers.Examples
    rows: np.ndarray
    clients: np.ndarray | None
    labels: np.ndarray | None

    @property
    def size(self) -> int:
        """The number of examples."""
        return len(self.rows)

    @property
    def has_weights(self) -> bool:
        """Whether the mask of a batch holds weights."""
        return self.source.has_weights

    def batch(self, rows: np.ndarray, mask: np.ndarray | None = None, epoch: int = 0) -> Batch:
        """Returns the examples `rows [agents, batch]`, of which `mask` marks the real ones."""
        return jax.tree.map(_as_32_bits, self.source.batch(self.rows[rows], mask, epoch))

    def example_inputs(self) -> PyTree:
        """Returns the inputs of the first example, with leaves `[1, ...]`."""
        return jax.tree.map(lambda x: x[0], self.batch(np.zeros((1, 1), int)).inputs)

    def select(self, positions: np.ndarray) -> "Split":
        """Returns the examples at some positions."""
        clients, labels = (None if x is None else x[positions] for x in (self.clients, self.labels))
        return Split(self.name, self.source, self.rows[positions], clients, labels)

    def by_client(self) -> dict[int, np.ndarray]:
        """Returns the positions of each client's examples. Without clients, all belong to client 0."""
        if self.clients is None:
            return {0: np.arange(self.size)}
        order = np.argsort(self.clients, kind="stable")
        clients, starts = np.unique(self.clients[order], return_index=True)
        return dict(zip(clients.tolist(), np.split(order, starts[1:]), strict=True))

    def hold_out(self, fraction: float, seed: int) -> tuple["Split", "Split"]:
        """Returns the remaining and the held-out examples. Every client keeps at least one example."""
        is_held = np.zeros(self.size, bool)
        for client, positions in self.by_client().items():
            rng = generator(Stream.HOLD_OUT, seed, client)
            # Rounding at random lets small clients contribute their share, too.
            count = min(int(fraction * len(positions) + rng.random()), len(positions) - 1)
            is_held[rng.permutation(positions)[:count]] = True
        return self.select(np.flatnonzero(~is_held)), self.select(np.flatnonzero(is_held))


@dataclasses.dataclass(frozen=True, eq=False)
class TaskDataset:
    """The checked examples of a task.

    Attributes:
      name: The name of the task.
      train: The training examples.
      test: The examples on which models are evaluated.
      client_names: The names of all clients, in sorted order.
      checksum: The SHA-256 of all examples and their clients.
      notes: Remarks for the user, one line each.
    """

    name: str
    train: Split
    test: Split
    client_names: tuple[str, ...]
    checksum: str
    notes: tuple[str, ...]

    def locate(self, split: Split, position: int) -> str:
        """Returns where the user finds an example, as in "row 7 of train (client north)"."""
        client = (
            ""
            if split.clients is None
            else f" (client {self.client_names[split.clients[position]]})"
        )
        return f"row {split.rows[position]} of {split.name}{client}"


class _BadValueError(ValueError):
    """A value cannot be used, for which the caller knows the client."""

    def __init__(self, array: str, value: Any, position: list[Any], fix: str) -> None:
        super().__init__(f"The {array} contain {value} at the position {position}")
        self.row, self.fix = position[0], fix


def load(
    task: Task,
    data_dir: str | None,
    download: bool = True,
    mirror: str | None = None,
    progress: bool = True,
) -> TaskDataset:
    """Calls the function of a task, downloads its files if necessary, and checks the examples."""
    data = _read(task, data_dir, download and fetch.is_allowed(), mirror, progress)
    if not isinstance(data, TaskData):
        raise ValueError(
            f"The function of the task {task.name} returns a {type(data).__name__}. Return "
            "ccl_jax.tasks.TaskData(train=(inputs, targets), test=(inputs, targets))."
        )
    try:
        return _checked(task.name, data, is_classifier=task.loss_fn is None)
    except ValueError as error:
        raise ValueError(f"task {task.name}: {error}") from error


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


def _checked(name: str, data: TaskData, is_classifier: bool) -> TaskDataset:
    if data.test_clients is not None and (data.test is None or data.train_clients is None):
        raise ValueError("test_clients requires test and train_clients. Pass both, or remove it.")
    _check_columns(data)
    checksum = hashlib.sha256()
    given = {"train": (data.train, data.train_clients), "test": (data.test, data.test_clients)}
    splits, clients = {}, {}
    for split, (examples, names) in given.items():
        if examples is None and split == "test":
            continue
        try:
            splits[split] = _read_split(split, examples, is_classifier, checksum)
        except _BadValueError as error:
            client = np.ravel(() if names is None else names)[error.row : error.row + 1]
            of_client = "".join(f" (client {name})" for name in client)
            raise ValueError(f"{error}{of_client}. {error.fix}") from None
        if names is not None:
            clients[split] = _as_clients(f"{split}_clients", names, splits[split].size)

    client_names: tuple[str, ...] = ()
    if clients:
        unique, indices = np.unique(np.concatenate(list(clients.values())), return_inverse=True)
        client_names = tuple(map(str, unique.tolist()))
        checksum.update(indices.astype(np.int64).tobytes())
        by_split = np.split(indices, [splits["train"].size])
        for split, of_split in zip(clients, by_split, strict=False):
            splits[split] = dataclasses.replace(splits[split], clients=of_split)

    notes = []
    if "test" not in splits:
        splits["train"], splits["test"] = splits["train"].hold_out(TEST_PART, TEST_SEED)
        if not splits["test"].size:
            raise ValueError(
                "No test examples can be held out, because every client keeps at least one of its few "
                "examples. Pass test to TaskData."
            )
        whose = "each client's" if clients else "the"
        notes.append(
            f"The task {name} has no test data, so {TEST_PART:.0%} of {whose} examples are held out, "
            "the same in every run."
        )
    return TaskDataset(
        name, splits["train"], splits["test"], client_names, checksum.hexdigest(), tuple(notes)
    )


def _read_split(name: str, examples: Any, is_classifier: bool, checksum: Any) -> Split:
    """Checks the examples of "train" or "test", and adds them to the checksum."""
    if isinstance(examples, tuple | list) and len(examples) in (2, 3):
        _refuse_missing(name, _missing_values.in_arrays(tuple(examples)))
        source = example_readers.of(name, _as_arrays(name, examples, is_classifier))
        labels = _scan(name, source, checksum)
    else:
        try:
            source = example_readers.of(name, examples)
            labels = _scan(name, source, checksum)
        except _BadValueError:
            raise
        except (ValueError, TypeError):
            # A missing value shows as an example of another type, as may anything that is no source.
            with contextlib.suppress(TypeError, LookupError):
                _refuse_missing(name, _missing_values.in_source(examples))
            raise
    return Split(name, source, np.arange(source.size), None, labels)


def _refuse_missing(name: str, missing: _missing_values.Missing | None) -> None:
    if missing is not None:
        raise _BadValueError(
            f"{name} {missing.array}", "a missing value", missing.position, _IMPUTE
        )


def _check_columns(data: TaskData) -> None:
    """Tables become arrays by position, so the labels of pandas must agree."""
    train, test = (
        {path: trees.pandas_labels(x)[1:] for path, x in jax.tree.leaves_with_path(examples)}
        for examples in (data.train, data.test)
    )
    for path in train.keys() & test.keys():
        if train[path] and test[path] and train[path] != test[path]:
            raise ValueError(
                f"train and test have different columns: {train[path][0]!s:.200} and "
                f"{test[path][0]!s:.200}. Select the same columns, in the same order."
            )


def _as_arrays(name: str, examples: Any, is_classifier: bool) -> Any:
    """Converts tables with several numeric types and boolean labels, and compares the lengths."""

    def convert(x: Any) -> Any:
        kinds = {dtype.kind for dtype in x.dtypes} if len(trees.pandas_labels(x)) == 2 else set()
        if not kinds or not kinds <= set("biuf"):
            return x
        if len(kinds) > 1:
            return x.to_numpy(float)
        if np.asarray(x.iloc[:1]).dtype.kind == "O":  # As for the nullable types of pandas.
            return x.to_numpy(np.result_type(*(dtype.type for dtype in x.dtypes)))
        return x

    inputs, targets, *weights = jax.tree.map(convert, tuple(examples))
    if is_classifier and getattr(targets, "dtype", None) == np.dtype(bool):
        targets = np.asarray(targets, np.int32)
    if is_classifier and np.ndim(targets) == 1 and set(np.asarray(targets).tolist()) == {-1, 1}:
        raise ValueError(
            "The labels are -1 and 1, but the cross-entropy ignores the label -1. Use the labels 0 and "
            "1, or pass a loss_fn to tasks.register."
        )
    sizes = [np.shape(x)[0] for x in (inputs, targets) if getattr(x, "shape", ())]
    if len(set(sizes)) > 1:
        raise ValueError(
            f"{name} has {sizes[0]:,} inputs, but {sizes[1]:,} targets. Pass one of each per example."
        )
    return inputs, targets, *weights


def _as_clients(name: str, clients: Any, size: int) -> np.ndarray:
    """Returns `[size]` integers or strings."""
    values = np.asarray(clients)
    if values.shape != (size,):
        raise ValueError(
            f"{name} has shape {list(values.shape)}, but there are {size:,} examples. Pass one client "
            "per example."
        )
    if (
        values.dtype.kind == "U"
        and isinstance(clients, list)
        and _missing_values.is_missing(clients).any()
    ):
        values = np.array(clients, object)  # NumPy would turn NaN into a client named "nan".
    for row, value in enumerate(values.tolist() if values.dtype.kind in "Of" else ()):
        is_whole = isinstance(value, float) and value.is_integer()
        if not (is_whole or isinstance(value, str | int | np.integer)):
            raise ValueError(
                f"{name}[{row}] is {value!r}. Give every example a client, as an integer or a string."
            )
    if values.dtype.kind == "O":  # As from pandas.
        values = np.array(values.tolist())
    return values.astype(np.int64) if values.dtype.kind == "f" else values


def _scan(name: str, source: example_readers.Examples, checksum: Any) -> np.ndarray | None:
    """Checks all numbers, adds them to the checksum, and returns the labels if there are any."""
    example_bytes = sum(x.nbytes for x in jax.tree.leaves(source.take(np.zeros(1, int))))
    piece_size = max(1, _PIECE_BYTES // max(1, example_bytes))
    labels = []
    for start in range(0, source.size, piece_size):
        piece = source.batch(np.arange(start, min(start + piece_size, source.size))[None])
        for part, tree in zip(_missing_values.PARTS, piece, strict=True):
            for path, leaf in jax.tree.leaves_with_path(tree):
                _check_numbers(f"{name} {part}{jax.tree_util.keystr(path)}", leaf[0], start)
                checksum.update(trees.form(leaf).encode() + leaf.tobytes())
        if (of_piece := _labels_in(piece[1])) is not None:
            labels.append(of_piece)
    return np.concatenate(labels) if labels else None


def _labels_in(targets: PyTree) -> np.ndarray | None:
    labels = targets if hasattr(targets, "dtype") else custom_loss.entry(targets, "labels")
    is_one_per_example = isinstance(labels, np.ndarray) and labels.ndim == 2
    return labels[0].astype(np.int32) if is_one_per_example and labels.dtype.kind in "iub" else None


def _check_numbers(name: str, values: np.ndarray, first_row: int) -> None:
    """Raises ValueError for a value that is not finite, or that does not fit in 32 bits."""
    converted = _as_32_bits(values)
    is_float = jnp.issubdtype(values.dtype, jnp.inexact)
    is_wrong = ~np.isfinite(converted) if is_float else converted != values
    if not is_wrong.any():
        return
    index = np.argwhere(is_wrong)[0]
    value, position = values[tuple(index)], [first_row + int(index[0]), *index[1:].tolist()]
    fix = _IMPUTE
    if np.isfinite(value):
        fix = f"It does not fit in {converted.dtype}, so rescale it."
    raise _BadValueError(name, value, position, fix)


def _as_32_bits(x: np.ndarray) -> np.ndarray:
    """The trainer computes without 64-bit types."""
    if x.dtype.kind not in "fiu" or x.dtype.itemsize <= 4:
        return x
    with np.errstate(over="ignore"):
        return x.astype(f"{x.dtype.kind}4")
