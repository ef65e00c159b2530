"""Decides which records belong to a study. The study and its report both use this check.

A record belongs to a planned run if it has the same settings, and the inputs of the stored plan. Other
records stay on disk, and are used again if their inputs are restored.
"""

import dataclasses
from collections.abc import Sequence
from pathlib import Path

from ccl_jax.runs.config import OWN
from ccl_jax.version import __version__
from experiments._support import user_code
from experiments.study import inputs, records, run_identity, stored_plan
from experiments.study.inputs import Inputs
from experiments.study.plan import Job, Settings, Study
from experiments.study.records import Record
from experiments.study.stored_plan import StoredPlan


@dataclasses.dataclass
class Check:
    """The records of a results directory, compared with one study.

    Attributes:
      known: The usable records, by the identity of a run.
      changed: The names of the inputs that differ, for each run with an unusable record.
    """

    known: dict[str, Record] = dataclasses.field(default_factory=dict)
    changed: dict[str, list[str]] = dataclasses.field(default_factory=dict)

    def notes(self, jobs: Sequence[Job]) -> list[str]:
        """Returns sentences about the runs that are outdated, or have inconsistent inputs."""
        by_identity = {job.identity: job for job in jobs}
        outdated = [x for x in by_identity if x in self.changed and x not in self.known]
        sentences = []
        if outdated:
            names = dict.fromkeys(name for x in outdated for name in self.changed[x])
            methods = dict.fromkeys(by_identity[x].method for x in outdated)
            sentences.append(
                f"These inputs have changed: {'; '.join(names)}. The earlier runs of "
                f"{', '.join(methods)} ({len(outdated)}) are not used, but their records are kept."
            )
        used = [self.known[x] for x in by_identity if x in self.known]
        if mixed := [name for name, versions in checksums_of(used).items() if len(versions) > 1]:
            sentences.append(
                f"The runs used different versions of these inputs: {'; '.join(mixed)}. Run the "
                "study with the current inputs to repeat the outdated runs."
            )
        return sentences


def check(study: Study, results: Path, stored: StoredPlan | None = None) -> Check:
    """Compares all records with a study's stored plan, which is read from `results` by default."""
    folder = records.study_folder(study, results)
    stored = stored or stored_plan.read(study, folder)
    expected = stored.expected(study)
    file = folder / "runs.jsonl"
    own_records = records.read(file) if file.exists() else []
    own_ids = {record["id"] for record in own_records}
    implied_data_dir = _implied_data_dir(study, own_records)
    result = Check()
    for record in records.versions(results):
        assumed_labels = stored.first_labels if record["id"] in own_ids else {}
        for identity, settings in records.filed_under(record, results, assumed_labels).items():
            changed = inputs.differences(_inputs_of(record, settings, stored), expected)
            identities = [identity]
            if implied_data_dir and settings.get("data_dir") == implied_data_dir:
                unnamed = {name: value for name, value in settings.items() if name != "data_dir"}
                identities.append(run_identity.identity_of(unnamed))
            if changed:
                result.changed |= dict.fromkeys(identities, changed)
            else:
                result.known |= dict.fromkeys(identities, record)
    return result


def current(study: Study, results: Path, stored: StoredPlan | None = None) -> dict[str, Record]:
    """Returns the usable records, except those that `--rerun` has marked."""
    marked = records.to_replace(results)
    known = check(study, results, stored).known
    return {identity: record for identity, record in known.items() if identity not in marked}


def preview(study: Study, results: Path) -> dict[str, Record]:
    """Returns the records that the study would use if it ran now. Writes nothing."""
    stored = stored_plan.read(study, records.study_folder(study, results))
    stored.add(study, stored_plan.measure(study)[0])
    return current(study, results, stored)


def changes_since_run(study: Study, results: Path) -> list[str]:
    """Returns sentences about edits to the plan or the loaded code since the study last ran."""
    stored = stored_plan.read(study, records.study_folder(study, results))
    sentences = []
    loaded = {name: parts for name in stored.inputs if (parts := user_code.checksums(name))}
    if names := inputs.differences(stored.inputs, loaded):
        sentences.append(
            f"This code has changed since the study ran: {'; '.join(names)}. The report shows the "
            "runs of the earlier code; run the study again to update them."
        )
    resolved = stored_plan.describe(study)
    # A report may select other seeds with a flag.
    if edits := [x for x in stored.resolved if x != "seeds" and stored.resolved[x] != resolved[x]]:
        sentences.append(
            f"These plan fields changed since the last run: {', '.join(edits)}. The report shows "
            "only runs that match the current plan."
        )
    return sentences


def notes_on_age(used: Sequence[Record]) -> list[str]:
    """Returns sentences about reused records of other releases."""
    versions = {record.get("made_with", {}).get("ccl_jax", __version__) for record in used}
    sentences = []
    if others := sorted(versions - {__version__}):
        sentences.append(
            f"Runs of ccl_jax {', '.join(others)} are reused with version {__version__}. To repeat "
            "a method's runs, pass --rerun=METHOD."
        )
    if count := count_unverified(used):
        sentences.append(
            f"Runs without checksums of their data ({count}) are assumed to match the current data."
        )
    return sentences


def count_unverified(used: Sequence[Record]) -> int:
    """Returns the number of distinct runs that have no checksums of their data."""
    return len({record["id"] for record in used if "inputs" not in record})


def checksums_of(used: Sequence[Record]) -> dict[str, list[str]]:
    """Returns the distinct checksums that records state for each part of each input."""
    checksums: dict[str, set[str]] = {}
    for record in used:
        for name, parts in record.get("inputs", {"the extensions": _own_code(record)}).items():
            for part, checksum in parts.items():
                checksums.setdefault(f"{part} of {name}", set()).add(checksum)
    return {name: sorted(versions) for name, versions in sorted(checksums.items())}


def _inputs_of(record: Record, settings: Settings, stored: StoredPlan) -> Inputs:
    """Before format 6, a record has checksums only for the files that define its components."""
    if "inputs" in record:
        return record["inputs"]
    own_code = _own_code(record)
    return {
        name: {
            part: own_code.get(part, own_code.get(Path(part).name, checksum))
            for part, checksum in stored.first_inputs[name].items()
        }
        for name in inputs.readers(settings).keys() & stored.first_inputs.keys()
    }


def _own_code(record: Record) -> dict[str, str]:
    return record.get("made_with", {}).get("own_code", {})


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
