"""Decides which bad values in a site's data stop it, and describes them.

The messages quote the data, so they never leave the site.
"""

import functools
from collections.abc import Iterator

import jax
import numpy as np

from ccl_jax import trees
from ccl_jax._core.batch import Batch
from ccl_jax.sites.arrays._data import HeldOutData, SiteData
from ccl_jax.sites.arrays._program import Model, UserProgram
from ccl_jax.sites.arrays._validation import ValidationOptions
from ccl_jax.training import scorer
from ccl_jax.training.library import bad_data, examples
from ccl_jax.training.library.bad_data import Finding

# The padded batches of a private run can hold the whole dataset.
_PRIVATE_BATCH_SIZE = 8


def check_labels(program: UserProgram, name: str, data: SiteData | HeldOutData) -> None:
    """Raises ValueError for a label without a logit, which would end the run at some later step."""
    if program.parts.objective.loss_fn is not None or data.examples is None:
        return
    variables = (program.layout.shapes, trees.shapes_of_one(program.model_state_shapes))
    classes = bad_data.count_logits(program.parts, variables, program.batch.inputs)
    if data.scan.largest_label >= classes:
        label = bad_data.largest_label(data.examples)
        raise ValueError(
            f"The {name} contain the label {label.value} in row {label.row}, but the model has only "
            f"{classes} logits. Number the classes from 0, in the same way at all sites."
        )
    examples.check_labels(f"the {name}", data.examples)


class DataCheck:
    """Tests a site's data with the initial model. Nothing is compiled unless a value is suspect.

    Args:
      program: The step.
      data: The training data.
    """

    def __init__(self, program: UserProgram, data: SiteData) -> None:
        self._program, self._data = program, data
        self._is_private = program.parts.objective.privacy is not None
        size = scorer.at_once(program.parts, data.site_batch_size)
        self._size = min(size, _PRIVATE_BATCH_SIZE) if self._is_private else size

    def before_training(self, steps: int, validation: ValidationOptions | None) -> Iterator[str]:
        """Raises ValueError for a value that would spoil the run, and yields warnings about others."""
        data = self._data
        for problem, is_non_finite in self._problems("data", data, is_training=True):
            # A refusal would show the other sites that such an example exists.
            if self._is_private:
                yield f"{problem} A private step ignores examples whose gradient is not finite."
                continue
            is_drawn = data.is_whole_batch and steps * data.site_batch_size >= data.examples.size
            if not is_non_finite or (is_drawn and not self._program.skips_non_finite):
                raise ValueError(problem)
            yield problem
        if validation is None:
            return
        # A masked total cannot omit the score of one site.
        is_masked = validation.is_shared and self._program.parts.network.secure_sums
        for problem, is_non_finite in self._problems("validation", validation.data, False):
            if is_masked if is_non_finite else not self._is_private:
                raise ValueError(problem)
            yield problem

    def bad_value_in(self, batch: Batch, rows: np.ndarray) -> str | None:
        """Describes the value that makes the batch of these examples fail, if there is one."""

        def read(positions: np.ndarray) -> Batch:
            return jax.tree.map(lambda x: np.asarray(x)[0][positions], Batch(*batch[:3]))

        # A masked NaN leaves the loss finite, but can still reach the gradient.
        test = self._loss_test(is_training=True, with_gradient=bad_data.has_non_finite(batch))
        if found := self._bad_value(test, read, np.arange(len(rows))):
            return _explain(found._replace(row=int(rows[found.row])), "data", self._data)
        return None

    def summary(self) -> str:
        """Describes data in which no bad value was found."""
        data = self._data
        if self._is_private:
            return "One example cannot cause this in a private run."
        if data.scan.has_non_finite:
            with data.reader.lock:
                if found := next(bad_data.non_finite_values(data.examples), None):
                    return f"{_describe(found, 'data', data)}, which may be the cause."
        return (
            "This site's data have no missing values, and their largest magnitude is "
            f"{data.scan.largest_magnitude:.3g}."
        )

    def _problems(
        self, name: str, data: SiteData | HeldOutData, is_training: bool
    ) -> Iterator[tuple[str, bool]]:
        """Yields at most one message, with whether the value makes the loss or gradient non-finite."""
        if (examples := data.examples) is None:
            return
        first = examples.batch(np.zeros((1, 1), int))
        has_ids = bad_data.has_ids(first.inputs)
        has_own_loss = self._program.parts.objective.loss_fn is not None
        has_labels = has_own_loss and bad_data.has_ids(first.labels)
        # The time that a private site needs must not depend on one example either.
        if self._is_private and (found := next(bad_data.non_finite_values(examples), None)):
            yield f"{_describe(found, name, data)}.", False
            return
        if not (has_ids or has_labels or data.scan.has_non_finite):
            return
        rows = bad_data.sample(examples, self._size)
        test = self._loss_test(is_training, with_gradient=is_training and data.scan.has_non_finite)
        if found := self._bad_value(test, examples.batch, rows):
            yield _explain(found, name, data), True
        elif has_ids and (found := self._bad_value(self._lookup_test, examples.batch, rows)):
            problem = (
                f"{_describe(found, name, data)}, with which the model indexes beyond the end of an "
                "array, such as an embedding table. JAX would use another entry. Number the ids from 0, "
                "enlarge the table, or clip the ids in the model."
            )
            yield problem, False

    def _bad_value(
        self, test: bad_data.Test, read: bad_data.Read, rows: np.ndarray
    ) -> Finding | None:
        """A site stops only if a value is known to be the cause."""
        return next((x for x in bad_data.search(test, read, rows, self._size) if x.array), None)

    def _loss_test(self, is_training: bool, with_gradient: bool) -> bad_data.Test:
        return bad_data.loss_test(self._program.parts, [self._model], is_training, with_gradient)

    @functools.cached_property
    def _lookup_test(self) -> bad_data.Test:
        return bad_data.lookup_test(self._program.parts, self._model)

    @functools.cached_property
    def _model(self) -> Model:
        initial = self._program.initial
        model = Model(initial.params, initial.model_state)
        return model if isinstance(initial, Model) else trees.map_stacked(lambda x: x[0], model)


def _describe(found: Finding, argument: str, data: SiteData | HeldOutData) -> str:
    """Returns a sentence without its full stop. `argument` is "data" or "validation"."""
    place, position = f"row {found.row}", found.position
    if names := data.columns.get(found.array):
        place += f", column {names[position[-1] if position else 0]!r}"
    elif position:
        place += f", column {position[0]}" if len(position) == 1 else f", position {list(position)}"
    return f"At this site, {argument} has {found.value_in_words} in {place} of the {found.array}"


def _explain(found: Finding, name: str, data: SiteData | HeldOutData) -> str:
    fix = "Remove that example or replace the value, and do the same for any others."
    if np.isfinite(found.value):
        fix = "Labels and token ids must be within the range of the model, which starts at 0."
    place = _describe(found, name, data)
    return f"{place}, with which the loss or its gradient is not finite. {fix}"
