"""Tunes the methods of a study on validation data, and tabulates the candidates.

A method's candidates are the learning rates of the grid, combined with each of its options. `selection`
chooses one. Its lead over the runner-up is compared with the standard deviation of that difference over
the seeds.

With a search there is no grid: Optuna proposes candidates from what the first seed gave with earlier
ones, a few at a time. Which ones it proposes does not depend on who runs them. They are kept beside the
records, so that a report needs no Optuna, and another version of it continues the search.
"""

import dataclasses
import itertools
import json
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

import numpy as np

from ccl_jax.runs.inputs import digest
from ccl_jax.runs.reporting import statistics
from experiments.study import (
    effects,
    inputs,
    records,
    reuse,
    run_identity,
    scores,
    search,
)
from experiments.study.outcome import Outcome, Table, as_table, lost
from experiments.study.plan import Cell, Choices, Job, Settings, Study, label_of
from experiments.study.records import Record
from experiments.study.scores import merit
from experiments.study.selection import select

Known = Mapping[str, Record]
"""Records by identity."""

_TRIALS = "trials.json"


class Choice(NamedTuple):
    """What tuning has chosen for a method in a cell: a candidate's label and settings.

    The runner-up is the second best with as many seeds, if there is one. `lead` is by how much the
    deciding metric is better, mean over seeds, and `spread` its standard deviation; NaN where unknown.
    """

    label: str
    settings: Settings
    runner_up: str | None
    runner_up_settings: Settings
    lead: float
    spread: float

    @property
    def close(self) -> bool:
        """Whether the lead is within the seeds' spread."""
        return self.lead <= self.spread  # False where one of them is NaN.


def race(study: Study, known: Known, method: str, cell: Cell) -> tuple[list[Job], list[str]]:
    """The runs that tuning calls for so far, made or not, and the candidates that have all seeds.

    Of these the best one is the first; there are none while runs are missing.
    """
    selection = select(study, known, method, cell)
    return selection.jobs, selection.ranked


def extend_grids(study: Study, known: Known) -> None:
    """Continues each grid beyond its best learning rate, as far as the finished runs require."""
    tune = study.tune
    for pair in study.tuning_pairs() if tune.extend else ():
        added = tune.added[pair] = []
        while (rate := select(study, known, *pair).next_rate) is not None:
            added.append(rate)


def failures(study: Study, known: Known) -> list[str]:
    """Returns a sentence for each method and grid point at which tuning rejected all candidates."""
    sentences = []
    for method, cell in study.tuning_pairs():
        selection = select(study, known, method, cell)
        where = ", ".join([method, *cell])
        if selection.lacks_metric:
            sentences.append(
                f"Tuning cannot choose for {where}, because {study.metrics[0]} is undefined on the "
                "validation data. Increase tune.validation, or put another metric first in metrics."
            )
        elif selection.finished and not selection.ranked:
            reasons = "; ".join(f"{label}: {why}" for label, why in selection.rejected.items())
            sentences.append(f"Tuning found no stable learning rate for {where} ({reasons}).")
    return sentences


def lacks_metric(study: Study, known: Known) -> bool:
    """Whether any of the `failures` is due to an undefined metric, which lower rates do not mend."""
    return any(select(study, known, *pair).lacks_metric for pair in study.tuning_pairs())


def recall(study: Study, folder: Path) -> None:
    """Tells a study what its searches have proposed so far."""
    if study.tune is None or not study.tune.trials:
        return
    kept = _kept(folder / _TRIALS)
    for pair, space in spaces(study, folder).items():
        # Before format 6, trials did not name their space.
        earlier = filter(study.space(*pair).holds, kept.get((*pair, ""), []))
        trials = kept.get((*pair, space), earlier)
        study.tune.proposed[pair] = list(itertools.islice(trials, study.tune.trials))


def propose(study: Study, known: Known, folder: Path) -> None:
    """Proposes the next trials of searches whose earlier ones have ended, as `recall` tells them."""
    if study.tune is None or not study.tune.trials:
        return
    with records.changing(folder / "runs.jsonl"):
        recall(study, folder)
        new, seed = {}, study.tune.seeds[0]
        for pair in study.tuning_pairs():
            trials = study.tune.proposed[pair]
            left = min(study.tune.trials - len(trials), search.TOGETHER)
            runs = [study.tuning_job(*pair, label_of(trial), seed).identity for trial in trials]
            if left and all(run in known for run in runs):
                merits = [merit(known[run], study.quality) for run in runs]
                tried = zip(trials, merits, strict=True)
                new[pair] = trials + study.space(*pair).propose(tried, left, seed + len(trials))
        study.tune.proposed.update(new)
        kept = _kept(folder / _TRIALS)
        for pair, space in spaces(study, folder).items():
            earlier = kept.pop((*pair, ""), None)
            if earlier is not None or pair in new:
                kept[*pair, space] = study.tune.proposed[pair]
        _store(folder / _TRIALS, kept)


def carry_over(
    study: Study, folder: Path, earlier: Mapping[tuple[str, Cell], str], check: reuse.Check
) -> None:
    """Continues the searches with the `earlier` checksums, unless their runs have become outdated."""
    if study.tune is None or (current := spaces(study, folder)) == earlier:
        return
    with records.changing(folder / "runs.jsonl"):
        kept = _kept(folder / _TRIALS)
        for pair, space in current.items():
            trials = kept.get((*pair, earlier[pair]), [])
            jobs = _first_jobs(study, pair, trials)
            if trials and not check.differing(jobs, reuse.Fit.OTHER_DATA, reuse.Fit.OTHER_CODE):
                kept.setdefault((*pair, space), trials)
        _store(folder / _TRIALS, kept)


def spaces(study: Study, folder: Path) -> dict[tuple[str, Cell], str]:
    """Returns a checksum of each search: of its ranges, and of all that determines its scores."""
    if study.tune is None or not study.tune.trials:
        return {}
    expected = reuse.read(study, folder.parent).expected
    checksums = {}
    for pair in study.tuning_pairs():
        trials = study.space(*pair).ends()
        settings = [
            run_identity.settings_of(job.config) for job in _first_jobs(study, pair, trials)
        ]
        names = {name for each in settings for name in inputs.readers(each)}
        contents = sorted(x for name in names for x in expected.get(name, {}).values())
        checksums[pair] = digest([trials, settings, contents, study.metrics[0]])
    return checksums


def _first_jobs(study: Study, pair: tuple[str, Cell], trials: list[search.Trial]) -> list[Job]:
    """Returns the runs that evaluate some trials of a search with its first seed."""
    study = dataclasses.replace(
        study, tune=dataclasses.replace(study.tune, proposed={pair: trials})
    )
    return [study.tuning_job(*pair, label_of(trial), study.tune.seeds[0]) for trial in trials]


def _store(file: Path, kept: Mapping[tuple[str, Cell, str], list[search.Trial]]) -> None:
    entries = [
        {"method": method, "cell": cell, "space": space, "trials": trials}
        for (method, cell, space), trials in kept.items()
    ]
    records.replace(file, json.dumps(entries, indent=1) + "\n")


def _kept(file: Path) -> dict[tuple[str, Cell, str], list[search.Trial]]:
    """Returns the stored trials by method, grid point and space. The file may be missing."""
    kept = json.loads(file.read_text(encoding="utf-8")) if file.exists() else []
    return {(x["method"], tuple(x["cell"]), x.get("space", "")): x["trials"] for x in kept}


def wanted(study: Study, known: Known) -> list[Job]:
    """All tuning runs that are called for, made or not; none are missing when tuning is finished."""
    found = [job for pair in study.tuning_pairs() for job in race(study, known, *pair)[0]]
    return sorted(found, key=lambda job: study.tune.seeds.index(job.config.seed))


def chosen(study: Study, known: Known) -> dict[tuple[str, Cell], Choice]:
    """What has been chosen for each method and tuning cell whose tuning is finished."""
    found = {}
    for pair in study.tuning_pairs():
        candidates, (_, ranked) = study.candidates(*pair), race(study, known, *pair)
        if ranked:
            label, second, *_ = [*ranked, None]
            leads = []
            for seed in study.tune.seeds if second else ():
                runs = (study.tuning_job(*pair, x, seed).identity for x in (label, second))
                leads.append(np.subtract(*(merit(known[run], study.quality) for run in runs)))
            _, lead, std = statistics.spread(leads)
            settings = candidates[label], candidates.get(second, {})
            found[pair] = Choice(label, settings[0], second, settings[1], lead, std)
    return found


def choices(study: Study, known: Known) -> Choices:
    """The settings chosen, those of controls among them; none for a method that is not tuned."""
    found = {pair: choice.settings for pair, choice in chosen(study, known).items()}
    for method, planned_cell in study.planned_pairs():
        cell = study.tuning_cell(planned_cell, method)
        other = study.tune.same_lr.get(method)
        if other is None and not study.tuned(method):
            found[method, cell] = {}
        elif (other, cell) in found:
            found[method, cell] = {"lr": found[other, cell]["lr"]}
    return found


def runner_up_jobs(study: Study, known: Known) -> list[Job]:
    """Runs of those that were second within the seeds' spread, as the study's own."""
    close = {pair: c.runner_up_settings for pair, c in chosen(study, known).items() if c.close}
    return study.jobs(close)


def table_of_tuning(study: Study, known: Known) -> Table:
    """Head and rows of what tuning tried: mean of the deciding metric on the held-out part."""
    picked, quantity, rows = chosen(study, known), study.quality, []
    for method, cell in study.tuning_pairs():
        selection = select(study, known, method, cell)
        runs: dict[tuple[str, str], list[Record]] = {
            (method, label): [] for label in study.candidates(method, cell)
        }
        for job, record in scores.with_levels(study, _finished(selection.jobs, known)):
            runs.setdefault((job.method, job.candidate), []).append(record)
        choice = picked.get((method, cell))
        for (tried_method, label), found in runs.items():
            values = scores.values(dict(enumerate(found)), quantity.key)
            spread = statistics.spread(list(values.values()))
            row = {"candidate": label}
            row[quantity.short_heading] = quantity.show_spread(spread)
            row["runs"] = f"{len(found)}{lost(found)}"
            if tried_method != method:
                row["chosen"] = f"checks the rate of {method}"
            elif label in selection.rejected:
                row["chosen"] = f"no: {selection.rejected[label]}"
            elif choice is None:
                row["chosen"] = "not finished"
            elif label == choice.label:
                row["chosen"] = _told(study, method, cell, choice)
            rows.append(study.place(cell, tried_method) | row)
    return as_table(rows)


def _finished(jobs: list[Job], known: Known) -> list[tuple[Job, Record]]:
    return [(job, known[job.identity]) for job in jobs if job.identity in known]


def _told(study: Study, method: str, cell: Cell, choice: Choice) -> str:
    """Whether a choice is near an end of its range, and whether its lead is clear."""
    ends = study.space(method, cell).near_end(choice.settings)
    told = ["yes: best eligible score", *(f"{name} is near the end of its range" for name in ends)]
    if choice.close:
        quantity = study.quality
        lead = f"{quantity.show(choice.lead)} {'points' if quantity.is_share else quantity.unit}"
        spread = f"standard deviation {quantity.show(choice.spread)}"
        told += [f"not clearly ahead of {choice.runner_up} ({lead.strip()}, {spread})"]
    return "; ".join(told)


def table_of_runners_up(study: Study, known: Known) -> Table:
    """Head and rows of what the runners-up gave on the test set, beside what was chosen."""
    picked, quantity, rows = chosen(study, known), study.quality, []
    metric, heading = quantity.key, quantity.short_heading
    winners = _finished(study.jobs(choices(study, known)), known)
    # Diverged runs must count alike on both sides of a difference.
    both = scores.with_levels(study, winners + _finished(runner_up_jobs(study, known), known))
    first, second = Outcome(study, both[: len(winners)]), Outcome(study, both[len(winners) :])
    for cell, method in second.pairs:
        choice = picked[method, study.tuning_cell(cell, method)]
        own, other = (found.spread(cell, method, metric) for found in (first, second))
        row = {"chosen": choice.label, heading: quantity.show_spread(own)}
        row |= {"runner-up": choice.runner_up, f"runner-up {heading}": quantity.show_spread(other)}
        if first.diverged(cell, method) or second.diverged(cell, method):
            row["diverged"] = str(first.diverged(cell, method))
            row["runner-up diverged"] = str(second.diverged(cell, method))
        point = second.runs(cell, method), first.runs(cell, method)
        difference = effects.mean_effect([point], quantity).difference
        row |= quantity.columns(difference) | {"seeds": str(difference.n)}
        rows.append(study.place(cell, method) | row)
    return as_table(rows)
