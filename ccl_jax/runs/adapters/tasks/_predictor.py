"""Applies the trained models of a run of a task."""

import copy
import dataclasses
import functools
import os
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import jax
import numpy as np
from flax import linen as nn

from ccl_jax import tasks, trees
from ccl_jax._core import messages
from ccl_jax._core.constants import Jit
from ccl_jax.data.missing_values import refuse_missing, refuse_overflow
from ccl_jax.runs import preparation
from ccl_jax.runs.loaded_run import LoadedRun, Predictor
from ccl_jax.tasks import Task, tabular
from ccl_jax.tasks.text import Setup, next_token_loss
from ccl_jax.training import FunctionalModel, trimming
from ccl_jax.training.library.parameters import Layout
from ccl_jax.training.scorer import Variables

PyTree = Any

_FEW_ROWS_AT_ONCE, _ROWS_AT_ONCE = 256, 8192


class TaskPredictor(Predictor):
    """The model of a task. `Predictor` has the other attributes.

    Attributes:
      task: The task, with the run's preprocessing.
      functions: Its model, including that preprocessing.
      inputs: The shapes of a batch of the task's inputs.
      columns: The names of the columns of any DataFrames among these.
      profile: A summary of the training examples.
    """

    def __init__(
        self,
        task: Task,
        functions: FunctionalModel,
        variables: Variables,
        inputs: PyTree,
        columns: Mapping[str, list[str]],
        profile: tasks.profile.Profile,
    ) -> None:
        self.task, self.name, self.model, self.functions = task, task.name, task.model, functions
        self.shapes, self.inputs = jax.eval_shape(lambda: (variables, inputs))
        self.layout = Layout(self.shapes[0], functions.trainable or task.trainable)
        self.frozen = self.layout.frozen(variables[0])
        self.has_collections = isinstance(task.model, nn.Module)
        self.columns, self.profile = columns, profile

    def about(self) -> dict[str, Any]:
        entries = {"task": self.name, "columns": self.columns}
        if self.table is not None:
            return entries | {"preprocessing": self.table.to_json()}
        return entries | {"classes": self.text.classes if self.text else ()}

    @property
    def table(self) -> tabular.Preprocessing | None:
        """The columns and the label of the task "tabular"; None for other tasks."""
        return self.model.preprocessing if isinstance(self.model, tabular.model.Model) else None

    @property
    def text(self) -> Setup | None:
        """The columns, the label and the model of the task "text"; None for other tasks."""
        return self.model if isinstance(self.model, Setup) else None

    @property
    def label(self) -> tabular.preprocessing.Label | None:
        """The column that a built-in task predicts from a table, with its classes."""
        described = self.table or self.text
        return described.label if described else None

    @property
    def column_names(self) -> list[str]:
        """The columns that a table of inputs must have; none if the inputs do not come from columns."""
        if self.text is not None:
            return self.text.columns
        if self.table is not None:
            return [x.name for x in self.table.numeric] + [x.name for x in self.table.categorical]
        of_arrays = self.columns_by_array()
        return list(dict.fromkeys(name for names in of_arrays for name in names))

    @property
    def schema(self) -> tabular.schema.Schema:
        """The columns of numbers and categories that the model reads from a table."""
        if self.table is not None:
            return self.table.schema
        column = tabular.schema.Column
        numbers = [] if self.text else self.column_names
        label = self.label.column if self.label else column("")
        return tabular.schema.Schema(label, tuple(map(column, numbers)))

    def columns_by_array(self) -> list[list[str]]:
        """Returns the columns of each input array: those of a DataFrame, or the key of a vector."""
        names = [
            self.columns.get(name or "inputs") or ([name] if name and x.ndim == 1 else [])
            for path, x in jax.tree.leaves_with_path(self.inputs)
            for name in [trees.name_of(path)]
        ]
        return names if all(names) else []

    def inputs_of_table(self, table: Any) -> tuple[PyTree, dict[str, Any]]:
        """Reads a file or DataFrame for a user's own task. Returns the inputs and the identifiers."""
        from ccl_jax.tasks.tabular import new_rows  # Arrow starts threads when it is imported.

        if not self.column_names:
            raise ValueError(
                f"The inputs of the task {self.task.name} have no named columns, so a table cannot be "
                "matched to them. Pass arrays or an npz file, or let the task return a DataFrame."
            )
        rows = new_rows.read(table, self.column_names, self.schema)
        shapes, form = jax.tree.flatten(self.inputs)
        arrays = []
        for names, like in zip(self.columns_by_array(), shapes, strict=True):
            columns = [new_rows.numbers(rows, name, like.dtype) for name in names]
            arrays.append(np.stack(columns, axis=1) if like.ndim == 2 else columns[0])
        return jax.tree.unflatten(form, arrays), new_rows.identifiers(rows, self.schema)

    def table_outputs(
        self, run: LoadedRun, rows: Any, agent: int | None, check_scale: bool
    ) -> tuple[np.ndarray, list[str]]:
        """Applies the task "tabular" or "text" to any number of `Rows`.

        Returns:
          Each row's logits, its predicted number or its loss under a language model; and notes. A row
          without a text gets NaN.
        """
        from ccl_jax.tasks.tabular import cells, new_rows

        is_usable = np.ones(len(rows), bool)
        if self.table is not None:
            inputs, notes = new_rows.inputs(rows, self.table, check_scale)
            found = self.on_tables(run, agent)(inputs)
        else:
            is_usable = np.all([cells.is_filled(rows.column(x)) for x in self.column_names], axis=0)
            names = " or ".join(self.column_names)
            if not is_usable.any():
                raise ValueError(f"Every row of {rows.sources[0].path} lacks {names}. Add texts.")
            found, notes = self._of_texts(run, rows.select(is_usable), agent)
            if not is_usable.all():
                notes.append(
                    f"Rows without a value of {names} get no prediction: {(~is_usable).sum():,} of "
                    f"{len(rows):,}, starting with {rows.locate(int(is_usable.argmin()))}."
                )
        if not np.isfinite(found).all():
            raise ValueError("The model's outputs are not finite. Select an earlier checkpoint.")
        outputs = np.full((len(rows), *found.shape[1:]), np.nan, found.dtype)
        outputs[is_usable] = found
        return outputs, notes

    def on_tables(self, run: LoadedRun, agent: int | None) -> Callable[[PyTree], np.ndarray]:
        """Returns one model of a run as a function of a table's encoded inputs."""
        variables = self.split(run.variables(agent))

        def apply(inputs: PyTree) -> np.ndarray:
            with preparation.as_in_training(run.config):
                return self.outputs_in_pieces(variables, inputs)

        return apply

    def outputs_in_pieces(self, variables: Variables, inputs: PyTree) -> np.ndarray:
        """Applies the model of a table to any number of encoded rows, with few compilations."""
        count, pieces = len(jax.tree.leaves(inputs)[0]), []
        size = _FEW_ROWS_AT_ONCE if count <= _ROWS_AT_ONCE else _ROWS_AT_ONCE
        for start in range(0, count, size):
            rows = np.arange(start, start + size) % count
            pieces.append(
                self._forward(variables, {name: x[rows] for name, x in inputs.items()})[1]
            )
        return np.concatenate(pieces)[:count]

    def at_times(self, times: Sequence[float]) -> Predictor:
        if self.table is None or self.table.survival is None:
            return super().at_times(times)
        table = dataclasses.replace(self.table, survival=self.table.survival.at(times))
        changed = copy.copy(self)
        changed.model = self.model.clone(preprocessing=table)
        return changed

    def _of_texts(
        self, run: LoadedRun, rows: Any, agent: int | None
    ) -> tuple[np.ndarray, list[str]]:
        """Applies the model to texts of similar lengths at once, without most of their padding."""
        from ccl_jax.tasks.text import examples

        assert self.text is not None
        inputs, targets, notes = examples.tokenize(self.text, rows)
        counts, size = inputs["attention_mask"].sum(axis=1), self.task.eval_batch_size
        order, lengths, pieces = np.argsort(counts), trimming.choose_lengths(counts), []
        for some in np.split(order, range(size, len(order), size)):
            length = min(x for x in lengths if x >= counts[some].max())
            batch = {name: x[some, :length] for name, x in inputs.items()}
            both = self.predict(run, batch, agent, check_scale=False)
            pieces.append(both[1] if self.label else next_token_loss(both, targets[some, :length]))
        return np.concatenate(pieces)[np.argsort(order)], notes

    def predict(
        self, run: LoadedRun, inputs: PyTree, agent: int | None, check_scale: bool
    ) -> PyTree:
        is_path, is_frame = isinstance(inputs, str | os.PathLike), hasattr(inputs, "columns")
        reads_tables = bool(self.table or self.text)
        if reads_tables and (is_path or is_frame):
            from ccl_jax.tasks.tabular import new_rows

            rows = new_rows.read(inputs, self.column_names, self.schema)
            outputs, notes = self.table_outputs(run, rows, agent, check_scale)
            for note in notes:
                messages.warn(note)
            if self.table is not None and self.table.survival is not None:
                return self.table.survival.risks(outputs)
            has_classes = self.label and self.label.classes
            return np.asarray(jax.nn.softmax(outputs)) if has_classes else outputs
        is_dictionary = isinstance(inputs, Mapping)
        if reads_tables and not (is_dictionary and inputs.keys() == self.inputs.keys()):
            raise ValueError(
                f"{run.name} was trained on a table. Pass a DataFrame or a file's path."
            )
        if is_path or (is_frame and self.task.preprocess is not None and self.column_names):
            inputs, _ = self.inputs_of_table(inputs)
        tasks.columns.check(tasks.columns.of_inputs(inputs), self.columns, run.name)
        refuse_missing("The input", inputs)
        inputs = jax.tree.map(_as_array, inputs)
        if any(leaf.ndim == 0 for leaf in jax.tree.leaves(inputs)):
            raise ValueError(
                "The input has single numbers instead of arrays [examples, ...]. Convert lists with "
                "numpy.asarray."
            )
        variables = self.split(run.variables(agent))
        with preparation.as_in_training(run.config):
            refuse_overflow("The input", inputs)
            if check_scale:
                self.profile.check_scale(inputs)
            return self._forward(variables, inputs)

    def apply(self, variables: dict[str, PyTree], inputs: PyTree) -> PyTree:
        """Applies the model with some `variables(agent)`, without checks and without compiling it."""
        return self.functions.forward(self.split(variables), inputs)

    @functools.cached_property
    def _forward(self) -> Callable[..., PyTree]:
        return Jit(self.functions.forward)


def _as_array(x: Any) -> Any:
    return x if isinstance(x, jax.Array) else np.asarray(x)
