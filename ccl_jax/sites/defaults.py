"""The method, the masks and the batch size that the commands for sites choose by default."""

from collections.abc import Collection

import numpy as np

from ccl_jax import algorithms, privacy
from ccl_jax.algorithms import tree_all_reduce
from ccl_jax.runs import api
from ccl_jax.runs.config import Config
from ccl_jax.sites.driver import consent, disclosure
from ccl_jax.sites.driver.connection import Connection
from ccl_jax.sites.driver.disclosure import Disclosure
from ccl_jax.training.secure_sums import FEWEST_SITES

_OPTIONS_OF_SGD = {"momentum", "nesterov", "weight_decay"}

# Larger batches make it harder to recover an example from a total, although no size prevents it.
_EXAMPLES_OF_OTHER_SITES = 16


def with_masks(config: Config, given: Collection[str], sites: int) -> Config:
    """Chooses a method that allows masks, and uses them, if the other settings of a new run permit it.

    Args:
      config: The settings.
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


def masked_batch_size(
    usual: int, examples: np.ndarray, min_sites: int | None
) -> tuple[int, list[str]]:
    """Returns the default batch size of masked sums, and a note if it exceeds the `usual` one.

    The size grows, if that helps, until each site's total includes a number of examples from two others.

    Args:
      usual: The default without masks.
      examples: `[sites]`, the numbers of training examples.
      min_sites: The value of --min_sites.
    """
    largest = int(examples.max())
    # For each number of steps per epoch, the smallest size has the longest last batch.
    sizes = [usual, *(-(-largest // steps) for steps in range(-(-largest // usual) - 1, 0, -1))]
    for present in (min_sites or len(examples), len(examples)):
        for size in sizes:
            others = np.sort(_smallest_batches(examples, size))[:present][:-1]
            if others.sum() >= _EXAMPLES_OF_OTHER_SITES and np.count_nonzero(others) >= 2:
                note = f"batch_size is {size}, so that masked totals hide single examples better."
                return size, [note] * (size != usual)
    return usual, []


def disclosure_of_steps(config: Config, connection: Connection) -> Disclosure:
    """Returns the messages of a run's training steps, whose `agents` are the sites."""
    objective, of_method = api.outline_step(config)
    obstacles = consent.obstacles_to_masks(connection.entries, of_method, config.secure_sums)
    colluders = privacy.colluders_of(config.dp_noise, config.dp_colluders)
    consent.check_shared_noise(colluders, obstacles)
    is_private = config.dp_epsilon is not None
    contents = disclosure.of_steps(objective, not obstacles, is_private)
    return Disclosure("run", contents, obstacles, is_private=is_private)


def private_flags(config: Config) -> list[str]:
    """Returns the flags that make the steps of a run private."""
    if config.dp_epsilon is not None:
        return []
    return ["--dp_epsilon=3", *["--lambda_d=0"] * bool(config.lambda_d)]


def _smallest_batches(sizes: np.ndarray, batch_size: int) -> np.ndarray:
    """Returns each site's smallest number of examples in a step; see `feeds.order_of_agent`."""
    batches = -(-sizes // batch_size)
    steps = batches.max()
    return sizes - (steps - 1) * batch_size if batches.min() == steps else sizes // steps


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
        api.check_method(config.replace(agents=sites))
    except ValueError:
        return False
    return True
