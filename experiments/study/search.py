"""Settings that Optuna proposes from what earlier ones gave, in place of a grid."""

import dataclasses
import importlib.util
import math
import warnings
from collections.abc import Iterable, Mapping
from typing import Any

Trial = dict[str, Any]
"""A value for each name of a `Space`."""

# Proposed at once, so that as many processes can share one search. More of them would learn less.
TOGETHER = 5

# A choice this near to an end of its range, as a part of the range, asks for a wider one.
_NEAR = 0.05


@dataclasses.dataclass(frozen=True)
class Space:
    """What tuning may choose for a method: numbers in `ranges`, and one of `options`, if there are any.

    A search has a logarithmic scale.
    """

    ranges: Mapping[str, tuple[float, float]]
    options: tuple[str, ...] = ()

    def ends(self) -> list[Trial]:
        """Trials with the lowest and with the highest values, for each option."""
        corners = [{name: ends[i] for name, ends in self.ranges.items()} for i in (0, 1)]
        options = [{"option": option} for option in self.options] or [{}]
        return [corner | option for corner in corners for option in options]

    def holds(self, trial: Trial) -> bool:
        """Whether a trial is one of this space; not where the study's file has changed since."""
        return (
            trial.keys() == self.ends()[0].keys()
            and all(low <= trial[name] <= high for name, (low, high) in self.ranges.items())
            and trial.get("option") in (self.options or (None,))
        )

    def near_end(self, trial: Trial) -> list[str]:
        """Names whose value is close to an end of its range, so that a wider one may have a better."""
        place = lambda x, low, high: (
            math.log(x / low) / math.log(high / low) if 0 < low < high else 0.5
        )
        places = {name: place(trial[name], *ends) for name, ends in self.ranges.items()}
        return [name for name, part in places.items() if not _NEAR <= part <= 1 - _NEAR]

    def propose(self, tried: Iterable[tuple[Trial, float]], count: int, seed: int) -> list[Trial]:
        """The next trials, by a tree-structured Parzen estimator (TPE), from the scores of earlier ones.

        With equal trials before, an equal seed proposes the same.
        """
        import optuna  # An optional dependency.

        optuna.logging.set_verbosity(optuna.logging.WARNING)
        kinds: dict[str, optuna.distributions.BaseDistribution] = {}
        for name, ends in self.ranges.items():
            whole = all(isinstance(end, int) for end in ends)
            kind = getattr(optuna.distributions, f"{'Int' if whole else 'Float'}Distribution")
            kinds[name] = kind(*ends, log=True)
        if self.options:
            kinds["option"] = optuna.distributions.CategoricalDistribution(self.options)
        with warnings.catch_warnings():
            # Before Optuna 5 it is experimental, and off: one batch then proposes a value several times.
            warnings.simplefilter("ignore", optuna.exceptions.ExperimentalWarning)
            sampler = optuna.samplers.TPESampler(seed=seed, constant_liar=True)
        study = optuna.create_study(direction="maximize", sampler=sampler)
        for trial, score in tried:
            done = optuna.trial.create_trial(params=trial, distributions=kinds, value=score)
            study.add_trial(done)
        return [self._rounded(study.ask(kinds).params) for _ in range(count)]

    def _rounded(self, trial: Trial) -> Trial:
        """Three significant digits: people read them, and results do not depend on more."""
        short = lambda x, low, high: min(max(float(f"{x:.3g}"), low), high)
        return {
            name: short(x, *self.ranges[name]) if isinstance(x, float) else x
            for name, x in trial.items()
        }


def check_installed() -> None:
    """Raises ValueError where Optuna is not installed."""
    if importlib.util.find_spec("optuna") is None:
        raise ValueError(
            'tune.sampler = "tpe" requires Optuna. Install it with `pip install optuna`.'
        )
