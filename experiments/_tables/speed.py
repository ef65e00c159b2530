"""Tables of times, from the files that experiments.benchmark writes."""

import numpy as np

from experiments._tables import sources
from experiments.study.outcome import Table, as_table


def columns(path: str, *specifications: str) -> Table:
    """Returns a row for each object in a JSON list or a JSON Lines file.

    Args:
      path: The file, relative to experiments/results.
      *specifications: A heading and a format string for each column, such as `total={seconds:.1f}`.
    """
    formats = dict(specification.split("=", 1) for specification in specifications)
    rows = [[text.format_map(line) for text in formats.values()] for line in sources.read(path)]
    return list(formats), rows


def steps(path: str, dtype: str = "float32") -> Table:
    """Returns the time per step in ccl_jax and in PyTorch, and the median of their ratios."""
    lines = [line for line in sources.read(path) if line["dtype"] == dtype]
    pytorch = {(x["model"], x["method"]): x for x in lines if x["kind"] == "torch"}
    rows = []
    for ours in lines:
        if ours["kind"] == "step" and (theirs := pytorch.get((ours["model"], ours["method"]))):
            rows.append(
                {
                    "model": f"{ours['model']}, {ours['agents']} agents",
                    "method": ours["method"],
                    "ccl_jax": f"{1000 * ours['seconds_median']:.0f}",
                    "PyTorch": f"{1000 * theirs['seconds_median']:.0f} ({theirs['torch_form']})",
                    "ratio": f"{np.median(np.divide(ours['seconds'], theirs['seconds'])):.2f}",
                }
            )
    return as_table(rows)


def neighbors(path: str) -> Table:
    """Returns the time per step of CCL and of its variant, relative to that of QG-DSGDm-N."""
    headings = {"ccl": "CCL", "ccl-1": "one neighbour"}
    rows: dict[str, dict[str, str]] = {}
    for line in sources.read(path):
        graph = f"{line['topology']}, {line['agents']} agents"
        if line.get("method") == "qg-dsgdm-n":
            rows[graph] = {
                "graph": graph,
                "QG-DSGDm-N (ms)": f"{1000 * line['seconds_median']:.0f}",
            }
        elif heading := headings.get(line.get("method")):
            rows[graph][f"{heading} (ratio)"] = f"{line['ratio_to_qg']:.2f}"
    return as_table(list(rows.values()))
