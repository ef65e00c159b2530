"""Writes the report of a study: its finding, tables and figures.

    python -m experiments.report --study=first_three
    python -m experiments.report --study=claim --data=fmnist,fmnist-resnet8
    python -m experiments.report --study=rounds --bandwidth_mbps=10 --latency_ms=50 --gflops=2
    python -m experiments.report --study=heart --seconds_per_step=0.1,0.1,0.1,1 --latency_ms=links.csv
    python -m experiments.report --all

The report is RESULTS/STUDY-DATA/results.md. Its figures, learning curves (curves.csv) and tables for a
paper (table.tex, table.md and table.csv) are written to the same directory. Each figure is a PNG file,
and a PDF file with one column-wide page per panel. If the directory contains a finding.md, the report
starts with it: write a first paragraph of at most 25 words, followed by at most five bullets.

A run with speeds is shown with its recorded modelled time. The flags for speeds time all runs again,
without data or training, and each replaces only its own speed. A note names the runs that cannot be
timed again, such as asynchronous ones.

With --only or fewer --seeds, an existing report is kept, and the new one is written to partial/.
"""

import html
import itertools
import math
import re
import shlex
import sys
import textwrap
from collections.abc import Sequence
from pathlib import Path

from absl import flags

from ccl_jax import plots
from ccl_jax._core import csv_rows
from ccl_jax.runs.reporting.statistics import (
    CANNOT_TELL,
    FEWEST_SEEDS,
    FROM_SEEDS,
    NO_DIFFERENCE,
    WIDEST_POINTS,
)
from experiments._support import commands
from experiments.study import (
    _clients,
    _plan_changes,
    _ranking_figures,
    _report_flags,
    _reuse_notes,
    _time_captions,
    beside_published,
    command,
    figure_files,
    figures,
    findings,
    grid,
    ranking,
    reuse,
    scores,
    table_formats,
    tuning,
)
from experiments.study._provenance import how_made, total_time
from experiments.study._quantities import Quantity
from experiments.study.outcome import MOST_SHORT_ROWS, Outcome, Table, as_table, capital
from experiments.study.plan import Study, Tune, curve_keys
from experiments.study.records import Record
from experiments.study.table_formats import escape_markdown as escape
from experiments.study.table_formats import markdown
from experiments.study.timer import Assumptions

PAGE = "results.md"
_COMMAND = "python -m experiments.report"

# Notes below tables.
_MEANS = (
    "Differences are paired by seed. In a mean over grid points, those that share a run count as one. "
    f"Beyond {MOST_SHORT_ROWS} comparisons, the table shows means by method, or the most significant."
)
_READING = (
    "Mean ± standard deviation over seeds. Differences refer to the first "
    "metric. Worst local {name} is the {extreme} over agents. Disagreement is the root mean squared "
    "distance of the agents' models from their average. MB sent is the traffic per agent, and "
    "rounds are sequential messages between neighbours."
)
_OTHER_METRICS = "Method minus baseline, paired by seed: the mean and its 95% confidence interval."
_PUBLISHED = f"Mean local accuracy after the last epoch, {beside_published.SPREADS}"
_MEGABYTES = (
    "{title} at the last evaluation within the budget, with its traffic if that is lower. "
    "The budget is the traffic per agent in a complete run of the method that sends the least."
)
_TARGET = "The means omit runs that ended or diverged before they reached the target."


def write(outcome: Outcome, results: Path, total: int) -> Path:
    """Writes the page of a study of so many runs, its tables and figures; returns their folder."""
    where = folder_of(outcome.study, results)
    where.mkdir(parents=True, exist_ok=True)
    others = (_ranking_figures if outcome.study.ranking else figures).of_page(outcome)
    drawings = [*figures.main_figures(outcome), *others]
    (where / PAGE).write_text(page(outcome, drawings, results, total), encoding="utf-8")
    table_formats.write(outcome, where)
    header, rows = figures.table_of_curves(outcome)
    if rows:
        with (where / "curves.csv").open("w", encoding="utf-8", newline="") as file:
            csv_rows.write(file, [header, *rows])
    for drawing, extension in itertools.product(drawings, ("png", "pdf")):
        picture = where / f"{drawing.name}.{extension}"
        with plots.attempt(picture.name):
            figure_files.write(drawing, picture)
    return where


def folder_of(study: Study, results: Path) -> Path:
    """Returns the folder of a report.

    A report with added methods has its own, because the study's finding does not cover it. A report of
    some grid points, methods or seeds goes to `partial` if a different report exists.
    """
    folder = command.folder(study, results)
    if study.added:
        folder /= "added"
    is_partial = study.only or not set(study.own_seeds) <= set(study.seeds)
    if is_partial and (folder / PAGE).exists():
        other_flags = "|".join([*Assumptions._fields, "results"])
        same_command = re.escape(f"{_COMMAND} {study.options}") + f"( --({other_flags})=.*)?$"
        if not re.search(same_command, (folder / PAGE).read_text(encoding="utf-8"), re.MULTILINE):
            folder /= "partial"
    return folder


def page(outcome: Outcome, drawings: Sequence[figures.Drawing], results: Path, total: int) -> str:
    """The page as Markdown: what was found, and folded below it all that it rests on."""
    study, count, elsewhere = outcome.study, len(outcome.records), command.results_flag(results)
    folder = folder_of(study, results)
    if findings.objection(study, results, folder):
        verdict, found = escape(outcome.headline()), ""
    else:
        verdict, found = _finding(outcome, folder / findings.FILE)
    known = reuse.check(study, results).known if study.tune is not None else {}
    tuning_runs = [known[x.identity] for x in tuning.wanted(study, known) if x.identity in known]
    published, every = beside_published.first(outcome), (outcome.header(), outcome.rows())
    quality = study.quality
    rule = ""
    if scores.count_diverged(outcome.records):
        rule = scores.rule(map(study.quantity, outcome.metrics))
    reading = _READING.format(
        name=quality.name, extreme="minimum" if quality.sign > 0 else "maximum"
    )
    budgets = _MEGABYTES.format(title=capital(beside_published.budget_quantity(study).title))
    omissions = outcome.omissions()

    def annotated(table: Table, *notes: str) -> str:
        return markdown(table, " ".join(filter(None, [*notes, rule])))

    network = _time_captions.network(outcome)
    of_time = [_time_captions.budgets(outcome), network] if outcome.is_timed else []
    if study.ranking:
        order = _direction_of_ranking(outcome)
        summary = [annotated(ranking.table(outcome), ranking.CAPTION, order, *of_time)]
    else:
        means = grid.of(outcome, outcome.metric)
        summary = [
            markdown(means.table(), means.caption),
            annotated(outcome.table_of(outcome.short_comparisons()), _MEANS, omissions),
        ]
    notes = [*_notes(study, results), *_time_captions.notes(outcome), *_missing_values(outcome)]
    # The stored plan has only a hash of the directory, because results are often published.
    data_dir = " --data_dir=DIR" if reuse.read(study, results).needs_data_dir else ""
    times = [
        total_time(outcome.records),
        *([f"{total_time(tuning_runs)} for tuning"] if tuning_runs else []),
    ]
    commands_to_repeat = (
        f"python -m experiments.study {study.options}{data_dir}{elsewhere}\n"
        f"{' '.join([_COMMAND, study.options, *outcome.timer.assumptions.flags()])}{elsewhere}"
    )
    parts = [
        f"# {escape(f'{study.title} ({study.label})')}",
        f"**{verdict}**",
        *(f"> {escape(note)}" for note in notes),
        escape(_test_set(outcome)),
        *map(_image, drawings[:1]),
        annotated(published, _PUBLISHED),
        *summary,
        markdown(_clients.table(outcome), _clients.caption(outcome)),
        found,
        f"Question: {escape(study.question)}" if study.question else "",
        f"Claim: {escape(study.claim)}" if study.claim else "",
        f"Unfinished: {count} of {total} runs are done." if count < total else "",
        f"{' and '.join(times)}. To complete any missing runs and regenerate this report"
        + (", with the directory of the data as DIR:" if data_dir else ":"),
        textwrap.indent(commands_to_repeat, "    "),
    ]
    folded = [
        (
            "Differences by method",
            annotated(outcome.table_of(outcome.comparisons(True)), caution(outcome), omissions),
        ),
        (
            "Differences in the other metrics",
            annotated(outcome.table_of_other_metrics(), _OTHER_METRICS),
        ),
        ("All results", annotated(every, reading, *of_time)),
        ("Other published metrics", annotated(beside_published.others(outcome))),
        (
            f"{capital(quality.name)} at equal traffic",
            annotated(beside_published.at_equal_megabytes(outcome), budgets),
        ),
        (
            f"Cost to reach the target {outcome.deciding.name}",
            markdown(_to_target(outcome), f"{_TARGET} {network}".strip()),
        ),
        ("Runs that diverged", markdown(_diverged(outcome))),
    ]
    if study.tune is not None:
        tuned, second = (
            tuning.table_of_tuning(study, known),
            tuning.table_of_runners_up(study, known),
        )
        folded += [("Tuning", markdown(tuned, _how_tuned(study.tune, quality, outcome)))]
        folded += [("Tuning runners-up on the test set", markdown(second, scores.rule([quality])))]
    folded += [(drawing.title, _image(drawing)) for drawing in drawings[1:]]
    folded += [
        ("Settings and environment", "\n".join(f"- {x}" for x in how_made(outcome, tuning_runs)))
    ]
    parts += [
        f"<details>\n<summary>{html.escape(' '.join(title.split()))}</summary>\n\n{inside}\n\n</details>"
        for title, inside in folded
        if inside
    ]
    return "\n\n".join(filter(None, parts)) + "\n"


def _notes(study: Study, results: Path) -> list[str]:
    """Returns the reasons why the report may not show the runs that its reader expects."""
    selector = reuse.read(study, results)
    check = selector.check()
    notes = _reuse_notes.on_inputs(selector, check, command.all_jobs(study, results, check.known))
    notes += _reuse_notes.on_loaded_code(selector)
    notes += _plan_changes.on_edits(selector) + _plan_changes.on_defaults(selector)
    notes += tuning.failures(study, check.known)
    notes.append(findings.objection(study, results, folder_of(study, results)))
    return list(filter(None, notes))


def _missing_values(outcome: Outcome) -> list[str]:
    """Returns a sentence if finished runs lack a deciding metric that has a direction."""
    finished = [record for record in outcome.records if not scores.has_diverged(record)]
    missing = sum(record["summary"].get(outcome.metric) is None for record in finished)
    if not (missing and outcome.deciding.follows_metric):
        return []
    return [
        f"{outcome.metric} is undefined or was not measured in {missing} of {len(finished)} finished "
        "runs. Means and differences omit these runs."
    ]


def _test_set(outcome: Outcome) -> str:
    """States whose examples the metrics are measured on."""
    if not outcome.pairs:
        return ""
    quality = outcome.study.quality
    name = quality.name
    sentences = [
        f"{capital(name)} is measured on {grid.describe_test_sets(outcome)}.",
        quality.direction,
        f"All agents share this test set. Consensus {name} evaluates the average of the agents' models; "
        f"local {name} evaluates each agent's own model.",
        grid.sample_note(outcome),
        outcome.explain_intervals(outcome.metrics),
    ]
    if any(outcome.study.quantity(key).needs_clients for key in outcome.metrics):
        sentences.append(
            "Values on own data evaluate each client's test examples with the model of its agent. "
            "Their mean counts every client once, and the pooled value joins all these predictions."
        )
    if any(outcome.study.quantity(key).is_personal for key in outcome.metrics):
        sentences.append(
            "Personal values evaluate the agents' personal models, and all other values the models "
            "before personalization."
        )
    return " ".join(filter(None, sentences))


def _direction_of_ranking(outcome: Outcome) -> str:
    if not outcome.deciding.direction:
        return ""
    return f"Methods are ranked by {outcome.deciding.title}, with the best first."


def _image(drawing: figures.Drawing) -> str:
    description = escape(drawing.title.translate(str.maketrans("[]", "()")))
    return f"![{description}]({drawing.name}.png)\n\n{escape(drawing.caption)}".strip()


def _finding(outcome: Outcome, file: Path) -> tuple[str, str]:
    """The verdict and the text below it: the first paragraph of finding.md, and the rest.

    Without that file, or where its first paragraph has emphasis of its own, the verdict is the
    headline of the outcome.
    """
    try:
        found = file.read_text(encoding="utf-8-sig").strip() if file.exists() else ""
    except UnicodeDecodeError as error:
        raise ValueError(f"{file} is not UTF-8 text. Save it as UTF-8.") from error
    verdict, _, rest = found.partition("\n\n")
    if not verdict or "**" in verdict:
        return escape(outcome.headline()), found
    return verdict, rest.strip()


def caution(outcome: Outcome) -> str:
    """How to read the verdicts of so many comparisons."""
    has_points = outcome.deciding.is_share or not outcome.deciding.follows_metric
    too_wide = (
        f"if such an interval is wider than {WIDEST_POINTS} points, or " if has_points else ""
    )
    text = (
        f"The verdict is “{NO_DIFFERENCE}” if the 95% confidence interval contains 0. It is "
        f"“{CANNOT_TELL}” {too_wide}if there are fewer than {FEWEST_SEEDS} seeds, or if only a bound "
        "on the sampling error hides a difference."
        f" Intervals are not corrected for multiple comparisons (this "
        f"study has {len(outcome.comparisons())}): up to one in twenty excludes 0 by chance."
    )
    if has_points:
        text += (
            f" The {FROM_SEEDS} treats the test set as fixed. If the test set is large enough to "
            "detect 1 point, the table also estimates the number of seeds that this takes."
        )
    return text


def _to_target(outcome: Outcome) -> Table:
    """When targets were reached first; no rows for a metric that is known at the end of runs only."""
    study, quantity, rows = outcome.study, outcome.deciding, []
    targets = study.targets if quantity.key in curve_keys(study.defaults) else ()
    unit = "%" if quantity.is_share else f" {quantity.unit}".rstrip()
    for target, pair in itertools.product(targets, outcome.pairs):
        row = {f"target {quantity.title}": f"{quantity.scale * target:g}{unit}"}
        row |= study.place(*pair)
        for axis, name in ({"steps": "steps"} | figures.cost_axes(outcome)).items():
            seeds, runs, mean = outcome.reached(*pair, axis, target)
            row["runs reaching the target"] = f"{seeds} of {runs}"
            row[name] = _cost_text(mean) if seeds else "never"
        rows.append(row | {"diverged": str(outcome.diverged(*pair) or "")})
    return as_table(rows)


def _cost_text(value: float) -> str:
    """Three digits, or all before the point: 1888 rather than 1.89e+03."""
    if math.isnan(value):
        return "unknown"
    return f"{value:.0f}" if value >= 100 else f"{value:.3g}"


def _how_tuned(tune: Tune, quantity: Quantity, outcome: Outcome) -> str:
    length = f"; {tune.epochs} epochs" if tune.epochs else ""
    if length and _time_captions.has_budget(outcome):
        length += ", with the corresponding fraction of the budget"
    sentences = [
        f"Candidates are ranked by the study's first metric on a validation set of "
        f"{tune.validation:.0%} of the training data (seeds: {', '.join(map(str, tune.seeds))}{length})."
    ]
    if len(tune.seeds) > 1 and tune.keep < 1:
        sentences.append(
            f"After each seed, the best {tune.keep:.0%} of a method's candidates (at least two) advance."
        )
    if tune.extend:
        sentences.append(
            f"If the best learning rate is at an end of the grid, up to {tune.extend} more are tried "
            "beyond that end."
        )
    if quantity.is_image_accuracy:
        ineligible = "A diverged run counts as chance accuracy, and its candidate is not eligible."
        lost, control_fails = "accuracy", "reaches less than half of the tuned method's accuracy"
    else:
        ineligible = (
            f"{quantity.direction} A candidate is not eligible if one of its runs diverged or has no "
            "value of the metric."
        )
        lost = "lead over chance"
        control_fails = "keeps less than a quarter of the tuned method's lead over chance"
    sentences.append(ineligible)
    if tune.margin_counts_collapse:
        sentences.append(
            f"An eligible rate is a factor of {tune.margin:g} below every one that diverged, or that "
            f"collapsed to a fraction of the {lost} of a lower rate."
        )
    elif tune.margin:
        sentences.append(
            f"An eligible rate is a factor of {tune.margin:g} below every diverged one. Rates that "
            "collapsed without diverging are ignored (margin_counts_collapse = false in the plan)."
        )
    if tune.check_same_lr:
        sentences.append(
            f"A rate is also rejected if a method that inherits it diverges, or {control_fails}."
        )
    sentences += [
        "If the winner's lead is within the standard deviation over seeds, the runner-up is also "
        "evaluated on the test set.",
        "Grid points that are not listed reuse the settings tuned for "
        f"{', '.join(tune.at) or 'the first label of their axis'}.",
        *(f"{method} uses the learning rate of {other}." for method, other in tune.same_lr.items()),
    ]
    return " ".join(sentences)


def _diverged(outcome: Outcome) -> Table:
    quality = outcome.study.quality

    def level(run: Record) -> str:
        return quality.show(scores.values({0: run}, quality.key).get(0, math.nan))

    return as_table(
        [
            outcome.study.place(*pair)
            | {"seed": str(seed), "step": str(run["step"]), "reason": run["reason"]}
            | {quality.with_unit("counted as"): level(run)}
            for pair in outcome.pairs
            for seed, run in outcome.runs(*pair).items()
            if run["status"] == "diverged"
        ]
    )


def _all(results: Path) -> None:
    """Renews the pages of all studies, by the commands that they name; then says which failed."""
    files = sorted(results.glob(f"*/{PAGE}"))
    if not files:
        raise ValueError(
            f"No reports were found in {results}. To write one, pass --study=NAME instead of --all."
        )
    failed = []
    for file in files:
        try:
            named = re.findall(f"{re.escape(_COMMAND)} (.*)", file.read_text(encoding="utf-8"))
            if not named:
                raise ValueError(
                    "The report does not contain its command. To regenerate it, pass --study=NAME "
                    "instead of --all."
                )
            values = _report_flags.define()
            commands.parse(values, ["report", *shlex.split(named[-1]), f"--results={results}"])
            _report(values)
        except (flags.Error, ValueError, OSError) as error:
            failed.append(f"{file}: {error}")
    if failed:
        raise ValueError("; ".join(failed))


def read(values: flags.FlagValues) -> Outcome:
    """The results of the study that these flags ask for."""
    return _read(command.requested(values), values)


def _read(wanted: Study, values: flags.FlagValues) -> Outcome:
    results, assumptions = Path(str(values["results"].value)), _report_flags.assumptions(values)
    found = command.collect(wanted, results)
    for note in _notes(wanted, results):
        print(f"note: {note}", file=sys.stderr)
    if not found:
        raise ValueError(
            f"{results} contains no runs of {wanted.name} on {wanted.label}. Run `python -m "
            f"experiments.study {wanted.options}{command.results_flag(results)}` first."
        )
    outcome = Outcome(wanted, found, assumptions)
    for note in _time_captions.notes(outcome):
        print(f"note: {note}", file=sys.stderr)
    return outcome


def _report(values: flags.FlagValues) -> None:
    for study in command.requested_studies(values):
        print(write(_read(study, values), Path(str(values["results"].value)), study.total) / PAGE)


def main(argv: Sequence[str] | None = None) -> int:
    """Writes a report; returns the exit code."""
    values = _report_flags.define()
    body = lambda: (
        _all(Path(str(values["results"].value))) if values["all"].value else _report(values)
    )
    return commands.run(body, values, argv, __doc__)
