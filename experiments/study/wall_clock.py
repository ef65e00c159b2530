"""The modelled time of a study's runs.

A run with speeds has recorded its time. For any other run, and for other speeds, the same clock replays
the run's exchanges; see `_exchange`. A record lacks the single messages, so the replay assumes messages
of equal size in all rounds of an exchange. This estimate has further limits:

- Asynchronous runs and runs with `site_batch_size` cannot be timed again, because
  the speeds determine how they train.
- Budgets are no longer equal after runs were timed again.
- Stragglers are drawn again, and offline agents count only by the bytes that they save.
- A user's algorithm is replayed as rounds of messages to all neighbours, unless its `Capabilities`
  declare an average or a sum along a tree.
- A run has no time if its graph file or table of links has changed, or if the operations of its model
  cannot be counted and `seconds_per_step` is not given.
"""

import math
import os
import shlex
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

from ccl_jax import algorithms, graphs
from ccl_jax.graphs.topology import Topology
from ccl_jax.network import Speeds
from ccl_jax.network.settings import SPEED_SETTINGS
from ccl_jax.network.speeds import Rates
from ccl_jax.runs import api, preparation
from ccl_jax.runs.inputs import changes
from experiments.study import _exchange, _paths, inputs, records
from experiments.study.plan import Job
from experiments.study.records import Record

_ASYNCHRONOUS = (
    "The speeds determine how an asynchronous method trains, so its runs cannot be timed for other "
    "speeds. To get their time, set the speeds in the plan and run the study."
)
_BALANCED = (
    "The speeds determine the batches of --site_batch_size=auto, so its runs cannot be timed for other "
    "speeds. To get their time, set the speeds in the plan and run the study."
)
_UNCOUNTED = "The operations of the model could not be counted. Pass --seconds_per_step."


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
"""The speeds of a run that has none of its own."""


def is_timed(record: Record) -> bool:
    """Returns whether a run was trained with speeds."""
    return any(records.value(record, name) is not None for name in SPEED_SETTINGS)


class Timer:
    """Finds the modelled time of the runs of a study.

    Args:
      found: The runs. Their settings locate the files that the records name.
      assumptions: Each speed that is stated replaces that speed in all runs.
    """

    def __init__(self, found: Iterable[tuple[Job, Record]], assumptions: Assumptions) -> None:
        self.assumptions = assumptions
        self._configs = {record["id"]: job.config for job, record in found}
        self._topologies: dict[tuple[Any, ...], Topology] = {}
        self._rates: dict[tuple[Any, ...], Rates] = {}
        self._paces: dict[tuple[_exchange.Exchange, Topology, Rates], _exchange.Pace] = {}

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
        """Returns the reason why a run has no modelled time, or ""."""
        if self.has_recorded_time(record):
            return ""
        algorithm = records.value(record, "algorithm")
        if record.get("is_asynchronous") or records.is_asynchronous(algorithm):
            return _ASYNCHRONOUS
        if records.value(record, "site_batch_size"):
            return _BALANCED
        if self.speeds(record).gflops is not None and record.get("cost", {}).get("flops") is None:
            return _UNCOUNTED
        try:
            self._topology(record)
            self._check_files(record)
        except (OSError, ValueError) as error:
            return f"{str(error).rstrip('.')}."
        return ""

    def seconds(self, record: Record) -> list[float]:
        """Returns the time of each evaluation of a run, which is NaN if there is an `obstacle`.

        Raises:
          ValueError: If the assumed speeds do not fit the run's agents or its graph.
        """
        rows = record["rows"]
        if self.has_recorded_time(record) and "modelled_seconds" in rows:
            return list(rows["modelled_seconds"])
        if self.obstacle(record):
            return [math.nan] * len(rows["step"])
        topology, rates = self._topology(record), self._rates_of(record)
        times, seconds, done = [], 0.0, 0.0
        for exchange, count in self._exchanges(record, topology):
            key = exchange, topology, rates
            if key not in self._paces:
                self._paces[key] = _exchange.pace(*key)
            seconds += self._paces[key].after(done + count) - self._paces[key].after(done)
            done += count
            times.append(seconds)
        return times

    def apply(self, job: Job, record: Record) -> Record:
        """Returns the record with the time at the assumed speeds in place of a recorded one.

        Raises:
          ValueError: As `seconds`; the message names the run.
        """
        if not (self.assumptions.stated() and record["rows"]) or self.has_recorded_time(record):
            return record
        try:
            times = [None if math.isnan(time) else time for time in self.seconds(record)]
        except ValueError as error:
            raise ValueError(f"The speeds in the flags do not fit {job}: {error}") from error
        if not is_timed(record):
            return record
        return record | {
            "rows": record["rows"] | {"modelled_seconds": times},
            "summary": record["summary"] | {"modelled_seconds": times[-1]},
        }

    def _exchanges(
        self, record: Record, topology: Topology
    ) -> Iterator[tuple[_exchange.Exchange, float]]:
        if records.value(record, "algorithm") == "fedavg":
            hyperparameters = self._configs[record["id"]].hyperparameters()
            clients = algorithms.clients_per_round(hyperparameters, topology.agents)
            if clients < topology.agents:
                return _exchange.rebuild_sampled(record, topology.agents, clients)
        return _exchange.rebuild(record, topology)

    def _setting(self, record: Record, name: str) -> Any:
        """Returns a setting that can name a file, with the folder in which the plan has found it."""
        located, written = getattr(self._configs[record["id"]], name), records.value(record, name)
        return located if _paths.as_written(located) == written else written

    def _own_speeds(self, record: Record) -> Assumptions:
        return Assumptions(**{name: self._setting(record, name) for name in SPEED_SETTINGS})

    def _topology(self, record: Record) -> Topology:
        method = algorithms.REGISTRY.get(records.value(record, "algorithm"))
        name, agents = self._setting(record, "topology"), records.value(record, "agents")
        options = {"weights": records.value(record, "weights"), "seed": record["seed"]}
        if method is not None:
            options["stochastic"] = method.stochastic
        key = (name, agents, *options.values())
        if key not in self._topologies:
            self._topologies[key] = graphs.make(name, agents, **options)
        return self._topologies[key]

    def _rates_of(self, record: Record) -> Rates:
        speeds, agents = self.speeds(record), records.value(record, "agents")
        if speeds.gflops is not None:
            seconds = record["cost"]["flops"] / (1e9 * speeds.gflops)
            speeds = speeds._replace(gflops=None, seconds_per_step=seconds)
        config = self._configs[record["id"]].replace(latency_ms=speeds.latency_ms)
        # The agent of a client that a table names depends on the run's data and seed.
        needs_data = preparation.may_name_clients(config)
        key = (speeds, agents, record["id"] if needs_data else None)
        if key not in self._rates:
            stated = speeds.stated()
            if needs_data:
                run = api.build(config.replace(seeds=1, workdir=None, resume=False))
                assert run.network.rates is not None
                stated["latency_ms"] = run.network.rates.links
            self._rates[key] = Speeds(**stated).for_agents(agents)
        return self._rates[key]

    def _check_files(self, record: Record) -> None:
        """Raises ValueError if a graph or a table that the replay reads is not the one of the run."""
        uses_own_links = self.speeds(record).latency_ms == self._setting(record, "latency_ms")
        config = self._configs[record["id"]]
        for name, read in inputs.network_readers(record["settings"], uses_own_links).items():
            if changes(record.get("inputs", {}), {name: read(config)}):
                raise ValueError(f"The {name} has changed since the run. Restore it.")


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
