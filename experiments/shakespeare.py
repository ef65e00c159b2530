"""Trains a small GPT on Tiny Shakespeare, with its speakers divided among 12 agents on a ring.

    python -m experiments.shakespeare
    python -m experiments.shakespeare --algorithm=qg-dsgdm-n --lr=0.1 --lambda_m=0.1

The text is downloaded. The default is --preset=recommended, on as many tokens as nanoGPT's CPU
configuration uses: 500 steps of 12 x 4 rows of 64 characters.
"""

import sys

from ccl_jax.runs import sweep
from ccl_jax.runs.config import Config
from experiments import cli

DEFAULTS = Config(
    task="shakespeare", agents=12, batch_size=4, steps_per_epoch=50, epochs=10, eval_every=2
)

if __name__ == "__main__":
    sys.exit(cli.run_main(sweep.main, DEFAULTS, __doc__, default_preset="recommended"))
