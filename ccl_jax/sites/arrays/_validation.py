"""Validates a model on the held-out data of all sites, and keeps the best one."""

import contextlib
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np

from ccl_jax import trees
from ccl_jax._library import batching
from ccl_jax.runs.directory import RunDirectory, plain
from ccl_jax.sites.arrays import _early_stopping, _result, _scores, _step_logs
from ccl_jax.sites.arrays._data import HeldOutData
from ccl_jax.sites.arrays._early_stopping import EarlyStopping, Plateau
from ccl_jax.sites.arrays._program import Model, UserProgram
from ccl_jax.sites.arrays._scores import Criterion, Row
from ccl_jax.sites.driver.step.exchange import Exchange
from ccl_jax.sites.driver.task import PyTree
from ccl_jax.training import class_metrics
from ccl_jax.training.recipe import RequiredDecay
from ccl_jax.training.scorer import Scorer
from ccl_jax.training.scores import pool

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
        self._exchange, self._directory, self._reading = exchange, directory, reading
        self._names = {str(number): name for number, name in enumerate(names)}
        (self._site,) = exchange.here
        self._scorer = _make_scorer(program, options, batch_size)
        objective, schedule = program.parts.objective, program.parts.schedule
        # Before format 6, the validation loss ignored these.
        self._has_same_loss = not (objective.class_weights or objective.label_smoothing)
        self.earliest_stop = schedule.steps if isinstance(schedule, RequiredDecay) else 0
        self._stopping = None
        if options.early_stopping is not None:
            self._stopping = EarlyStopping(options.early_stopping, self.earliest_stop, directory)
        # The best validation of which this site knows; it may have missed that step.
        self._best = self._saved_best()

    def restore(self, step: int) -> None:
        """Discards the validations after the step from which the run continues."""
        _step_logs.drop_rows_after(self._directory.path / VALIDATION_FILE, step)
        if self._stopping is not None and (every := self.options.every):
            best_step = min(step, self._best["step"]) if self._best else step
            self._stopping.restore(step, step // every - best_step // every)

    def is_due(self, step: int) -> bool:
        """Whether the model is validated after this step."""
        return self.options.every is not None and step % self.options.every == 0

    def run(self, step: int, trained: PyTree, model_state: PyTree, is_last: bool) -> Verdict:
        """Validates a model with the other sites, and saves it if it is the best."""
        model = self._program.complete(trained, model_state)
        reports = self._gather("validation", self._report(step, model), self._is_valid_report)
        self._best = _scores.latest(self._migrated(x["best"]) for x in reports.values())
        row = self._pool(step, reports)
        shown = self._describe(row)
        _step_logs.write_row(self._directory.path / VALIDATION_FILE, shown)
        criterion = self.options.criterion
        if improves := _scores.improves(row, self._best, criterion):
            self._best = row
            self._save(model, row)
        stops = False
        if self._stopping is not None:
            is_finite = _scores.valid_sites(row, criterion.metric) == row["sites"].keys()
            stops = self._stopping.update(
                step,
                [Plateau(**report.get("plateau", {})) for report in reports.values()],
                has_improved=self._best is not None and self._best["step"] >= step,
                is_conclusive=improves is not None and is_finite and not is_last,
            )
        return Verdict(self._message(shown), self._warnings(shown), stops)

    def has_stopped(self, step: int) -> bool:
        """Whether early stopping has ended the run, whose last step is given."""
        return self._stopping is not None and self._stopping.after(step).stops

    def share_best(self, like: tuple[PyTree, PyTree]) -> None:
        """Passes the best model of one site to all others; `like` is any model of `run`."""
        if not self.options.is_shared:
            return
        own = self._saved_best()
        held = self._gather("best validation", own, _scores.is_valid_row)
        held = {site: self._migrated(row) for site, row in held.items()}
        best = _scores.latest(held.values())
        is_source = best is not None and self._site == min(k for k in held if held[k] == best)
        leaves, structure = jax.tree.flatten(like)
        arrays = self._read_best(like) if is_source else list(map(np.zeros_like, leaves))
        # A restarted site may answer differently than before, so the sum never depends on the answers.
        values = {self._site: [*arrays, np.array(is_source, np.int32)]}
        *sums, sources = self._exchange.total("best model", values)
        # With different processors, a site can have the same scores and a slightly different model.
        if best is not None and not is_source and sources == 1:
            self._save(self._program.complete(*jax.tree.unflatten(structure, sums)), best)

    def summary(self, step: int) -> dict[str, Any]:
        """Returns the entries of summary.json on the last and the best validation."""
        best = self._saved_best()
        return {
            "validation": _step_logs.drop_rows_after(self._directory.path / VALIDATION_FILE, step),
            "best_validation": best and self._describe(best),
        }

    def _report(self, step: int, model: Model) -> dict[str, Any]:
        """Evaluates a model on this site's data, and returns the message for the other sites."""
        report: dict[str, Any] = {"scores": None, "best": self._best}
        if self._stopping is not None:
            report["plateau"] = self._stopping.after(step - 1)._asdict()
        if (examples := self.options.data.examples) is None:
            return report
        with self._reading:
            sums, counts, _ = self._scorer.totals(model, examples)
        if sums["loss"].any():  # Otherwise all examples have the weight 0.
            local = class_metrics.compute(counts, self.options.metrics)
            report["scores"] = {"sums": sums, "class_metrics": local}
            report |= {"counts": counts} if counts else {}
        return plain(report)

    def _pool(self, step: int, reports: Mapping[int, Any]) -> Row:
        sites = {str(site): report["scores"] for site, report in reports.items()}
        row = self._migrated({"step": step, "sites": sites})
        assert row is not None
        counts = [self._scorer.zeros().counts]
        for site in sorted(_scores.valid_sites(row, "loss")):
            if sent := reports[int(site)].get("counts"):
                counts.append({name: np.array(values, float) for name, values in sent.items()})
        pooled = class_metrics.compute(pool(counts), self.options.metrics)
        return row | {"pooled": plain(pooled)}

    def _describe(self, row: Row) -> dict[str, Any]:
        """Returns a validation in the form in which users see it."""

        def means(sites: Any) -> dict[str, float]:
            return {name: _scores.pooled_mean(row, sites, name) for name in self._scorer.names}

        sites, here = row["sites"], str(self._site)
        local = means([here]) | sites[here]["class_metrics"] if here in sites else None
        shown = {"step": row["step"], "local": local}
        if self.options.is_shared:
            shown |= {"pooled": means(sites) | row["pooled"], "sites": len(sites)}
        invalid = {
            self._names.get(site, site): names
            for site in sites
            if (names := _scores.non_finite(row, site))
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
                f"These validation scores at {site} are not finite: {', '.join(names)}. Check for "
                "divergence, NaN inputs and invalid labels."
                for site, names in shown["non_finite"].items()
            ]
        if shown.get("sites") == 0:
            return ["No connected site has validation data. Pass validation at one site or more."]
        if (scores := shown.get("pooled", shown["local"])) and scores[metric] is None:
            return [
                f"The validation {metric} is undefined, so it cannot select a model. Check that the "
                "labels are class indices, and that at least two classes occur."
            ]
        return []

    def _gather(self, name: str, value: Any, is_valid: Any) -> dict[int, Any]:
        own = {self._site: value}
        return self._exchange.all_gather(name, own, is_valid) if self.options.is_shared else own

    def _migrated(self, row: Row | None) -> Row | None:
        """A resumed run can receive messages that an earlier release has logged."""
        return _scores.migrated_row(row, self._has_same_loss)

    def _saved_best(self) -> Row | None:
        return self._migrated(_result.read_validation(self._directory.path / _result.BEST_FILE))

    def _save(self, model: Model, row: Row) -> None:
        path = self._directory.path / _result.BEST_FILE
        _result.save_model(path, *model, omitted=self._program.frozen_digests, validation=row)

    def _read_best(self, like: tuple[PyTree, PyTree]) -> list[np.ndarray]:
        return _result.read_leaves(self._directory.path / _result.BEST_FILE, *like)

    def _is_valid_report(self, value: Any) -> bool:
        return (
            isinstance(value, dict)
            and value.keys() - {"counts", "plateau"} == {"scores", "best"}
            and _scores.is_valid_entry(value["scores"])
            and _scores.is_valid_row(value["best"])
            and ("plateau" not in value or _early_stopping.is_valid(value["plateau"]))
            and ("counts" not in value or self._are_valid_counts(value["counts"]))
        )

    def _are_valid_counts(self, value: Any) -> bool:
        expected = self._scorer.zeros().counts
        return (
            isinstance(value, dict)
            and value.keys() == expected.keys()
            and all(_scores.is_array(value[name], x.shape) for name, x in expected.items())
        )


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
        batch = batching.Batch(*program.batch[:3])
    model = Model(program.layout.shapes, trees.shapes_of_one(program.model_state_shapes))
    divide = program.placement.divide if program.placement.mesh else None
    result = Scorer(program.parts, model, batch, options.metrics, divide, site_size)
    if (metric := options.criterion.metric) not in (names := [*result.names, *options.metrics]):
        fix = (
            "Add it to validation_metrics" if metric in class_metrics.NAMES else "Pass one of these"
        )
        raise ValueError(
            f"best_metric is {metric!r}, but the metrics are {', '.join(names)}. {fix}."
        )
    return result
