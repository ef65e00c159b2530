"""Typesets the symbols in labels such as "alpha 0.1", "lambda_m" and "L_mv"."""

import re
from collections.abc import Callable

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


def typeset(text: str, escape: Callable[[str], str] = str) -> str:
    """Puts symbols in math mode, for LaTeX or Matplotlib, and applies `escape` to the other text."""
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
