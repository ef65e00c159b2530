"""Trains decentralized agents on ImageNet, decoding the images during training.

    python -m experiments.imagenet --data_dir=DIR --alpha=0.1 --lambda_m=0.1 --lambda_d=0.1

DIR contains train/<class>/ and val/<class>/, or the files written by `experiments.prepare`. To choose
the number of --workers, compare images_per_second and seconds_per_step in metrics.jsonl.
"""

import sys

from ccl_jax.runs import sweep
from ccl_jax.runs.config import Config
from experiments import cli

# Model and augmentation as published (arXiv:2310.15890); what else the authors' code has no default for
# is as for their other sets.
DEFAULTS = Config(dataset="imagenet", model="resnet18", augment="resized-crop-flip")

if __name__ == "__main__":
    sys.exit(cli.run_main(sweep.main, DEFAULTS, __doc__))
