"""Validates a model on the held-out data of all sites, and keeps the best one."""

import contextlib
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np

from ccl_jax import trees
from ccl_jax._core.batch import Batch
from ccl_jax.runs.storage import formats
from ccl_jax.runs.storage.directory import RunDirectory, plain
from ccl_jax.sites.arrays import _result, _scores, _sharing, _step_logs
from ccl_jax.sites.arrays._data import HeldOutData
from ccl_jax.sites.arrays._early_stopping import EarlyStopping, Plateau
from ccl_jax.sites.arrays._program import Model, UserProgram
from ccl_jax.sites.arrays._scores import Criterion, Row
from ccl_jax.sites.arrays._sharing import Best, Pooled, Scores
from ccl_jax.sites.driver.step.exchange import Exchange
from ccl_jax.training import class_metrics
from ccl_jax.training.recipe import RequiredDecay
from ccl_jax.training.scorer import Scorer

PyTree = Any

VALIDATION_FILE = "validation.jsonl"

# The padded batches of a private run can hold the whole dataset.
_MAX_PRIVATE_BATCH_SIZE = 256


class ValidationOptions(NamedTuple):
    """The checked arguments of `train_at_site` on validation."""

    data: HeldOutData
    every: int | None
    early_stopping: int | None
    is_shared: bool
    metrics: tuple[str, ...]
    criterion: Criterion


class Verdict(NamedTuple):
    """The lines that describe a validation, and whether the run should end."""

    message: str
    warnings: list[str]
    stops: bool


class Validation:
    """One site's part in the validations of a run. Creating it checks the shapes of the data.

    Args:
      program: The step.
      options: The options.
      names: The names of all sites.
      exchange: Moves the messages.
      directory: The run directory.
      reading: A lock that is held while the data are read.
      batch_size: The number of examples that this site computes per training step.

    Attributes:
      options: The options.
      earliest_stop: The first step at which early stopping may end the run.
    """

    def __init__(
        self,
        program: UserProgram,
        options: ValidationOptions,
        names: Sequence[str],
        exchange: Exchange,
        directory: RunDirectory,
        reading: contextlib.AbstractContextManager[Any],
        batch_size: int,
    ) -> None:
        self._program, self.options = program, options
        self._directory, self._reading = directory, reading
        self._names = {str(number): name for number, name in enumerate(names)}
        self._exchange, self._site = exchange, exchange.site
        self._scorer = _make_scorer(program, options, batch_size)
        schedule = program.parts.schedule
        self.earliest_stop = schedule.steps if isinstance(schedule, RequiredDecay) else 0
        self._stopping = None
        if options.early_stopping is not None:
            self._stopping = EarlyStopping(options.early_stopping, self.earliest_stop, directory)

    def restore(self, step: int) -> None:
        """Discards the validations after the step from which the run continues."""
        _step_logs.drop_rows_after(self._directory.path / VALIDATION_FILE, step)
        if self._stopping is not None:
            self._stopping.after(step)

    def is_due(self, step: int) -> bool:
        """Whether the model is validated after this step."""
        return self.options.every is not None and step % self.options.every == 0

    def run(self, step: int, trained: PyTree, model_state: PyTree, is_last: bool) -> Verdict:
        """Validates a model with the other sites, and saves it if it is the best."""
        model = self._program.complete(trained, model_state)
        own = self._evaluate(model)
        pooled = self._pool(step, own)
        if not pooled.have_same_best:  # A site was absent, or was stopped before it could save.
            self.share_best((trained, model_state))
        row: Row = {"step": step, "sites": pooled.sites, "pooled": pooled.class_metrics}
        shown = self._describe(row, own.entry)
        _step_logs.write_row(self._directory.path / VALIDATION_FILE, shown)
        criterion, best = self.options.criterion, self._saved_best()
        improves = _scores.improves(row, best, criterion)
        if improves:
            best = row
            self._save(model, row)
        stops = False
        if self._stopping is not None:
            is_finite = _scores.valid_sites(row, criterion.metric) == row["sites"].keys()
            stops = self._stopping.update(
                step,
                pooled.plateaus,
                has_improved=best is not None and best["step"] >= step,
                is_conclusive=improves is not None and is_finite and not is_last,
            )
        return Verdict(self._message(shown), self._warnings(shown), stops)

    def has_stopped(self, step: int) -> bool:
        """Whether early stopping has ended the run, whose last step is given."""
        return self._stopping is not None and self._stopping.after(step).stops

    def share_best(self, like: tuple[PyTree, PyTree]) -> None:
        """Gives all sites the same best model; `like` is any model of `run`."""
        if not self.options.is_shared:
            return
        leaves, structure = jax.tree.flatten(like)
        own = None
        if (row := self._saved_best()) is not None:
            own = Best(row, _result.read_leaves(self._directory.path / _result.BEST_FILE, *like))
        if (best := _sharing.share_best(self._exchange, own, leaves)) is not None:
            model = self._program.complete(*jax.tree.unflatten(structure, best.leaves))
            self._save(model, best.row)

    def summary(self, step: int) -> dict[str, Any]:
        """Returns the entries of summary.json on the last and the best validation."""
        last = _step_logs.drop_rows_after(self._directory.path / VALIDATION_FILE, step)
        best, own = self._saved_best(), None
        if best and _scores.ALL_SITES in best["sites"]:  # The row lacks this site's own scores.
            like = (self._program.shapes.params, self._program.shapes.model_state)
            leaves = _result.read_leaves(self._directory.path / _result.BEST_FILE, *like)
            trained = jax.tree.unflatten(jax.tree.structure(like), leaves)
            own = self._evaluate(self._program.complete(*trained)).entry
        return {"validation": last, "best_validation": best and self._describe(best, own)}

    def _evaluate(self, model: Model) -> Scores:
        """Evaluates a model on this site's data."""
        if (examples := self.options.data.examples) is None:
            return Scores(None, {})
        with self._reading:
            sums, counts, *_ = self._scorer.totals(model, examples)
        if not sums["loss"].any():  # All examples have the weight 0.
            return Scores(None, {})
        local = class_metrics.compute(counts, self.options.metrics)
        entry = plain({"sums": sums, "class_metrics": local})
        return Scores(entry, counts if _scores.has_finite_loss(entry) else {})

    def _pool(self, step: int, own: Scores) -> Pooled:
        plateau = self._stopping.after(step - 1) if self._stopping else Plateau()
        zeros, metrics = self._scorer.zeros(), self.options.metrics
        if self.options.is_shared:
            return _sharing.pool(self._exchange, own, plateau, self._saved_best(), zeros, metrics)
        # A site that keeps its scores to itself validates like the only site of a run.
        computed = plain(class_metrics.compute(own.counts or zeros.counts, metrics))
        return Pooled({str(self._site): own.entry} if own.entry else {}, computed, [plateau])

    def _describe(self, row: Row, own: Any = None) -> dict[str, Any]:
        """Returns a validation in the form in which users see it.

        With secure sums, the row lacks this site's entry, which is then `own` if it is known.
        """
        sites, here = row["sites"], str(self._site)
        known = row | {"sites": ({here: own} if own else {}) | sites}

        def means(chosen: Any) -> dict[str, float]:
            return {name: _scores.pooled_mean(known, chosen, name) for name in self._scorer.names}

        entry = known["sites"].get(here)
        shown = {"step": row["step"], "local": entry and means([here]) | entry["class_metrics"]}
        if self.options.is_shared:
            count = len(self._names) if _scores.ALL_SITES in sites else len(sites)
            shown |= {"pooled": means(sites) | row["pooled"], "sites": count}
        invalid = {
            self._names.get(site, "some site"): names
            for site in known["sites"]
            if (names := _scores.non_finite(known, site))
        }
        return plain(shown | ({"non_finite": invalid} if invalid else {}))

    def _message(self, shown: Mapping[str, Any]) -> str:
        metric = self.options.criterion.metric
        scores = {"at this site": shown["local"], "at all sites": shown.get("pooled")}
        values = [f"{np.float64(x[metric]):.4g} {where}" for where, x in scores.items() if x]
        return (
            f"Validation {metric} after step {shown['step']:,}: {', '.join(values) or 'no data'}."
        )

    def _warnings(self, shown: Mapping[str, Any]) -> list[str]:
        metric = self.options.criterion.metric
        if "non_finite" in shown:
            return [
                f"These validation scores at {site} are not finite: {', '.join(names)}. Check its "
                "validation data for missing values and invalid labels. If they are correct, training "
                "has diverged."
                for site, names in shown["non_finite"].items()
            ]
        exchange = self._exchange
        if self.options.is_shared and exchange.is_secure and not exchange.has_all_sites:
            return [
                "While a site is absent, a validation is not pooled, because the change in the total "
                "would reveal that site's scores. It affects neither the best model nor early stopping."
            ]
        if shown.get("sites") == 0:
            return ["No connected site has validation data. Pass validation at one site or more."]
        if (scores := shown.get("pooled", shown["local"])) and scores[metric] is None:
            return [
                f"The validation {metric} is undefined, so it cannot select a model. Check that the "
                "labels are class indices, and that at least two classes occur."
            ]
        return []

    def _saved_best(self) -> Row | None:
        row = _result.read_validation(self._directory.path / _result.BEST_FILE)
        objective = self._program.parts.objective
        has_plain_loss = not (objective.class_weights or objective.label_smoothing)
        return row and formats.site_validation(row, has_plain_loss)

    def _save(self, model: Model, row: Row | None) -> None:
        path = self._directory.path / _result.BEST_FILE
        _result.save_model(path, *model, omitted=self._program.frozen_digests, validation=row)


def _make_scorer(program: UserProgram, options: ValidationOptions, site_size: int) -> Scorer:
    objective, size = program.parts.objective, program.batch.mask.shape[1]
    # A loss that depends on the whole batch still gets it, so that all sites' scores are comparable.
    if site_size < size and not program.loss_needs_whole_batch:
        size = site_size
    size = min(size, _MAX_PRIVATE_BATCH_SIZE) if objective.privacy else size
    size = min(size, objective.microbatch_size or size)
    if (examples := options.data.examples) is not None:
        batch = examples.batch(np.zeros((1, size), int))
    else:
        batch = Batch(*program.batch[:3])
    model = Model(program.layout.shapes, trees.shapes_of_one(program.model_state_shapes))
    divide = program.placement.divide if program.placement.mesh else None
    result = Scorer(
        program.parts,
        model,
        batch,
        options.metrics,
        divide=divide,
        forward_size=site_size,
        bins_auc=True,
    )
    if (metric := options.criterion.metric) not in (names := [*result.names, *options.metrics]):
        fix = (
            "Add it to validation_metrics" if metric in class_metrics.NAMES else "Pass one of these"
        )
        raise ValueError(
            f"best_metric is {metric!r}, but the metrics are {', '.join(names)}. {fix}."
        )
    return result
