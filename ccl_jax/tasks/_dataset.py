"""Checks the examples that the function of a task has returned."""

import contextlib
import dataclasses
import functools
import hashlib
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import jax
import numpy as np

from ccl_jax import trees
from ccl_jax.data import copies, missing_values, splits
from ccl_jax.data.examples import Examples, Reader, records_of
from ccl_jax.data.missing_values import BadValueError
from ccl_jax.privacy.statistics import Releases
from ccl_jax.tasks import _columns
from ccl_jax.tasks._definition import PreparedData, Task, TaskData, get
from ccl_jax.training import custom_loss
from ccl_jax.training.library import examples as example_readers

PyTree = Any

# The examples are checked in pieces of this size, so that they need not fit in memory.
_PIECE_BYTES = 4 << 20

_PARTS = ("inputs", "targets", "weights")


@dataclasses.dataclass(frozen=True, eq=False)
class TaskDataset:
    """The checked examples of a task.

    Attributes:
      name: The name of the task.
      train: The training examples.
      test: The examples on which models are evaluated. If the task has none, this is `train` itself
        until `select` is called.
      client_names: The names of all clients, in sorted order.
      checksum: The SHA-256 of all examples and their clients.
      notes: Remarks for the user, one line each.
      validation: The task's own validation examples, if it has any.
      given: The training examples as the task has returned them, with the names of any columns.
      sums: The results of the task's calls of `sum_over_sites`, and the counts and sums of its means.
      means: The results of its calls of `mean_over_sites`.
      releases: The source of their noise; None if they are exact.
      is_one_site: Whether these are the examples of one real site.
      preprocessing: The JSON value for `Task.for_data`; None if the task declares no preprocessing.
      regression: See `PreparedData`; None for other tasks.
      time_column: See `PreparedData`.
      draft: See `PreparedData`.
      test_rows: See `PreparedData`.
      is_public: See `PreparedData`.
      group: See `PreparedData`.
      model: The arguments of `Task.for_model`, which a run sets.
      separates: See `Site`.
    """

    name: str
    train: Examples
    test: Examples
    client_names: tuple[str, ...]
    checksum: str
    notes: tuple[str, ...]
    validation: Examples | None = None
    given: Any = None
    sums: tuple[PyTree, ...] = ()
    means: tuple[np.ndarray, ...] = ()
    releases: Releases | None = None
    is_one_site: bool = False
    preprocessing: Mapping[str, Any] | None = None
    regression: bool | None = None
    time_column: str | None = None
    draft: str | None = None
    test_rows: Sequence[tuple[str, int]] = ()
    is_public: bool = False
    group: str | None = None
    model: tuple[str, str] = ("", "")
    separates: bool = True

    @functools.cached_property
    def task(self) -> Task:
        """The task with the model, loss and metrics for these examples."""
        return get(self.name).for_data(self.preprocessing).for_model(*self.model)

    @property
    def is_table(self) -> bool:
        """Whether these are examples of the task "tabular"."""
        return self.regression is not None

    @property
    def label_settings(self) -> dict[str, Any]:
        """The settings that a table's labels determine, and that select its metrics."""
        return {"regression": self.regression, "time_column": self.time_column}

    @property
    def columns(self) -> dict[str, list[str]]:
        """The names of the columns of any tables among the inputs."""
        return _columns.of_inputs(self.given[0]) if isinstance(self.given, tuple | list) else {}

    def class_names(self, count: int) -> list[str]:
        """Returns the names of the classes, which are their numbers unless the task has named them."""
        label = (self.preprocessing or {}).get("label")
        return list(label["classes"] if isinstance(label, Mapping) else map(str, range(count)))

    def for_rows(self, count: int) -> "TaskDataset":
        """Gives a table the regularisation and the length that suit this number of training rows."""
        if self.preprocessing is None or not self.is_table:
            return self
        return dataclasses.replace(self, preprocessing={**self.preprocessing, "rows": count})

    def select(self, rules: splits.Rules) -> "TaskDataset":
        """Returns the examples that a run trains on and evaluates on, given its settings."""
        is_published = get(self.name).download is not None
        rules = dataclasses.replace(
            rules, by_client=True, separates=self.separates and not is_published
        )
        train, test, notes = self.train, self.test, list(self.notes)
        if test is train:
            train, test = splits.hold_out_test(train, rules)
            whose = "the" if train.clients is None else "each client's"
            unit = "example" if train.groups is None else "group"
            notes.append(
                f"The task {self.name} has no test data, so {'about ' * rules.is_private}"
                f"{splits.TEST_PART:.0%} of {whose} {unit}s are held out, the same in every run."
            )
        if rules.validation and self.validation is not None:
            notes.append(
                "The task has its own validation examples, so --validation holds out no others."
            )
        selected = splits.select(train, test, rules, self.validation)
        if not is_published:
            notes += splits.describe_copies(selected.train, selected.test)
        # Validation reports the same metrics as the test, so it has clients only if the test has.
        has_clients = test.clients is not None or self.validation is not None
        tested = selected.test if has_clients else dataclasses.replace(selected.test, clients=None)
        return dataclasses.replace(
            self, train=selected.train, test=tested, notes=(*notes, *selected.notes)
        )

    def locate(self, split: Examples, position: int) -> str:
        """Returns where the user finds an example, as in "row 7 of train (client north)"."""
        client = (
            ""
            if split.clients is None
            else f" (client {self.client_names[split.clients[position]]})"
        )
        return f"row {split.rows[position]} of {split.name}{client}"


def checked(name: str, data: TaskData, is_classifier: bool, first_client: int = 0) -> TaskDataset:
    """Checks the result of a task's function. `Examples` documents `first_client`."""
    given = {
        "train": (data.train, data.train_clients),
        "test": (data.test, data.test_clients),
        "validation": (data.validation, data.validation_clients),
    }
    checksum, read, clients = hashlib.sha256(), {}, {}
    for split, (examples, names) in given.items():
        if split != "train" and names is not None and (examples is None or "train" not in clients):
            raise ValueError(
                f"{split}_clients requires {split} and train_clients. Pass both, or remove it."
            )
        if examples is None and split != "train":
            continue
        _check_columns(data.train, split, examples)
        try:
            read[split] = _read_split(split, examples, is_classifier, checksum)
        except BadValueError as error:
            client = np.ravel(() if names is None else names)[error.row : error.row + 1]
            of_client = "".join(f" (client {name})" for name in client)
            raise ValueError(f"{error.problem}{of_client}. {error.fix}") from None
        if names is not None:
            clients[split] = _as_clients(f"{split}_clients", names, read[split].size)

    client_names: tuple[str, ...] = ()
    if clients:
        unique, indices = np.unique(np.concatenate(list(clients.values())), return_inverse=True)
        client_names = tuple(map(str, unique.tolist()))
        checksum.update(indices.astype(np.int64).tobytes())
        by_split = np.split(indices, np.cumsum([read[split].size for split in clients]))
        for split, of_split in zip(clients, by_split, strict=False):
            read[split] = dataclasses.replace(read[split], clients=of_split)

    is_table = isinstance(data, PreparedData)
    if is_on_training := splits.are_same(data.train, data.test):
        read["test"] = dataclasses.replace(read["test"], contents=None)
    keys = {split: x.contents for split, x in read.items() if x.contents is not None}
    if isinstance(data, PreparedData):
        contents = data.contents
    else:
        contents = copies.find([read[split] for split in keys], list(keys.values()))
    for split, of_split in zip(keys, contents, strict=True):
        read[split] = dataclasses.replace(read[split], contents=of_split)

    read["train"] = dataclasses.replace(read["train"], first_client=first_client)
    if data.train_groups is not None:
        named = _as_clients("train_groups", data.train_groups, read["train"].size, "group")
        groups = np.unique(named, return_inverse=True)[1]
        checksum.update(groups.astype(np.int64).tobytes())
        read["train"] = dataclasses.replace(
            read["train"],
            groups=groups,
            names=named.astype(str),
            groups_identify=not is_table,  # The contents of a table include its identifiers.
        )
    if data.test_groups is not None:
        if data.test is None or data.train_groups is None:
            raise ValueError("test_groups requires test and train_groups. Pass both, or remove it.")
        tested = _as_clients("test_groups", data.test_groups, read["test"].size, "group").astype(
            str
        )
        numbers = dict(zip(named.astype(str).tolist(), groups.tolist(), strict=True))
        of_test = [numbers.setdefault(name, len(numbers)) for name in tested.tolist()]
        if not is_on_training:
            read["test"] = dataclasses.replace(
                read["test"], groups=np.array(of_test), names=tested, groups_identify=not is_table
            )

    return TaskDataset(
        name,
        read["train"],
        read.get("test", read["train"]),
        client_names,
        checksum.hexdigest(),
        (splits.ON_TRAINING,) * is_on_training,
        read.get("validation"),
        data.train,
    )


def _read_split(name: str, examples: Any, is_classifier: bool, checksum: Any) -> Examples:
    """Checks the examples of one argument of `TaskData`, and adds them to the checksum."""
    if isinstance(examples, tuple | list) and len(examples) in (2, 3):
        _refuse_gaps_in_arrays(name, tuple(examples))
        source = example_readers.of(name, _as_arrays(name, examples, is_classifier))
        labels, keys = _scan(name, source, checksum)
    else:
        try:
            source = example_readers.of(name, examples)
            labels, keys = _scan(name, source, checksum)
        except BadValueError:
            raise
        except (ValueError, TypeError):
            # A missing value shows as an example of another type, as may anything that is no source.
            with contextlib.suppress(TypeError, LookupError):
                _refuse_gaps_in_source(name, examples)
            raise
    return Examples.of(source, labels=labels, contents=keys)


def _refuse_gaps_in_arrays(split: str, examples: tuple[Any, ...]) -> None:
    """Refuses the missing values that could not be converted. `_scan` finds the others."""
    for name, values in _named_arrays(split, examples):
        if np.ma.isMaskedArray(values):
            is_searched = len(examples) == 2  # Otherwise, the reader checks that their weight is 0.
        elif isinstance(values, np.ndarray):
            is_searched = values.dtype == object or (len(examples) == 3 and values is examples[2])
        else:
            is_searched = isinstance(values, list) or hasattr(values, "iloc")
        if is_searched:
            missing_values.refuse_missing_in(name, values)


def _refuse_gaps_in_source(split: str, source: Any) -> None:
    if len(source) >= 2**31:  # It repeats itself without end.
        return
    ends = [dict(_named_arrays(split, source[row])) for row in (0, len(source) - 1)]
    # A part that no example has, such as the targets of an autoencoder, is not missing.
    absent = {name for name in ends[0] if all(end.get(name) is None for end in ends)}
    for row in range(len(source)):
        for name, values in _named_arrays(split, source[row]):
            if name not in absent:
                missing_values.refuse_missing_in(name, np.asanyarray(values)[None], [row])


def _named_arrays(split: str, parts: Any) -> Iterator[tuple[str, Any]]:
    def is_leaf(x: Any) -> bool:
        # A list of numbers is an array, whereas a list of arrays is a container.
        is_list = isinstance(x, list)
        return x is None or (is_list and not any(map(np.ndim, jax.tree.leaves(x))))

    for part, tree in zip(_PARTS, parts, strict=False):
        for path, leaf in jax.tree.leaves_with_path(tree, is_leaf=is_leaf):
            yield f"The array {part}{jax.tree_util.keystr(path)} of {split}", leaf


def _check_columns(training: Any, split: str, others: Any) -> None:
    """Tables become arrays by position, so the labels of pandas must agree."""
    train, test = (
        {path: trees.pandas_labels(x)[1:] for path, x in jax.tree.leaves_with_path(examples)}
        for examples in (training, others)
    )
    for path in train.keys() & test.keys():
        if train[path] and test[path] and train[path] != test[path]:
            raise ValueError(
                f"train and {split} have different columns: {train[path][0]!s:.200} and "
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
    sizes = [np.shape(x)[0] for x in (inputs, targets) if getattr(x, "shape", ())]
    if len(set(sizes)) > 1:
        raise ValueError(
            f"{name} has {sizes[0]:,} inputs, but {sizes[1]:,} targets. Pass one of each per example."
        )
    return inputs, targets, *weights


def _as_clients(name: str, clients: Any, size: int, kind: str = "client") -> np.ndarray:
    """Returns `[size]` integers or strings."""
    missing_values.refuse_masked(name, clients)
    values = np.asarray(clients)
    if values.shape != (size,):
        raise ValueError(
            f"{name} has shape {list(values.shape)}, but there are {size:,} examples. Pass one {kind} "
            "per example."
        )
    if values.dtype.kind == "U" and missing_values.is_missing(clients).any():
        values = np.array(clients, object)  # NumPy would turn NaN into a client named "nan".
    for row, value in enumerate(values.tolist() if values.dtype.kind in "Of" else ()):
        is_whole = isinstance(value, float) and value.is_integer()
        if not (is_whole or isinstance(value, str | int | np.integer)):
            raise ValueError(
                f"{name}[{row}] is {value!r}. Give every example a {kind}, as an integer or a string."
            )
    if values.dtype.kind == "O":  # As from pandas.
        values = np.array(values.tolist())
    return values.astype(np.int64) if values.dtype.kind == "f" else values


def _scan(name: str, source: Reader, checksum: Any) -> tuple[np.ndarray | None, np.ndarray]:
    """Checks all numbers and adds them to the checksum. Returns any labels, and the keys of copies."""
    example_bytes = sum(x.nbytes for x in jax.tree.leaves(source.take(np.zeros(1, int))))
    piece_size = max(1, _PIECE_BYTES // max(1, example_bytes))
    labels, keys = [], []
    for start in range(0, source.size, piece_size):
        rows = np.arange(start, min(start + piece_size, source.size))
        piece = source.batch(rows[None])
        for array, leaf in _named_arrays(name, piece):
            if leaf is not None:
                missing_values.refuse_missing_in(array, leaf[0], rows)
                with jax.enable_x64(False):  # The trainer computes without 64-bit types.
                    missing_values.refuse_overflow(array, leaf[0], rows)
                checksum.update(trees.form(leaf).encode() + leaf.tobytes())
        keys.append(copies.keys_of(records_of(jax.tree.map(lambda x: x[0], piece[:2]))))
        if (of_piece := _labels_in(piece[1])) is not None:
            labels.append(of_piece)
    return np.concatenate(labels) if labels else None, np.concatenate(keys)


def _labels_in(targets: PyTree) -> np.ndarray | None:
    labels = targets if hasattr(targets, "dtype") else custom_loss.entry(targets, "labels")
    is_one_per_example = isinstance(labels, np.ndarray) and labels.ndim == 2
    return labels[0].astype(np.int32) if is_one_per_example and labels.dtype.kind in "iub" else None
