"""The settings of a run on which the warnings of `ccl_jax.training.known_problems` depend."""

from ccl_jax.runs.config import Config
from ccl_jax.runs.preparation import python_objects
from ccl_jax.training import known_problems


def of(config: Config) -> known_problems.Choices:
    """Returns the choices of a run."""
    is_normless = config.norm == "none" or (config.norm is None and config.model == "lenet5")
    return known_problems.Choices(
        algorithm=config.algorithm,
        hyperparameters=config.hyperparameters(),
        learning_rate=learning_rate(config),
        compression=config.compression,
        faults=config.faults(),
        gossip_steps=config.gossip_steps,
        lambda_m=config.lambda_m,
        lambda_d=config.lambda_d,
        distance=config.distance,
        unnormalized_model=config.model if is_normless else None,
        clip_norm=config.clip_norm,
        sam_rho=config.sam_rho,
        logit_adjustment=config.logit_adjustment,
        is_resumed=config.resume,
    )


def learning_rate(config: Config) -> float | None:
    """Returns None if an optimizer or schedule object sets the learning rate."""
    has_object = {"optimizer", "schedule"} & set(python_objects.placeholders(config))
    return None if has_object else config.lr
