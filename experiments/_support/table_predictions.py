"""The part of experiments.predict that applies a run of the task "tabular" or "text" to a table."""

import math
import sys
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pyarrow as pa
from scipy import special

from ccl_jax._core.randomness import Stream, generator
from ccl_jax.runs.loaded_run import LoadedRun
from ccl_jax.runs.summary import number_format, text_table
from ccl_jax.tasks.tabular import cells, encoding, new_rows
from ccl_jax.tasks.tabular.files import Rows
from ccl_jax.training import class_metrics
from experiments._support import csv_files

_PROPORTIONS = ("auc", "accuracy", "balanced_accuracy")


def predict(
    run: LoadedRun, path: Path, agent: int | None, output: Path | None, check_scale: bool
) -> None:
    """Writes the prediction for each row. Prints the scores if the table has labels."""
    label, schema = run.label, run.schema
    patient = (run.config.group_column or schema.patient or "").removeprefix("site/")
    identifiers = [patient, run.table and run.table.identifier]
    # A run on texts has no schema that would name the identifier.
    rows = new_rows.read(path, run.column_names, schema, None if run.text else identifiers)
    outputs, notes = run.table_outputs(run, rows, agent, check_scale)
    is_labelled = np.zeros(len(rows), bool)
    is_empty = np.isnan(outputs).reshape(len(rows), -1).any(axis=1)  # These rows have no text.
    if label and rows.find(label.name):
        is_labelled = cells.is_filled(rows.column(label.name))
    is_scored = is_labelled & ~is_empty
    if label and is_scored.any():
        print(_report(run, rows.select(is_scored), outputs[is_scored], agent, path))
        if not is_labelled.all():
            notes.append(
                f"Rows without a value of {label.name} are not scored: {(~is_labelled).sum():,} of "
                f"{len(rows):,}, starting with {rows.locate(int(is_labelled.argmin()))}."
            )
        own = run.config.data_dir and Path(run.config.data_dir).expanduser().resolve()
        if own and path.resolve().is_relative_to(own):
            notes.append(
                f"{path} is in the run's --data_dir. Any training rows make these scores too good."
            )
    if output is not None or not is_scored.any():
        inputs = set(map(rows.find, run.column_names))
        others = rows.converted(lambda name, column: None if name in inputs else column)
        columns = new_rows.identifiers(others, schema, *identifiers)
        results = {"prediction" if label else "loss": outputs}
        if label and label.classes:
            results["prediction"] = np.array(label.classes, object)[outputs.argmax(axis=1)]
            names = [f"probability_{name}" for name in label.classes]
            results |= zip(names, special.softmax(outputs, axis=1).T, strict=True)
        columns |= {name: pa.array(values, mask=is_empty) for name, values in results.items()}
        csv_files.write_columns(output, columns)
    for note in notes:
        print(f"note: {note}", file=sys.stderr)


def _report(run: LoadedRun, rows: Rows, outputs: np.ndarray, agent: int | None, path: Path) -> str:
    """The intervals come from a jackknife that leaves out whole groups."""
    label = run.label
    assert label is not None
    targets = encoding.targets(rows, run.schema.label)
    groups = new_rows.groups(rows, run.schema, run.config.group_column)
    count = int(groups.max()) + 1
    parts = min(count, int(np.clip(2e6 // len(rows), 20, 200)))
    part_of = generator(Stream.TAKE, 0, 3).permutation(count)[groups] % parts
    score: Callable[..., dict[str, float]] = _of_classes if label.classes else _of_numbers
    values = score(outputs, targets)
    others = [
        score(outputs[part_of != k], targets[part_of != k]) for k in range(parts) if parts > 1
    ]
    # A perfect score shows no variation. Its interval is that of the groups in the rarest class.
    rarest = min(len(np.unique(groups[targets == k])) for k in set(targets)) if label.classes else 0
    lines = []
    for metric in (x for x in run.task.metrics if x.name in values):
        value, size = values[metric.name], count if metric.name == "accuracy" else rarest
        ends = _interval(metric.name, value, [x[metric.name] for x in others], size)
        texts = [
            f"{metric.scale * x:{number_format(metric)}}" if math.isfinite(x) else "undefined"
            for x in (value, *ends)
        ]
        lines.append(
            [metric.heading, texts[0], f"[{texts[1]}, {texts[2]}]" if ends else "undefined"]
        )
    grouped = f", in {count:,} groups" if count < len(rows) else ""
    return (
        f"{run.config.label}, {run.model_name(agent)}, step {run.step}, on all {len(rows):,} rows of "
        f"{path} with a label{grouped}, assuming that none was used in training:\n"
        f"{text_table(['metric', 'value', '95% interval'], lines)}"
    )


def _of_classes(logits: np.ndarray, labels: np.ndarray) -> dict[str, float]:
    is_right, sizes = logits.argmax(axis=1) == labels, np.bincount(labels)
    recalls = np.bincount(labels, is_right)[sizes > 0] / sizes[sizes > 0]
    return {
        "auc": class_metrics.exact_auc(logits, labels, np.ones(len(labels))),
        "accuracy": is_right.mean(),
        "balanced_accuracy": recalls.mean() if len(recalls) > 1 else math.nan,
    }


def _of_numbers(predictions: np.ndarray, targets: np.ndarray) -> dict[str, float]:
    error, variance = np.square(predictions - targets, dtype=float).mean(), targets.var(dtype=float)
    return {"rmse": math.sqrt(error), "r2": 1 - error / variance if variance else math.nan}


def _interval(name: str, value: float, without_part: list[float], size: int) -> list[float]:
    """Returns a 95% interval within the metric's range; nothing if the rows are too few."""
    if not without_part or not np.isfinite([value, *without_part]).all():
        return []
    variance = (len(without_part) - 1) * np.var(without_part)
    quantile = special.stdtrit(len(without_part) - 1, 0.975)
    if name in _PROPORTIONS:  # Wilson's interval, at the effective number of rows.
        square = quantile**2 * (variance / (value * (1 - value)) if variance > 1e-20 else 1 / size)
        margin = math.sqrt(square * (value * (1 - value) + square / 4))
        return [(value + square / 2 + x) / (1 + square) for x in (-margin, margin)]
    best = 1.0 if name == "r2" else 0.0  # The distance from it is positive, so it gets a factor.
    spread = quantile * math.sqrt(variance) / (abs(value - best) or 1)
    return sorted(best + (value - best) * math.exp(min(x, 50)) for x in (-spread, spread))
