"""The evaluator of every run. It returns one row for each model and example.

    results = evaluator(stacked)
    rows = results.of_consensus()
    evaluator.scorer.compute(results.totals(rows, positions))  # The metrics of any examples.

Usually, an example's row does not depend on its batch, and one pass of a model serves all subsets. A
loss that compares examples, or a metric with one value per batch, needs batches within the subsets.
Callers therefore name the *cells* from which they will build subsets, such as the clients.
"""

import dataclasses
import functools
import itertools
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import jax
import numpy as np

from ccl_jax._core.batch import Batch
from ccl_jax.data.examples import Examples, positions_by
from ccl_jax.devices.parallel import Plan
from ccl_jax.training import FunctionalModel, averaging, device_rows, stacks
from ccl_jax.training.custom_loss import LossFn
from ccl_jax.training.device_rows import CONSENSUS, DeviceRows, Models, Pages
from ccl_jax.training.library import arguments, model_checks
from ccl_jax.training.metrics import Metric
from ccl_jax.training.objective import Objective
from ccl_jax.training.scorer import Rows, Scorer, Variables
from ccl_jax.training.scores import Totals

PyTree = Any

Lengths = Callable[[int, int], list[int]]
"""Maps the examples of a last batch and the batch size to the lengths in which it is evaluated."""

# The rows of so many bytes are kept, for further metrics of the same models.
_KEPT_BYTES = 1 << 30

# Each padded length costs a compilation, so the lengths differ by this factor.
_LENGTH_FACTOR, _MIN_LENGTH = 4, 8

# A larger relative effect of another batch is not explained by rounding in float32.
_ROUNDING = 1e-5


@dataclasses.dataclass(frozen=True)
class Tested:
    """A model with its loss, as a `scorer.Task`. Runs with an equal one share their executables.

    Its variables are those of `device_rows.with_frozen`.

    Attributes:
      bind: Returns the model, given its frozen arrays.
      prepare: `prepare(inputs, None)` converts stored inputs to those of the model, if these differ.
      loss_fn: As in `Objective`, and so are `class_weights` and `label_smoothing`.
    """

    bind: Callable[[PyTree], FunctionalModel]
    prepare: Callable[[PyTree, jax.Array | None], PyTree] | None = None
    loss_fn: LossFn | None = dataclasses.field(default=None, hash=False)
    class_weights: tuple[float, ...] = ()
    label_smoothing: float = 0.0
    trainable: None = None

    @functools.cached_property
    def objective(self) -> Objective:
        """The loss."""
        weights, smoothing = self.class_weights, self.label_smoothing
        return Objective(
            len(weights), class_weights=weights, label_smoothing=smoothing, loss_fn=self.loss_fn
        )

    def checked_batch(self, batch: Batch) -> Batch:
        """Converts a batch of a `Reader` to JAX arrays `[1, batch, ...]`."""
        convert = arguments.stacked_batch if self.loss_fn is None else arguments.stacked_examples
        return Batch(*convert(*batch, rows=1))

    def outputs(self, variables: Variables, inputs: PyTree) -> PyTree:
        """Applies the model in evaluation mode."""
        params, (model_state, frozen) = variables
        model = model_checks.for_step(self.bind(frozen), is_classifier=self.loss_fn is None)
        inputs = self.prepare(inputs, None) if self.prepare else inputs
        return model.evaluate(params, model_state, inputs)


class Evaluator:
    """Evaluates the models of a run's agents, and their mean. All processes must call it together.

    Args:
      task: The model and its loss.
      shapes: The shapes of one agent's `(params, model_state)`.
      frozen: The arrays that all agents share.
      examples: The test examples.
      metrics: As for `Scorer`.
      batch_size: The number of examples that a model sees at once.
      plan: The placement of the agents; by default on one device.
      together: The result of `device_rows.models_at_once`.

    Attributes:
      task: The argument, and so is `examples`.
      scorer: Computes the metrics from totals.
    """

    def __init__(
        self,
        task: Tested,
        shapes: Variables,
        frozen: PyTree,
        examples: Examples,
        metrics: Sequence[str | Metric],
        batch_size: int,
        plan: Plan | None = None,
        together: int = 1,
    ) -> None:
        self._arguments = (task, shapes, frozen, metrics, batch_size)
        self.task, self.examples, self._plan = task, examples, plan or Plan()
        self._frozen = self._plan.copy_to_all(frozen)
        self._variables = device_rows.with_frozen(shapes, self._frozen)
        self._is_per_example = task.loss_fn is None and task.bind(frozen).per_sample
        if self._is_per_example:  # Any size gives the same rows, so every lane can get a batch.
            lanes = self._plan.devices * together
            fitting = 2 * device_rows.PAGE_BYTES // stacks.bytes_of(examples.batch_shapes((1, 1)))
            batch_size = max(1, min(batch_size, math.ceil(min(examples.size, fitting) / lanes)))
        self.scorer = Scorer.of(task, self._variables, examples, metrics, batch_size)
        self._rows = DeviceRows(task, self.scorer, examples, self._plan, together)
        self._arrangements: dict[tuple[bytes, Lengths], list[Pages]] = {}
        self._accepts = functools.cache(self._accepts_length)

    def __call__(self, stacked: Variables) -> "Results":
        """Evaluates the agents' `(params, model_state)`, whose leaves are `[agents, ...]`."""
        stacked = self._plan.on_mesh(stacked)
        consensus, distance, are_identical = averaging.average(stacked, self._plan)
        return Results(self, Models(stacked, consensus, self._frozen), distance, are_identical)

    def prepare(self, stacked: Variables) -> None:
        """Compiles the programs with which a call evaluates models of these shapes."""
        if self._is_per_example:  # Otherwise, the programs depend on how the loss treats a batch.
            self._rows.prepare(self(stacked)._models, self._arrange(None, _full)[0])

    def of_one(self, variables: Variables) -> "Results":
        """Evaluates one model, which takes the place of the consensus and of every agent's model."""
        models = Models(None, self._plan.copy_to_all(variables), self._frozen)
        return Results(self, models, 0.0, are_identical=True)

    def on(self, positions: np.ndarray, batch_size: int | None = None) -> "Evaluator":
        """Returns the evaluator of some examples on one device, with a further limit on its batches."""
        return self.on_others(self.examples.select(positions), batch_size)

    def on_others(self, examples: Examples, batch_size: int | None = None) -> "Evaluator":
        """Like `on`, for any examples."""
        task, shapes, frozen, metrics, usual = self._arguments
        return Evaluator(task, shapes, frozen, examples, metrics, min(usual, batch_size or usual))

    def _arrange(self, cells: np.ndarray | None, lengths: Lengths) -> list[Pages]:
        """Returns batches within the cells. Examples in a cell below 0 are omitted."""
        cells = np.zeros(self.examples.size, int) if cells is None else cells
        if (key := (cells.tobytes(), lengths)) not in self._arrangements:
            groups = (x for cell, x in positions_by(cells).items() if cell >= 0)
            batches = (batch for group in groups for batch in self._batches(group, lengths))
            self._arrangements[key] = self._rows.arrange(batches)
        return self._arrangements[key]

    def _batches(self, positions: np.ndarray, lengths: Lengths) -> Iterator[tuple[np.ndarray, int]]:
        size = self.scorer.batch_size
        full, rest = divmod(len(positions), size)
        last, start = lengths(rest, size) if rest else [], 0
        for length in [size] * full + (last if all(map(self._accepts, last)) else [size]):
            yield positions[start : start + length], length
            start += length

    def _accepts_length(self, length: int) -> bool:
        return self.scorer.accepts(self._variables, self.examples.batch_shapes((1, length)))


class Results:
    """The rows of some models. They are computed when they are first needed.

    Attributes:
      distance: The consensus distance.
      are_identical: Whether all agents have the same model, which is then evaluated only once.
    """

    def __init__(
        self, evaluator: Evaluator, models: Models, distance: float, are_identical: bool
    ) -> None:
        self._evaluator, self._models = evaluator, models
        self.distance, self.are_identical = distance, are_identical
        self._kept: dict[tuple[int, bytes], Rows] = {}
        self._misfits: dict[str, np.ndarray] = {}
        self._depends_on_batch = False
        self._lengths: Lengths = _full
        if not evaluator._is_per_example:
            self._calibrate()

    @property
    def are_sums(self) -> bool:
        """Whether the metrics of any subset follow from sums over the same rows, which is cheap."""
        needs = self._evaluator.scorer.needs
        return not (needs.logits or needs.outputs or self._depends_on_batch)

    def of_consensus(self, cells: np.ndarray | None = None) -> Rows:
        """Returns the rows of the consensus model. `cells` is `[examples]` integers from 0."""
        return next(self.of_agents([CONSENSUS], cells))

    def of_agents(self, agents: Sequence[int], cells: np.ndarray | None = None) -> Iterator[Rows]:
        """Yields the rows of these agents' models."""
        cells, evaluator = cells if self._depends_on_batch else None, self._evaluator
        key = b"" if cells is None else cells.tobytes()
        numbers = [CONSENSUS] * len(agents) if self.are_identical else list(agents)
        most = max(1, _KEPT_BYTES // (evaluator.examples.size * evaluator._rows.row_bytes))
        for start in range(0, len(numbers), most):
            some = numbers[start : start + most]
            if new := [x for x in dict.fromkeys(some) if (x, key) not in self._kept]:
                if len(self._kept) + len(new) > most:
                    self._kept, new = {}, list(dict.fromkeys(some))
                found = self._compute(np.array(new)[:, None], cells, self._lengths)
                self._kept |= {(x, key): _take(found, k) for k, x in enumerate(new)}
            yield from [self._kept[number, key] for number in some]

    def of_owners(self, owners: np.ndarray, cells: np.ndarray) -> Rows:
        """Returns each example's row from the model `owners [examples]`, which is one in each cell."""
        if self.are_identical:
            return self.of_consensus(cells)
        by_owner = positions_by(owners)
        key = cells.tobytes() if self._depends_on_batch else b""
        if not all((owner, key) in self._kept for owner in by_owner):
            if self._depends_on_batch:
                return _take(self._compute(owners[None], cells, self._lengths), 0)
            return _take(self._compute(owners[None], owners - CONSENSUS, _padded), 0)
        parts = [_take(self._kept[owner, key], x) for owner, x in by_owner.items()]
        order = np.argsort(np.concatenate(list(by_owner.values())))
        return jax.tree.map(lambda *x: np.concatenate(x)[order], *parts)

    def totals(self, rows: Rows, positions: Any = ...) -> Totals:
        """Sums all rows, or those at some positions, which must be whole cells."""
        return self.totals_of(rows, {0: np.arange(self._evaluator.examples.size)[positions]})[0]

    def totals_of(self, rows: Rows, subsets: Mapping[int, np.ndarray]) -> dict[int, Totals]:
        """Returns the `totals` of each array of positions."""
        found = self._evaluator.scorer.totals_of(rows, list(subsets.values()))
        for totals, (name, misfit) in itertools.product(found, self._misfits.items()):
            totals.sums[name][:, 2] = misfit
        return dict(zip(subsets, found, strict=True))

    def _compute(self, choices: np.ndarray, cells: np.ndarray | None, lengths: Lengths) -> Rows:
        return self._evaluator._rows(
            self._models, self._evaluator._arrange(cells, lengths), choices
        )

    def _calibrate(self) -> None:
        """Finds out how the loss treats a batch. Untrained outputs may be too constant to show it."""
        scorer, examples = self._evaluator.scorer, self._evaluator.examples
        # An odd number of examples that do not fill a batch is affected by padding and by splitting.
        count = (min(scorer.batch_size, examples.size) // 2) | 1
        probe, variables = (
            np.linspace(0, examples.size - 1, count).astype(int),
            self._models.of_consensus(),
        )
        expected = sums = scorer.totals(variables, examples, probe).sums
        if (
            scorer.shapes.scalars and examples.has_weights
        ):  # Any batch may show a scalar's weighting.
            sums = scorer.totals(variables, examples).sums
        self._misfits = {name: sums[name][:, 2] for name in scorer.shapes.scalars}

        def agrees(rows: Rows) -> bool:
            found = self.totals(rows, probe).sums
            return all(_agree(found[name], expected[name]) for name in expected)

        if not scorer.shapes.scalars and agrees(self.of_consensus()):
            return
        # The mask cannot remove padding from a scalar metric.
        lengths = _split if scorer.shapes.scalars else _padded
        only_probe = np.isin(np.arange(examples.size), probe) - 1
        is_exact = agrees(_take(self._compute(np.array([[CONSENSUS]]), only_probe, lengths), 0))
        self._kept, self._depends_on_batch = {}, True
        self._lengths = lengths if is_exact else _whole


def _take(rows: Rows, index: Any) -> Rows:
    return jax.tree.map(lambda x: x[index], rows)


def _full(examples: int, batch_size: int) -> list[int]:
    return [batch_size]


def _padded(examples: int, batch_size: int) -> list[int]:
    length = batch_size
    while length // _LENGTH_FACTOR >= max(examples, _MIN_LENGTH):
        length //= _LENGTH_FACTOR
    return [length]


def _split(examples: int, batch_size: int) -> list[int]:
    powers = (2**bit for bit in reversed(range(batch_size.bit_length())))
    return [power for power in powers if examples & power]


def _whole(examples: int, batch_size: int) -> list[int]:
    return [examples]


def _agree(found: np.ndarray, expected: np.ndarray) -> bool:
    """Compares two entries of `Sums` in the weighting that fits. A diverged model shows nothing."""
    weighting = found[:, 2].argmin()
    total, expected_total = found[weighting, 0], expected[weighting, 0]
    return math.isclose(total, expected_total, rel_tol=_ROUNDING) or math.isnan(expected_total)
