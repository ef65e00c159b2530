"""Shows how a folder of images is read, without training, and writes the result as a table.

    python -m experiments.manifest --data_dir=DIR

The command prints the images and patients of each class and site, draws a contact sheet of decoded
images, and writes manifest.csv with one row for each file. Correct that file in a spreadsheet if
necessary, and pass it to a training command as --labels=manifest.csv.

If a folder cannot be read, --template writes one row for each image, with empty cells to fill in.
"""

import collections
import itertools
import shlex
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

import numpy as np
from absl import flags

from ccl_jax import plots
from ccl_jax._core import csv_rows, launcher
from ccl_jax.data import images
from ccl_jax.data.dataset import PATIENT
from ccl_jax.data.sets import folders
from ccl_jax.runs.summary import text_table
from experiments._support import commands, contact_sheet

Classes = Mapping[tuple[str, str], Sequence[folders.Row]]
"""The images by site and class."""


def _output(requested: str | None) -> Path:
    """A new file, because an existing manifest may contain the user's corrections."""
    if requested is None:
        numbered = (f"manifest-{number}.csv" for number in itertools.count(2))
        names = itertools.chain(["manifest.csv"], numbered)
        requested = next(name for name in names if not Path(name).exists())
    path = commands.output(requested)
    if path.suffix.lower() != ".csv":
        raise ValueError(f"--output={path} is not a CSV file. Pass a name that ends in .csv.")
    if path.exists():
        raise ValueError(
            f"{path} exists and may contain corrections. Delete it, or pass another --output."
        )
    return path


def _by_site_and_class(manifest: folders.Manifest) -> Classes:
    classes = collections.defaultdict(list)
    for row in manifest.images:
        classes[row.site.text, row.label.text].append(row)
    return dict(sorted(classes.items()))


def _summary(classes: Classes) -> str:
    every = [row for rows in classes.values() for row in rows]
    lines = []
    for (site, label), rows in [*classes.items(), (("all", "all"), every)]:
        splits = collections.Counter(row.split.text for row in rows)
        patients = [row.group.name for row in rows if row.group.unit == PATIENT]
        counts = (splits["train"], splits["test"], len(set(patients)), len(rows) - len(patients))
        lines.append([site or "-", label, *(f"{count:,}" for count in counts)])
    header = ("site", "class", "train", "test", "patients", "images without a patient")
    return text_table(header, lines, texts=2)


def _draw_contact_sheet(root: Path, classes: Classes, file: Path) -> list[str]:
    """Decodes and draws evenly spaced images of each class and site; returns notes about them."""
    notes = []
    sheet = {}
    for (site, label), rows in itertools.islice(classes.items(), contact_sheet.MOST_ROWS):
        decoded = []
        for index in np.linspace(
            0, len(rows) - 1, min(len(rows), contact_sheet.COLUMNS), dtype=int
        ):
            name = str(rows[index].file)
            try:
                pixels = images.decode((root / name).read_bytes(), contact_sheet.SIDE)
                decoded.append((_printable(name), pixels))
            except (OSError, ValueError) as error:
                notes.append(f"{name}: {error}. Repair it, or mark it as skipped in the manifest")
        sheet[_printable(f"{site}: {label}" if site else label)] = decoded
    notes += images.constant_notes(itertools.chain(*sheet.values()), "sampled images")
    if len(classes) > contact_sheet.MOST_ROWS:
        notes.append(f"the contact sheet shows the first {len(sheet)} of {len(classes):,} rows")
    with plots.attempt(file):
        contact_sheet.draw(sheet, file)
    return notes


def _printable(name: str) -> str:
    """File names need not be valid Unicode."""
    return name.encode(errors="backslashreplace").decode()


def _show(values: flags.FlagValues) -> None:
    if not values.data_dir:
        raise ValueError("--data_dir is required. Pass the folder that contains your images.")
    root = Path(values.data_dir)
    output = _output(values.output)
    layout = folders.Layout(
        values.labels,
        values.label_column,
        values.group_column,
        values.site_column,
        skip=values.skip,
    )
    read = folders.read_template if values.template else folders.read_manifest
    manifest = read(root, layout)
    with commands.new_text(output) as file:
        file.write("\ufeff")  # Excel needs the byte-order mark to recognise UTF-8.
        csv_rows.write(file, folders.as_rows(manifest))
    if values.template:
        _describe_template(manifest, output)
    else:
        _describe(manifest, output, values.figures)
    command = [
        *launcher.words("site_report"),
        f"--data_dir={root}",
        f"--labels={output.absolute()}",
    ]
    print(f"To train with this manifest: {shlex.join(command)}")


def _describe_template(manifest: folders.Manifest, output: Path) -> None:
    for note in manifest.notes:
        print(f"note: {note}", file=sys.stderr)
    print(f"Template with {len(manifest.rows):,} images: {output}")
    print("Fill in the label of each image, or write a reason into the column skipped.")
    print("The columns site, patient and split are optional. Check any values that they contain.")


def _describe(manifest: folders.Manifest, output: Path, figures: bool) -> None:
    root = manifest.root
    classes = _by_site_and_class(manifest)
    sheet = output.with_name(output.stem + folders.CONTACT_SHEET)
    on_pixels = list(images.reading_notes([root / str(row.file) for row in manifest.images]))
    if figures:
        on_pixels += _draw_contact_sheet(root, classes, sheet)
    for note in (*manifest.account(), *manifest.notes, *(f"{root}: {each}." for each in on_pixels)):
        print(f"note: {note}", file=sys.stderr)
    print(f"{_summary(classes)}\n\nManifest: {output}")
    if figures and sheet.exists():
        print(f"Contact sheet: {sheet}")


def main(argv: Sequence[str] | None = None) -> int:
    """Reads the flags; returns the exit code."""
    values = commands.FlagValues().define_texts(
        data_dir="folder that contains the images",
        output="CSV file to create; the contact sheet is written next to it; default: manifest.csv",
        labels="label file, folders, names, or a layout that names each folder level as class, site, "
        "patient, split or part (ignored), such as site/class/patient; default: auto-detect",
        label_column="column of the label file that has the labels; default: auto-detect",
        group_column="column that has the patients, or folders, dicom or none; default: auto-detect",
        site_column="column that has the sites, or folders, dicom or none; default: auto-detect",
        skip="comma-separated names or patterns of files and folders to skip; the masks of other images "
        "are also skipped, unless one entry is none",
    )
    flags.DEFINE_bool("figures", True, "draw the contact sheet", flag_values=values)
    text = "write one row for each image with an empty label to fill in; works for any folder"
    flags.DEFINE_bool("template", False, text, flag_values=values)
    return commands.run(lambda: _show(values), values, argv, __doc__)


if __name__ == "__main__":
    sys.exit(main())
