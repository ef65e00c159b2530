"""Tables with a row per method and a column per grid point, in every format."""

import csv
import shutil
import subprocess

import pytest

from experiments.study import catalogue, grid, latex, outcome, table_formats
from tests.support.reported import STUDY, made_up

LABELS = ["[plain]_1 & 50%", r"*λ_m ≤ {1} #2 $ ^ ~ \x <a|b>", "=é, −1"]
PLAN = f"""
title = "R&D: 100% of my_methods"
seeds = [0, 1, 2]
metrics = ["consensus_accuracy", "label_divergence"]
[axes.graph]
"ring_16" = {{ agents = 16 }}
"ring & 24" = {{ agents = 24 }}
"ring 32" = {{ agents = 32 }}
"ring 40" = {{ agents = 40 }}
[axes.alpha]
"α 0.1" = {{ alpha = 0.1 }}
"α 1" = {{ alpha = 1.0 }}
[methods]
'{LABELS[0]}' = {{}}
'{LABELS[1]}' = {{ lambda_m = 0.1 }}
'{LABELS[2]}' = {{ alpha = 1.0, lr = 0.2 }}
[overrides.'{LABELS[1]}']
"ring 40" = "skip"
[data.digits]
"""


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    """The tables of a study with awkward labels, a skipped method, and runs that cells share."""
    path = tmp_path_factory.mktemp("tables")
    (path / "mine.toml").write_text(PLAN, encoding="utf-8")
    study = catalogue.load(str(path / "mine.toml"))
    table_formats.write(outcome.Outcome(study, [(job, made_up(job)) for job in study.jobs()]), path)
    return path


def test_csv_has_the_labels_and_plain_numbers(folder):
    with (folder / "table.csv").open(encoding="utf-8", newline="") as file:
        rows = list(csv.DictReader(file))
    # The apostrophe keeps a spreadsheet from reading a formula.
    assert [row["method"] for row in rows] == 2 * [*LABELS[:2], f"'{LABELS[2]}"]
    first, second, _, divergence, *_ = rows
    assert (first["metric"], divergence["metric"]) == ("consensus accuracy (%)", "label divergence")
    # The accuracies at alpha 1 are 80, 81.1 and 82.2.
    columns = [f"ring & 24, α 1: {name}" for name in ("mean", "std", "runs", "diverged")]
    assert [float(first[column]) for column in columns] == pytest.approx([81.1, 1.1, 3, 0])
    assert float(divergence[columns[0]]) == 0.5
    assert (second["ring 40, α 1: mean"], second["ring 40, α 1: runs"]) == ("", "0")


def test_markdown_has_a_table_and_a_caption_for_each_metric(folder):
    _, table, caption, _, _, _, other, _, _ = (
        (folder / "table.md").read_text(encoding="utf-8").split("\n\n")
    )
    header, _, first, second, _ = table.splitlines()
    assert header.startswith("| method | ring_16, α 0.1 | ring_16, α 1 | ring & 24, α 0.1 |")
    assert first == r"| [plain]\_1 & 50% |" + 4 * " 81.01 ± 1.01 | 81.10 ± 1.10 |"
    assert r"\<a\|b>" in second and second.endswith("| – | – |")
    assert caption == (
        "Consensus accuracy (%) on all test images of digits: mean ± standard deviation over 3 seeds "
        "(0, 1, 2). Entries with identical settings show the same runs."
    )
    assert other.startswith("Label divergence: mean ±")


def test_latex_escapes_labels_and_groups_the_columns_by_graph(folder):
    lines = (folder / "table.tex").read_text(encoding="utf-8").splitlines()
    assert lines[0] == r"\begin{table*}"
    assert lines[2].startswith(r"\caption{R\&D: 100\% of my\_methods. Consensus accuracy (\%) on")
    assert r" & \multicolumn{2}{c}{ring\_16} & \multicolumn{1}{c}{ring \& 24} \\" in lines
    entries = r" & 81.01 $\pm$ 1.01 & 81.10 $\pm$ 1.10"
    assert lines.count(rf"{{[}}plain{{]}}\_1 \& 50\%{entries} \\") == 1
    assert latex.escape(LABELS[1]) == (
        r"{*}$\lambda_{m}$ $\leq$ \{1\} \#2 \$ \textasciicircum{} \textasciitilde{} "
        r"\textbackslash{}x $<$a$|$b$>$"
    )


@pytest.mark.skipif(not shutil.which("pdflatex"), reason="requires pdflatex")
@pytest.mark.parametrize("columns", ["onecolumn", "twocolumn"])
def test_latex_compiles_without_packages(folder, columns):
    document = (
        rf"\documentclass[{columns}]{{article}}\begin{{document}}\input{{table}}\end{{document}}"
    )
    (folder / "main.tex").write_text(document)
    command = ["pdflatex", "-halt-on-error", "-interaction=nonstopmode", "main.tex"]
    result = subprocess.run(command, cwd=folder, capture_output=True, errors="replace", check=False)
    assert result.returncode == 0 and "Overfull" not in result.stdout, result.stdout


def test_an_entry_states_its_runs_if_some_are_missing_or_diverged(study):
    jobs = [job for job in study.jobs() if job.method != "ccl" or job.config.seed == 0]
    table = grid.of(outcome.Outcome(study, [(job, made_up(job)) for job in jobs]), study.metrics[0])
    rows = {method: entries for method, *entries in table.table()[1]}
    assert rows["ccl"] == ["82.00 (n = 1)", "82.00 (n = 1)"]
    assert rows["far"] == ["81.01 ± 1.01", "57.40 ± 41.06 (1 diverged)"]
    assert table.caption.endswith("Diverged runs are counted as chance accuracy.")


def test_a_study_without_axes_and_with_one_seed():
    study = catalogue.load("first_three", seeds=[7])
    found = outcome.Outcome(study, [(job, made_up(job)) for job in study.jobs()[:1]])
    table = grid.of(found, "consensus_accuracy")
    assert table_formats.terminal(table).splitlines() == [
        "method   consensus accuracy (%)",
        "-------  ----------------------",
        "DSGDm-N                   87.07",
        "",
        "Consensus accuracy (%) on all test images of digits, for one seed (7).",
    ]
    assert r"Method & \multicolumn{1}{c}{consensus accuracy (\%)} \\" in latex.tables(found)


def test_latex_and_csv_have_differences_and_tuned_rates(write):
    study = catalogue.load(write(f"{STUDY}[tune]\nlr = [0.1, 0.3]\nvalidation = 0.2\nseeds = [9]"))
    tuned_at = ("alpha 0.1",)
    jobs = study.jobs({("plain", tuned_at): {"lr": 0.1}, ("ccl", tuned_at): {"lr": 0.3}})
    runs = [(job, made_up(job)) for job in jobs]
    for job, record in runs:
        if job.method == "ccl":
            record["summary"]["consensus_accuracy"] += 0.01 * record["seed"]
    found = outcome.Outcome(study, runs)
    # The differences are 2, 3 and 4 points, and t(0.975, 2) / sqrt(3) is 2.484.
    lines = latex.tables(found).splitlines()
    assert r"$\alpha$ = 0.1 & +3.00 {[}+0.52, +5.48{]} bound & higher & 3 \\" in lines
    assert r"\label{tab:mine-digits-consensus-accuracy-differences}" in lines
    assert r"ccl & 0.3 (edge) & 0.3 (edge) \\" in lines
    plain, ccl, *_ = csv.DictReader(table_formats.csv(found).splitlines())
    for place in ("alpha 0.1", "overall"):
        names = ("difference", "95% interval low", "95% interval high")
        assert [round(float(ccl[f"{place}: {name}"]), 3) for name in names] == [3, 0.516, 5.484]
        assert plain[f"{place}: difference"] == ""
    assert (ccl["baseline"], ccl["alpha 1: learning rate"]) == ("plain", "0.3")
    assert ccl["alpha 1: rate at the edge of its grid"] == "yes"
    assert ccl["overall: interval basis"] == "bound"


@pytest.mark.parametrize(("rate", "is_at_edge"), [(0.1, False), (0.3, True)])
def test_every_format_marks_a_rate_at_the_edge_of_its_grid(rate, is_at_edge, write, tmp_path):
    tune = (
        '[tune]\nlr = [0.03, 0.1, 0.3]\nvalidation = 0.2\nseeds = [9]\nsame_lr = { ccl = "plain" }'
    )
    study = catalogue.load(write(STUDY + tune))
    jobs = study.jobs({(method, ("alpha 0.1",)): {"lr": rate} for method in ("plain", "ccl")})
    found = outcome.Outcome(study, [(job, made_up(job)) for job in jobs])
    table_formats.write(found, tmp_path)
    texts = [(tmp_path / name).read_text(encoding="utf-8") for name in ("table.md", "table.tex")]
    texts.append(" ".join(table_formats.terminal(grid.of(found, found.metric)).split()))
    assert ["may not be the best: plain; ccl." in text for text in texts] == [is_at_edge] * 3
    assert (",yes," in table_formats.csv(found)) == is_at_edge


@pytest.mark.parametrize(
    "formula", [r"$\text{\input{x}}$", r"$\text{^^5cinput x}$", r"$\input{x}$"]
)
def test_a_formula_cannot_run_a_command(formula):
    assert latex.escape(formula).startswith(r"\$\textbackslash{}")
    assert latex.escape(r"$\tau_\text{max} = 4$") == r"$\tau_\text{max} = 4$"


def test_only_whole_words_are_typeset_as_symbols():
    assert latex.escape("lambda_m=1, L_mv 0.1, beta2; muon, alphabet, sam_rho") == (
        r"$\lambda_{m}$=1, $L_{mv}$ 0.1, $\beta_{2}$; muon, alphabet, sam\_rho"
    )
