"""Examples in the README and in docs/ run as they stand there, and print what is shown below them."""

import collections
import importlib
import importlib.util
import json
import os
import re
import runpy
import shutil
import subprocess
import sys
from pathlib import Path

import jax
import numpy as np
import pytest
from scipy import stats

from ccl_jax import algorithms, graphs, losses, models
from ccl_jax.data import datasets
from ccl_jax.models import pretrained
from ccl_jax.runs import trackers
from ccl_jax.training import metrics
from experiments import cli
from experiments.paper import command as paper
from experiments.parity.trained import LOSS_TOLERANCE
from experiments.study import catalogue, command, records, tuning
from experiments.study.outcome import Outcome

ROOT = Path(__file__).parents[1]
README = ROOT / "README.md"
PAGES = sorted((ROOT / "docs").glob("*.md"))
EXAMPLES = ("extending", "library", "losses")

# A block of Python and, if the next block is one of text, what it prints.
BLOCK = re.compile(r"^```python\n(.*?)^```\n(?:\n```text\n(.*?)^```)?", re.DOTALL | re.MULTILINE)


@pytest.fixture
def registries():
    """What an example adds to a table is gone after it."""
    tables = (
        algorithms.REGISTRY,
        losses.REGISTRY,
        models.MODELS,
        graphs.GRAPHS,
        datasets.REGISTRY,
        metrics.REGISTRY,
        trackers.REGISTRY,
        pretrained.REGISTRY,
    )
    before = [dict(table) for table in tables]
    models.MODELS.pop("mlp", None)  # That of another test's support.
    yield
    for table, entries in zip(tables, before, strict=True):
        table.clear()
        table.update(entries)


def test_the_readme_is_short():
    assert len(README.read_text().split()) < 900


def test_the_readme_shows_the_linen_example_and_its_output():
    assert BLOCK.findall(README.read_text()) == [
        (code_of("linen_digits"), PROGRAMS["linen_digits"])
    ]


@pytest.mark.slow
@pytest.mark.parametrize("name", [name for name in EXAMPLES if name != "library"])
def test_the_examples_of_a_page_print_what_it_shows(
    name, tmp_path, monkeypatch, capsys, registries
):
    monkeypatch.chdir(tmp_path)
    namespace = {"__name__": "example"}
    for number, (code, shown) in enumerate(BLOCK.findall((ROOT / f"docs/{name}.md").read_text())):
        exec(compile(code, f"{name}.md, block {number}", "exec"), namespace)
        assert capsys.readouterr().out == shown


# The programs in examples/, with their output. Accuracies differ between processors by rounding.
PROGRAMS = {
    "ccl_from_scratch": "Test accuracy of the consensus model: 96%\n",
    "custom_step": "Test accuracy of the consensus model: 96%\n",
    "linen_digits": "Test accuracy of the consensus model: 97%\n",
    "next_character": (
        "alone            test accuracy 20%, 0 rounds\n"
        "gossip           test accuracy 43%, 720 rounds\n"
        "tree-all-reduce  test accuracy 45%, 720 rounds\n"
    ),
    "nnx_digits": "Test accuracy of the consensus model: 97%\n",
    "private_training": "epsilon 3.00 after 50 steps\n",
    "regression": (
        "isolated         explained test variance 18%, 0 rounds\n"
        "dsgdm-n          explained test variance 42%, 240 rounds\n"
        "tree-all-reduce  explained test variance 41%, 1920 rounds\n"
    ),
    "sharded": "shard_map on 4 devices: test accuracy 97%\npmap on 4 devices: test accuracy 97%\n",
    "tabular": "Test accuracy of the consensus model: 97%\nSent per clinic: 388 kB\n",
}
PERCENT = re.compile(r"\d+(?=%)")


def code_of(name: str) -> str:
    """The source of an example program, without its docstring."""
    return (ROOT / f"examples/{name}.py").read_text().partition('"""\n\n')[2]


def assert_same_output(printed: str, shown: str) -> None:
    """Percentages may differ by three points; everything else must be equal."""
    assert PERCENT.sub("", printed) == PERCENT.sub("", shown)
    for ours, theirs in zip(PERCENT.findall(printed), PERCENT.findall(shown), strict=True):
        assert abs(int(ours) - int(theirs)) <= 3


@pytest.fixture
def default_promotion():
    """Flax and Optax rely on JAX's default promotion rules, which users have."""
    with jax.numpy_dtype_promotion("standard"), jax.numpy_rank_promotion("allow"):
        yield


# The library's page contains nnx_digits.py, and sharded.py needs a process of its own.
@pytest.mark.slow_except("ccl_from_scratch", "linen_digits")
@pytest.mark.parametrize("name", sorted(PROGRAMS.keys() - {"nnx_digits", "sharded"}))
def test_an_example_program_learns_and_writes_no_file(
    name, tmp_path, monkeypatch, capsys, default_promotion, optimized
):
    monkeypatch.chdir(tmp_path)
    runpy.run_path(str(ROOT / f"examples/{name}.py"), run_name="__main__")
    assert_same_output(capsys.readouterr().out, PROGRAMS[name])
    assert list(tmp_path.iterdir()) == []


@pytest.mark.slow
def test_the_sharded_example_learns_with_shard_map_and_pmap():
    command = [sys.executable, str(ROOT / "examples/sharded.py")]
    environment = os.environ | {"PYTHONPATH": str(ROOT)}
    result = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=280)
    assert result.returncode == 0, result.stderr
    assert_same_output(result.stdout, PROGRAMS["sharded"])


@pytest.mark.slow
def test_three_sites_print_the_result_of_the_simulation(tmp_path):
    command = [sys.executable, str(ROOT / "examples/three_sites.py")]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=280)
    assert result.returncode == 0, result.stderr
    check_three_sites(result.stdout)
    assert list(tmp_path.iterdir()) == []


def check_three_sites(printed):
    losses = {name: float(x) for name, x in re.findall(r"(\w+) +test .*? loss ([\d.]+)", printed)}
    assert losses["berlin"] == losses["lyon"] == losses["oslo"] < 3
    assert losses["berlin"] == pytest.approx(losses["simulation"], abs=0.005)


def test_the_page_of_sites_shows_lines_of_the_example():
    check_excerpts(ROOT / "docs/sites.md", code_of("three_sites"))


def check_excerpts(page, program):
    source = "".join(program.split())
    for code, _ in BLOCK.findall(page.read_text()):
        assert all("".join(line.split()) in source for line in code.splitlines())


@pytest.mark.slow
def test_the_library_page_prints_what_it_shows(capsys, default_promotion):
    blocks = BLOCK.findall((ROOT / "docs/library.md").read_text())
    assert blocks[0] == (code_of("nnx_digits"), PROGRAMS["nnx_digits"])
    namespace = {"__name__": "example"}
    for number, (code, shown) in enumerate(blocks):
        exec(compile(code, f"library.md, block {number}", "exec"), namespace)
        assert_same_output(capsys.readouterr().out, shown)


@pytest.mark.parametrize("name", ["regression", "next_character"])
def test_the_library_page_reports_the_results_of_the_examples(name):
    (row,) = [row for row in rows((ROOT / "docs/library.md").read_text()) if name in row[0]]
    assert row[-3:] == tuple(f"{percent}%" for percent in PERCENT.findall(PROGRAMS[name]))


def test_all_examples_are_run():
    of_lora = ["lora_sites", "gpt2", "gpt2_text", "local_sites"]  # See test_lora_example.py.
    assert sorted(path.stem for path in ROOT.glob("examples/*.py")) == sorted(
        [*PROGRAMS, "three_sites", *of_lora]
    )
    with_blocks = [page.stem for page in PAGES if "```python" in page.read_text()]
    assert with_blocks == ["data", *EXAMPLES, "sites"]
    for page in PAGES:
        text = page.read_text()
        assert len(BLOCK.findall(text)) == text.count("```python")


@pytest.mark.parametrize("page", [*sorted(ROOT.glob("*.md")), *PAGES], ids=lambda page: page.name)
def test_links_lead_somewhere(page):
    for target in re.findall(r"\]\(([^)]+)\)", page.read_text()):
        if re.match(r"[a-z]+://", target):
            continue
        path, _, anchor = target.partition("#")
        there = page.parent / path if path else page
        assert there.exists(), f"{page.name} links to {target}"
        if anchor:
            assert anchor in headings(there), f"{page.name} links to {target}"


def headings(page: Path) -> list[str]:
    """Anchors of a page's headings, as GitHub makes them."""
    titles = re.findall(r"^#+ (.*)$", page.read_text(), re.MULTILINE)
    return [re.sub(r"[^\w\- ]", "", title.lower()).replace(" ", "-") for title in titles]


COMMAND = re.compile(r"python -m experiments\.(\w+)((?:[^`\n#]|\\\n)*)")


def help_of(name: str, capsys: pytest.CaptureFixture) -> str:
    """What a main's `--help` prints."""
    package = importlib.util.find_spec(f"experiments.{name}").submodule_search_locations
    main = importlib.import_module(
        f"experiments.{name}.command" if package else f"experiments.{name}"
    )
    if hasattr(main, "DEFAULTS"):
        return cli.help_text(main.DEFAULTS, None)
    assert main.main([name, "--help"]) == 0
    return capsys.readouterr().out


def test_commands_have_flags_that_their_mains_know(capsys):
    shown: dict[str, set[str]] = {}
    for page in (README, *PAGES):
        for name, rest in COMMAND.findall(page.read_text()):
            own = re.sub(r'"[^"]*"', "", rest)  # --slurm="--gpus=1" has flags of another program.
            shown.setdefault(name, set()).update(re.findall(r"--(\w+)", own))
    assert len(shown) >= 12 and sum(map(len, shown.values())) >= 40
    for name, flags in shown.items():
        known = set(re.findall(r"^ +--(?:\[no\])?(\w+)", help_of(name, capsys), re.MULTILINE))
        named = {flag if flag in known else flag.removeprefix("no") for flag in flags}
        assert named <= known | {"help", "helpfull", "preset"}, name


NUMBER = re.compile(r"[\d.]+ ± [\d.]+|[+−][\d.]+ \[[+−][\d.]+, [+−][\d.]+\]")


def test_numbers_of_the_tables_are_those_of_the_studies():
    pages = sorted((ROOT / "experiments/results").glob("*/results.md"))
    known = {cell for file in pages for row in rows(file.read_text()) for cell in row}
    # Reports show averages over graphs and alphas, or fewer seeds. These tables have a row for each.
    for study in (
        catalogue.load("rounds"),
        catalogue.load("published", "fmnist", seeds=range(5)),
    ):
        file = command.folder(study, ROOT / "experiments/results") / "runs.jsonl"
        runs = {record["id"]: record for record in records.read(file)}
        jobs = study.jobs(tuning.choices(study, runs) if study.tune else None)
        there = [(job, runs[job.identity]) for job in jobs if job.identity in runs]
        known |= {cell for row in Outcome(study, there).rows() for cell in row}
    summaries = ("docs/results.md", "experiments/results/published-fmnist/details.md")
    found = NUMBER.findall("".join((ROOT / page).read_text() for page in summaries))
    assert len(found) >= 25
    assert [text for text in found if text not in known] == []


def rows(text: str) -> list[tuple[str, ...]]:
    """Cells of the rows of a page's tables."""
    lines = re.findall(r"^\| *(.*?) *\|$", text, re.MULTILINE)
    return [tuple(re.split(r" *\| *", line)) for line in lines]


def committed(folder: str) -> list[dict]:
    runs = records.read(ROOT / "experiments/results" / folder / "runs.jsonl")
    return sorted(runs, key=lambda run: (run["seed"], "lambda_m" in run["settings"]))


def mean_and_std(runs: list[dict], metric: str) -> str:
    percent = [100 * run["summary"][metric] for run in runs]
    if len(percent) == 1:
        return f"{percent[0]:.2f}"
    return f"{np.mean(percent):.2f} ± {np.std(percent, ddof=1):.2f}"


def mean_and_interval(differences: np.ndarray) -> str:
    low, high = stats.ttest_1samp(differences, 0).confidence_interval()
    return f"{np.mean(differences):+.2f} [{low:+.2f}, {high:+.2f}]".replace("-", "−")


@pytest.mark.parametrize(
    "folder",
    [
        "ccl_verdict-cifar10",
        "ccl_verdict-cifar10-cosine",
        "ccl_verdict-cifar10-weights",
    ],
)
def test_the_effect_of_ccl_on_cifar10_follows_from_the_records(folder):
    """Uses SciPy's paired test instead of the statistics of the reports."""
    chosen_lambda_d = 0.01 if folder.endswith("weights") else 0.1
    plain, ccl = (
        {
            run["seed"]: 100 * run["summary"]["consensus_accuracy"]
            for run in committed(folder)
            if run["settings"].get("lambda_d") == lambda_d and "validation" not in run["settings"]
        }
        for lambda_d in (None, chosen_lambda_d)
    )
    after, before = np.array([(ccl[seed], plain[seed]) for seed in ccl.keys() & plain.keys()]).T
    (row,) = [row for row in rows((ROOT / "docs/results.md").read_text()) if folder + "/" in row[0]]
    assert row[-1] == mean_and_interval(after - before)


def test_the_command_the_report_and_the_manual_state_the_effect_in_the_records(tmp_path, capsys):
    gains = collections.defaultdict(lambda: collections.defaultdict(float))
    for run in committed("paper_reduced-cifar10"):
        settings = run["settings"]
        # Records omit default settings, such as the algorithm QG-DSGDm-N.
        if not settings.keys() & {"algorithm", "validation"} and settings["lr"] == 0.3:
            point = tuple(map(settings.get, ("alpha", "topology", "agents")))
            accuracy = 100 * run["summary"]["consensus_accuracy"] if run["status"] == "done" else 10
            gains[point][run["seed"]] += accuracy if "lambda_m" in settings else -accuracy
    table = np.array([[by_seed[seed] for seed in (123, 124, 125)] for by_seed in gains.values()])
    effect = mean_and_interval(table.mean(axis=0))
    folder = ROOT / "experiments/results/paper_reduced-cifar10"
    shutil.copytree(folder, tmp_path / folder.name)
    assert paper.main(["paper", "--row=cifar10", "--tables", f"--results={tmp_path}"]) == 0
    assert f"consensus accuracy: {effect}" in capsys.readouterr().out
    for page in (folder / "results.md", ROOT / "docs/results.md"):
        assert effect in page.read_text()


def test_the_table_of_situations_follows_from_the_records():
    study = catalogue.load("equal_budget", "cifar10-soap")
    runs = {run["id"]: run for run in committed("equal_budget-cifar10-soap")}
    table = {row[0]: row for row in rows((ROOT / "docs/results.md").read_text())}
    for cell in study.cells:
        jobs = [job for job in study.jobs(None) if job.cell == cell and job.identity in runs]
        soap = [runs[job.identity] for job in jobs if job.method == study.reference]
        rival = [runs[job.identity] for job in jobs if job.method != study.reference]
        _, of_soap, _, of_rival, seeds = table[cell[0]]
        assert (of_soap, len(soap)) == (mean_and_std(soap, "local_accuracy_mean"), 3)
        assert (of_rival, len(rival)) == (mean_and_std(rival, "local_accuracy_mean"), int(seeds))
        assert max(run["summary"]["communication_rounds"] for run in soap + rival) <= 1950


def test_the_table_of_equal_schedules_follows_from_the_records():
    accuracies = collections.defaultdict(lambda: collections.defaultdict(list))
    for run in committed("equal_budget-cifar10"):
        settings = run["settings"]
        if "validation" in settings and run["status"] == "done":
            method = (settings.get("algorithm"), settings.get("local_steps"))
            accuracies[method][settings["lr"]].append(100 * run["summary"]["local_accuracy_mean"])
    best = [
        max(np.mean(seeds) for seeds in by_rate.values() if len(seeds) == 2)
        for by_rate in accuracies.values()
    ]
    expected = tuple(f"{accuracy:.1f}" for accuracy in sorted(best, reverse=True))
    assert expected in rows((ROOT / "docs/results.md").read_text())


def test_the_full_size_cifar10_table_follows_from_the_records():
    page = (ROOT / "docs/results.md").read_text()
    section = page.partition("### The full-size experiment\n")[2].partition("\n## ")[0]
    assert rows(section)[2:] == [
        (
            str(run["seed"]),
            "CCL + QG-DSGDm-N" if "lambda_m" in run["settings"] else "QG-DSGDm-N",
            f"{100 * run['summary']['consensus_accuracy']:.2f}",
            f"{100 * run['summary']['local_accuracy_mean']:.2f}",
        )
        for run in committed("main_table-cifar10")
    ]


def test_the_best_cifar10_result_follows_from_the_records():
    page = (ROOT / "docs/results.md").read_text()
    table = rows(page.partition("## The best result on CIFAR-10\n")[2].partition("\n## ")[0])[2:]
    gossip = committed("main_table-cifar10")
    methods = [
        committed("record-cifar10-long"),
        committed("fast-cifar10"),
        gossip[0::2],
        gossip[1::2],
    ]
    for row, runs in zip(table, methods, strict=True):
        assert row[1:-1] == (
            str(len(runs)),
            mean_and_std(runs, "local_accuracy_mean"),
            mean_and_std(runs, "consensus_accuracy"),
            str(runs[0]["rows"]["epoch"][-1]),
            f"{records.communication_rounds(runs[0])[-1]:,}",
            f"{runs[0]['summary']['bytes_sent_per_agent'] / 1e9:.1f}",
        )
    for runs in methods[:2]:
        best = [run["summary"]["local_accuracy_mean"] for run in runs]
        assert min(best) >= 0.88 and f"{np.mean(best):.1%}" in README.read_text()


def test_the_page_of_algorithms_lists_all_of_them():
    section = (ROOT / "docs/algorithms.md").read_text().partition("## All methods\n")[2]
    table = rows(section.partition("\n## ")[0])[2:]
    listed = [name for _, names in table for name in re.findall(r"`([\w-]+)`", names)]
    built_in = [
        name
        for name, method in algorithms.REGISTRY.items()
        if method.build.__module__.startswith("ccl_jax.")
    ]
    assert sorted(listed) == sorted(built_in)


def ratios_to_pytorch(name, models, dtype="float32"):
    file = ROOT / f"experiments/results/benchmark/cpu-{name}.jsonl"
    seconds = {
        (line["kind"], line.get("method"), line["model"]): line.get("seconds")
        for line in map(json.loads, file.read_text().splitlines())
        if line["dtype"] == dtype
    }
    measured = [
        np.median(np.divide(seconds["step", method, model], seconds["torch", method, model]))
        for method in ("qg-dsgdm-n", "ccl")
        for model in models
    ]
    return np.round(measured, 2).tolist()


def test_the_readmes_claims_of_speed_and_exactness_hold_on_the_pages():
    benchmark = rows((ROOT / "docs/benchmark.md").read_text())
    ratios = [float(cell) for row in benchmark if "/ PyTorch" in row[0] for cell in row[1:]]
    assert ratios == ratios_to_pytorch("2core-avx2", ["lenet5", "resnet20", "mobilenetv2"])
    assert max(ratios) < 1
    (xeon,) = (row[1:] for row in benchmark if "avx512.jsonl" in row[0])
    assert list(map(float, xeon)) == ratios_to_pytorch("2core-avx512", ["resnet20"])
    qg, ccl = ratios_to_pytorch("1core-avx512-bfloat16", ["resnet20"], "bfloat16")
    assert f"{qg} for QG-DSGDm-N and {ccl} for CCL" in (ROOT / "docs/benchmark.md").read_text()
    results = rows((ROOT / "docs/results.md").read_text())
    errors = [float(row[1]) for row in results if re.fullmatch(r"`(ring|full)\d_\w+`", row[0])]
    assert len(errors) == 4 and max(errors) < LOSS_TOLERANCE


def test_every_study_has_its_question():
    text = (ROOT / "experiments/results/README.md").read_text()
    assert set(re.findall(r"^\| `(\w+)` \|", text, re.MULTILINE)) == set(catalogue.names())
