"""Decides which records belong to a study. The study and its report both use this check.

A record belongs to a planned run if it has the same settings, and the inputs with which the study last
ran. The study stores these in plan.json before it trains, so a report reads no data. Other records stay
on disk, and are used again if their inputs are restored. Among the records that fit equally well, the
latest is used.

A record of other code is used in two cases, and the study says so:

- The user has kept it with `--keep_runs`.
- Only code inside ccl_jax differs, and the difference is probably an upgrade rather than the user's
  edit: the record came with the checkout, is of another release, or has no checksums of that code.

Images in memory are compared after decoding, so another JPEG decoder can count as a change. A record
without checksums of its data is assigned to the data that the study reads next. A run is repeated if its
record lacks a metric that the plan lists, and a search starts again if its ranges or inputs change.
"""

import contextlib
import dataclasses
import enum
import json
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any

from ccl_jax._core import limits
from ccl_jax.models import model_files
from ccl_jax.runs.config import OWN
from ccl_jax.runs.inputs import Change, Inputs, built_in_code, changes, code, digest
from ccl_jax.runs.storage import formats
from ccl_jax.version import __version__
from experiments.study import inputs, records, run_identity
from experiments.study.plan import Job, Settings, Study
from experiments.study.records import Record

FILE = "plan.json"

_COMMITTED_RESULTS = Path(__file__).resolve().parents[1] / "results"
_DEFAULT_LOCATION = "default"


class Fit(enum.IntEnum):
    """How well a record fits the study. A better fit takes precedence over a later record."""

    OTHER_DATA = enum.auto()
    OTHER_CODE = enum.auto()
    ASSUMED = enum.auto()
    KEPT = enum.auto()
    EXACT = enum.auto()


@dataclasses.dataclass(frozen=True)
class Match:
    """The comparison of one record with the study's inputs.

    Attributes:
      fit: How well the record fits.
      changes: The parts of its inputs that differ.
      was_used: Whether a kept record is the one that the study used before the edit.
    """

    fit: Fit
    changes: Sequence[Change] = ()
    was_used: bool = False


@dataclasses.dataclass
class Check:
    """The records of a results directory, compared with one study.

    Attributes:
      known: The usable records, by the identity of a run.
      matches: The comparison of the usable record of each run, or else of its best other record.
      incomplete: The identities of the runs that were recorded before one of the study's metrics.
    """

    known: dict[str, Record] = dataclasses.field(default_factory=dict)
    matches: dict[str, Match] = dataclasses.field(default_factory=dict)
    incomplete: set[str] = dataclasses.field(default_factory=set)

    def add(self, identity: str, record: Record, match: Match) -> None:
        """Considers a record that is later than all records so far."""
        best = self.matches.get(identity, match)
        # An edit that outdates a repeated run must not bring back the run that it has replaced.
        is_edited = match.fit is Fit.OTHER_CODE and all(x.is_built_in for x in match.changes)
        outdates = is_edited and best.fit is Fit.ASSUMED
        if (match.fit, match.was_used) < (best.fit, best.was_used) and not outdates:
            return
        self.matches[identity] = match
        if match.fit >= Fit.ASSUMED:
            self.known[identity] = record
        else:
            self.known.pop(identity, None)

    def differing(self, jobs: Iterable[Job], *fits: Fit) -> dict[str, Match]:
        """Returns the matches of the runs whose inputs differ and that have one of these fits."""
        matches = {x.identity: self.matches[x.identity] for x in jobs if x.identity in self.matches}
        return {
            name: match for name, match in matches.items() if match.changes and match.fit in fits
        }


@dataclasses.dataclass
class Selector:
    """Selects a study's records. All attributes after the first two are the content of plan.json.

    Attributes:
      study: The study.
      results: Its results directory.
      resolved: The plan that last ran; see `_plan_changes.describe`.
      inputs: The latest checksums of each input.
      previous_inputs: The value of `inputs` before it last changed.
      data_by_location: The checksums of the data, by a hash of the path in `data_dir`.
      kept: A checksum for each pair of a run and a change that `--keep_runs` has accepted.
      format: The format in which the study began.
      first_inputs: The first checksums of each input, which complete the records of earlier formats.
      first_labels: The first label settings, for the same records. None if the plan had several.
      equivalents: The entries of `code.EQUIVALENTS` for the code that the study has run with.
    """

    study: Study
    results: Path
    resolved: dict[str, Any] = dataclasses.field(default_factory=dict)
    inputs: Inputs = dataclasses.field(default_factory=dict)
    previous_inputs: Inputs = dataclasses.field(default_factory=dict)
    data_by_location: dict[str, Inputs] = dataclasses.field(default_factory=dict)
    kept: list[str] = dataclasses.field(default_factory=list)
    format: int = formats.FORMAT
    first_inputs: Inputs = dataclasses.field(default_factory=dict)
    first_labels: Settings | None = None
    equivalents: dict[str, str] = dataclasses.field(default_factory=dict)

    @property
    def folder(self) -> Path:
        """The study's folder."""
        return records.study_folder(self.study, self.results)

    @property
    def expected(self) -> Inputs:
        """The inputs that the study's records must have."""
        return self.inputs | self.data_by_location.get(_location(self.study), {})

    @property
    def needs_data_dir(self) -> bool:
        """Whether the study has only ever run with a --data_dir that is now omitted."""
        is_elsewhere = _location(self.study) not in self.data_by_location
        has_directory = bool(self.data_by_location.keys() - {_DEFAULT_LOCATION})
        return self.study.data_dir is None and is_elsewhere and has_directory

    def own_records(self) -> list[Record]:
        """Returns the records in the study's folder."""
        file = self.folder / "runs.jsonl"
        return records.read(file) if file.exists() else []

    def changes(self, recorded: Inputs, now: Inputs) -> list[Change]:
        """Returns the recorded parts that differ."""
        return changes(recorded, now, self.equivalents | code.EQUIVALENTS)

    def adopt(self, measured: Inputs) -> None:
        """Makes the measured inputs the expected ones."""
        if self.changes(self.inputs, measured):
            self.previous_inputs = dict(self.inputs)
        self.inputs |= measured
        self.first_inputs = measured | self.first_inputs
        checksums = {checksum for parts in measured.values() for checksum in parts.values()}
        self.equivalents |= {old: new for old, new in code.EQUIVALENTS.items() if new in checksums}
        data = {name: parts for name, parts in measured.items() if name.startswith(inputs.DATA)}
        self.data_by_location.setdefault(_location(self.study), {}).update(data)

    def keep(self, record: Record, found: Iterable[Change]) -> None:
        """Declares that these changes do not affect the result of a run."""
        self.kept = sorted({*self.kept, *(_key(record, change) for change in found)})

    def not_kept(self, record: Record, found: Iterable[Change]) -> list[Change]:
        """Returns the changes that `keep` has not accepted for a run."""
        return [change for change in found if _key(record, change) not in self.kept]

    def edits_of_shared_code(self, used: Iterable[Record]) -> list[tuple[Record, Change]]:
        """Returns the user's runs that predate an edit to code such as the training step."""
        now, own_runs = built_in_code.shared_checksum(), self._users_runs()
        edits = []
        for record in used:
            before = record.get("made_with", {}).get("shared_code", now)
            change = Change("ccl_jax", "shared code", before, now)
            is_edit = before != now and not _is_upgrade(record, own_runs)
            if is_edit and self.not_kept(record, [change]):
                edits.append((record, change))
        return edits

    def check(self) -> Check:
        """Compares all records of the results directory with the study."""
        result, own_runs = Check(), self._users_runs()
        implied_data_dir = _implied_data_dir(self.study, self.own_records())
        for identity, settings, record in self._candidates():
            if records.lacks_keys(record, self.study.metrics):
                result.incomplete.add(identity)
                continue
            match = self._compare(record, settings, own_runs)
            result.add(identity, record, match)
            if implied_data_dir and settings.get("data_dir") == implied_data_dir:
                unnamed = {name: value for name, value in settings.items() if name != "data_dir"}
                result.add(run_identity.identity_of(unnamed), record, match)
        return result

    def current(self) -> dict[str, Record]:
        """Returns the usable records, except those that `--rerun` has marked."""
        marked = records.to_replace(self.results)
        return {name: record for name, record in self.check().known.items() if name not in marked}

    def _candidates(self) -> Iterator[tuple[str, Settings, Record]]:
        """Yields each record with the identity and the settings of a run that it may belong to."""
        own_ids = {record["id"] for record in self.own_records()}
        for record in records.versions(self.results, preferred=self.folder / "runs.jsonl"):
            labels = self.first_labels if record["id"] in own_ids else {}
            for identity, settings in records.filed_under(record, self.results, labels).items():
                yield identity, settings, record

    def _users_runs(self) -> set[str] | None:
        """Returns the runs that did not come with the checkout; None if the results are elsewhere."""
        is_checkout = self.results.resolve() == _COMMITTED_RESULTS
        return records.trained_here(self.results) if is_checkout else None

    def _inputs_of(self, record: Record, settings: Settings) -> Inputs:
        if inputs.covers_package(record):
            return record["inputs"]
        first = {
            x: self.first_inputs[x] for x in inputs.readers(settings) if x in self.first_inputs
        }
        return formats.record_inputs(record, first)

    def _compare(self, record: Record, settings: Settings, own_runs: set[str] | None) -> Match:
        recorded, expected = self._inputs_of(record, settings), self.expected
        if not (found := self.changes(recorded, expected)):
            return Match(Fit.EXACT if inputs.covers_package(record) else Fit.ASSUMED)
        components = inputs.code_names(settings)
        if any(change.name not in components for change in found):
            return Match(Fit.OTHER_DATA, found)
        # Another study may have repeated the run with code that this study has not run with yet.
        if record.get("is_rerun") and not self.changes(recorded, expected | loaded(components)):
            return Match(Fit.EXACT)
        remaining = self.not_kept(record, found)
        is_upgrade = _is_upgrade(record, own_runs) and all(x.is_built_in for x in remaining)
        # An upgrade must not undo --keep_runs.
        if not remaining or (is_upgrade and remaining != found):
            return Match(Fit.KEPT, found, was_used=True)
        if self.study.keep_runs:
            # The latest record may belong to an edit that was undone.
            previous = expected | {x: self.previous_inputs.get(x, {}) for x in components}
            was_used = not self.not_kept(record, self.changes(recorded, previous))
            return Match(Fit.KEPT, found, was_used)
        return Match(Fit.ASSUMED if is_upgrade else Fit.OTHER_CODE, found)

    def _keep_as_before(self, keys: Sequence[str]) -> None:
        """Accepts the changes of the runs that a plan.json of an earlier format has kept."""
        for _, settings, record in self._candidates() if keys else ():
            recorded = self._inputs_of(record, settings)
            components = {x: self.expected.get(x) for x in inputs.code_names(settings)}
            if formats.key_of_kept_run(record, recorded, components) in keys:
                self.keep(record, self.changes(recorded, self.expected))


def read(study: Study, results: Path) -> Selector:
    """Returns the selector in a study's plan.json, or a new one if there is no such file."""
    file = records.study_folder(study, results) / FILE
    if not file.exists():
        first, *others = (run_identity.label_settings(vars(x)) for x in inputs.configs_of(study))
        return Selector(
            study, results, first_labels=None if any(x != first for x in others) else first
        )
    try:
        stored = dict(limits.parse(json.loads, file.read_bytes()))
        earlier_keys = stored.pop("kept_runs", [])
        selector = Selector(study, results, **stored)
    except (ValueError, TypeError) as error:
        raise ValueError(
            f"{file} is corrupt or from a later version ({error}). Delete it and run the study "
            "again; finished runs are kept."
        ) from error
    selector._keep_as_before(earlier_keys)
    return selector


@contextlib.contextmanager
def updating(study: Study, results: Path) -> Iterator[Selector]:
    """Yields the study's selector, and then stores it. Other processes wait meanwhile."""
    with records.changing(records.study_folder(study, results) / "runs.jsonl"):
        yield (selector := read(study, results))
        content = {k: x for k, x in vars(selector).items() if k not in ("study", "results")}
        records.replace(selector.folder / FILE, json.dumps(content, indent=1) + "\n")


def check(study: Study, results: Path) -> Check:
    """Compares all records with the inputs that a study last ran with."""
    return read(study, results).check()


def current(study: Study, results: Path) -> dict[str, Record]:
    """Returns `Selector.current` for the inputs that a study last ran with."""
    return read(study, results).current()


def preview(study: Study, results: Path) -> dict[str, Record]:
    """Returns the records that the study would use if it ran now. Writes nothing."""
    selector = read(study, results)
    selector.adopt(inputs.measure(study)[0])
    return selector.current()


def loaded(names: Iterable[str]) -> Inputs:
    """Returns the checksums of the loaded code. A report must not import the file of a model."""
    return code.of(x for x in names if not model_files.is_file(x.removeprefix("model ")))


def version(record: Record) -> str:
    """Returns the release of ccl_jax that has made a record."""
    return record.get("made_with", {}).get("ccl_jax", __version__)


def _is_upgrade(record: Record, own_runs: set[str] | None) -> bool:
    """Whether other code inside ccl_jax is probably no edit by the user."""
    is_committed = own_runs is not None and record["id"] not in own_runs
    is_earlier = formats.is_earlier(record) or not inputs.covers_package(record)
    return is_committed or is_earlier or version(record) != __version__


def _key(record: Record, change: Change) -> str:
    return digest([record["id"], change])


def _location(study: Study) -> str:
    """Returns a hash instead of the path, because results are often published."""
    data_dir = study.defaults.data_dir
    return digest(str(Path(data_dir).resolve())) if data_dir else _DEFAULT_LOCATION


def _implied_data_dir(study: Study, own_records: Sequence[Record]) -> str | None:
    """Returns the name of the user's data, if the study ran with a --data_dir that is now omitted."""
    configs = (study.config(*pair) for pair in study.planned_pairs())
    if not any(config.dataset in OWN and config.data_dir is None for config in configs):
        return None
    names = sorted({record["settings"].get("data_dir", "") for record in own_records} - {""})
    if len(names) > 1:
        raise ValueError(
            f"Study {study.name} has runs on several datasets: {', '.join(names)}. Select one with "
            "--data_dir."
        )
    return next(iter(names), None)
