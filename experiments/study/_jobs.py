"""The runs that a study needs so far, and the records that it has of them."""

import itertools
from pathlib import Path

from experiments.study import (
    claims,
    records,
    reuse,
    tuning,
)
from experiments.study.plan import Job, Study
from experiments.study.records import Record

_MOST_STORED_CLIENTS = 100


def folder(study: Study, results: Path) -> Path:
    """Where a study's results lie."""
    return records.study_folder(study, results)


def called_for(study: Study, results: Path, known: tuning.Known) -> dict[str, list[Job]]:
    """The runs that a study calls for so far, made or not: those of tuning, runners-up, and its own."""
    if study.tune is None:
        return {"": study.jobs()}
    tuning.recall(study, folder(study, results))
    tuning.extend_grids(study, known)
    return {
        "tuning": tuning.wanted(study, known),
        "runner-up": tuning.runner_up_jobs(study, known),
        "": study.jobs(tuning.choices(study, known)),
    }


def all_jobs(study: Study, results: Path, known: tuning.Known) -> list[Job]:
    """Returns the runs of `called_for` as one list."""
    return list(itertools.chain(*called_for(study, results, known).values()))


def lean(study: Study, record: Record) -> Record:
    """Omits the split, except for the first seed, and the results of very many clients."""
    omitted = set() if record["seed"] == study.seeds[0] else {"samples_by_agent_and_class"}
    if len(record.get("clients", ())) > _MOST_STORED_CLIENTS:
        omitted.add("clients")
    return {key: value for key, value in record.items() if key not in omitted}


def collect(study: Study, results: Path) -> list[tuple[Job, Record]]:
    """Writes all records of a study to its runs.jsonl, and returns the study's own runs with theirs.

    Records that are there already and not asked for now, as those of other seeds, stay.
    """
    known, file = reuse.check(study, results).known, folder(study, results) / "runs.jsonl"
    asked = called_for(study, results, known)
    found = [known[x.identity] for x in itertools.chain(*asked.values()) if x.identity in known]
    if found or file.exists():
        with records.changing(file):
            unique = {records.version_key(record): lean(study, record) for record in found}
            stored = records.latest(records.read(file))
            others = [record for record in stored if records.version_key(record) not in unique]
            records.write(file, [*unique.values(), *others])
    return [(job, known[job.identity]) for job in asked[""] if job.identity in known]


def listing(study: Study, results: Path) -> str:
    """What a study's runs are, and which of them have been made."""
    known = reuse.preview(study, results)
    asked = called_for(study, results, known)
    lines = [f"{study.name} on {study.label}: {study.title}"]
    for kind, job in ((kind, job) for kind, jobs in asked.items() for job in jobs):
        taken = claims.is_taken(records.folder(job.identity, results))
        record = known.get(job.identity, {"status": "running" if taken else "missing"})
        lines.append(f"  {record['status']:8}  {job}{f' ({kind})' if kind else ''}")
    if later := study.total - len(asked[""]):
        lines.append(f"  followed by {later} runs with the tuned settings")
    return "\n".join(lines)
