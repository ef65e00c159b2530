"""Compares QG-DSGDm-N, CCL and tree-all-reduce on a small CIFAR-10 task, in under ten minutes.

    python -m experiments.which_method
    python -m experiments.which_method --alpha=0.1 --seeds=3

All three methods train ResNet-8 for five epochs on images of 16 x 16 pixels, with the settings of the
presets small/qg-dsgdm-n, small/ccl and small/tree-all-reduce. CIFAR-10 is downloaded if it is not found.

tree-all-reduce needs several communication rounds per step. Its batches are larger than --batch_size by
about that factor, so that it needs no more rounds than QG-DSGDm-N on the chosen graph.
"""

import math
import sys

from ccl_jax.graphs._spanning_tree import shallowest_tree
from ccl_jax.runs import preparation, run_data, sweep
from ccl_jax.runs.config import Config
from experiments import _tuned_presets, cifar10, cli

_TASK = _tuned_presets.get("small")
_METHODS = ("qg-dsgdm-n", "ccl", "tree-all-reduce")

DEFAULTS = cifar10.DEFAULTS.replace(**_TASK | {"eval_every": 1})


def contestants(config: Config, epoch_steps: int, samples_per_agent: int) -> dict[str, Config]:
    """Returns the settings of the three methods, by the names of their directories.

    Args:
      config: The shared settings.
      epoch_steps: The steps of an epoch at `config.batch_size`.
      samples_per_agent: The number of training samples of the largest agent.

    Raises:
      ValueError: If an epoch is too short for one step of tree-all-reduce.
    """
    methods = {name: config.replace(**_settings_of(name)) for name in _METHODS}
    rounds_per_step = max(1, 2 * shallowest_tree(preparation.make_topology(config)).depth)
    tree_steps = epoch_steps // rounds_per_step
    if tree_steps == 0:
        raise ValueError(
            f"An epoch has {epoch_steps} steps, but one step of tree-all-reduce takes "
            f"{rounds_per_step} rounds on this graph. Use a smaller --batch_size, or fewer --agents."
        )
    batch_size = math.ceil(samples_per_agent / tree_steps)
    methods["tree-all-reduce"] = methods["tree-all-reduce"].replace(batch_size=batch_size)
    return methods


def _settings_of(method: str) -> dict[str, object]:
    """The settings that the preset of a method adds to the task."""
    preset = _tuned_presets.get(f"small/{method}")
    return {name: value for name, value in preset.items() if name not in _TASK}


def main(config: Config, given: frozenset[str] = frozenset()) -> None:
    """Trains the three methods on the same partition, and prints their results."""
    per_method = {name for method in _METHODS for name in _settings_of(method)}
    if fixed := sorted(given & per_method):
        raise ValueError(
            f"--{fixed[0]} cannot be set, because each method uses its own value. To change it, "
            "train one method: python -m experiments.cifar10 --preset=small/METHOD."
        )
    dataset = run_data.first_set(config)
    data = run_data.load(config, dataset)
    methods = contestants(config, data.steps_per_epoch, int(data.partition.sizes.max()))
    sweep.finish(config, *sweep.compare(config, methods, dataset))


if __name__ == "__main__":
    sys.exit(cli.run_main(main, DEFAULTS, __doc__))
