"""Settings with which runs are known to diverge or lose accuracy: see docs/method.md.

The problems that a training loop can also have are in `ccl_jax.training._known_problems`.
"""

from collections.abc import Iterator

from ccl_jax.algorithms import Algorithm
from ccl_jax.data import datasets
from ccl_jax.graphs.topology import Topology
from ccl_jax.models import finetuning, pretrained
from ccl_jax.runs import _objects
from ccl_jax.runs.config import Config
from ccl_jax.training import _known_problems
from ccl_jax.training._known_problems import (  # noqa: F401 (public names of this module)
    CORRECTED,
    CORRECTED_FRACTION,
    CORRECTED_RATE,
    LARGE_SHARE,
    MOVED_BY_GOSSIP,
    UNSTABLE_LAMBDA_M,
    UNSTABLE_RELAYED_LAMBDA,
)


def of(config: Config) -> list[str]:
    """Returns the warnings for a run with these settings, one line each."""
    return [*_of_data_and_checkpoints(config), *_known_problems.of_settings(_choices(config))]


def of_graph(config: Config, algorithm: Algorithm, topology: Topology) -> list[str]:
    """Returns the warnings for an algorithm on a graph, one line each."""
    return _known_problems.of_graph(_choices(config), algorithm, topology)


def _choices(config: Config) -> _known_problems.Choices:
    is_normless = config.norm == "none" or (config.norm is None and config.model == "lenet5")
    return _known_problems.Choices(
        algorithm=config.algorithm,
        hyperparameters=config.hyperparameters(),
        learning_rate=_learning_rate(config),
        compression=config.compression,
        faults=config.faults(),
        gossip_steps=config.gossip_steps,
        lambda_m=config.lambda_m,
        lambda_d=config.lambda_d,
        distance=config.distance,
        unnormalized_model=config.model if is_normless else None,
    )


def _learning_rate(config: Config) -> float | None:
    """Returns None if an optimizer or schedule object sets the learning rate."""
    return None if {"optimizer", "schedule"} & set(_objects.placeholders(config)) else config.lr


def _of_data_and_checkpoints(config: Config) -> Iterator[str]:
    if config.data_dir is not None and datasets.look_up_source(config.dataset).packaged:
        yield (
            f"--data_dir is ignored for {config.dataset}. To train on your own images, pass "
            "--dataset=folder."
        )
    if config.train == finetuning.HEAD and (config.lambda_m or config.lambda_d):
        yield f"With --train=head, {_known_problems.FROZEN_FEATURES} Use --train=last:1."
    usual = finetuning.learning_rate(config.train)
    adaptive = "adam" in config.algorithm or "muon" in config.algorithm
    # Clipping shrinks private gradients, which therefore need a higher learning rate.
    is_plain = not adaptive and config.dp_epsilon is None
    is_high = (_learning_rate(config) or 0) >= 10 * usual
    if pretrained.source_of(config.model) and is_plain and is_high:
        risk = "a linear classifier trains unstably"
        if config.train != finetuning.HEAD:
            risk = "fine-tuning destroys the pretrained features"
        yield f"lr is {config.lr:g}: at {10 * usual:g} or more, {risk}. Use --lr={usual:g}."
