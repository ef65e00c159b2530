"""The method and the masks that the commands for sites choose, unless their flags say otherwise."""

from collections.abc import Collection

from ccl_jax.algorithms import tree_all_reduce
from ccl_jax.runs import preparation
from ccl_jax.runs.config import Config
from ccl_jax.training.secure_sums import FEWEST_SITES


def with_masks(config: Config, given: Collection[str], sites: int) -> Config:
    """Chooses a method that allows masks, and uses them, if the other settings of a new run permit it.

    Args:
      config: The settings; `agents` is the number of agents of one site.
      given: The names of the settings that the user has chosen, which are kept.
      sites: The number of sites.
    """
    exact = config.replace(algorithm=tree_all_reduce.NAME)
    if "algorithm" not in given and _allows_masks(exact, max(sites, FEWEST_SITES)):
        config = exact
    if "secure_sums" in given:
        return config
    return config.replace(secure_sums=sites >= FEWEST_SITES and _allows_masks(config, sites))


def _allows_masks(config: Config, sites: int) -> bool:
    try:
        preparation.check_method(config.replace(secure_sums=True, agents=config.agents * sites))
    except ValueError:
        return False
    return True
