"""Examples in the README and in docs/ run as they stand there, and print what is shown below them."""

import importlib
import importlib.util
import os
import re
import runpy
import subprocess
import sys
from pathlib import Path

import jax
import pytest

from ccl_jax import algorithms, models
from experiments import cli
from experiments.study import catalogue

ROOT = Path(__file__).parents[1]
README = ROOT / "README.md"
PAGES = sorted((ROOT / "docs").glob("*.md"))
INDEX = ROOT / "examples/README.md"
EXAMPLES = ("extending", "library", "losses", "tasks", "time")

# A block of Python and, if the next block is one of text, what it prints.
BLOCK = re.compile(r"^```python\n(.*?)^```\n(?:\n```text\n(.*?)^```)?", re.DOTALL | re.MULTILINE)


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
    models.MODELS.pop("mlp", None)  # That of another test's support.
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


def test_the_page_of_the_method_quotes_the_example():
    blocks = re.findall(r"```py\n(.*?)\n *```", (ROOT / "docs/method.md").read_text(), re.DOTALL)
    lines = [line.strip() for block in blocks for line in block.splitlines()]
    assert lines and [line for line in lines if line not in code_of("ccl_from_scratch")] == []


def test_all_examples_are_run():
    assert sorted(path.stem for path in ROOT.glob("examples/*.py")) == sorted(
        [*PROGRAMS, "three_sites", "heart_sites", "local_sites"]
    )
    with_blocks = [page.stem for page in PAGES if "```python" in page.read_text()]
    assert with_blocks == sorted(["data", *EXAMPLES, "sites"])
    for page in PAGES:
        text = page.read_text()
        assert len(BLOCK.findall(text)) == text.count("```python")


def test_the_index_lists_every_example_with_its_command():
    listed = {}
    for first, *cells in rows(INDEX.read_text()):
        if link := re.fullmatch(r"\[(.+)\]\(\1\)", first):
            listed[link[1]] = cells
    files = list(ROOT.glob("examples/*.py"))
    assert sorted(listed) == sorted(path.name for path in files)
    sources = "".join(path.read_text() for path in files)
    for name, cells in listed.items():
        assert all(cells), name
        if len(cells) == 1:  # Only a module that other examples import may lack a command.
            assert re.search(rf"^(import|from) {Path(name).stem}\b", sources, re.MULTILINE), name
        else:
            _, command, _ = cells
            assert re.match(rf"`(python|sh) examples/{name}[ `]", command), name


@pytest.mark.parametrize(
    "page", [*sorted(ROOT.glob("*.md")), *PAGES, INDEX], ids=lambda page: page.name
)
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


COMMAND = re.compile(r"python -m experiments\.(\w+)(?![\w.])((?:[^`\n#]|\\\n)*)")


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


def rows(text: str) -> list[tuple[str, ...]]:
    """Cells of the rows of a page's tables."""
    lines = re.findall(r"^\| *(.*?) *\|$", text, re.MULTILINE)
    return [tuple(re.split(r" *\| *", line)) for line in lines]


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


def test_every_study_has_its_question():
    text = (ROOT / "experiments/results/README.md").read_text()
    assert set(re.findall(r"^\| `(\w+)` \|", text, re.MULTILINE)) == set(catalogue.names())
