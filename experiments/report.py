"""Writes the pages of a study, with its tables and figures."""

import sys

from experiments.study.report import main

if __name__ == "__main__":
    sys.exit(main())
