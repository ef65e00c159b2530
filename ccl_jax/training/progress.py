"""Progress: where a run is, in numbers that a checkpoint can hold.

Metrics of an epoch are running totals, not a list of steps, so that a run which stops in the middle of
an epoch goes on adding where it was, and ends with the same numbers to the bit.
"""

import math
from collections.abc import Collection
from typing import Any, NamedTuple

import numpy as np

from ccl_jax import losses, network
from ccl_jax.network import Traffic
from ccl_jax.training.step_metrics import StepMetrics

Row = dict[str, Any]

# Papers that report a mean over epochs take the last five.
LAST_EPOCHS = 5


class Totals(NamedTuple):
    """Sums over the steps of an epoch so far.

    Attributes:
      samples: Samples seen by all agents.
      correct: Of which were classified rightly; None if the loss is a task's own.
      cross_entropy: Sum over samples.
      busy: Pairs of step and agent in which the agent had samples left.
      losses: By name, sums of the feature losses over those; of losses that compare with neighbours,
        without the steps in which agents work alone.
      lr: Learning rate of the last step.
      skipped: Steps that were not taken because a number was not finite.
      messages: Messages sent.
      lost: Of which did not arrive; None in a network without faults.
      online: Pairs of step and agent in which the agent was online.
      steps: Steps taken.
      runaway: The feature loss that was over ten times some agent's cross-entropy in the last step,
        the largest of them; "" if none was.
      alone: Of the busy pairs, those of steps in which agents work alone.
    """

    samples: int = 0
    correct: int | None = 0
    cross_entropy: float = 0.0
    busy: int = 0
    losses: dict[str, float] = {}  # noqa: RUF012 (never changed, always replaced)
    lr: float = math.nan
    skipped: int = 0
    messages: int = 0
    lost: int | None = None
    online: int = 0
    steps: int = 0
    runaway: str = ""
    alone: int = 0

    def add(self, metrics: StepMetrics) -> "Totals":
        """Adds one step; `metrics` are on the host."""
        # A step in which an agent had no samples left says nothing about its features.
        busy = metrics.samples > 0
        together = busy if metrics.exchanged is None else busy & metrics.exchanged
        lost = metrics.traffic.lost
        total = lambda values, weights=1: float(
            (np.where(busy, values, 0).astype(np.float64) * weights).sum()
        )
        return Totals(
            self.samples + int(metrics.samples.sum()),
            None if metrics.correct is None else (self.correct or 0) + int(metrics.correct.sum()),
            self.cross_entropy + total(metrics.cross_entropy, metrics.samples),
            self.busy + int(busy.sum()),
            {
                name: self.losses.get(name, 0.0)
                + total(values, together if _compares(name) else busy)
                for name, values in metrics.losses.items()
            },
            float(metrics.lr[0]),
            self.skipped,
            self.messages + int(metrics.traffic.messages.sum()),
            None if lost is None else (self.lost or 0) + int(lost.sum()),
            self.online + int(metrics.online.sum()),
            self.steps + 1,
            _runaway(metrics),
            self.alone + int((busy & ~together).sum()),
        )

    def means(self) -> Row:
        """Cross-entropy and accuracy per sample; feature losses per step and agent."""
        samples = max(1, self.samples)
        pairs = lambda name: self.busy - self.alone * _compares(name) or math.nan
        loss = self.cross_entropy / samples
        of_training = {"train_loss": loss}
        if self.correct is not None:
            of_training = {"cross_entropy": loss, "train_accuracy": self.correct / samples}
        return {
            "lr": self.lr,
            **of_training,
            **{f"{name}_loss": value / pairs(name) for name, value in self.losses.items()},
            **self._faults(),
            **({"skipped_steps": self.skipped} if self.skipped else {}),
        }

    def _faults(self) -> Row:
        """The share of messages that were lost and the mean number of agents online, with faults."""
        if self.lost is None:
            return {}
        return {
            "messages_lost": self.lost / max(1, self.messages),
            "agents_online": self.online / self.steps,
        }


def _compares(name: str) -> bool:
    """Whether a feature loss compares with neighbours, of whom nothing is known in steps alone."""
    entry = losses.REGISTRY.get(name)
    return entry is not None and losses.needs.of_neighbors(entry.needs_with(local_steps=2))


def _runaway(metrics: StepMetrics) -> str:
    with np.errstate(all="ignore"):  # Where a run diverges, numbers overflow.
        excess = {
            name: float((values / np.maximum(metrics.cross_entropy, 1e-30)).max())
            for name, values in metrics.losses.items()
            if (values / 10 > metrics.cross_entropy).any()
        }
    return max(excess, key=excess.__getitem__, default="")


class Progress(NamedTuple):
    """Where a run is.

    Attributes:
      step: Steps done.
      epoch: The epoch under way, from 1.
      position: Steps of that epoch that are done.
      totals: Totals of that epoch.
      bytes_sent: Bytes that each agent has sent; () before the first step.
      seconds_training: Time spent in steps.
      seconds_evaluation: Time spent evaluating.
      rollbacks: How often the run went back to a checkpoint with a lower learning rate.
      rows: The rows of metrics of all finished epochs.
      unreadable: Positions in the training set of the images that could not be read so far.
      communication_rounds: The number of sequential messages so far; None if they are unknown.
      clock: The modelled time; None if the run has no speeds.
      samples: With a clock, the samples on which each agent has trained; otherwise ().
    """

    step: int = 0
    epoch: int = 1
    position: int = 0
    totals: Totals = Totals()
    bytes_sent: tuple[int, ...] = ()
    seconds_training: float = 0.0
    seconds_evaluation: float = 0.0
    rollbacks: int = 0
    rows: tuple[Row, ...] = ()
    unreadable: tuple[int, ...] = ()
    communication_rounds: int | None = 0
    clock: "network.Clock | None" = None
    samples: tuple[int, ...] = ()

    def after_step(self, metrics: StepMetrics, seconds: float) -> "Progress":
        """One step later. A step that was not taken counts, but its numbers do not."""
        if metrics.taken.all():
            totals = self.totals.add(metrics)
        else:
            totals = self.totals._replace(skipped=self.totals.skipped + 1)
        samples = self.samples
        if metrics.traffic.timeline is not None:
            samples = tuple((metrics.samples + np.asarray(samples or 0, np.int64)).tolist())
        return self.after_sending(metrics.traffic)._replace(
            samples=samples,
            step=self.step + 1,
            position=self.position + 1,
            totals=totals,
            seconds_training=self.seconds_training + seconds,
        )

    def after_sending(self, traffic: Traffic) -> "Progress":
        """With what has been sent besides; `traffic` is on the host."""
        sent = traffic.bytes_sent() + np.asarray(self.bytes_sent or 0, np.int64)
        rounds = None
        if self.communication_rounds is not None and traffic.rounds is not None:
            rounds = self.communication_rounds + int(traffic.rounds.max())
        clock = None if traffic.timeline is None else (self.clock or network.Clock()).after(traffic)
        return self._replace(
            bytes_sent=tuple(sent.tolist()), communication_rounds=rounds, clock=clock
        )

    def knowing(self, unreadable: Collection[int]) -> "Progress":
        """With the images that could not be read so far."""
        return self._replace(unreadable=tuple(sorted(unreadable)))

    def row(self) -> Row:
        """The row of metrics of the epoch under way."""
        mean = sum(self.bytes_sent) / max(1, len(self.bytes_sent))
        return {
            "epoch": self.epoch,
            "step": self.step,
            **self.totals.means(),
            # An int where the number is whole, as it mostly is.
            "bytes_sent_per_agent": int(mean) if mean.is_integer() else mean,
            "bytes_sent_per_agent_max": max(self.bytes_sent, default=0),
            "communication_rounds": self.communication_rounds,
            **self._of_clock(),
            "seconds_training": self.seconds_training,
            **({"rollbacks": self.rollbacks} if self.rollbacks else {}),
        }

    def _of_clock(self) -> Row:
        if self.clock is None:
            return {}
        return {
            "modelled_seconds": self.clock.seconds,
            "samples_seen_per_agent": sum(self.samples) / len(self.samples),
            "samples_seen_per_agent_min": min(self.samples),
        }

    def last_epochs(self, row: Row) -> Row:
        """Mean local accuracy of this epoch and the four before; {} unless all were evaluated."""
        rows = (*self.rows, row)[-LAST_EPOCHS:]
        values = [row.get("local_accuracy_mean") for row in rows]
        if len(values) < LAST_EPOCHS or None in values:
            return {}
        return {"local_accuracy_last5": sum(values) / LAST_EPOCHS}

    def next_epoch(self, row: Row, seconds_evaluation: float) -> "Progress":
        """At the start of the next epoch; `row` is that of the one that ended."""
        return self._replace(
            epoch=self.epoch + 1,
            position=0,
            totals=Totals(),
            seconds_evaluation=self.seconds_evaluation + seconds_evaluation,
            rows=(*self.rows, row),
        )

    def to_json(self) -> Row:
        """As plain values; `from_json` is the way back."""
        return self._asdict() | {"totals": self.totals._asdict()}

    @classmethod
    def from_json(cls, value: Row) -> "Progress":
        """The progress that `to_json` wrote."""
        return cls(
            **value
            | {
                "totals": Totals(**value["totals"]),
                "bytes_sent": tuple(value["bytes_sent"]),
                "rows": tuple(value["rows"]),
                "unreadable": tuple(value.get("unreadable", ())),
                "samples": tuple(value.get("samples", ())),
                "clock": value.get("clock") and network.Clock.from_json(value["clock"]),
            }
        )
