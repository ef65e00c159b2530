"""Trains a logistic regression for heart disease at four hospitals. The data are downloaded.

    python -m experiments.heart
    python -m experiments.heart --algorithm=isolated
    python -m experiments.heart --task=heart-flamby

The default is --preset=recommended, with inputs that all hospitals scale alike. The task heart-flamby
scales them at each hospital, as FLamby does. docs/fedavg.md has the command of FLamby's FedAvg.
"""

import sys

from ccl_jax.runs import sweep
from ccl_jax.runs.config import Config
from experiments import cli

DEFAULTS = Config(task="heart", agents=4, epochs=40, eval_every=2, devices=1)

if __name__ == "__main__":
    sys.exit(cli.run_main(sweep.main, DEFAULTS, __doc__, default_preset="recommended"))
