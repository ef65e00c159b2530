"""Lists the rows of a manifest file, and reads an edited one literally."""

import re
from collections.abc import Iterator, Mapping, Sequence

from ccl_jax.data.dataset import IMAGE, PATIENT
from ccl_jax.data.sets import spelling
from ccl_jax.data.sets.file_names import File, composed, part_of
from ccl_jax.data.sets.folders._files import Stock
from ccl_jax.data.sets.folders._manifest import Manifest, Row, Value, drawn, is_column
from ccl_jax.data.sets.folders._offers import Message, offer
from ccl_jax.data.sets.folders._settings import Ambiguous, Layout, is_off
from ccl_jax.data.sets.folders._tables import Rows
from ccl_jax.data.sets.linking import Group

_COLUMNS = (
    *("path", "label", "site", "patient", "split", "skipped", "patient_unit"),
    *("label_source", "site_source", "patient_source", "split_source"),
)

_MONTH = "(jan|feb|mar|apr|may|jun|jul|aug|sep|oct|nov|dec)[a-z]*"
# The cells that a spreadsheet converts: formulas, booleans, dates, and numbers except short integers.
_CONVERTED = re.compile(
    rf"\s*['=+\-@＝＋－＠].*|true|false|(?!(0|[1-9]\d{{0,9}})$)(?=.*\d)([\d\We]|{_MONTH}|[ap]m$)++",
    re.IGNORECASE | re.DOTALL,
)

Record = Mapping[str, str]


def as_rows(manifest: Manifest) -> Iterator[Sequence[str]]:
    """Yields the rows of a file. An apostrophe keeps cells such as 007 as text in a spreadsheet."""
    yield _COLUMNS
    for row in manifest.rows:
        group = Group(unit="") if row.group.unit == IMAGE else row.group
        values = (_path(row.file), row.label.text, row.site.text, group.name, row.split.text)
        sources = (row.label.source, row.site.source, group.source, row.split.source)
        cells = (*values, row.skipped, group.unit, *sources)
        yield [f"'{cell}" if _CONVERTED.fullmatch(cell) else cell for cell in cells]


def _path(file: File) -> str:
    return composed(str(file)).encode(errors="backslashreplace").decode().strip()


def is_manifest(rows: Rows) -> bool:
    """Returns whether a table is a manifest, from which the user may have deleted columns."""
    names = set(map(str.lower, rows[0])) if rows else set()
    return {"path", "label", "skipped"} <= names or {"path", "patient_source"} <= names


def read(stock: Stock, tables: Mapping[File, Rows], layout: Layout, notes: list[str]) -> list[Row]:
    """Returns a row for each image from manifests that agree, and appends to `notes`."""
    (file, records), *others = ((f, _records(f, table, layout)) for f, table in tables.items())
    for other, other_records in others:
        if _content(other_records) != _content(records):
            problem = f"{stock.root} contains several manifests that disagree: {file} and {other}."
            offers = [offer("select one", labels=each) for each in tables]
            raise Ambiguous(Message(problem, *offers))
    records = _without_markers(file, records, notes)
    images = {_path(image): image for image in stock.images}
    # The classes keep their indices if they were first read from a column of integers.
    sources = {record["label_source"] for record in records} - {""}
    source = file.name + (", column label" if sources and all(map(is_column, sources)) else "")
    rows: dict[File, Row] = {}
    missing = []
    for record in records:
        path = record["path"]
        if image := images.get(path) or images.get(path.replace("\\", "/")):
            row = _row(file, image, record, source)
            if rows.setdefault(image, row) != row:
                raise ValueError(f"{file} has different rows for {image}. Remove one of them.")
        elif not record["skipped"]:
            missing.append(path)
    used = [row for row in rows.values() if not row.skipped]
    if not used:
        raise ValueError(
            f"{file} selects none of the images in {stock.root}. Pass the folder for which it was "
            "written as --data_dir, and leave the column skipped empty for the images to use."
        )
    if missing:
        notes.append(
            f"{file} lists {len(missing):,} images that were not found, for example {missing[0]}."
        )
    for noun, names in (
        ("classes", {row.label.text for row in used}),
        ("sites", {row.site.text for row in used}),
    ):
        if len(set(map(spelling.class_key, names))) < len(names):
            notes.append(
                f"some {noun} in {file} differ only in their spelling. They are not merged."
            )
    skipped = [row for row in rows.values() if row.skipped]
    reason = f"images that {file.name} does not list"
    skipped += [Row(image, skipped=reason) for image in stock.images if image not in rows]
    return _with_checked_split(file, used, notes) + skipped


def _records(file: File, table: Rows, layout: Layout) -> list[Record]:
    """The cells of each row by column, after applying the flags that select other columns."""
    header = [name.lower() for name in table[0]]
    positions = {name: header.index(name) for name in _COLUMNS if name in header}
    for name, option in (
        ("label", "label_column"),
        ("site", "site_column"),
        ("patient", "group_column"),
    ):
        setting = getattr(layout, option)
        if is_off(setting):
            positions.pop(name, None)
        elif setting is not None:
            if setting.lower() not in header:
                raise ValueError(
                    f"--{option}={setting} is not a column of the manifest {file}. Omit the flag, "
                    f"because the manifest already has the {name} of each image."
                )
            positions[name] = header.index(setting.lower())
    empty = dict.fromkeys(_COLUMNS, "")
    return [
        empty | {name: row[position].removeprefix("'") for name, position in positions.items()}
        for row in table[1:]
    ]


def _content(records: Sequence[Record]) -> set[tuple[str, ...]]:
    """The values of the images that are used, regardless of their order and sources."""
    names = ("path", "label", "site", "patient", "split")
    return {tuple(each[name] for name in names) for each in records if not each["skipped"]}


def _without_markers(file: File, records: Sequence[Record], notes: list[str]) -> list[Record]:
    """Empties cells such as n/a. Errors such as #REF! remain, because they are refused later."""
    cleaned: list[Record] = []
    unknown_patients = set()
    for record in records:
        folders = record["path"].split("/")[:-1]  # A folder named nan is a real class.
        markers = [
            name
            for name in ("label", "site", "split")
            if spelling.is_missing(record[name]) and record[name] not in folders
        ]
        if spelling.may_be_missing(record["patient"]):
            markers.append("patient")
            unknown_patients.add(record["patient"])
        cleaned.append({**record, **{name: "" for name in markers if record[name][:1] != "#"}})
    if listed := spelling.examples(map(repr, sorted(unknown_patients - {""}))):
        notes.append(f"{listed} in {file} is read as a missing value, not as a patient.")
    return cleaned


def _row(file: File, image: File, record: Record, label_source: str) -> Row:
    split = part_of(record["split"]) or ""
    if not record["skipped"]:
        for name in ("label", "site", "patient"):
            is_error = record[name].startswith("#") and spelling.is_missing(record[name])
            if is_error or (name == "label" and not record[name]):
                raise ValueError(
                    f"{file}: {image} has no valid {name}. Fill it in, or write a reason into the "
                    "column skipped."
                )
        if record["split"] and not split:
            raise ValueError(
                f"{file}: the split of {image} is {record['split']!r}. Write train, test or val, or "
                "clear the whole column for a random split."
            )
    patient, unit = record["patient"], record["patient_unit"].lower() or PATIENT
    is_drawn = record["split_source"] == drawn(split).source
    return Row(
        image,
        Value(record["label"], label_source),
        Value(record["site"], file.name),
        Group(patient, file.name, unit, patient) if patient else Group(),
        drawn(split) if is_drawn else Value(split, file.name),
        record["skipped"],
    )


def _with_checked_split(file: File, rows: Sequence[Row], notes: list[str]) -> list[Row]:
    """An edited split is the user's own. An unedited one is drawn again if it no longer fits."""
    if any(row.split.text and not row.is_drawn for row in rows):
        return [row._replace(split=Value(row.split.text, file.name)) for row in rows]
    sides = {(row.group.name, row.split.text or "train") for row in rows if row.group.name}
    if len(sides) == len(dict(sides)):
        return list(rows)
    notes.append(f"the random split in {file} divides a patient, so it is drawn again.")
    return [row._replace(split=Value()) for row in rows]
