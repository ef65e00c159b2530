"""The formula of earlier releases for the time of a step. Only `ccl_jax.compat` refers to this module.

    seconds a step = flops / speed  +  rounds * latency  +  bytes * 8 / bandwidth

for the slowest agent: the one with the most neighbours. Agents work side by side; computing and sending
do not overlap. A gradient counts as three forward passes, a cross-feature as one; with SAM there are two
gradients for each.
"""

import functools
import math
from typing import NamedTuple

from ccl_jax import algorithms, losses
from ccl_jax.algorithms.base import Method
from ccl_jax.graphs.topology import Topology
from ccl_jax.models.finetuning import FineTuned
from ccl_jax.runs import preparation
from ccl_jax.runs.config import Config
from ccl_jax.training import Objective
from experiments import flops, methods


class Cost(NamedTuple):
    """What a step costs the slowest agent, with its communication rounds as `exchanges`.

    `flops` is None if the operations could not be counted.
    """

    flops: float | None
    exchanges: float


class Link(NamedTuple):
    """What is assumed of agents and the links between them; `seconds_per_step` replaces `gflops`."""

    bandwidth_mbps: float = 100.0
    latency_ms: float = 10.0
    gflops: float = 10.0
    seconds_per_step: float | None = None

    def seconds(self, cost: Cost, steps: float, bytes_sent: float) -> float:
        """Modelled seconds of some steps in which the slowest agent sent so many bytes in all."""
        given, waiting = self.seconds_per_step, cost.exchanges * self.latency_ms / 1e3
        operations = math.nan if cost.flops is None else cost.flops
        compute = operations / (1e9 * self.gflops) if given is None else given
        return steps * (compute + waiting) + bytes_sent * 8 / (1e6 * self.bandwidth_mbps)

    def text(self) -> str:
        """The model in one sentence."""
        given, counted = self.seconds_per_step, f"computation at {self.gflops:g} GFLOP/s"
        return (
            "The modelled time per step is the slowest agent's "
            f"{counted if given is None else f'{given:g} s of computation'}, "
            f"plus {self.latency_ms:g} ms per communication round, plus transmission at "
            f"{self.bandwidth_mbps:g} Mbit/s. A gradient counts as three forward passes and a "
            "cross-feature as one."
        )


def cost(
    config: Config,
    num_classes: int,
    image_shape: tuple[int, int, int],
    model: FineTuned | None = None,
) -> Cost:
    """Counts a step on images `(H, W, C)`, or on what the trained part of a pretrained `model` sees.

    The rounds are an estimate.
    """
    per_image = flops.forward_by_xla(model or config.model, num_classes, image_shape, config.norm)
    return _of_step(config, num_classes, per_image)


def _of_step(config: Config, num_classes: int, forward_flops: float) -> Cost:
    topology = preparation.make_topology(config)
    neighbors = int(topology.mask.sum(axis=-1).max())
    # On a small graph the same is measured faster, and once for all runs.
    measured = (
        _measured(config.algorithm)
        or _try_measure(algorithms.get(config.algorithm), topology)
        or _assumed(config)
    )
    crossed = measured.gradients != "1"
    objective = Objective(
        num_classes,
        config.lambda_m,
        config.lambda_d,
        feature_losses=config.feature_losses(),
        local_steps=config.local_steps,
        sam_rho=config.sam_rho,
        cross_neighbors=config.cross_neighbors,
    )
    passes = objective.passes(neighbors, crossed, 1 / config.local_steps)
    # Models that the method itself does not send, and replies, come once, however often agents mix.
    apart = losses.needs.foreign(objective.needs) and not measured.sends_models
    replies = crossed + ("class_sums" in objective.needs)
    waits = (measured.exchanges - crossed) * config.gossip_steps + apart + replies
    # What else losses send goes with what is sent anyway, if anything is.
    waits = max(waits, any(losses.needs.NEEDS[need].sends for need in objective.needs))
    return Cost(passes * config.batch_size * forward_flops, waits / config.local_steps)


@functools.cache
def _measured(algorithm: str) -> methods.Cost | None:
    method = algorithms.get(algorithm)
    if method.capabilities and method.capabilities.how == "average":
        return None  # Its rounds depend on the graph.
    topology = methods.fitting_graph(method)
    return None if topology is None else _try_measure(method, topology)


def _try_measure(method: Method, topology: Topology) -> methods.Cost | None:
    """The probe has made-up parameters and no losses, whereas a user's method may rely on real ones."""
    try:
        return methods.measure(method, topology)
    except Exception:
        return None


def _assumed(config: Config) -> methods.Cost:
    """Assumes one exchange of models for a method that cannot be measured."""
    algorithm = algorithms.create(config.algorithm, **config.hyperparameters())
    crossed = algorithm.combine is not None
    return methods.Cost(1 + crossed, 1.0, sends_models=True, gradients="1 + d" if crossed else "1")
