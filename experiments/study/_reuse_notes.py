"""Tells the user which runs a study does not use, or uses although something has changed."""

import dataclasses
from collections.abc import Mapping, Sequence

from ccl_jax.runs.inputs import built_in_code, code, comparison, describe, digest
from ccl_jax.version import __version__
from experiments.study import inputs, reuse
from experiments.study.plan import Job
from experiments.study.records import Record
from experiments.study.reuse import Check, Fit, Selector

_RERUN_ADVICE = "To repeat a method's runs, pass --rerun=METHOD."


def on_inputs(selector: Selector, check: Check, jobs: Sequence[Job]) -> list[str]:
    """Returns sentences about the runs that are outdated, kept, or have inconsistent inputs."""
    sentences = []
    if subject := _subject(check, jobs, Fit.OTHER_DATA, Fit.OTHER_CODE):
        sentences.append(f"{subject} are not used, but their records are kept.")
        if check.differing(jobs, Fit.OTHER_CODE):
            sentences[-1] += (
                " If the edit of the code does not affect results, run the study with "
                "--keep_runs to use them."
            )
    if subject := _subject(check, jobs, Fit.KEPT):
        sentences.append(f"{subject} are still used, because --keep_runs was passed.")
    planned = {job.identity for job in jobs}
    if count := len(planned & check.incomplete - check.known.keys()):
        sentences.append(
            f"Earlier runs that did not record all metrics of this study ({count}) are not used."
        )
    used = [check.known[x] for x in planned & check.known.keys() if not check.matches[x].changes]
    checksums = checksums_of(used, selector.equivalents | code.EQUIVALENTS)
    if mixed := [name for name, versions in checksums.items() if len(versions) > 1]:
        sentences.append(
            f"The runs used different versions of these inputs: {'; '.join(mixed)}. Run the "
            "study with the current inputs to repeat the outdated runs."
        )
    return sentences


def on_upgrade(check: Check, jobs: Sequence[Job]) -> list[str]:
    """Returns a sentence about the runs that are used although the package's code has changed."""
    if not (subject := _subject(check, jobs, Fit.ASSUMED)):
        return []
    return [
        f"{subject} are still used, because they came with the checkout or are of an earlier "
        f"version. {_RERUN_ADVICE}"
    ]


def on_loaded_code(selector: Selector) -> list[str]:
    """Returns a sentence if running the study with the loaded code would replace any of its records."""
    loaded = reuse.loaded(selector.inputs)
    if not (found := selector.changes(selector.inputs, loaded)):
        return []
    own_ids = {record["id"] for record in selector.own_records()}
    before = selector.check().known
    after = dataclasses.replace(selector, inputs=selector.inputs | loaded).check().known
    if all(after.get(x) == record for x, record in before.items() if record["id"] in own_ids):
        return []
    return [
        f"This code has changed since the study ran: {describe(found)}. The report shows the "
        "runs of the earlier code; run the study again to update them."
    ]


def on_age(used: Sequence[Record]) -> list[str]:
    """Returns sentences about reused records of other releases, or of other code."""
    sentences = []
    if others := sorted({reuse.version(record) for record in used} - {__version__}):
        sentences.append(
            f"Runs of ccl_jax {', '.join(others)} are reused with version {__version__}. "
            f"{_RERUN_ADVICE}"
        )
    now = built_in_code.checksum()
    of_release = [record for record in used if reuse.version(record) == __version__]
    edited = {x["id"] for x in of_release if x.get("made_with", {}).get("package_code") != now}
    if edited:
        sentences.append(
            f"The code of ccl_jax has changed since {len(edited)} of the runs were made, but they are "
            f"still used. {_RERUN_ADVICE}"
        )
    if count := count_unverified(used):
        sentences.append(
            f"Runs without checksums of their data ({count}) are assumed to match the current data."
        )
    if count := len({record["id"] for record in used if not inputs.covers_package(record)}):
        sentences.append(
            f"Runs without checksums of the built-in methods ({count}) are reused even if you have "
            f"edited these. {_RERUN_ADVICE}"
        )
    return sentences


def count_unverified(used: Sequence[Record]) -> int:
    """Returns the number of distinct runs that have no checksums of their data."""
    return len({record["id"] for record in used if "inputs" not in record})


def checksums_of(
    used: Sequence[Record], equivalents: Mapping[str, str] = code.EQUIVALENTS
) -> dict[str, list[str]]:
    """Returns the distinct checksums that records state for each part of each input.

    The modules of the package count as one part of an input, because each input has many.
    """
    checksums: dict[str, set[str]] = {}
    for record in used:
        files = record.get("made_with", {}).get("own_code", {})
        for name, parts in record.get("inputs", {"the extensions": files}).items():
            built_in = {part: parts[part] for part in parts if comparison.is_built_in(part)}
            shown = {part: parts[part] for part in parts.keys() - built_in.keys()}
            if built_in:
                shown["ccl_jax code"] = digest(built_in)
            for part, checksum in comparison.translate(shown, equivalents).items():
                checksums.setdefault(f"{part} of {name}", set()).add(checksum)
    return {name: sorted(versions) for name, versions in sorted(checksums.items())}


def _subject(check: Check, jobs: Sequence[Job], *fits: Fit) -> str:
    """Names the changed inputs, and begins a sentence about the runs that have these fits."""
    if not (matches := check.differing(jobs, *fits)):
        return ""
    changed = describe(change for match in matches.values() for change in match.changes)
    methods = dict.fromkeys(job.method for job in jobs if job.identity in matches)
    return (
        f"These inputs have changed: {changed}. The earlier runs of "
        f"{', '.join(methods)} ({len(matches)})"
    )
