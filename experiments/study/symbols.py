"""Typesets the formulas in labels, and symbols such as "alpha 0.1", "lambda_m" and "L_mv"."""

import functools
import re
import textwrap
from collections.abc import Callable
from typing import Any

from ccl_jax import plots

_PAIRS = """
α alpha  β beta  γ gamma  δ delta  ε epsilon  ζ zeta  η eta  θ theta  ι iota  κ kappa  λ lambda
μ mu  ν nu  ξ xi  π pi  ρ rho  σ sigma  τ tau  υ upsilon  φ phi  χ chi  ψ psi  ω omega
"""
GREEK: dict[str, str] = dict(re.findall(r"(\S) (\w+)", _PAIRS))
"""The name of each lowercase Greek letter."""

_SYMBOL = re.compile(
    rf"(?<![\w\\/])(?P<letter>{'|'.join([*GREEK, *GREEK.values()])}|L(?=_))"
    r"(?P<subscript>_[A-Za-z0-9]{1,3}|\d)?(?!\w)(?P<before_number> (?=\d))?"
)

# As in Pandoc, "$5 or $6" is not a formula. The excluded characters would break a LaTeX table.
_FORMULA = re.compile(r"(?<![\\$])\$(?=\S)(?:[^$%#&`\\]|\\[^$])+(?<=\S)\$(?![\d$])")


def replace_formulas(
    text: str, formula: Callable[[str], str], other: Callable[[str], str] = str
) -> str:
    """Applies one function to each valid formula, including its dollars, and one to the other text."""
    parts = []
    end = 0
    for match in _FORMULA.finditer(text):
        if _is_valid(match[0]):
            parts += [other(text[end : match.start()]), formula(match[0])]
            end = match.end()
    return "".join([*parts, other(text[end:])])


@functools.cache
def _is_valid(formula: str) -> bool:
    """Only formulas of known symbols are typeset. Others could fail, or run commands in LaTeX."""
    plots.load_matplotlib()
    from matplotlib.mathtext import MathTextParser

    try:
        MathTextParser("path").parse(formula)
        # The parser does not look inside \text, where LaTeX would run any command.
        MathTextParser("path").parse(re.sub(r"\\text(?![A-Za-z])", r"\\mathrm", formula))
    except ValueError:
        return False
    return True


def wrap(text: str, width: int, **options: Any) -> list[str]:
    """Like `textwrap.wrap`, but never breaks a formula."""
    space = "\N{NO-BREAK SPACE}"
    joined = replace_formulas(text, lambda formula: formula.replace(" ", space))
    lines = textwrap.wrap(joined, width, break_long_words=not _FORMULA.search(text), **options)
    return [line.replace(space, " ") for line in lines]


def typeset(text: str, escape: Callable[[str], str] = str) -> str:
    """Puts symbols in math mode, for LaTeX or Matplotlib, and applies `escape` to the other text."""
    macros = str.maketrans({letter: f"{{\\{name}}}" for letter, name in GREEK.items()})
    return replace_formulas(
        text, lambda formula: formula.translate(macros), lambda other: _symbols(other, escape)
    )


def _symbols(text: str, escape: Callable[[str], str]) -> str:
    parts = []
    end = 0
    for match in _SYMBOL.finditer(text):
        letter = match["letter"]
        formula = letter if letter == "L" else "\\" + GREEK.get(letter, letter)
        if match["subscript"]:
            formula += f"_{{{match['subscript'].lstrip('_')}}}"
        parts += [escape(text[end : match.start()]), f"${formula}$"]
        if match["before_number"]:
            # A number after a loss is its weight, not its value.
            parts.append(" " if letter == "L" else " = ")
        end = match.end()
    return "".join([*parts, escape(text[end:])])
