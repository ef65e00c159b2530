"""Checks differentially private training: its accuracy, its speed, and an attack on it.

    python -m experiments.privacy_checks --check=audit
    python -m experiments.privacy_checks --check=study --data_dir=DIR
    python -m experiments.privacy_checks --check=fmnist
    python -m experiments.privacy_checks --check=speed --torch_python=PYTHON_WITH_OPACUS

docs/privacy.md has the results.
"""

import sys
from collections.abc import Sequence

from absl import flags

from experiments._support import commands
from experiments.privacy_checks import _audit, _fmnist, _speed, _study


def main(argv: Sequence[str] | None = None) -> int:
    """Parses the flags and prints the result of one check; returns the exit code."""
    values = commands.FlagValues().define_texts(
        data_dir="folder with the images of all sites, for --check=study; or with Fashion-MNIST",
        torch_python="Python that has Opacus, for --check=speed; default: this one",
    )
    text = (
        "audit bounds epsilon from below with canaries, study trains sites at several budgets, fmnist "
        "reproduces a published accuracy, and speed compares private steps with plain ones and with "
        "Opacus"
    )
    flags.DEFINE_enum(
        "check", "audit", ["audit", "study", "fmnist", "speed"], text, flag_values=values
    )
    flags.DEFINE_float("dp_epsilon", 3.0, "privacy budget to audit", flag_values=values)
    flags.DEFINE_integer("seed", 0, "random seed", lower_bound=0, flag_values=values)
    flags.DEFINE_integer(
        "seeds", 3, "number of seeds of the study", lower_bound=1, flag_values=values
    )

    def body() -> None:
        if values.check == "audit":
            print(_audit.report(values.dp_epsilon, values.seed))
        elif values.check == "study":
            if values.data_dir is None:
                raise ValueError("--check=study requires --data_dir, a folder DIR/<site>/<class>/.")
            seeds = range(values.seed, values.seed + values.seeds)
            print(_study.report({"data_dir": values.data_dir}, seeds))
        elif values.check == "fmnist":
            print(_fmnist.report(values.data_dir, values.seed))
        else:
            print(_speed.report(values.torch_python or sys.executable))

    return commands.run(body, values, argv, __doc__)
