"""What README, docs and notebooks of earlier releases show runs, and prints what they say.

Where today's pages show the same, their own tests run it.
"""

import ast
import doctest
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

from tests import test_examples
from tests.experiments import test_notebooks
from tests.experiments.test_notebooks import cifar  # noqa: F401 (a fixture)
from tests.sites.test_heart_example import write_hospitals
from tests.support import forks
from tests.test_examples import BLOCK, default_promotion, registries  # noqa: F401 (fixtures)
from tests.test_lora_example import example, tiny  # noqa: F401 (fixtures)

HERE = Path(__file__).parent
TODAY = "".join(page.read_text() for page in (test_examples.README, *test_examples.PAGES))

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")

named = lambda path: f"{path.parent.name}-{path.stem}"


# Descriptions and messages that stored pages print, and their present wording.
REWORDED = {
    "neighbours' models on my data": ("the neighbours' features on the local batch"),
    "what neighbours' models say of my data": ("the neighbours' logits on the local batch"),
    "class sums of my model on my neighbours' data": (
        "class sums of the local model's features on the neighbours' batches"
    ),
    "class means of my neighbours' own features": ("class means of the neighbours' own features"),
    "my model before it was mixed, on my data": ("features of the local model before mixing"),
    "my model as it was last mixed, on my data": (
        "features of the local model after the last mixing"
    ),
    "neighbours; or take another method for a network with faults": (
        "neighbours. For a network with faults, you can also use another algorithm."
    ),
}


def stored(pattern: str) -> list[Path]:
    """Stored files, but one of those that did not change from a release to another."""
    return sorted({path.read_text(): path for path in sorted(HERE.glob(pattern))}.values())


SESSIONS = [page for page in stored("*/*.md") if "```pycon" in page.read_text()]

# These pages quote examples/three_sites.py of their release, which is run as a whole.
EXCERPTS = stored("*/sites.md")


@pytest.mark.parametrize("page", EXCERPTS, ids=named)
def test_excerpts_are_lines_of_a_stored_example(page):
    test_examples.check_excerpts(page, (page.parent / "examples/three_sites.py").read_text())


@pytest.mark.slow
@pytest.mark.parametrize("page", SESSIONS, ids=named)
def test_interactive_sessions_print_what_they_show(page, tmp_path, monkeypatch, default_promotion):  # noqa: F811
    monkeypatch.chdir(tmp_path)
    failed, attempted = doctest.testfile(str(page), module_relative=False)
    assert attempted > 0 and failed == 0


# From docs/library.md of each release. The other examples are easy classification tasks.
DOCUMENTED_PERCENTAGES = {
    "regression": {"e3ae6277": [18, 42, 41]},
    "next_character": {
        "e3ae6277": [16, 41, 34],
        "753723fb": [20, 43, 45],
        "f8f7ed5c": [20, 43, 45],
        "689b4683": [20, 43, 45],
        "ad3ce27e": [20, 43, 45],
    },
}


def example_has_changed(file):
    today = test_examples.ROOT / "examples" / file.name
    return not today.exists() or today.read_text() != file.read_text()


def is_program(file):
    """A helper module has only imports, definitions and constants after its docstring."""
    _, *statements = ast.parse(file.read_text()).body
    return any(isinstance(x, ast.Expr | ast.For | ast.If | ast.With) for x in statements)


@pytest.mark.slow
@pytest.mark.parametrize(
    "file",
    [x for x in stored("*/examples/*.py") if is_program(x) and example_has_changed(x)],
    ids=lambda path: path.stem,
)
def test_example_programs_learn(file, tmp_path, request):
    # Python would follow a symbolic link, and import the helper modules of another release.
    copy = shutil.copytree(file.parent, tmp_path / "examples") / file.name
    environment = os.environ | {"PYTHONPATH": str(test_examples.ROOT)}
    # The examples train for so long that optimized code is faster overall.
    environment["JAX_DISABLE_MOST_OPTIMIZATIONS"] = "0"
    command = [sys.executable, copy]
    if file.stem == "heart_sites":
        write_hospitals(tmp_path)
        command += [f"--data_dir={tmp_path}"]
    elif file.stem == "lora_sites":
        command += [f"--model={request.getfixturevalue('tiny')}", "--steps=20"]
    result = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True)
    assert result.returncode == 0, result.stderr
    printed = list(map(int, test_examples.PERCENT.findall(result.stdout)))
    if file.stem == "three_sites":
        test_examples.check_three_sites(result.stdout)
    elif file.stem == "heart_sites":
        accuracies = re.findall(r"test accuracy ([\d.]+)%", result.stdout)
        assert len(accuracies) == 4 and min(map(float, accuracies)) > 90
    elif file.stem == "lora_sites":
        rows = {line[:24].strip(): line[24:].split() for line in result.stdout.splitlines()}
        before, after = (np.array(rows[name], float) for name in ("before training", "together"))
        assert len(after) == 3 and all(after < before)
    elif file.stem in DOCUMENTED_PERCENTAGES:
        release = file.parents[1].name
        assert printed == pytest.approx(DOCUMENTED_PERCENTAGES[file.stem][release], abs=3)
    else:
        assert min(printed) > 90


def page_has_changed(page):
    blocks = BLOCK.findall(page.read_text())
    return not blocks or any(code not in TODAY for code, _ in blocks)


@pytest.mark.slow
@pytest.mark.parametrize(
    "page",
    [x for x in stored("*/*.md") if x not in SESSIONS + EXCERPTS and page_has_changed(x)],
    ids=named,
)
@pytest.mark.filterwarnings("ignore:Batch norm uses the statistics")
def test_examples_of_a_page_run_and_print_what_it_shows(
    page,
    tmp_path,
    monkeypatch,
    capsys,
    registries,  # noqa: F811
    default_promotion,  # noqa: F811
):
    blocks = BLOCK.findall(page.read_text())
    assert blocks
    monkeypatch.chdir(tmp_path)
    namespace = {"__name__": "example"}
    for number, (code, shown) in enumerate(blocks):
        exec(compile(code, f"{page.name}, block {number}", "exec"), namespace)
        said, accuracy = (
            capsys.readouterr().out,
            re.compile(r"\d+(?=%)"),
        )  # It differs by processor.
        for before, now in REWORDED.items():
            shown = shown.replace(before, now)
        assert not shown or accuracy.sub("", said) == accuracy.sub("", shown)
        if page.name == "library.md":  # Its examples converge, so their accuracies are stable.
            test_examples.assert_same_output(said, shown)


FIRST_RELEASES = ("2e3e69d", "66217f7", "26427b1", "a927f09")
# For these releases: the settings that make a notebook small, and the checks at its end.
NOTEBOOKS = {
    "ccl_in_ten_minutes": (
        """
AGENTS, ALPHA, EPOCHS, EPOCHS_ALONE = 4, 1.0, 3, 1
METHODS = {name: METHODS[name] for name in ["CCL + QG-DSGDm-N"]}
""",
        """
np.testing.assert_allclose((l_mv[0], l_dv[0]), by_hand, rtol=1e-5)
# A model of 10,250 parameters, class sums of 10 x 64 numbers, 10 counts.
assert sizes == [41_000, 2_560, 40]
last = curves["CCL + QG-DSGDm-N"][-1]
assert last["local_accuracy_mean"] > 0.2 and np.isfinite(last["model_variant_loss"])
assert last["bytes_sent_per_agent"] == last["step"] * 2 * 43_600
""",
    ),
    "cifar10_tpu": (
        """
MODEL, AGENTS, ALPHA, BATCH_SIZE, LR, EPOCHS, VERIFY = "lenet5", 4, 10.0, 10, 0.01, 1, False
METHODS = {"ccl": METHODS["ccl"]}
""",
        """
assert dict(plan.mesh.shape) == {"agents": 4, "batch": 1} and schedule.rows_moved == 2
(summary,) = summaries
assert (summary["label"], summary["steps"]) == ("CCL + qg-dsgdm-n", 5)
import ccl_jax
assert ccl_jax.execute(ccl_jax.prepare(config.replace(resume=True), cifar)) == summary
""",
    ),
    "your_own_algorithm": (
        """
AGENTS, ALPHA, EPOCHS, RUNS = 4, 1.0, 1, RUNS[-1:]
""",
        """
assert one_agent_error < 1e-5 and mean_error < 1e-6 and max(rest_error.values()) < 1e-3
assert sent.tolist() == [2 * 2 * 4 * SIZE] * N
(summary,) = summaries
# Models of 10,250 parameters and as much momentum, class sums and counts, to two neighbours.
assert summary["bytes_sent_per_agent"] == summary["steps"] * 2 * (2 * 41_000 + 2_600)
""",
    ),
}
# The same for later releases. The tutorials have replaced the first two notebooks.
LATER_NOTEBOOKS = {
    "ccl_in_ten_minutes": (
        """
AGENTS, ALPHA, EPOCHS, EPOCHS_ALONE = 4, 1.0, 3, 1
METHODS = {name: METHODS[name] for name in ["CCL + QG-DSGDm-N"]}
""",
        """
np.testing.assert_allclose((l_mv[0], l_dv[0]), by_hand, rtol=1e-5)
# A model of 10,250 parameters, class sums of 10 x 64 numbers, 10 counts.
assert sizes == [41_000, 2_560, 40]
last = curves["CCL + QG-DSGDm-N"][-1]
assert last["local_accuracy_mean"] > 0.2 and np.isfinite(last["l_mv"])
assert last["bytes_sent"] == last["step"] * 2 * 43_600
assert len(predicted) - len(wrong) == round(360 * last["consensus_accuracy"])
assert confusion.sum(axis=1).tolist() == np.bincount(digits.test_labels).tolist()
assert confusion.trace() == len(predicted) - len(wrong)
assert all(found[0].probability >= mistake.probability for mistake in found) and len(found) == 8
""",
    ),
    "your_own_algorithm": (
        """
AGENTS, ALPHA, EPOCHS = 4, 1.0, 1
METHODS = {name: METHODS[name] for name in ["CCL + mixed-momentum"]}
""",
        """
assert one_agent_error < 1e-5 and mean_error < 1e-6
assert informed == [0, 1, 4]
assert max(rest_error.values()) < 1e-3
# Not for want of a difference: the fixed points are far apart.
assert np.abs(limits["dsgdm"] - limits["mixed-momentum"]).max() > 0.01
assert sent.tolist() == [2 * 2 * 4 * SIZE] * N
(last,) = curves["CCL + mixed-momentum"]
assert last["local_accuracy_mean"] > 0.15
# Models of 10,250 parameters and as much momentum, class sums and counts, to two neighbours.
assert last["bytes_sent"] == last["step"] * 2 * (2 * 41_000 + 2_600)
""",
    ),
    "cifar10_tpu": test_notebooks.NOTEBOOKS["cifar10_tpu"][:2],
}


def cells_of(file):
    return file.read_text().rstrip("\n").split("\n\n# %%\n")


def notebook_has_changed(file):
    if file.stem not in test_notebooks.NOTEBOOKS:
        return True
    today = test_notebooks.read(file.stem).cells
    # The first cell only installs the package.
    return cells_of(file)[1:] != [cell.source for cell in today if cell.cell_type == "code"][1:]


@pytest.mark.slow
@pytest.mark.parametrize("file", [*filter(notebook_has_changed, stored("*/*.py"))], ids=named)
def test_notebooks_run(file, cifar, tmp_path, pytestconfig):  # noqa: F811
    cells = cells_of(file)
    settings, checks = NOTEBOOKS[file.stem]
    lacks_small_task = file.stem == "cifar10_tpu" and "SMALL_TASK" not in cells[1]
    if file.parent.name not in FIRST_RELEASES and not lacks_small_task:
        settings, checks = LATER_NOTEBOOKS[file.stem]
    cells[1:2] = [cells[1], settings]
    code = re.sub(r"^( *)%pip .*$", r"\1pass", "\n".join([*cells, checks]), flags=re.MULTILINE)
    (tmp_path / "notebook.py").write_text(code)
    folder = cifar if file.stem == "cifar10_tpu" else tmp_path
    shutil.rmtree(
        folder / "runs", ignore_errors=True
    )  # Another release's notebook would resume them.
    process = forks.context(pytestconfig.cache.mkdir("jax-forks")).Process(
        target=forks.run_script,
        args=(tmp_path / "notebook.py", folder, os.environ["JAX_COMPILATION_CACHE_DIR"]),
    )
    process.start()
    process.join()
    assert process.exitcode == 0, (tmp_path / "notebook.log").read_text()[-2000:]
