"""The part of experiments.predict that applies a run of the task "tabular" or "text" to a table."""

import sys
from pathlib import Path

import numpy as np
import pyarrow as pa
from scipy import special

from ccl_jax.runs.loaded_run import LoadedRun
from ccl_jax.runs.summary import number_format, text_table
from ccl_jax.tasks.tabular import cells, encoding, new_rows
from ccl_jax.tasks.tabular.files import Rows
from ccl_jax.tasks.tabular.histograms import Pool
from ccl_jax.tasks.tabular.report import content, page, scores
from experiments._support import commands, csv_files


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
    names = [column.name for column in schema.outcome]
    if label and all(map(rows.find, names)):
        is_labelled = np.all([cells.is_filled(rows.column(name)) for name in names], axis=0)
    elif label and any(map(rows.find, names)):
        notes.append(f"The rows are not scored, because that needs both {' and '.join(names)}.")
    is_scored = is_labelled & ~is_empty
    if label and is_scored.any():
        scored = rows.select(is_scored)
        if run.table is not None:
            notes += new_rows.check_times(scored, run.table, check_scale)
        groups = new_rows.groups(scored, schema, run.config.group_column)
        targets = encoding.targets(scored, *schema.outcome)
        found = scores.Predictions(outputs[is_scored], targets, groups)
        print(_describe_scores(run, found, agent, path))
        if not is_labelled.all():
            notes.append(
                f"Rows without a value of {' or '.join(names)} are not scored: {(~is_labelled).sum():,} "
                f"of {len(rows):,}, starting with {rows.locate(int(is_labelled.argmin()))}."
            )
        own = run.config.data_dir and Path(run.config.data_dir).expanduser().resolve()
        if own and path.resolve().is_relative_to(own):
            notes.append(
                f"{path} is in the run's --data_dir. Any training rows make these scores too good."
            )
        if run.table is not None:
            place = output and output.with_name(f"{output.stem}-report.html")
            place = place or run.directory / f"validation-{path.stem}.html"
            _write_page(place, _page(run, agent, path, scored, found))
    if output is not None or not is_scored.any():
        inputs = set(map(rows.find, run.column_names))
        others = rows.converted(lambda name, column: None if name in inputs else column)
        columns = new_rows.identifiers(others, schema, *identifiers)
        results = {"prediction" if label else "loss": outputs}
        if run.table is not None and (survival := run.table.survival) is not None:
            risks = zip(survival.times, survival.risks(outputs).T, strict=True)
            results = {f"risk_{time:g}": values for time, values in risks}
        elif label and label.classes:
            results["prediction"] = np.array(label.classes, object)[outputs.argmax(axis=1)]
            names = [f"probability_{name}" for name in label.classes]
            results |= zip(names, special.softmax(outputs, axis=1).T, strict=True)
        columns |= {name: pa.array(values, mask=is_empty) for name, values in results.items()}
        csv_files.write_columns(output, columns)
    for note in notes:
        print(f"note: {note}", file=sys.stderr)


def _describe_scores(
    run: LoadedRun, found: scores.Predictions, agent: int | None, path: Path
) -> str:
    measured, lines = scores.measure(found, Pool()), []
    for metric in (x for x in run.task.metrics if x.name in measured):
        value, low, high = (
            f"{metric.scale * x:{number_format(metric)}}" if np.isfinite(x) else "undefined"
            for x in measured[metric.name]
        )
        lines.append([metric.heading, value, low if low == "undefined" else f"[{low}, {high}]"])
    rows, count = len(found.groups), found.groups.max() + 1
    grouped = f", in {count:,} groups" if count < rows else ""
    return (
        f"{run.config.label}, {run.model_name(agent)}, step {run.step}, on all {rows:,} rows of "
        f"{path} with a label{grouped}, assuming that none was used in training:\n"
        f"{text_table(['metric', 'value', '95% interval'], lines)}"
    )


def _page(
    run: LoadedRun, agent: int | None, path: Path, rows: Rows, found: scores.Predictions
) -> str:
    sample = content.Sample(encoding.inputs(rows, run.table), found.targets, found.groups)
    apply = run.on_tables(run, agent)
    report = content.compute(run.table, apply, {"validation rows": sample}, {}, Pool())
    origin = (
        f"It is the {run.model_name(agent)} of the run {run.directory.resolve().name}. This report "
        f"validates it on {path.name}, assuming that none of these rows was used in training."
    )
    sent = "Nothing was sent. This report was computed on the machine that holds the rows."
    return page.html(run.table, report, page.Setting(path.name, [origin], sent))


def _write_page(path: Path, text: str) -> None:
    """The directory of another hospital's run may be read-only, which must not cost the scores."""
    try:
        with commands.new_text(path) as file:
            file.write(text)
    except OSError as error:
        print(f"warning: {path} cannot be written ({error}). Pass --output.", file=sys.stderr)
    else:
        print(f"report: {path}")
