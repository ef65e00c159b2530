"""Regenerates the tables in the documentation: `python -m experiments._tables.update [--check]`.

A line such as `<!-- table: accuracies record cifar10 -->` in a page names a function in `TABLES`
and its arguments, which are quoted as in a shell. The table is written below that line.
"""

import argparse
import re
import shlex
import sys
from collections.abc import Callable, Sequence
from pathlib import Path

from ccl_jax._core.names import look_up
from experiments._tables import (
    accuracy,
    ccl_cost,
    equal_time,
    logit_adjustment,
    noise,
    personal,
    sites,
    sources,
    speed,
)
from experiments.benchmark import compression
from experiments.benchmark.clock import command as clock
from experiments.study.outcome import Table
from experiments.study.table_formats import markdown

TABLES: dict[str, Callable[..., Table]] = {
    "accuracies": accuracy.accuracies,
    "best_result": accuracy.best_result,
    "candidates": accuracy.candidates,
    "ccl_cost": ccl_cost.table,
    "ccl_effect": accuracy.ccl_effect,
    "clock": lambda path: clock.table(sources.read(path)),
    "columns": speed.columns,
    "compression": lambda path: compression.table(sources.read(path)),
    "differences": accuracy.differences,
    "equal_time": equal_time.table,
    "equal_time_effects": equal_time.effects,
    "features": lambda path: speed.features(sources.read(path)),
    "first_look": accuracy.first_look,
    "logit_adjustment": logit_adjustment.gains,
    "logit_adjustment_choice": logit_adjustment.choice,
    "masking": lambda path: sites.masking(sources.read(path)),
    "neighbors": speed.neighbors,
    "noise": noise.table,
    "own_models": speed.own_models,
    "personal": personal.table,
    "published": accuracy.published,
    "site_costs": lambda path: sites.costs(sources.read(path)),
    "situations": accuracy.situations,
    "steps": speed.steps,
}
GENERATED = re.compile(r"^(<!-- table: (.+) -->)(?:\n+\|.*(?:\n\|.*)*)?", re.MULTILINE)


def pages() -> list[Path]:
    """Returns the pages that can contain generated tables."""
    patterns = ("README.md", "docs/*.md", "experiments/results/*/*.md")
    return [page for pattern in patterns for page in sorted(sources.ROOT.glob(pattern))]


def _render(match: re.Match[str]) -> str:
    name, *arguments = shlex.split(match[2])
    # The project's own cells contain links and emphasis.
    table = markdown(look_up("table", name, TABLES)(*arguments), escape=str)
    if not table:
        raise ValueError(f"No records were found for the table '{match[2]}'.")
    return f"{match[1]}\n\n{table}"


def main(argv: Sequence[str] | None = None) -> int:
    """Rewrites or checks the pages, and returns the exit code."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--check", action="store_true", help="fail instead of changing a page")
    check = parser.parse_args(argv).check
    exit_code = 0
    for page in pages():
        old = page.read_text(encoding="utf-8")
        new = GENERATED.sub(_render, old)
        if new == old:
            continue
        if check:
            print(f"{page} is out of date. Run python -m experiments._tables.update")
            exit_code = 1
        else:
            page.write_text(new, encoding="utf-8")
            print(f"Updated {page}")
    return exit_code


if __name__ == "__main__":
    sys.exit(main())
