"""`python -m experiments.benchmark.own_models`."""

import sys

from experiments.benchmark.own_models.command import main

if __name__ == "__main__":
    sys.exit(main())
