"""Compares QG-DSGDm-N, CCL and tree-all-reduce with SOAP on a small CIFAR-10 task, in under ten minutes.

    python -m experiments.which_method
    python -m experiments.which_method --alpha=0.1 --seeds=3
    python -m experiments.which_method --bandwidth_mbps=20 --latency_ms=40 --seconds_per_step=0.03

All three methods train ResNet-8 for five epochs on images of 16 x 16 pixels, with the settings of the
presets small/qg-dsgdm-n, small/ccl and small/tree-all-reduce-soap. CIFAR-10 is downloaded if it is
not found.

tree-all-reduce needs several communication rounds per step. Its batches are larger than --batch_size by
about that factor, so that it needs no more rounds than QG-DSGDm-N on the chosen graph.

With --bandwidth_mbps, --latency_ms or --seconds_per_step, the command first estimates the time per step
on that network, also for int4 and diloco. Pass the time of one gradient on --batch_size samples as
--seconds_per_step. It is scaled to the batch size and the forward passes of each method.

The methods are compared at equal epochs, not at equal time. If computing takes nearly all of a step,
tree-all-reduce can be more accurate in the same time with Muon, whose update is cheaper than SOAP's.
"""

import math
import sys
from collections.abc import Collection
from pathlib import Path
from typing import Any

from ccl_jax.devices import hosts
from ccl_jax.graphs import shallowest_trees
from ccl_jax.runs import api, preparation, sweep
from ccl_jax.runs.config import Config
from ccl_jax.runs.storage.directory import RunDirectory
from experiments import cifar10, cli
from experiments._support import step_times, tuned_presets

_TASK = tuned_presets.get("small")
# The preset of each method, by the name of its directory.
_METHODS = {"qg-dsgdm-n": "qg-dsgdm-n", "ccl": "ccl", "tree-all-reduce": "tree-all-reduce-soap"}
# The settings that each method takes from its preset: always, or unless the user sets them for all.
_FIXED = frozenset(["algorithm", "hparam", "lambda_d", "lambda_m", "lr", "method_name"])
_ADJUSTABLE = frozenset(["momentum", "schedule"])

_DILOCO_STEPS = 16

DEFAULTS = cifar10.DEFAULTS.replace(**_TASK | {"eval_every": 1})


def contestants(
    config: Config, epoch_steps: int, samples_per_agent: int, given: Collection[str] = ()
) -> dict[str, Config]:
    """Returns the settings of the three methods, by the names of their directories.

    Args:
      config: The shared settings.
      epoch_steps: The steps of an epoch at `config.batch_size`.
      samples_per_agent: The number of training samples of the largest agent.
      given: The names of the settings that were passed as flags.

    Raises:
      ValueError: If an epoch is too short for one step of tree-all-reduce.
    """
    unset = {name for name in _ADJUSTABLE if getattr(config, name) == getattr(DEFAULTS, name)}
    names = _FIXED | unset.difference(given)
    methods = {}
    for method, preset in _METHODS.items():
        settings = _stored_settings(config, method) or tuned_presets.get(f"small/{preset}")
        methods[method] = config.replace(
            **{name: settings[name] for name in names & settings.keys()}
        )
    rounds_per_step = max(1, 2 * shallowest_trees(preparation.make_topology(config))[0].depth)
    tree_steps = epoch_steps // rounds_per_step
    if tree_steps == 0:
        raise ValueError(
            f"An epoch has {epoch_steps} steps, but one step of tree-all-reduce takes "
            f"{rounds_per_step} rounds on this graph. Use a smaller --batch_size, or fewer --agents."
        )
    batch_size = math.ceil(samples_per_agent / tree_steps)
    methods["tree-all-reduce"] = methods["tree-all-reduce"].replace(batch_size=batch_size)
    return {name: step_times.with_scaled_computation(x, config) for name, x in methods.items()}


def _print_step_times(config: Config, methods: dict[str, Config], dataset: Any) -> None:
    """Prints the modelled times of the three methods, and of two that suit slow links."""
    # The optimizer does not change the messages, and SOAP would take long to trace.
    tree = methods["tree-all-reduce"].replace(hparam=(), momentum=None)
    diloco = tree.replace(
        algorithm="diloco", batch_size=config.batch_size, local_steps=_DILOCO_STEPS
    )
    estimated = methods | {
        "tree-all-reduce": tree,
        "tree-all-reduce, int4": tree.replace(compression="int4"),
        f"diloco, {_DILOCO_STEPS} local steps": step_times.with_scaled_computation(diloco, config),
    }
    speeds = config.speeds()
    assert speeds is not None
    rates = speeds.for_agents(config.agents)
    hosts.note("Estimating the time per step of each method.")
    hosts.tell(step_times.table(estimated, dataset))
    hosts.tell(
        f"Modelled for {rates.describe()}. The computation time applies to a batch size of "
        f"{config.batch_size}, and is scaled to each method. It does not include the optimizer or "
        "compression. With SOAP and small batches, these can take most of a step."
    )
    hosts.tell(
        "If some agents are much slower than others, pass --preset=recommended --site_batch_size=auto "
        "to a training command such as experiments.cifar10."
    )
    hosts.note("Training follows. If you need only these times, press Ctrl-C.")


def _stored_settings(config: Config, method: str) -> dict[str, object]:
    """A resumed method keeps its settings, because earlier releases compared other presets."""
    path = Path(config.workdir or "") / method
    files = sorted(path.glob("**/config.json")) if config.resume else []
    return RunDirectory(files[0].parent).settings() if files else {}


def main(config: Config, given: frozenset[str] = frozenset()) -> None:
    """Trains the three methods on the same partition, and prints their results."""
    if fixed := sorted(given & _FIXED):
        raise ValueError(
            f"--{fixed[0]} cannot be set, because each method uses its own value. To change it, "
            "train one method: python -m experiments.cifar10 --preset=small/METHOD."
        )
    if (speeds := config.speeds()) is not None:
        speeds.for_agents(config.agents)  # Reports a wrong list or table before the data are read.
    dataset = api.read(config)
    data = api.divide(config, dataset)
    methods = contestants(config, data.steps_per_epoch, int(data.partition.sizes.max()), given)
    if config.speeds() is not None:
        _print_step_times(config, methods, dataset)
    sweep.finish(config, *sweep.compare(config, methods, dataset))
    if config.speeds() is None:
        hosts.note(
            "To estimate the time per step on your network, add --bandwidth_mbps, --latency_ms and "
            "--seconds_per_step."
        )


if __name__ == "__main__":
    sys.exit(cli.run_main(main, DEFAULTS, __doc__))
