"""The method, the masks and the batch size that the commands for sites choose by default."""

from collections.abc import Collection

from ccl_jax import algorithms, privacy
from ccl_jax.algorithms import tree_all_reduce
from ccl_jax.data import floor
from ccl_jax.runs import preparation
from ccl_jax.runs.config import Config
from ccl_jax.sites.driver import consent
from ccl_jax.sites.driver.connection import Connection
from ccl_jax.training.secure_sums import FEWEST_SITES

_OPTIONS_OF_SGD = {"momentum", "nesterov", "weight_decay"}


def with_masks(config: Config, given: Collection[str], sites: int) -> Config:
    """Chooses a method that allows masks, and uses them, if the other settings of a new run permit it.

    Args:
      config: The settings; `agents` is the number of agents of one site.
      given: The names of the settings that the user has chosen, which are kept.
      sites: The number of sites.
    """
    exact = config.replace(algorithm=tree_all_reduce.NAME)
    if "algorithm" not in given and (config.secure_sums or _suits_exact_sums(config, given, sites)):
        config = exact
    if "secure_sums" in given:
        return config
    can_mask = sites >= FEWEST_SITES and _is_valid(config.replace(secure_sums=True), sites)
    return config.replace(secure_sums=can_mask)


def with_floor(
    batch_size: int, sizes: floor.ShardSizes, min_sites: int | None
) -> tuple[int, list[str]]:
    """Raises a default batch size if a masked total would hold too few examples, and notes that."""
    absent = max(0, len(sizes) - (min_sites or len(sizes)))
    size = floor.batch_size_from(batch_size, sizes, absent) or floor.batch_size_from(
        batch_size, sizes
    )
    if size is None or size == batch_size:
        return batch_size, []
    note = (
        f"batch_size is {size}, so that every masked total holds at least "
        f"{floor.FEWEST_OTHER_EXAMPLES} examples of other sites."
    )
    return size, [note]


def safeguards(config: Config, connection: Connection) -> consent.Safeguards:
    """Returns the protection of a run's messages; `agents` counts those of all sites."""
    of_method = preparation.obstacles_to_masks(config)
    obstacles = consent.obstacles_to_masks(connection.entries, of_method, config.secure_sums)
    colluders = privacy.colluders_of(config.dp_noise, config.dp_colluders)
    consent.check_shared_noise(colluders, obstacles)
    return consent.Safeguards(obstacles, is_private=config.dp_epsilon is not None)


def _suits_exact_sums(config: Config, given: Collection[str], sites: int) -> bool:
    """Whether no setting needs gossip or excludes masks. Two sites get the same method as three."""
    gossip_options = algorithms.get(config.algorithm).hyperparameters.keys() - _OPTIONS_OF_SGD
    if "weights" in given or gossip_options & config.hyperparameters().keys():
        return False
    exact = config.replace(algorithm=tree_all_reduce.NAME)
    masked = exact.replace(secure_sums=True, topology="ring")
    return _is_valid(exact, sites) and _is_valid(masked, FEWEST_SITES)


def _is_valid(config: Config, sites: int) -> bool:
    try:
        preparation.check_method(config.replace(agents=config.agents * sites))
    except ValueError:
        return False
    return True
