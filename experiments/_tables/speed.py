"""Tables of times, from the files that experiments.benchmark writes."""

from collections.abc import Sequence
from typing import Any

import numpy as np
from scipy.stats import gmean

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


def own_models(path: str) -> Table:
    """Returns the ratios of users' models on each number of cores, and their geometric means."""
    lines = sources.read(path)
    rows: dict[str, dict[str, str]] = {}
    means = {"model: agents, batch, width": "geometric mean"}
    for cores in sorted({line["cores"] for line in lines}):
        own = [line for line in lines if line["cores"] == cores]
        where = "1 core" if cores == 1 else f"{cores} cores"
        for line in own:
            name = "{model}: {agents}, {batch_size}, {width}".format_map(line)
            row = rows.setdefault(name, {"model: agents, batch, width": name})
            row[f"PyTorch, {where}"] = f"{line['torch_ms']:.1f}"
            row[f"step, {where}"] = f"{line['ratio']:.2f}"
            row[f"task, {where}"] = f"{line['task_ms'] / line['torch_ms']:.2f}"
            if ratio := line["ratio_to_compiled"]:
                row[f"step to compiled, {where}"] = f"{ratio:.2f}"
            if cores == 1:
                row["peak"] = f"{line['share_of_peak']:.0%}"
        means[f"step, {where}"] = f"{gmean([x['ratio'] for x in own]):.2f}"
        means[f"task, {where}"] = f"{gmean([x['task_ms'] / x['torch_ms'] for x in own]):.2f}"
        to_compiled = [x["ratio_to_compiled"] for x in own if x["ratio_to_compiled"]]
        means[f"step to compiled, {where}"] = f"{gmean(to_compiled):.2f}"
    headings = list(next(iter(rows.values())))
    return headings, [[row.get(x, "") for x in headings] for row in [*rows.values(), means]]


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


def features(lines: Sequence[dict[str, Any]]) -> Table:
    """Returns the CPU seconds of each feature and size."""
    rows = []
    for line in lines:
        size = f"{line['size']:,} {line['unit']}" if line.get("size") else ""
        size = f"skipped: {line['skipped']}" if "skipped" in line else size
        row = {"feature": line["feature"], "size": size}
        for kind in ("first", "command", "function", "peer"):
            row[kind] = f"{line[kind]['cpu']:.2f}" if kind in line else ""
        if training := line.get("seconds_training"):  # Runs report wall time.
            training *= line["command"]["cpu"] / line["command"]["wall"]
        rows.append(row | {"steps": f"{training:.2f}" if training else ""})
    return as_table(rows)
