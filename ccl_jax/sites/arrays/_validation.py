"""Validates a model on the held-out data of all sites, and keeps the best one."""

import json
import math
from collections.abc import Iterator
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from ccl_jax import trees
from ccl_jax._library import arguments, batching
from ccl_jax.losses import Batch
from ccl_jax.runs.directory import RunDirectory, plain
from ccl_jax.sites._transport import frames
from ccl_jax.sites.arrays import _result
from ccl_jax.sites.arrays._data import HeldOutData
from ccl_jax.sites.arrays._program import Model, UserProgram
from ccl_jax.sites.driver.step.exchange import Exchange
from ccl_jax.sites.driver.task import PyTree
from ccl_jax.training import custom_loss

Row = dict[str, Any]
"""A "step", and by the number of each site as a string, the "weight" and "means" of its examples."""

VALIDATION_FILE = "validation.jsonl"

# The padded batches of a private run can hold the whole dataset.
_MAX_PRIVATE_BATCH_SIZE = 256


class ValidationOptions(NamedTuple):
    """The checked arguments of `train_at_site` on validation."""

    data: HeldOutData
    every: int | None
    early_stopping: int | None
    is_shared: bool


class Validation:
    """One site's part in the validations of a run. Creating it checks the shapes of the data.

    Attributes:
      options: The options.
    """

    def __init__(
        self,
        program: UserProgram,
        options: ValidationOptions,
        exchange: Exchange,
        directory: RunDirectory,
    ) -> None:
        self._program, self.options = program, options
        self._exchange, self._directory = exchange, directory
        (self._site,) = exchange.here
        objective, size = program.parts.objective, program.batch.mask.shape[1]
        size = min(size, _MAX_PRIVATE_BATCH_SIZE) if objective.privacy else size
        self._batch_size = min(size, objective.microbatch_size or size)
        self._evaluate = jax.jit(self._means)
        model = Model(program.layout.shapes, trees.shapes_of_one(program.model_state_shapes))
        self._names = set(self._evaluate.eval_shape(model, next(self._batches()))[1])
        # The best validation of which this site knows; it may have missed that step.
        self._best = self._saved_best()

    def is_due(self, step: int) -> bool:
        """Whether the model is validated after this step."""
        return self.options.every is not None and step % self.options.every == 0

    def run(self, step: int, trained: PyTree, model_state: PyTree) -> dict[str, Any]:
        """Validates a model with the other sites, saves it if it is the best, and returns the scores."""
        model = self._program.complete(trained, model_state)
        own = {"scores": self._scores(model), "best": self._best}
        reports = self._gather("validation", own, self._is_valid_report)
        self._best = _latest([report["best"] for report in reports.values()])
        row = {"step": step, "sites": {str(k): x["scores"] for k, x in reports.items()}}
        with (self._directory.path / VALIDATION_FILE).open("a") as file:
            file.write(json.dumps(self._describe(row)) + "\n")
        if _improves(row, self._best):
            self._best = row
            self._save(model, row)
        return self._describe(row)

    def has_stalled(self, step: int) -> bool:
        """Whether so many validations have brought no improvement that the run should stop."""
        _, every, early_stopping, _ = self.options
        if not every or not early_stopping:
            return False
        return (
            step // every - (self._best["step"] // every if self._best else 0)
        ) >= early_stopping

    def share_best(self, like: tuple[PyTree, PyTree]) -> None:
        """Passes the best model to the sites that have missed it; `like` is any model of `run`."""
        if not self.options.is_shared:
            return
        own = self._saved_best()
        held = self._gather("best validation", own, self._is_valid_row)
        best = _latest(list(held.values()))
        is_source = best is not None and self._site == min(k for k in held if held[k] == best)
        leaves, structure = jax.tree.flatten(like)
        arrays = self._read_best(like) if is_source else list(map(np.zeros_like, leaves))
        # A restarted site may answer differently than before, so the sum never depends on the answers.
        values = {self._site: [*arrays, np.array(is_source, np.int32)]}
        *sums, sources = self._exchange.total("best model", values)
        if best is not None and best != own and sources == 1:
            self._save(self._program.complete(*jax.tree.unflatten(structure, sums)), best)

    def summary(self) -> dict[str, Any]:
        """Returns the entries of summary.json on the last and the best validation."""
        lines = (self._directory.path / VALIDATION_FILE).read_text().splitlines()
        best = self._saved_best()
        return {
            "validation": json.loads(lines[-1]) if lines else None,
            "best_validation": best and self._describe(best),
        }

    def _describe(self, row: Row) -> dict[str, Any]:
        """Returns a validation in the form in which users see it."""
        sites = row["sites"]
        own = sites.get(str(self._site), {}).get("means")
        if not self.options.is_shared:
            return {"step": row["step"], "local": own}
        pooled = {name: _pooled(sites, list(sites), name) for name in sorted(self._names)}
        return plain({"step": row["step"], "local": own, "pooled": pooled, "sites": len(sites)})

    def _gather(self, name: str, value: Any, is_valid: Any) -> dict[int, Any]:
        own = {self._site: value}
        return self._exchange.all_gather(name, own, is_valid) if self.options.is_shared else own

    def _batches(self) -> Iterator[batching.Batch]:
        return self.options.data.batches(self._batch_size)

    def _scores(self, model: Model) -> dict[str, Any]:
        total, sums = 0.0, dict.fromkeys(sorted(self._names), 0.0)
        for batch in self._batches():
            weight, means = jax.device_get(self._evaluate(model, batch))
            total += float(weight)
            for name, mean in means.items():
                sums[name] += float(weight) * float(mean) if weight else 0.0
        means = {name: x / total if total else math.nan for name, x in sums.items()}
        return plain({"weight": total, "means": means})

    def _means(self, model: Model, batch: batching.Batch) -> tuple[jax.Array, dict[str, jax.Array]]:
        """Returns the total weight of a batch, and the means of its loss and its scalar metrics."""
        parts = self._program.parts
        loss_fn = parts.objective.loss_fn
        stack = arguments.stacked_batch if loss_fn is None else arguments.stacked_examples
        stacked = self._program.placement.divide(stack(*batch, 1))
        own = Batch(*jax.tree.map(lambda x: x[0], stacked))
        outputs = parts.for_step(parts.model).forward(model, own.images)
        loss, metrics = custom_loss.mean_loss(loss_fn or _cross_entropy, outputs, own)
        named = {trees.name_of(path) or "aux": x for path, x in jax.tree.leaves_with_path(metrics)}
        scalars = {name: x.reshape(()) for name, x in named.items() if x.size == 1}
        return own.mask.sum(dtype=jnp.float32), scalars | {"loss": loss}

    def _saved_best(self) -> Row | None:
        return _result.read_validation(self._directory.path / _result.BEST_FILE)

    def _save(self, model: Model, row: Row) -> None:
        path = self._directory.path / _result.BEST_FILE
        _result.save_model(path, *model, omitted=self._program.frozen_digests, validation=row)

    def _read_best(self, like: tuple[PyTree, PyTree]) -> list[np.ndarray]:
        return _result.read_leaves(self._directory.path / _result.BEST_FILE, *like)

    def _is_valid_report(self, value: Any) -> bool:
        return (
            isinstance(value, dict)
            and value.keys() == {"scores", "best"}
            and self._is_valid_scores(value["scores"])
            and self._is_valid_row(value["best"])
        )

    def _is_valid_row(self, value: Any) -> bool:
        return value is None or (
            frames.has_fields(value, {"step": int, "sites": dict})
            and all(map(self._is_valid_scores, value["sites"].values()))
        )

    def _is_valid_scores(self, value: Any) -> bool:
        return (
            frames.has_fields(value, {"weight": float, "means": dict})
            and value["weight"] >= 0
            and value["means"].keys() == self._names
            and all(x is None or type(x) is float for x in value["means"].values())
        )


def _cross_entropy(outputs: PyTree, labels: jax.Array) -> tuple[jax.Array, dict[str, jax.Array]]:
    _, logits = outputs
    losses = optax.softmax_cross_entropy_with_integer_labels(logits, labels)
    return losses, {"accuracy": logits.argmax(axis=-1).astype(labels.dtype) == labels}


def _pooled(sites: dict[str, Any], chosen: list[str], name: str) -> float:
    """Returns the mean of a metric over the examples of some sites; NaN if it is not finite."""
    scores = [sites[site] for site in sorted(chosen) if sites[site]["weight"]]
    if not scores or any(x["means"][name] is None for x in scores):
        return math.nan
    return sum(x["weight"] * x["means"][name] for x in scores) / sum(x["weight"] for x in scores)


def _improves(row: Row, best: Row | None) -> bool:
    """Compares the losses at the sites that took part in both validations."""
    if best is None:
        return math.isfinite(_pooled(row["sites"], list(row["sites"]), "loss"))
    common = [site for site in row["sites"] if site in best["sites"]]
    is_lower = _pooled(row["sites"], common, "loss") < _pooled(best["sites"], common, "loss")
    # After a restart, this step may already be known as the best one, but its model may be missing.
    return row["step"] == best["step"] or (row["step"] > best["step"] and is_lower)


def _latest(rows: list[Row | None]) -> Row | None:
    """Each site's best validation only ever moves to a later step."""
    return max((row for row in rows if row is not None), key=lambda row: row["step"], default=None)
