"""Trains decentralized agents on scikit-learn's handwritten digits: real data, no download.

    python -m experiments.digits

This compares DSGDm-N, QG-DSGDm-N and CCL on a ring of 8 agents with heterogeneous data. --algorithm
runs a single method, and --dataset=folder trains on your own images in folders DIR/<class>/:

    python -m experiments.digits --algorithm=qg-dsgdm-n --lambda_m=0.1 --lambda_d=0.1
    python -m experiments.digits --dataset=folder --data_dir=DIR
"""

import sys

from ccl_jax.data.dataset import Dataset, StreamedDataset
from ccl_jax.runs import sweep
from ccl_jax.runs.adapters.images import own_images
from ccl_jax.runs.config import Config
from experiments import cli

DEFAULTS = Config(dataset="digits", agents=8, alpha=0.1, model="digits-cnn", lr=0.1, epochs=60)


def main(config: Config, given: frozenset[str] = frozenset()) -> None:
    """One run if an algorithm is named, else a comparison."""
    dataset = None
    if config.has_own_data:
        # A program may have settings of its own without flags.
        is_default = lambda name: getattr(config, name) == getattr(DEFAULTS, name)
        free = set(filter(is_default, own_images.CHOSEN - given))
        config, dataset = own_images.fit(config, free)
    if "algorithm" in given or config.baseline or config.task:
        sweep.main(config, given, dataset)
    else:
        compare(config, given, dataset)


def compare(
    config: Config, given: frozenset[str], dataset: Dataset | StreamedDataset | None = None
) -> None:
    """DSGDm-N, QG-DSGDm-N and CCL, on the same split; one that diverges does not end the others."""
    plain = {"lambda_m": 0.0, "lambda_d": 0.0, "feature_loss": ()}
    # The data-variant loss cannot be made private.
    weights = {"lambda_m": 0.1, "lambda_d": 0.0 if config.dp_epsilon else 0.1}
    # The losses that were given, if any.
    ccl = {} if given & set(plain) else weights
    baseline = config.replace(cross_neighbors=None, **plain)
    contestants = {
        "dsgdm-n": baseline.replace(algorithm="dsgdm-n"),
        "qg-dsgdm-n": baseline.replace(algorithm="qg-dsgdm-n"),
        "ccl": config.replace(algorithm="qg-dsgdm-n", **ccl),
    }
    if len({each.label for each in contestants.values()}) < 3:
        raise ValueError(
            "The comparison includes CCL, but the weights of all feature losses are 0. Set --lambda_m "
            "or --lambda_d above 0, or pass --algorithm to train a single method."
        )
    sweep.finish(config, *sweep.compare(config, contestants, dataset))


if __name__ == "__main__":
    sys.exit(cli.run_main(main, DEFAULTS, __doc__))
