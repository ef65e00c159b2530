"""Trains on your own task or images, in a simulation of several agents.

    python -m experiments.train --extension=my_task.py --task=NAME --epochs=30 --lr=0.03
    python -m experiments.train --dataset=folder --data_dir=DIR
    python -m experiments.train --dataset=folder --data_dir=DIR --model=hub:facebook/dinov2-small

By default, a task has one agent for each of its clients. For images, the command chooses the model, the
learning rate and the number of epochs, unless you set them. To train a task at real sites, pass the same
flags to experiments.site. docs/tasks.md describes tasks, and docs/data.md describes images.
"""

import sys
from typing import Any

from ccl_jax.devices import hosts
from ccl_jax.runs import sweep
from ccl_jax.runs.adapters.images import own_images
from ccl_jax.runs.adapters.tasks import reading
from ccl_jax.runs.config import BY_CLIENT, Config
from experiments import cli

DEFAULTS = Config(agents=8)


def main(config: Config, given: frozenset[str] = frozenset()) -> None:
    """Chooses the settings that depend on the data, and trains."""
    dataset: Any = None
    if config.task is not None:
        if not config.resume:
            config, dataset = _for_task(config, given)
    elif config.has_own_data:
        config, dataset = own_images.fit(config, own_images.CHOSEN - given)
    elif "dataset" not in given and not config.resume:
        raise ValueError(
            "There are no data to train on. Pass --task=NAME with the --extension that registers it, "
            "or --dataset=folder with --data_dir. To try the library, run python -m experiments.digits."
        )
    sweep.main(config, given, dataset)


@hosts.together()
def _for_task(config: Config, given: frozenset[str]) -> tuple[Config, Any]:
    dataset = reading.read(config)
    config = reading.with_choices(config, dataset, given)
    train = dataset.select(config.split_rules()).train
    if "agents" in given or train.clients is None or config.partition not in BY_CLIENT:
        return config, dataset
    return config.replace(agents=len(train.by_client())), dataset


if __name__ == "__main__":
    sys.exit(cli.run_main(main, DEFAULTS, __doc__))
