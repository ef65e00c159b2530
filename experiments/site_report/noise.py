"""The comparison of full noise, shared noise and a trusted server, at the same privacy budget."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from ccl_jax import privacy
from ccl_jax._core import csv_rows
from ccl_jax.runs.config import Config
from ccl_jax.runs.reporting.comparison import Comparison
from ccl_jax.runs.summary import text_table
from experiments._support import commands

FILE = "noise.csv"


def kinds(colluders: int = 1) -> dict[str, dict[str, Any]]:
    """Returns the settings of each kind of noise."""
    return {
        "full noise": {"dp_noise": "full", "dp_colluders": 1},
        "shared noise": {"dp_noise": privacy.SHARED, "dp_colluders": colluders or 1},
        "trusted server": {"dp_noise": privacy.SHARED, "dp_colluders": 0},
    }


def kinds_of(config: Config) -> dict[str, dict[str, Any]]:
    """Like `kinds`, for a run of sites. The result is empty if they cannot share the noise."""
    can_share = config.dp_epsilon is not None and config.secure_sums
    return kinds(config.dp_colluders) if can_share else {}


def is_chosen(config: Config, settings: Mapping[str, Any]) -> bool:
    """Whether a run already has the settings of a kind."""
    return all(getattr(config, name) == value for name, value in settings.items())


def report(workdir: Path, by_kind: Mapping[str, Comparison], stated: privacy.Guarantee) -> str:
    """Writes `FILE` and returns a table, given comparisons of training without and with each noise."""
    first = next(iter(by_kind.values()))
    budget = stated.epsilon, stated.delta
    records = [[k, *budget, x.metric.name, *x[:2], *x.difference[1:4]] for k, x in by_kind.items()]
    scores = ["without_privacy", "with_privacy", "difference", "difference_low", "difference_high"]
    with commands.new_text(workdir / FILE) as file:
        csv_rows.write(file, [["noise", "epsilon", "delta", "metric", *scores], *records])
    header = [first.metric.heading, "without privacy", "with privacy", "difference [95% CI]"]
    table = text_table(header, [[kind, *x.cells()[:3]] for kind, x in by_kind.items()])
    return (
        f"{table}\n\nAll rows have the same privacy budget. Shared noise (--dp_noise=shared) relies on "
        "the other sites.\nA trusted server would see each site's gradients, and add the noise once."
    )
