"""Trains decentralized agents on Imagenette, which is downloaded if it is not found.

    python -m experiments.imagenette --topology=ring --alpha=0.1 --lambda_m=0.1 --lambda_d=0.1
    python -m experiments.imagenette --dataset=imagenette-full --model=resnet18

The first command trains on 32x32 images held in memory. The second trains on 224x224 images, which
are decoded during training. --data_dir is the folder imagenette2 (or its 320 or 160 pixel version),
its parent folder, or a folder written by `experiments.prepare`.
"""

import sys

from ccl_jax.runs import sweep
from ccl_jax.runs.config import Config
from experiments import cli

# As published (arXiv:2310.15890, authors' code), as is the learning rate of 0.1 for 200 epochs.
DEFAULTS = Config(dataset="imagenette", model="mobilenetv2", augment="resized-crop-flip")

if __name__ == "__main__":
    sys.exit(cli.run_main(sweep.main, DEFAULTS, __doc__))
