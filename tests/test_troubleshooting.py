"""The messages that docs/troubleshooting.md quotes still occur in the source."""

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]
PAGE = (ROOT / "docs/troubleshooting.md").read_text()
MESSAGES = [" ".join(text.split()) for text in re.findall(r"```text\n(.*?)```", PAGE, re.DOTALL)]

# The parts of the quoted messages that the program fills in. All other text must be in the source.
VALUES = (
    r"^(?:error|note|ValueError): ",
    r"CIFAR-10|\S+\.tar\.gz|https://\S+|(?<=but )data|neither|CCL_DOWNLOAD",
    r"photos|all in one folder|runs/[\w/.]+|mine\.py of algorithm mine|Mine",
    r"float32\[1, 3\]|'[\w-]+'|\.\.\.|(?<=unknown )algorithm|(?<=custom )algorithm",
    r"cuda|dsgd|berlin|lyon|oslo|batch_size(?= is)|\blr(?= was)|connection refused",
    r"(?<=the )gradient(?= is)|(?<=\()cross-entropy.*?nan",
    r"\d[\d.:]*",
)
# The program also assembles messages from sentences and clauses.
SEPARATOR = re.compile("|".join([*VALUES, r"[.,:;] ", r"[()`]"]))


@pytest.fixture(scope="module")
def source() -> str:
    """The text of all source files, in which string literals that span lines are joined."""
    files = [ROOT / "run.py", *ROOT.glob("ccl_jax/**/*.py"), *ROOT.glob("experiments/**/*.py")]
    text = "\n".join(file.read_text() for file in files)
    return re.sub(r"""["']\n +f?["']""", "", text)


def missing_parts(message: str, source: str) -> list[str]:
    parts = (part.strip(" .") for part in SEPARATOR.split(message))
    return [part for part in parts if part not in source]


@pytest.mark.parametrize("message", MESSAGES, ids=lambda message: message[:40])
def test_a_quoted_message_occurs_in_the_source(message: str, source: str) -> None:
    assert missing_parts(message, source) == []


def test_a_reworded_message_is_detected(source: str) -> None:
    message = "error: 8 agents cannot be split evenly among 3 devices."
    assert missing_parts(message, source) == ["agents cannot be split evenly among"]


def test_every_problem_has_a_message_a_cause_and_a_remedy() -> None:
    problems = PAGE.split("\n### ")[1:]
    assert problems
    for problem in problems:
        assert re.search(r"```text\n.*\*\*Cause\.\*\*.*\*\*Remedy\.\*\*", problem, re.DOTALL)
