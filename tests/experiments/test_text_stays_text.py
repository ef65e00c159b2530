"""Users' text arrives unchanged in every format that the commands write or read."""

import csv
import io
import os
import re
import shlex
import subprocess
from pathlib import Path

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st
from markdown_it import MarkdownIt

from ccl_jax._core import csv_rows
from ccl_jax.runs.reporting import console
from experiments._support import commands, slurm
from experiments.study import latex
from experiments.study.table_formats import escape_markdown, markdown

PIECES = [
    *"ab1 \n\r\t\\`*_[]()<>&#|$~!+-=.:;'\"%{}^@,é",
    "&amp;",
    "](x)",
    "<b>",
    "1. ",
    "--",
    "$(a)",
]
TEXTS = st.lists(st.sampled_from(PIECES), min_size=1, max_size=8).map("".join)
WITHOUT_FORMULAS = TEXTS.filter(lambda text: text.count("$") < 2 and text.strip())
seeded = settings(derandomize=True, database=None, deadline=None, max_examples=200)
PARSER = MarkdownIt("commonmark").enable(["table", "strikethrough"])


def rendered(page):
    """Returns the text of each block, which must have no inline markup."""
    blocks = [token.children for token in PARSER.parse(page) if token.type == "inline"]
    assert {child.type for block in blocks for child in block} <= {"text"}, page
    return ["".join(child.content for child in block) for block in blocks]


@seeded
@given(WITHOUT_FORMULAS)
@example("lr*2 and wd*2 __c__ [a](b.html) `d` ~~e~~")
def test_markdown(text):
    line, escaped = " ".join(text.split()), escape_markdown(text)
    for page in (escaped, f"# {escaped}", f"> {escaped}", f"- {escaped}"):
        assert rendered(page) == [line]
    assert rendered(markdown(([text, "x"], [["y", text]]), text)) == [line, "x", "y", line, line]


def test_a_formula_has_no_markdown():
    assert len(rendered(escape_markdown(r"$a*b*c [d](e) {x}_{1} {y}_{2} <i>$"))) == 1


@seeded
@given(WITHOUT_FORMULAS)
def test_latex(text):
    macros = {"backslash": "\\", "asciitilde": "~", "asciicircum": "^", "asciigrave": "`"}
    tokens = r"\\text(\w+)\{\}|\\([_%&#${}])|\{([][*]?)\}|\$([<>|])\$|([^][\\_%&#${}~^`*<>|])"
    escaped = latex.escape(text)
    assert re.fullmatch(f"(?:{tokens})*", escaped) and "--" not in escaped
    typeset = re.sub(tokens, lambda x: macros[x[1]] if x[1] else x[x.lastindex], escaped)
    assert typeset == " ".join(text.split())


@seeded
@given(TEXTS)
@example("a\r=1+1")
def test_csv(text):
    file = io.StringIO(newline="")
    csv_rows.write(file, [[text, "end"]])
    file.seek(0)
    ((cell, end),) = csv.reader(file)
    assert end == "end" and cell in (text, f"'{text}")
    assert not cell.lstrip().startswith(tuple("=+-@")) or re.fullmatch(r"\s*[-+][\d._]+\s*", cell)


@settings(seeded, max_examples=40)
@given(TEXTS)
@example('the "big" one at 100%')
def test_slurm(text):
    arguments = (["printf", "%s", text], text, "--time=1", 1, Path("logs", f"a{text}"))
    if re.search(r"[\n\r\t\\]", text):
        with pytest.raises(ValueError, match=r"control character|backslash"):
            slurm.script(*arguments)
        return
    script = slurm.script(*arguments)
    directives = [shlex.split(x) for x in re.findall(r"^#SBATCH (.*)", script, re.MULTILINE)]
    assert [f"--job-name={text}"] in directives
    assert [f"--output=logs/a{text.replace('%', '%%')}/%A_%a.log"] in directives
    done = subprocess.run(["bash", "-c", f'srun() {{ "$@"; }}\n{script}'], capture_output=True)
    assert os.fsdecode(done.stdout) == text


def test_a_value_with_a_line_break_stays_one_argument_of_a_job():
    values = commands.FlagValues().define_texts(label="a label")
    commands.parse(values, ["main", "--label=a\n--resume"])
    assert slurm.given_flags(values, without=()) == ["--label=a\n--resume"]


@seeded
@given(TEXTS)
def test_printed_commands(text):
    assert f"--workdir={Path(text)}" in shlex.split(console.resume_command(Path(text)))


@seeded
@given(TEXTS.filter(lambda text: not re.search("[\n\r]", text)))
def test_a_flag_file_reads_the_quotes_of_a_shell(text):
    quoted = shlex.quote(text)
    assert commands._unquoted(f"--workdir={quoted}", Path("flags")) == f"--workdir={text}"


def test_a_flag_file_keeps_backslashes_and_refuses_two_flags_in_a_line():
    assert (
        commands._unquoted(r'--data_dir="C:\my data\"', Path("flags")) == "--data_dir=C:\\my data\\"
    )
    with pytest.raises(commands.flags.Error, match="one flag per line"):
        commands._unquoted('--workdir="my run" --resume', Path("flags"))
