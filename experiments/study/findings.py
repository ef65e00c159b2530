"""Ties a written finding.md to the plan and the inputs that it describes.

When a new or edited finding is first seen, finding.json stores checksums of its text, of the plan that
last ran, and of that plan's inputs. A report of another plan or other inputs omits the finding.
"""

import json
from pathlib import Path
from typing import Any

from ccl_jax._core import limits
from ccl_jax.runs.inputs import describe, digest
from experiments.study import _plan_changes, inputs, records, reuse
from experiments.study._jobs import all_jobs
from experiments.study.plan import Study

FILE = "finding.md"
_BINDING = "finding.json"


def bind(stored: reuse.Selector, folder: Path) -> dict[str, Any] | None:
    """Returns the checksums of a folder's finding, and stores them if it is new. None if it has none."""
    finding, file = folder / FILE, folder / _BINDING
    if not finding.exists():
        return None
    # Line endings and a byte order mark do not make a new finding.
    text = digest(finding.read_text(encoding="utf-8-sig", errors="replace").split())
    try:
        previous = limits.parse(json.loads, file.read_bytes()) if file.exists() else {}
    except ValueError as error:
        raise ValueError(f"{file} is corrupt ({error}). Delete it.") from error
    if previous.get("text") == text:
        return previous
    resolved = stored.resolved or _plan_changes.describe(stored.study)
    binding = {"text": text, "plan": _digests(resolved), "inputs": stored.inputs}
    records.replace(file, json.dumps(binding, indent=1) + "\n")
    return binding


def objection(study: Study, results: Path, folder: Path) -> str:
    """Returns the reason why the finding in a folder does not describe the study, or ""."""
    stored = reuse.read(study, results)
    binding = bind(stored, folder)
    if binding is None:
        return ""
    resolved = _plan_changes.describe(study)
    digests = _digests(resolved)
    changed = [part for part in digests if digests[part] != binding["plan"][part]]
    # The stored plan also has the inputs of added and of removed methods.
    used = {name for settings in resolved["settings"].values() for name in inputs.readers(settings)}
    first = {name: parts for name, parts in stored.first_inputs.items() if name in used}
    if changes := stored.changes(first | binding["inputs"], stored.expected):
        kept = _inputs_with_kept_runs(study, results)
        changed += filter(None, [describe(x for x in changes if x.name not in kept)])
    if not changed:
        return ""
    return (
        f"{FILE} is omitted, because it was written before these changed: {'; '.join(changed)}. "
        f"Run the study, then edit the finding, or delete {_BINDING} if the finding still holds."
    )


def _inputs_with_kept_runs(study: Study, results: Path) -> set[str]:
    """Returns the code that has changed without outdating the runs that a finding describes."""
    check = reuse.check(study, results)
    jobs = all_jobs(study.whole, results, check.known)
    matches = check.differing(jobs, reuse.Fit.ASSUMED, reuse.Fit.KEPT)
    return {change.name for match in matches.values() for change in match.changes}


def _digests(resolved: dict[str, Any]) -> dict[str, str]:
    return {part: digest(value) for part, value in resolved.items()}
