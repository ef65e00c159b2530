"""Drafts the schema of a table, which declares its label, its patients and its inputs.

    python -m experiments.schema --data_dir=patients.csv --label_column=disease --output=schema.toml

The draft gives the reason for each column, and shows no value that fewer than five patients have.
Review it, set schema.reviewed = true, and pass it to training as --schema. See docs/tables.md.
"""

import sys
from collections.abc import Sequence
from pathlib import Path

from absl import flags

from ccl_jax.data import declared_classes
from ccl_jax.tasks.tabular import draft, files
from experiments._support import commands


def _write(values: flags.FlagValues) -> None:
    if not values.data_dir or not values.label_column:
        raise ValueError("A draft needs a table. Pass --data_dir=FILE and --label_column=NAME.")
    if not (path := Path(values.data_dir).expanduser()).exists():
        raise ValueError(f"The path {path} does not exist. Check --data_dir.")
    output = commands.output(values.output or "schema.toml")
    if output.exists():
        raise ValueError(
            f"{output} exists and may contain corrections. Delete it, or pass another --output."
        )
    classes = declared_classes.parse(values.class_names) if values.class_names else ()
    columns = values.label_column, values.site_column, values.group_column
    parts = [files.read(file, [values.label_column]) for file in files.find(path)]
    given = draft.Choices(*columns, classes, values.regression, values.time_column)
    text, doubts = draft.write(path, parts, given)
    with commands.new_text(output) as file:
        file.write(text)
    print(text)
    for doubt in doubts:
        print(f"warning: {doubt}", file=sys.stderr)
    print(f"Review {output}, set schema.reviewed = true, and pass it to training as --schema.")


def main(argv: Sequence[str] | None = None) -> int:
    """Reads the flags; returns the exit code."""
    values = commands.FlagValues().define_texts(
        data_dir="CSV, Excel or Parquet file, or a folder with a file or subfolder for each site",
        label_column="column to predict",
        time_column="column with the time to the event in --label_column, or to the end of observation",
        output="TOML file to create; default: schema.toml",
        site_column="column that names each row's site",
        group_column="column that identifies the patients, or none; default: guess",
        class_names="comma-separated list of all classes; default: those of at least five patients",
    )
    text = "whether the label is a number to predict; default: guess"
    flags.DEFINE_bool("regression", None, text, flag_values=values)
    return commands.run(lambda: _write(values), values, argv, __doc__)


if __name__ == "__main__":
    sys.exit(main())
