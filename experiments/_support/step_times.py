"""Estimates the modelled time of a step for several methods, without training them."""

from collections.abc import Mapping
from typing import Any

import numpy as np

from ccl_jax.runs import api, preparation, summary, trainer
from ccl_jax.runs.config import Config
from ccl_jax.training import Objective

# The first exchanges are skipped, because slow agents have not yet delayed the distant ones.
_EXCHANGES = 50


def with_scaled_computation(method: Config, reference: Config) -> Config:
    """Scales `seconds_per_step`, which is that of a plain gradient on the reference's batch size.

    The time grows with the batch and with the forward passes of CCL. The optimizer is not counted.
    """
    speeds = reference.speeds()
    if speeds is None or reference.seconds_per_step is None:
        return method
    neighbors = preparation.make_topology(method).degree
    objective = Objective(
        2, method.lambda_m, method.lambda_d, cross_neighbors=method.cross_neighbors
    )
    passes = objective.passes(neighbors, crossed=False) / Objective(2).passes(0, crossed=False)
    factor = passes * method.batch_size / reference.batch_size
    seconds = (factor * speeds.for_agents(reference.agents).seconds_per_step).round(9)
    return method.replace(seconds_per_step=seconds.tolist() if np.ptp(seconds) else seconds[0])


def table(methods: Mapping[str, Config], dataset: Any) -> str:
    """Returns the modelled seconds of each method, with the share that the slowest agent computes."""
    rows = []
    for name, config in methods.items():
        run = api.build(config.replace(seeds=1, workdir=None, resume=False), dataset)
        assert run.network.rates is not None
        steps = _EXCHANGES * config.local_steps
        ends = trainer.modelled_seconds(run, 2 * steps)
        seconds = (ends[-1] - ends[steps - 1]) / steps
        computing = run.network.rates.seconds_per_step.max() / seconds if seconds else 0
        times = [f"{seconds:.4f}", f"{seconds * run.data.steps_per_epoch:,.1f}"]
        rows.append([name, str(config.batch_size), *times, f"{computing:.0%}"])
    header = ["method", "batch size", "seconds per step", "seconds per epoch", "computing"]
    return summary.text_table(header, rows)
