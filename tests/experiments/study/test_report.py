"""The page of a study: what it opens with, what is folded below, and the commands that make it."""

import dataclasses
import itertools
import json
import re
from pathlib import Path

import matplotlib.image
import pytest

from ccl_jax.runs.inputs import digest
from experiments.study import catalogue, command, figures, outcome, records, report
from tests.support.messages import assert_mentions
from tests.support.reported import STUDY, made_up


def page(found, results=Path("none"), total=24):
    return report.page(found, figures.of_page(found), results, total)


def folded(text):
    """What is folded, by its summary."""
    parts = re.findall(r"<details>\n<summary>([^\n]*)</summary>\n\n(.*?)\n\n</details>", text, re.S)
    assert len(parts) == text.count("<details>") == text.count("</details>")
    return dict(parts)


def test_what_the_page_opens_with(found, study, tmp_path):
    (tmp_path / "mine-digits").mkdir()
    (tmp_path / "mine-digits" / "finding.md").write_text("It helps & hurts.\n\n- It does.\n")
    first, _ = page(found, tmp_path, total=25).split("<details>", 1)
    assert (
        first
        == f"""\
# A \\<small> study (digits)

**It helps & hurts.**

Accuracy is measured on all test images of digits. All agents share this test set. Consensus accuracy \
evaluates the average of the agents' models; local accuracy evaluates each agent's own model. \
Intervals cover the variation over seeds and the sampling error of the test set. An interval marked \
“bound” comes from runs without results on parts of the test set, so it uses an upper bound on the \
sampling error, and can be several times too wide.

![Difference between each method and its baseline](differences.png)

Mean and 95% confidence interval. Ticks mark individual grid points. Very wide intervals are clipped.

| method | alpha 0.1 | alpha 1 |
|---|---|---|
| plain | 81.01 ± 1.01 | 81.10 ± 1.10 |
| ccl | 83.01 ± 1.01 | 83.10 ± 1.10 |
| both | 81.01 ± 1.01 | 81.10 ± 1.10 |
| far | 81.01 ± 1.01 | 57.40 ± 41.06 (1 diverged) |

Consensus accuracy (%) on all test images of digits: mean ± standard deviation over 3 seeds (0, 1, 2). \
Diverged runs are counted as chance accuracy.

| grid point | method | baseline | consensus accuracy (%) | baseline (%) \
| difference [95% interval] | verdict | seeds to detect 1 point (80% power) | seeds \
| diverged (method, baseline) |
|---|---|---|---|---|---|---|---|---|---|
| alpha 0.1 | ccl | plain | 83.01 ± 1.01 | 81.01 ± 1.01 | +2.00 [+2.00, +2.00] bound | higher |  | 3 |  |
| alpha 0.1 | both | ccl | 81.01 ± 1.01 | 83.01 ± 1.01 | −2.00 [−2.00, −2.00] bound | lower |  | 3 |  |
| alpha 0.1 | far | plain | 81.01 ± 1.01 | 81.01 ± 1.01 | +0.00 [−0.00, +0.00] bound \
| no difference seen | about 3 | 3 |  |
| alpha 1 | ccl | plain | 83.10 ± 1.10 | 81.10 ± 1.10 | +2.00 [+2.00, +2.00] bound | higher |  | 3 |  |
| alpha 1 | both | ccl | 81.10 ± 1.10 | 83.10 ± 1.10 | −2.00 [−2.00, −2.00] bound | lower |  | 3 |  |
| alpha 1 | far | plain | 57.40 ± 41.06 | 81.10 ± 1.10 | −23.70 [−125.67, +78.27] bound \
| cannot tell | about 13,000 | 3 | 1, 0 |

Differences are paired by seed. In a mean over grid points, those that share a run count as one. \
Beyond 8 comparisons, the table shows means by method, or the most significant. \
Diverged runs count as chance accuracy; other metrics and costs omit them.

- It does.

Question: Does it?

Claim: It helps.

Unfinished: 24 of 25 runs are done.

24 runs in 24 min. To complete any missing runs and regenerate this report:

    python -m experiments.study --study={study.file} --results={tmp_path}
    python -m experiments.report --study={study.file} --results={tmp_path}

"""
    )


def test_what_is_folded(found):
    parts = folded(page(found))
    assert list(parts) == [
        *("Differences by method", "Differences in the other metrics", "All results"),
        *("Cost to reach the target accuracy", "Runs that diverged"),
        "Consensus accuracy by seed",
        "Consensus accuracy against alpha",
        "Difference in consensus accuracy (%) by lambda_d and lambda_m",
        "Against divergence",
        "Consensus accuracy during training",
        "Data partition",
        "Settings and environment",
    ]
    other_metrics = parts["Differences in the other metrics"]
    assert (
        "| mean of 2 | ccl | plain | +2.00 [+2.00, +2.00] bound | +2.00 [+2.00, +2.00] bound |"
        in other_metrics
    )
    # One of six pairs differs, by 10 - 81.1 points. The seeds needed are about (2.8 * 20.5)^2.
    assert re.search(
        r"far \| plain \| −11.85 .* cannot tell \| about 3,300", parts["Differences by method"]
    )
    assert_mentions(found.headline(), "higher for ccl", "lower for both", "cannot tell for far")
    assert "up to one in twenty" in parts["Differences by method"]
    assert "| alpha 1 | far | 3, 1 diverged | 57.40 ± 41.06 |" in parts["All results"]
    cost = parts["Cost to reach the target accuracy"]
    assert "| 80% | alpha 0.1 | plain | 3 of 3 | 24 | 24 | 2.5 |" in cost
    assert "| 80% | alpha 1 | far | 2 of 3 | 24 | 24 | 2.5 |" in cost
    assert "| the loss is \\<b>no\\</b> longer finite |" in parts["Runs that diverged"]
    curves = parts["Consensus accuracy during training"]
    assert "](curves.png)" in curves and "modelled" not in curves
    for fact in (
        "alpha: 0.1, 1.0",
        "device: a \\<chip>",
        "git_commit: None",
        "date: 2026-01-02",
        "run time: 24 runs in 24 min",
    ):
        assert f"- {fact}\n" in parts["Settings and environment"] + "\n"


@pytest.mark.slow
def test_the_figures_and_tables_of_the_page_are_beside_it(found, tmp_path):
    where = report.write(found, tmp_path, total=24)
    pictures = re.findall(r"!\[[^]]+\]\((.*)\.png\)", (where / "results.md").read_text())
    assert all(matplotlib.image.imread(where / f"{name}.png").std() > 0 for name in pictures)
    assert {file.name for file in where.iterdir()} == {
        *("results.md", "curves.csv", "table.md", "table.tex", "table.csv"),
        *(f"{name}.{kind}" for name in pictures for kind in ("png", "pdf")),
    }
    assert "alpha 0.1,plain,24,81.01,80,82.02,0" in (where / "curves.csv").read_text().splitlines()


def test_a_figure_that_fails_is_left_out(found, tmp_path, capsys, monkeypatch):
    def fail(axes):
        raise RuntimeError("no such font")

    drawing = figures.Drawing("mine", "Mine", "", [("", fail)])
    monkeypatch.setattr(figures, "of_page", lambda found: [drawing])
    where = report.write(found, tmp_path, total=24)
    assert (where / "results.md").exists() and not (where / "mine.png").exists()
    said = "warning: the figure mine.png could not be drawn: no such font\n"
    assert capsys.readouterr().err == said


def test_a_target_is_not_looked_for_in_what_only_the_end_of_a_run_tells(study):
    plan = dataclasses.replace(study, metrics=("local_accuracy_last5",))
    later = outcome.Outcome(plan, [(job, made_up(job)) for job in plan.jobs()])
    assert "Cost to reach the target accuracy" not in folded(page(later))


def test_the_settings_include_all_that_the_plan_changes(study):
    plan = dataclasses.replace(
        study,
        methods={
            "plain": {"train_samples": 640},
            "ccl": {"train_samples": 640, "lambda_m": 0.5, "lambda_d": 0.25},
        },
        against={},
    )
    lines = report.how_made(outcome.Outcome(plan, [(x, made_up(x)) for x in plan.jobs()]), [])
    assert "train_samples: 640" in lines
    assert [line for line in lines if line.startswith("settings of")] == [
        "settings of ccl: lambda_m=0.5, lambda_d=0.25"
    ]


def test_a_finding_as_editors_save_it(found, tmp_path):
    file = tmp_path / "finding.md"
    file.write_text("It helps.\n\n- It does.\n", encoding="utf-8-sig")
    assert report._finding(found, file) == ("It helps.", "- It does.")
    file.write_text("A small – gain.\n", encoding="cp1252")
    with pytest.raises(ValueError, match=r"finding\.md is not UTF-8 text\. Save it as UTF-8"):
        report._finding(found, file)


def test_an_accuracy_stands_beside_the_published_one_without_a_comparison(tmp_path):
    plan = catalogue.load("published", "fmnist")
    job = next(job for job in plan.jobs() if job.method == "DSGD" and "alpha 0.1" in job.cell)
    record = made_up(job)
    record["rows"]["local_accuracy_mean"] = record["rows"]["consensus_accuracy"]
    alone = outcome.Outcome(plan, [(job, record)])
    text = page(alone, tmp_path, total=78)
    first, rest = text.split("<details>", 1)
    assert "**No comparison is complete yet.**" in first and "differences.png" not in first
    assert "| alpha 0.1 | DSGD | 85.61 ± 2.96 | 80.00 | −5.61 |" in first
    assert first.count("|---|\n") == 2 and "\n1 run in 60 s. " in first
    assert "| setting | method | budget (MB) | accuracy at 50%" in rest


def test_what_differs_and_what_was_tuned_is_said(tmp_path):
    path = tmp_path / "tuned.toml"
    path.write_text(STUDY + "[tune]\nlr = [0.1, 0.3]\nvalidation = 0.25\nseeds = [9]\n")
    plan = catalogue.load(str(path))
    tuned, results = [made_up(job) for job in plan.tuning_jobs()], tmp_path / "results"
    records.write(results / "tuned-digits/runs.jsonl", tuned)
    pairs = itertools.product(plan.methods, plan.cells)
    jobs = plan.jobs({(m, plan.tuning_cell(cell)): {"lr": 0.3} for m, cell in pairs})[:2]
    parts = folded(page(outcome.Outcome(plan, [(job, made_up(job)) for job in jobs]), results))
    assert "validation set of 25% of the training data (seeds: 9)." in parts["Tuning"]
    # All learning rates are equal in made-up records: the smaller one.
    assert (
        parts["Tuning"].count("| yes: best eligible score; lr is near the end of its range |")
        == len(tuned) / 2
    )
    made = parts["Settings and environment"]
    assert f"tuning time: {len(tuned)} runs in {len(tuned)} min" in made
    assert "- lr: 0.3\n" in made


@pytest.fixture
def partly(tmp_path):
    """The folder of a study of the project, of which 8 of 20 runs are there."""
    where = tmp_path / "first_three-digits"
    plan = catalogue.load("first_three")
    found = [made_up(job) for job in plan.jobs()[:8]]
    for record in found:  # A step sends 1000 parameters to two neighbours, so a report can time it.
        record["summary"]["parameters"] = 1000
        record["rows"] |= {"epoch": [1, 2], "bytes_sent_per_agent_max": [96_000, 192_000]}
    records.write(where / "runs.jsonl", found)
    return where


@pytest.mark.slow
def test_the_command(partly, tmp_path, capsys):
    # Its runs are those of no other study.
    missing = ["--study=finetuning", "--data=elpv", f"--results={tmp_path}"]
    assert report.main(["report", *missing]) == 2
    assert "Run `python -m experiments.study --study=finetuning" in capsys.readouterr().err
    flags = ["--bandwidth_mbps=3", "--latency_ms=7", "--seconds_per_step=0.5"]
    assert report.main(["report", "--study=first_three", f"--results={tmp_path}", *flags]) == 0
    shown = capsys.readouterr().out.strip()
    assert shown == str(partly / "results.md")
    text = Path(shown).read_text()
    assert (
        "0.5 s of computation per step, 3 Mbit/s per agent and 7 ms" in text
        and "8 of 20 runs" in text
    )
    line = "    python -m experiments.report --study=first_three "
    assert f"{line}{' '.join(flags)} --results={tmp_path}\n" in text
    assert report.main(["report", "--study=first_three", f"--results={tmp_path}", "--seeds=0"]) == 0
    assert f"{line}--seeds=0 --results={tmp_path}\n" in (partly / "partial/results.md").read_text()
    # A page of some seeds does not lose the others' runs.
    assert len(records.read(partly / "runs.jsonl")) == 8
    assert report.main(["report", "--study=first_three", "--gflops=0"]) == 2


@pytest.mark.slow
def test_all_pages_are_made_again_by_the_commands_they_name(partly, tmp_path, capsys):
    flags = ["--study=first_three", "--seeds=0", f"--results={tmp_path}", "--gflops=3"]
    assert report.main(["report", *flags]) == 0
    before = (partly / "results.md").read_text()
    assert "3 GFLOP/s" in before and "Unfinished" not in before
    last = before.rindex("    python -m experiments.report")
    (partly / "results.md").write_text(before[last:])
    for name, text in (("a", "    python -m experiments.report --study=gone"), ("b", "")):
        (tmp_path / name).mkdir()
        (tmp_path / name / "results.md").write_text(text + "\n")
    assert report.main(["report", "--all", f"--results={tmp_path}"]) == 2
    said = capsys.readouterr().err
    assert "a/results.md: unknown study 'gone': did you mean" in said
    assert "b/results.md: The report does not contain its command" in said
    # All others are there.
    assert (partly / "results.md").read_text() == before
    assert report.main(["report", "--all", f"--results={tmp_path}/none"]) == 2


@pytest.mark.parametrize("selection", ["--only=L_mv", "--seeds=0"])
def test_a_partial_report_does_not_replace_the_full_one(selection, partly, tmp_path, monkeypatch):
    monkeypatch.setattr(figures, "of_page", lambda found: [])
    full = ["report", "--study=first_three", f"--results={tmp_path}"]
    # Without a full report, a selection is written and rewritten in the study's own folder.
    for _ in range(2):
        assert report.main([*full, selection]) == 0
        assert not (partly / "partial").exists()
    partial = (partly / "table.tex").read_text()
    assert report.main(full) == 0
    before = {file: file.read_bytes() for file in partly.iterdir() if file.name != "runs.jsonl"}
    assert report.main([*full, selection]) == 0
    assert {file: file.read_bytes() for file in before} == before
    assert (
        (partly / "partial/table.tex").read_text() == partial != (partly / "table.tex").read_text()
    )


def test_ctrl_c_ends_all_pages(tmp_path, monkeypatch):
    def interrupted(*args):
        raise KeyboardInterrupt

    for name in ("a", "b"):
        (tmp_path / name).mkdir()
        line = "- this page: python -m experiments.report --study=rounds\n"
        (tmp_path / name / "results.md").write_text(line)
    monkeypatch.setattr(command, "requested_studies", interrupted)
    assert report.main(["report", "--all", f"--results={tmp_path}"]) == 130


def test_a_list_of_datasets_writes_a_page_for_each(tmp_path, capsys, monkeypatch):
    monkeypatch.setattr(figures, "of_page", lambda found: [])
    names = ["cifar10-mild", "cifar10"]
    for name in names:
        jobs = catalogue.load("ccl_verdict", name).jobs()
        records.write(tmp_path / f"ccl_verdict-{name}/runs.jsonl", map(made_up, jobs))
    flags = ["--study=ccl_verdict", f"--data={','.join(names)}", f"--results={tmp_path}"]
    assert report.main(["report", *flags]) == 0
    pages = [tmp_path / f"ccl_verdict-{name}/results.md" for name in names]
    assert capsys.readouterr().out.split() == list(map(str, pages))
    for name, file in zip(names, pages, strict=True):
        assert f"experiments.report --study=ccl_verdict --data={name} " in file.read_text()
        assert "Accuracy is measured on all test images of cifar10." in file.read_text()


def test_the_page_names_the_test_images_of_each_grid_point():
    plan = catalogue.load("finetuning", "elpv", seeds=[0])
    text = report._test_set(outcome.Outcome(plan, [(job, made_up(job)) for job in plan.jobs()]))
    assert "elpv-random (known modules)" in text and "elpv (new modules)" in text


@pytest.mark.parametrize(
    "page",
    sorted(catalogue.FOLDER.parents[1].glob("results/*/results.md")),
    ids=lambda x: x.parent.name,
)
def test_a_committed_report_has_its_figures_and_a_short_current_finding(page):
    """After you edit a finding, regenerate its report."""
    shown = re.findall(r"!\[[^]]+\]\((.*)\)", page.read_text())
    assert shown and all((page.parent / name).exists() for name in shown)
    assert "finding.md is omitted" not in page.read_text()
    if (finding := page.with_name("finding.md")).exists():
        verdict, bullets = finding.read_text().strip().split("\n\n")
        assert len(verdict.split()) <= 25 and re.fullmatch(r"(- .*\n?){1,5}", bullets)
        binding = json.loads(finding.with_suffix(".json").read_text())
        assert binding["text"] == digest(finding.read_text().split())
