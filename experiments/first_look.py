"""Compares five methods on handwritten digits in about a minute. `python3 run.py` runs this command.

    python -m experiments.first_look
    python -m experiments.first_look --seeds=5

Sixteen agents on a ring each hold about two of the ten classes. They train alone, with DSGDm-N, with
QG-DSGDm-N, with CCL, and with exact averages. The study first_look defines the settings, and chose the
learning rates on validation data.
"""

import re
import sys

from ccl_jax.devices import hosts
from ccl_jax.runs import sweep
from ccl_jax.runs.config import MAY_DIFFER, Config
from experiments import cli
from experiments.study import catalogue

_STUDY = catalogue.load("first_look")
# Evaluating every epoch gives the figure its curves, and does not change the training.
DEFAULTS = _STUDY.defaults.replace(progress=True, figures=True, eval_every=1)

# tests/experiments/test_first_look.py checks each statement against the records of the study.
FINDINGS = """\
For the agents' own models ("local mean"), with each of five seeds and two CPU instruction sets:
  - Training alone is far worse than any communication, because an agent sees only a few classes.
  - QG-DSGDm-N is more accurate than DSGDm-N, and than exact averages, which take only 15 steps here.
  - CCL is within half a point of QG-DSGDm-N, and needs twice the rounds.
On skewed CIFAR-10, exact averages with SOAP are the most accurate: python -m experiments.which_method"""


def main(config: Config, given: frozenset[str] = frozenset()) -> None:
    """Trains the methods on the same partition, and prints their results."""
    per_method = {name for settings in _STUDY.methods.values() for name in settings}
    # A resumed comparison passes on all of its saved settings.
    changed = {name for name in given if getattr(config, name) != getattr(DEFAULTS, name)}
    if fixed := sorted(changed & per_method):
        raise ValueError(
            f"--{fixed[0]} cannot be set, because the methods use their own values. To change it, "
            "train one method: python -m experiments.digits --algorithm=NAME."
        )
    methods = {}
    for label, settings in _STUDY.methods.items():
        directory = re.sub(r"\W+", "-", label.lower())
        # A run with CCL adds this prefix to its name by itself.
        methods[directory] = config.replace(method_name=label.removeprefix("CCL + "), **settings)
    sweep.finish(config, *sweep.compare(config, methods))
    if changed <= {"seed", "seeds", *MAY_DIFFER}:
        hosts.tell(f"\n{FINDINGS}")


if __name__ == "__main__":
    sys.exit(cli.run_main(main, DEFAULTS, __doc__))
