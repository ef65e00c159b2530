"""Trains decentralized agents on CIFAR-10, which is downloaded if it is not found.

    python -m experiments.cifar10 --preset=ring16/0.01
    python -m experiments.cifar10 --topology=ring --alpha=0.1 --lambda_m=0.1 --lambda_d=0.1

The first command runs the CCL paper's experiment. Without a preset or loss weights, CCL is off.
"""

import sys

from ccl_jax.devices import hosts
from ccl_jax.runs import sweep
from ccl_jax.runs.config import Config
from experiments import cli

# As published (arXiv:2310.15890, authors' code), as is the learning rate of 0.1 for 200 epochs.
DEFAULTS = Config(dataset="cifar10", model="resnet20", augment="flip-crop")


def main(config: Config, given: frozenset[str] = frozenset()) -> None:
    """Trains, after a note if CCL is off: readers of the paper expect this command to use it."""
    has_feature_loss = config.lambda_m or config.lambda_d or config.feature_loss
    # A resumed run cannot change its losses.
    if not (has_feature_loss or config.resume or config.quiet or config.task):
        hosts.note(
            "note: CCL is off. To turn it on, pass --lambda_m=0.1 --lambda_d=0.1, or run the "
            "paper's experiment with --preset=ring16/0.01."
        )
    sweep.main(config, given)


if __name__ == "__main__":
    sys.exit(cli.run_main(main, DEFAULTS, __doc__))
