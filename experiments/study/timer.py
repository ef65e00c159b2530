"""The modelled time of a study's runs.

A run with speeds has recorded its time. For other speeds, a dry run finds the run's messages again, and
the `Clock` times them as it does in training. The dry run must send exactly the recorded bytes.
Otherwise the run has no time.
"""

import dataclasses
import functools
import itertools
import math
import os
import shlex
from collections.abc import Iterable, Sequence
from fractions import Fraction
from typing import Any, NamedTuple

import numpy as np

from ccl_jax.network import Clock, Traffic, link_table
from ccl_jax.network.settings import SPEED_SETTINGS
from ccl_jax.runs import preparation
from ccl_jax.runs.config import Config
from ccl_jax.runs.inputs import changes
from ccl_jax.runs.preparation.python_objects import Objects
from ccl_jax.training.procedure import Procedure
from experiments.study import _dry_run, _paths, inputs, records, scores
from experiments.study.plan import Job
from experiments.study.records import Record

_KEY = "modelled_seconds"

_TRAIN_AGAIN = "To get their time, set the speeds in the plan and run the study."
_ASYNCHRONOUS = (
    "The speeds determine how an asynchronous method trains, so its runs cannot be timed for other "
    f"speeds. {_TRAIN_AGAIN}"
)
_BALANCED = (
    "The speeds determine the batches of --site_batch_size=auto, so its runs cannot be timed for other "
    f"speeds. {_TRAIN_AGAIN}"
)
_UNKNOWN_CLIENTS = f"The records do not state which agent holds each client. {_TRAIN_AGAIN}"
_UNKNOWN_MESSAGES = f"The records do not determine the messages of these runs. {_TRAIN_AGAIN}"
_UNCOUNTED = "The operations of the model could not be counted. Pass --seconds_per_step."
_NO_SPEEDS = "These runs have no speeds. Pass the flags for speeds to the report."


class _NoTime(Exception):
    """A run cannot be timed afterwards. The message is the reason."""


class Assumptions(NamedTuple):
    """Speeds, as the flags of a report state them. None is a speed that is not stated.

    `seconds_per_step` takes precedence over `gflops`.
    """

    bandwidth_mbps: float | str | None = None
    latency_ms: float | str | None = None
    gflops: float | None = None
    seconds_per_step: float | str | None = None

    def stated(self) -> dict[str, Any]:
        """Returns the speeds that are not None."""
        return {name: value for name, value in self._asdict().items() if value is not None}

    def flags(self) -> list[str]:
        """Returns the flags that state these speeds, quoted for a shell."""
        texts = {name: str(value).removesuffix(".0") for name, value in self.stated().items()}
        return [f"--{name}={shlex.quote(text)}" for name, text in sorted(texts.items())]

    def describe(self) -> tuple[str, str, str]:
        """Returns the computation, the bandwidth and the latency in words."""
        computation = f"{_span(self.seconds_per_step or 0)} s of computation per step"
        if self.gflops is not None:
            computation = f"computation at {self.gflops:g} GFLOP/s"
        bandwidth = "no limit on an agent's bandwidth"
        if self.bandwidth_mbps is not None:
            bandwidth = f"{_span(self.bandwidth_mbps)} Mbit/s per agent"
        if isinstance(self.latency_ms, str):
            return computation, bandwidth, f"the links of {self.latency_ms.rpartition('/')[2]}"
        return computation, bandwidth, f"{self.latency_ms or 0:g} ms of one-way latency"


DEFAULTS = Assumptions(bandwidth_mbps=100.0, latency_ms=10.0, gflops=10.0)
"""The speeds that the flags do not state, for a run that has none of its own."""


def is_timed(record: Record) -> bool:
    """Returns whether a run was trained with speeds."""
    return any(records.value(record, name) is not None for name in SPEED_SETTINGS)


class Timer:
    """Finds the modelled time of the runs of a study.

    Args:
      found: The runs. Their settings locate the files that the records name.
      assumptions: Each speed that is stated replaces that speed in all runs. If none is stated, the
        runs have only their recorded times.
    """

    def __init__(self, found: Sequence[tuple[Job, Record]], assumptions: Assumptions) -> None:
        self.assumptions = assumptions
        self._records = [record for _, record in found]
        self._configs = {record["id"]: job.config for job, record in found}
        # A run that diverged has not recorded the size of its model.
        self._parameters = {
            (job.config.data_name, job.config.model): record["summary"]["parameters"]
            for job, record in found
            if "parameters" in record["summary"]
        }
        self._obstacles: dict[str, str] = {}
        self._shared_times: dict[tuple[Any, ...], list[float]] = {}

    @functools.cached_property
    def has_speeds(self) -> bool:
        """Whether the assumptions or any of the runs have speeds."""
        return bool(self.assumptions.stated()) or any(map(is_timed, self._records))

    def speeds(self, record: Record) -> Assumptions:
        """Returns the speeds at which a run is shown. Only one of the two for computation is set."""
        speeds = self._own_speeds(record) if is_timed(record) else DEFAULTS
        if self.assumptions.gflops is not None:
            speeds = speeds._replace(seconds_per_step=None)
        speeds = speeds._replace(**self.assumptions.stated())
        return speeds if speeds.seconds_per_step is None else speeds._replace(gflops=None)

    def has_recorded_time(self, record: Record) -> bool:
        """Returns whether a run is shown at the speeds that it was trained with."""
        return is_timed(record) and _values(self.speeds(record)) == _values(
            self._own_speeds(record)
        )

    def obstacle(self, record: Record) -> str:
        """Returns the reason why `apply` has given a run no modelled time, or ""."""
        if not (is_timed(record) or self.assumptions.stated()):
            return _NO_SPEEDS
        return self._obstacles.get(record["id"], "")

    def seconds(self, record: Record) -> list[float]:
        """Returns the time of each evaluation in a result of `apply`; NaN if there is an `obstacle`."""
        times = record["rows"].get(_KEY, [None] * len(record["rows"]["step"]))
        return [math.nan if time is None else time for time in times]

    def apply(self, job: Job, record: Record) -> Record:
        """Returns the record with its time at the assumed speeds.

        Raises:
          ValueError: If these speeds do not fit the run's agents or its graph.
        """
        if not (self.assumptions.stated() and record["rows"]) or self.has_recorded_time(record):
            return record
        times: Sequence[float | None]
        try:
            self._check(record)
            times = self._replay(record)
        except _NoTime as reason:
            self._obstacles[record["id"]] = str(reason)
            times = [None] * len(_timed_steps(record))
        except ValueError as error:
            raise ValueError(f"The speeds in the flags do not fit {job}: {error}") from error
        return record | {
            "rows": record["rows"] | {_KEY: times[:-1]},
            "summary": record["summary"] | {_KEY: times[-1]},
        }

    def _check(self, record: Record) -> None:
        """Raises `_NoTime` if the settings or the files of a run rule out other speeds."""
        config, speeds = self._configs[record["id"]], self.speeds(record)
        if record.get("is_asynchronous") or records.is_asynchronous(config.algorithm):
            raise _NoTime(_ASYNCHRONOUS)
        if config.site_batch_size:
            raise _NoTime(_BALANCED)
        if speeds.gflops is not None and record.get("cost", {}).get("flops") is None:
            raise _NoTime(_UNCOUNTED)
        uses_own_links = speeds.latency_ms == self._own_speeds(record).latency_ms
        for name, read in inputs.network_readers(record["settings"], uses_own_links).items():
            try:
                checksums = read(config)
            except (OSError, ValueError) as error:
                raise _NoTime(f"{str(error).rstrip('.')}.") from error
            if changes(record.get("inputs", {}), {name: checksums}):
                raise _NoTime(f"The {name} has changed since the run. Restore it.")

    def _replay(self, record: Record) -> list[float]:
        """Returns the time at each of the `_timed_steps`."""
        config, speeds = self._configs[record["id"]], self.speeds(record)
        if speeds.gflops is not None:
            seconds = record["cost"]["flops"] / (1e9 * speeds.gflops)
            speeds = speeds._replace(gflops=None, seconds_per_step=seconds)
        config = config.replace(**{name: getattr(speeds, name) for name in SPEED_SETTINGS})
        procedure = _make_procedure(config, record)
        key = _sharing_key(config, record, procedure)
        if key in self._shared_times:
            return self._shared_times[key]

        traffic = self._find_traffic(config, record, procedure)
        steps = _timed_steps(record)
        # The last evaluation follows a final merge.
        ends = [len(traffic) if step == steps[-1] else step for step in steps]
        sent = np.cumsum([each.bytes_sent() for each in traffic], axis=0).max(axis=1)
        if [sent[end - 1] for end in ends[:-1]] != list(record["rows"]["bytes_sent_per_agent_max"]):
            raise _NoTime(_UNKNOWN_MESSAGES)
        clocks = itertools.accumulate(traffic, Clock.after, initial=Clock())
        all_times = [clock.seconds for clock in clocks]
        times = [all_times[end] for end in ends]
        if not _is_random(procedure, traffic):
            self._shared_times[key] = times
        return times

    def _find_traffic(self, config: Config, record: Record, procedure: Procedure) -> list[Traffic]:
        of_similar_run = self._parameters.get((config.data_name, config.model))
        if (parameters := record["summary"].get("parameters", of_similar_run)) is None:
            raise _NoTime(_UNKNOWN_MESSAGES)
        model = _dry_run.find_model(config, procedure.objective.num_classes, parameters)
        merges = config.final_merge and not scores.has_diverged(record)
        steps = _timed_steps(record)[-1]
        try:
            return _dry_run.traffic(procedure, model, config.batch_size or 1, steps, merges)
        except Exception as error:  # A user's method may expect the layers of its own model.
            raise _NoTime(_UNKNOWN_MESSAGES) from error

    def _setting(self, record: Record, name: str) -> Any:
        """Returns a setting that can name a file, with the folder in which the plan has found it."""
        located, written = getattr(self._configs[record["id"]], name), records.value(record, name)
        return located if _paths.as_written(located) == written else written

    def _own_speeds(self, record: Record) -> Assumptions:
        return Assumptions(**{name: self._setting(record, name) for name in SPEED_SETTINGS})


def _timed_steps(record: Record) -> list[int]:
    """Returns the steps of the evaluations, and then the step at which the run ended or diverged."""
    steps = record["rows"]["step"]
    return [*steps, record.get("step", steps[-1])]


def _make_procedure(config: Config, record: Record) -> Procedure:
    """Builds the algorithm and the network of a run, with the facts about its data from the record."""
    speeds, clients = config.speeds(), _agents_by_client(record)
    if speeds is not None and preparation.may_name_clients(config):
        table: Any = link_table.read(str(config.latency_ms), config.agents, clients)
        if table.names and not clients:
            raise _NoTime(_UNKNOWN_CLIENTS)
        speeds = dataclasses.replace(speeds, latency_ms=table)
    rows = record["rows"]
    facts = preparation.Facts(
        num_classes=scores.classes(record) or preparation.Facts.num_classes,
        steps=Fraction(rows["step"][-1], rows["epoch"][-1]),
        speeds=speeds,
    )
    return preparation.make_procedure(config, Objects(), facts)


def _agents_by_client(record: Record) -> dict[str, list[int]]:
    clients = record.get("clients", {})
    return {name: [x["agent"]] for name, x in clients.items() if x["agent"] is not None}


def _sharing_key(config: Config, record: Record, procedure: Procedure) -> tuple[Any, ...]:
    """Identifies runs that can share a dry run, unless their messages are random."""
    edges = procedure.network.topology.sparse.outgoing
    return (
        repr(config.replace(seed=0, lr=Config.lr, alpha=Config.alpha)),
        (edges.peers.tobytes(), edges.degrees.tobytes()),
        repr(_agents_by_client(record)),
        tuple(_timed_steps(record)),
        tuple(record["rows"]["bytes_sent_per_agent_max"]),
    )


def _is_random(procedure: Procedure, traffic: Iterable[Traffic]) -> bool:
    """Returns whether a run has faults, exchanges at random steps, or samples its clients."""
    network = procedure.network
    samples = any(step.timeline and not step.timeline.online.all() for step in traffic)
    return network.faults.any or network.coins is not None or samples


def _numbers(value: float | str) -> list[float]:
    return [float(part) for part in str(value).split(",")]


def _span(value: float | str) -> str:
    low, high = min(_numbers(value)), max(_numbers(value))
    return f"{low:g}" if low == high else f"{low:g} to {high:g}"


def _values(speeds: Assumptions) -> tuple[Any, ...]:
    """Returns speeds in a form that is equal for all their spellings."""
    latency = speeds.latency_ms or 0.0
    if isinstance(latency, str):
        latency = os.path.realpath(latency)
    by_agent = speeds.seconds_per_step or 0.0, speeds.bandwidth_mbps or math.inf
    return *map(_numbers, by_agent), latency, speeds.gflops
