"""What a run writes about its data and its results."""

import dataclasses
import functools
import io
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import jax
import numpy as np

from ccl_jax import plots
from ccl_jax.data import partition
from ccl_jax.devices import hosts
from ccl_jax.runs.config import TASK, Config
from ccl_jax.runs.preparation import Run, protection
from ccl_jax.runs.preparation.provenance import made_with
from ccl_jax.runs.reporting import clients, drawing, statistics
from ccl_jax.runs.reporting.matrix_table import write_matrix_axes
from ccl_jax.runs.storage.directory import replacing
from ccl_jax.training import jackknife
from ccl_jax.training.evaluator import Results
from ccl_jax.training.loop import Timing
from ccl_jax.training.metrics import of_key
from ccl_jax.training.progress import Row
from ccl_jax.training.scorer import Variables

EXAMPLES_FILE = "test_examples.npz"


class Trained(NamedTuple):
    """The outcome of training.

    Attributes:
      rows: The metrics of all epochs.
      timing: Where the time went.
      parameters: The size of one model.
      models: The agents' trained `(params, model_state)`, with leaves `[agents, ...]`.
    """

    rows: list[Row]
    timing: Timing
    parameters: int
    models: Variables


def write_data(run: Run) -> None:
    """Describes the model and how the data are divided and protected, before training."""
    config, class_names = run.config, tuple(run.problem.class_names)
    run.problem.write(run)
    protection.save_releases(run.directory, run.data.releases)
    if run.data.guarantee is not None:
        run.directory.write_json("privacy.json", run.data.guarantee._asdict())
    run.directory.write_json("partition.json", run.data.report)
    write_matrix_axes(run)
    if not class_names:
        return
    title = f"{config.data_name}, {describe_partition(config)}"
    if run.data.sites is not None:
        title = f"{config.data_name}, images of each site"
    of_split = tuple(map(tuple, run.class_counts.tolist())), title, class_names, _agent_names(run)
    draw(run, "partition.png", lambda: functools.partial(_draw_split, *of_split))


def _agent_names(run: Run) -> tuple[str, ...]:
    """Returns the name of each agent's client; none unless every agent has exactly one."""
    agent_of = run.data.report.get("agent_by_client", {})
    is_one_each = sorted(agent_of.values()) == list(range(run.config.agents))
    return tuple(sorted(agent_of, key=agent_of.get)) if is_one_each else ()


def describe_partition(config: Config) -> str:
    """How the training examples are divided among the agents, for the title of a figure."""
    if config.partition.startswith("dirichlet"):
        return f"{config.partition} split, alpha {config.alpha:g}"
    if config.partition == TASK:
        return "the task's own split"
    return f"split by {config.partition}" if config.partition != "iid" else "iid split"


def _draw_split(*of_split: Any, path: Path) -> None:
    path.write_bytes(_picture_of_split(*of_split))


@functools.lru_cache(maxsize=1)
def _picture_of_split(
    counts: tuple[tuple[int, ...], ...], title: str, *names: tuple[str, ...]
) -> bytes:
    """A PNG of who holds which classes; methods that are compared have the same."""
    picture: Any = io.BytesIO()
    plots.class_bubbles(np.array(counts), picture, title, *names)
    return picture.getvalue()


def write_summary(run: Run, trained: Trained, best_checkpoint: int | None) -> dict[str, Any]:
    """Writes the summary of a run, draws its figures, and returns the summary."""
    config, rows, problem = run.config, trained.rows, run.problem
    summary = _summarize(run, trained, best_checkpoint) | problem.summary_entries()
    if run.data.location.shares_models:  # These results need every model on all test examples.
        summary |= _of_final_models(run, trained.models)
    if run.privacy is not None and run.data.guarantee is not None:
        summary["privacy"] = run.privacy.summary() | run.data.guarantee._asdict()
    # Results are on disk before figures are drawn.
    run.directory.write_json("summary.json", summary)
    metric = config.metrics()[0]
    if rows[-1].get("samples_seen_per_agent_min") == 0:
        hosts.note(
            f"warning: {config.label}, seed {config.seed}: At least one agent has not trained on any "
            "sample, because the run is too short for it to be sampled or to finish a step."
        )
    curve = {config.label: rows}
    plot = functools.partial(plots.accuracy_curves, curve, metric=metric.name, unit=metric.unit)
    draw(run, f"{metric.name}.png", lambda: plot)
    problem.report(run, rows, problem.predictor.join(*trained.models))
    return summary


def _of_final_models(run: Run, models: Variables) -> dict[str, Any]:
    """Writes the result of each test example. Returns the jackknife, and the results of each client."""
    evaluation, metrics = run.evaluation, run.config.metrics()
    final = evaluation.final(models)
    if run.is_saved and run.privacy is None:
        _write_examples(run, evaluation.by_example(final))
    entries: dict[str, Any] = {jackknife.KEY: pseudo_values(run, final)}
    if len(run.tested_agents) < run.config.agents:
        entries["local_agents"] = list(run.tested_agents)
    if run.problem.test.clients is not None:
        entries["clients"] = clients.describe(run, evaluation.by_client(final))
        for note in clients.notes(entries["clients"], metrics):
            hosts.note(f"note: {note}")
    return entries


def pseudo_values(run: Run, final: Results, prefix: str = "own") -> dict[str, list[float]]:
    """Returns the jackknife of a run. A private one tells less, and nothing about its percentages."""
    is_private, metrics = run.privacy is not None, run.config.metrics()
    found = run.evaluation.pseudo_values(final, prefix, is_coarse=is_private)
    return {
        key: values
        for key, values in found.items()
        if not is_private or ((metric := of_key(key, metrics)) and metric.unit != "%")
    }


def _write_examples(run: Run, columns: Mapping[str, np.ndarray]) -> None:
    test, arrays = run.problem.test, dict[str, Any](columns)
    for name, column in (("group", test.groups), ("client", test.clients)):
        if column is not None:  # Numbers instead of names, which may identify patients.
            arrays[name] = np.unique(column, return_inverse=True)[1].astype(np.int32)
    if hosts.is_first():
        with replacing(run.directory.path / EXAMPLES_FILE) as file:
            np.savez_compressed(file, **arrays)


def draw(run: Run, name: str, make_plot: Callable[[], drawing.Plot | None]) -> None:
    """Draws a figure of a run, if figures are wanted; one that fails is a warning."""
    if hosts.is_first() and run.config.figures:
        with plots.attempt(run.directory.path / "figures" / name):
            if plot := make_plot():
                drawing.draw(run.directory.figures / name, plot)  # Which makes the folder.


def _summarize(run: Run, trained: Trained, best_checkpoint: int | None) -> dict[str, Any]:
    """The entries of `summary.json` that all runs have."""
    config, topology, counts = run.config, run.network.topology, run.class_counts
    last, timing, devices = trained.rows[-1], trained.timing, jax.local_devices()
    objective = dataclasses.asdict(dataclasses.replace(run.objective, loss_fn=None))
    del objective["loss_fn"], objective["privacy"]
    test = run.problem.test  # The examples of one group, such as a patient, count once.

    def of_config(*names: str) -> dict[str, Any]:
        return {name: getattr(config, name) for name in names}

    return {
        **of_config("label", "dataset", "algorithm", "lambda_m", "lambda_d"),
        "topology": topology.name,
        **of_config("agents", "alpha", "seed", "epochs"),
        "steps": timing.steps,
        "model": config.model,
        "parameters": trained.parameters,
        **{k: v for k, v in last.items() if k not in ("epoch", "step", "seconds_training")},
        **objective,
        "feature_losses": dict(objective["feature_losses"]),
        "class_weights": list(objective["class_weights"]),
        "spectral_gap": topology.spectral_gap,
        "smallest_eigenvalue": topology.smallest_eigenvalue,
        "label_divergence": partition.label_divergence(counts[counts.any(axis=1)]),
        "samples_per_agent_min": int(counts.sum(axis=1).min()),
        "samples_per_agent_max": int(counts.sum(axis=1).max()),
        "best_checkpoint": best_checkpoint,
        "seconds_compile": timing.seconds_compile,
        "seconds_training": timing.seconds_training,
        "seconds_evaluation": timing.seconds_evaluation,
        "steps_per_second": timing.steps / max(timing.seconds_training, 1e-9),
        "device": f"{devices[0].device_kind} x {len(devices)}",
        "made_with": made_with(),
        statistics.TEST_SIZE: test.size if test.groups is None else len(np.unique(test.groups)),
    }
