"""The direction, unit, heading and number format of each key in the records of a study."""

import dataclasses
import math
import re

from ccl_jax.runs.config import Config
from ccl_jax.runs.reporting import chance, statistics
from ccl_jax.runs.reporting.statistics import Difference, Spread
from ccl_jax.training import metrics
from ccl_jax.training.metrics import Metric

OF_CLOCK = {"modelled_seconds": -1, "samples_seen_per_agent": 1, "samples_seen_per_agent_min": 1}
"""The keys that every run with speeds has, each with the factor that makes higher values better."""

BY_SPEED = ("local_accuracy_slow_classes", "local_accuracy_fast_classes")
"""The keys that a run on images has if its agents differ in their `seconds_per_step`."""

_COUNTS = (
    *("communication_rounds", "steps", "parameters"),
    *("bytes_sent_per_agent", "bytes_sent_per_agent_max"),
)

_ABBREVIATIONS = ("auc", "f1", "mae", "mse", "rmse")

_HEADINGS = {
    "modelled_seconds": "modelled time",
    "samples_seen_per_agent_min": "fewest samples seen by an agent",
    "local_accuracy_slow_classes": "mean local accuracy on the slow agents' classes",
    "local_accuracy_fast_classes": "mean local accuracy on the fast agents' classes",
    "local_accuracy_last5": "mean local accuracy of the last five epochs",
    "local_accuracy_after_gossip": "mean local accuracy after further gossip",
    "local_accuracy_own_distribution": "mean local accuracy on the agent's own distribution",
    "consensus_distance": "disagreement",
    "model_variant_loss": "L_mv",
    "data_variant_loss": "L_dv",
    "model_variant_loss_mean": "L_mv averaged over epochs",
    "data_variant_loss_mean": "L_dv averaged over epochs",
}


@dataclasses.dataclass(frozen=True)
class Quantity:
    """A key of a run's summary, or a setting.

    Attributes:
      key: The key, such as "local_loss_mean".
      metric: The metric that it measures. None if it does not measure the models, like a cost or a
        setting.
      is_of_task: Whether the runs train a task.
    """

    key: str
    metric: Metric | None
    is_of_task: bool

    @property
    def is_image_accuracy(self) -> bool:
        """Whether the rules for accuracies on images apply, on which published reports depend."""
        return not self.is_of_task and self.key in (*chance.ACCURACIES, *BY_SPEED)

    @property
    def is_of_clock(self) -> bool:
        """Whether it is a time or a number of samples. These have a direction, but no chance level."""
        return self.key in OF_CLOCK

    @property
    def has_direction(self) -> bool:
        """Whether methods can be ranked by it."""
        return self.metric is not None or self.is_of_clock

    @property
    def follows_metric(self) -> bool:
        """Whether the general rules apply, which use only the metric's direction and chance level."""
        return self.metric is not None and not self.is_image_accuracy

    @property
    def uses_test_set(self) -> bool:
        """Whether its values have the sampling error of the test set."""
        return self.metric is not None and not self.key.startswith("train_")

    @property
    def needs_clients(self) -> bool:
        """Whether the key is recorded only if the test examples have clients."""
        if self.metric is None or not self.is_of_task:
            return False
        prefixes = ("own_", "personal_", f"consensus_{self.metric.name}_")
        return self.key.startswith(prefixes) and not self.key.endswith("_others")

    @property
    def is_personal(self) -> bool:
        """Whether it measures the personal models."""
        return self.metric is not None and self.key.startswith("personal_")

    @property
    def sign(self) -> int:
        """The factor that makes higher values better."""
        return self.metric.sign if self.metric else OF_CLOCK.get(self.key, 1)

    @property
    def unit(self) -> str:
        """The unit. On images, every accuracy is a percentage, even if it is registered without one."""
        if self.metric and self.metric.unit:
            return self.metric.unit
        if self.key == "modelled_seconds":
            return "s"
        return "%" if "accuracy" in self.key and not self.is_of_task else ""

    @property
    def is_share(self) -> bool:
        """Whether the values are fractions, which are shown in percent."""
        return self.unit == "%"

    @property
    def scale(self) -> float:
        """The factor with which values are shown."""
        return 100.0 if self.is_share else 1.0

    @property
    def name(self) -> str:
        """The metric in words, such as "balanced accuracy"."""
        return _in_words(self.metric.name if self.metric else self.key)

    @property
    def short_heading(self) -> str:
        """The metric with its unit. It names the models only if they are the personal ones."""
        return self.with_unit(f"personal {self.name}" if self.is_personal else self.name)

    @property
    def title(self) -> str:
        """The key in words, such as "mean local accuracy"."""
        titles = dict(_HEADINGS)
        if self.metric is not None:
            key, name = self.metric.name, self.name
            titles |= {
                f"local_{key}_mean": f"mean local {name}",
                worst_agent(self.metric): f"worst local {name}",
                f"own_{key}_mean": f"mean {name} on own data",
                f"own_{key}_worst": f"worst {name} on own data",
                f"own_{key}_pooled": f"pooled {name} on own data",
                f"own_{key}_others": f"{name} on other agents' data",
                f"personal_{key}_mean": f"mean personal {name} on own data",
                f"personal_{key}_worst": f"worst personal {name} on own data",
                f"personal_{key}_pooled": f"pooled personal {name} on own data",
                f"personal_{key}_own_distribution": f"personal {name} on the agent's own distribution",
                f"personal_{key}_others": f"personal {name} on other agents' data",
                f"consensus_{key}_mean": f"consensus {name} of the mean client",
                f"consensus_{key}_worst": f"consensus {name} of the worst client",
            }
            return titles.get(self.key, self.key.replace(key, name).replace("_", " "))
        return titles.get(self.key, self.key.replace("_", " "))

    def with_unit(self, text: str, of_share: str = "%") -> str:
        """Appends the unit to a heading. `of_share` replaces the percent sign."""
        return f"{text} ({of_share if self.is_share else self.unit})" if self.unit else text

    @property
    def heading(self) -> str:
        """The title with the unit."""
        return self.with_unit(self.title)

    @property
    def difference_heading(self) -> str:
        """The title with the unit of a difference."""
        return self.with_unit(self.title, of_share="points")

    @property
    def direction(self) -> str:
        """A sentence that states the direction; "" if there is none, and for an accuracy on images."""
        if not self.has_direction or self.is_image_accuracy:
            return ""
        return "Higher is better." if self.sign > 0 else "Lower is better."

    @property
    def includes_diverged(self) -> bool:
        """Whether diverged runs have a value."""
        return self.metric is not None or self.key in Config.__dataclass_fields__

    @property
    def treatment(self) -> str:
        """Describes how a summary treats diverged runs."""
        if not self.includes_diverged:
            return "omitted"
        if self.follows_metric or self.is_of_task:
            return "counted as chance or the worst run"
        return "counted as chance accuracy"

    def show(self, value: float) -> str:
        """Formats one value without its unit."""
        return self.show_spread(Spread(int(math.isfinite(value)), value, math.nan))

    def show_spread(self, spread: Spread) -> str:
        """Returns `93.21 ± 0.45`, or a dash without any value."""
        return spread.text(self.scale, self._format(spread.mean, spread.std, digits=4))

    def show_difference(self, difference: Difference) -> str:
        """Returns `+1.20 [−0.31, +2.71]`, or a dash without any pair."""
        return difference.text(self.scale, self._format(*difference[1:4], digits=3))

    def verdict(self, difference: Difference) -> str:
        """Returns the conclusion that a difference allows."""
        verdict = difference.verdict_on_accuracy if self.is_share else difference.verdict
        if self.direction and verdict in ("higher", "lower"):
            return "better" if self.sign * difference.mean > 0 else "worse"
        return verdict

    def columns(self, difference: Difference) -> dict[str, str]:
        """Returns the columns of a difference in a table."""
        form = self._format(*difference[1:4], digits=3)
        is_visible = difference.n > 1 and float(f"{self.scale * difference.test_margin:{form}}") > 0
        from_seeds = f"±{self.scale * difference.seed_margin:{form}}" if is_visible else ""
        return {
            "difference [95% interval]": self.show_difference(difference),
            statistics.FROM_SEEDS: from_seeds,
            "verdict": self.verdict(difference),
            statistics.SEEDS_NEEDED: difference.seeds_needed_text() if self.is_share else "",
        }

    def _format(self, *values: float, digits: int) -> str:
        """Gives all values the decimals with which the largest has `digits` significant digits."""
        if self.is_share:
            return ".2f"
        largest = max((abs(x) for x in values if math.isfinite(x)), default=0.0)
        if self.is_of_clock and (self.unit != "s" or largest >= 1e6):
            return ".0f"
        if largest >= 99.95 and not self.has_direction:  # Three digits would give "100." or 1e+03.
            return ",.0f"
        if self.key in _COUNTS:
            return ".0f" if all(x % 1 == 0 for x in values if math.isfinite(x)) else ".1f"
        if not self.has_direction or not 1e-4 <= largest < 1e6:
            return "#.3g"
        return f".{max(0, digits - 1 - math.floor(math.log10(largest)))}f"


def _in_words(name: str) -> str:
    """Writes "c_index" as "C-index", and "macro_f1" as "macro F1"."""
    words = [x.upper() if x in _ABBREVIATIONS else x for x in name.split("_")]
    return re.sub(r"\b([a-z]) (?=[a-z])", lambda letter: f"{letter[1].upper()}-", " ".join(words))


def of(key: str, config: Config | None = None) -> Quantity:
    """Describes a key of the runs with some settings; by default, of runs on images."""
    if config is None or config.task is None:
        metric = metrics.ACCURACY if key in BY_SPEED else metrics.of_key(key)
        return Quantity(key, metric, is_of_task=False)
    return Quantity(key, metrics.of_key(key, config.metrics()), is_of_task=True)


def worst_agent(metric: Metric) -> str:
    """Returns the key of the worst agent's value on all test examples."""
    return f"local_{metric.name}_{'min' if metric.higher_is_better else 'max'}"
