"""Rebuilds the exchanges of a finished run from its record, and replays them on the clock.

A record has the rounds and the bytes until each evaluation, but not the single messages. An exchange is
therefore rebuilt as rounds of equal messages to all neighbours, the computation, and the sum or average
over all agents if the algorithm has one. Offline agents count only by the bytes that they save, and
sampled clients are drawn anew.
"""

import itertools
import math
from collections.abc import Iterator
from typing import Literal, NamedTuple

import numpy as np

from ccl_jax import algorithms
from ccl_jax.algorithms import graph_checks
from ccl_jax.graphs import shallowest_trees
from ccl_jax.graphs.topology import Topology
from ccl_jax.network import Clock, Summand, make_plan, replay, timeline
from ccl_jax.network.faults import parse_pair
from ccl_jax.network.speeds import Rates
from ccl_jax.network.traffic import all_reduce_bytes, all_reduce_rounds
from experiments.study import records
from experiments.study.records import Record

Collective = Literal["trees", "hub", "ring"]

# The times do not repeat with stragglers or sampling, or while some agents keep gaining on others. The
# second half of so many exchanges then gives the pace. A collective of all agents holds them together.
_MOST_EXCHANGES = 256
_MOST_COLLECTIVES = 8

_BYTES_PER_PARAMETER = {"int8": 1, "int4": 1 / 2, "int2": 1 / 4}


class Exchange(NamedTuple):
    """The work from one exchange to the next.

    Attributes:
      steps: The mean number of steps.
      rounds: The rounds of messages to neighbours.
      message_bytes: The size of each of these messages.
      has_reply: Whether the last of these rounds answers the one before.
      straggle: The setting of this name.
      collective: The way in which all agents compute a sum or an average, if they do.
      sum_bytes: The size of that sum.
      resent_rounds: The rounds that dropped messages add to a sum along trees; None if none can drop.
      clients: The number of agents that are sampled for an average through a hub; None for all.
    """

    steps: float
    rounds: int = 0
    message_bytes: int = 0
    has_reply: bool = False
    straggle: str | None = None
    collective: Collective | None = None
    sum_bytes: int = 0
    resent_rounds: int | None = None
    clients: int | None = None


class Pace(NamedTuple):
    """The `seconds` after 0, 1, 2, ... exchanges, and the `steady_seconds` of each further one."""

    seconds: list[float]
    steady_seconds: float

    def after(self, exchanges: float) -> float:
        """Returns the time after any number of exchanges."""
        replayed = len(self.seconds) - 1
        if exchanges >= replayed:
            return self.seconds[-1] + (exchanges - replayed) * self.steady_seconds
        return float(np.interp(exchanges, range(replayed + 1), self.seconds))


def rebuild(record: Record, topology: Topology) -> Iterator[tuple[Exchange, float]]:
    """Yields the exchange of the interval before each evaluation, and how often it takes place."""
    rows, local_steps = record["rows"], records.value(record, "local_steps")
    totals = rows["step"], records.communication_rounds(record), rows["bytes_sent_per_agent_max"]
    all_steps, all_rounds, all_bytes = (values[-1] for values in totals)
    collective = _collective(record, topology) if all_rounds and all_bytes else None
    intervals = itertools.pairwise([(0, 0, 0), *zip(*totals, strict=True)])
    for before, after in intervals:
        steps, rounds, most_bytes = (new - old for old, new in zip(before, after, strict=True))
        if not (rounds and most_bytes):
            yield Exchange(steps=1), steps
        elif collective is None:
            each = max(1, round(rounds / math.ceil(max(steps, 1) / local_steps)))
            count = rounds / each
            yield _to_neighbors(record, topology, steps / count, each, most_bytes / count), count
        else:
            # An interval may be too short to show the rounds of an exchange, so the whole run does.
            own_rounds = _rounds_of(collective, topology)
            each_rounds = all_rounds / _count_exchanges(
                all_steps, local_steps, all_rounds, own_rounds
            )
            count = rounds / each_rounds
            mean_bytes = records.mean_bytes(record, most_bytes) / count
            # The oldest records count a collective as one round.
            more = round(each_rounds) - (own_rounds if each_rounds >= own_rounds else 1)
            exchange = Exchange(steps / count, collective=collective)
            yield _with_sum(exchange, record, topology, max(more, 0), mean_bytes), count


def rebuild_sampled(record: Record, agents: int, clients: int) -> Iterator[tuple[Exchange, float]]:
    """Like `rebuild`, for FedAvg with so many clients in each round."""
    steps, local_steps = record["rows"]["step"], records.value(record, "local_steps")
    # A client uploads and downloads the model, unless it is the hub.
    messages = max(1, steps[-1] // local_steps) * 2 * clients * (agents - 1) / agents
    size = round(agents * record["summary"]["bytes_sent_per_agent"] / messages)
    exchange = Exchange(local_steps, collective="hub", sum_bytes=size, clients=clients)
    for before, after in itertools.pairwise([0, *steps]):
        yield exchange, (after - before) / local_steps


def _collective(record: Record, topology: Topology) -> Collective | None:
    method = algorithms.REGISTRY.get(records.value(record, "algorithm"))
    if method is None or method.capabilities is None:
        return None
    if method.capabilities.along_tree:
        return "trees"
    if method.capabilities.how != "average":
        return None
    # All agents together send twice as much as a hub, but N times as much as any agent of a ring.
    has_hub = records.mean_bytes(record, topology.agents) < 2.5 < topology.agents
    return "hub" if has_hub or graph_checks.star in method.checks else "ring"


def _rounds_of(collective: Collective, topology: Topology) -> int:
    if collective == "trees":
        return 2 * shallowest_trees(topology)[0].depth
    return 2 if collective == "hub" else all_reduce_rounds(topology.agents)


def _count_exchanges(steps: int, local_steps: int, rounds: int, own_rounds: int) -> int:
    """Methods exchange in the first or in the last of their local steps, which the rounds reveal."""
    counts = [max(1, steps // local_steps), max(1, math.ceil(steps / local_steps))]
    return min(counts, key=lambda count: (rounds != count * own_rounds, rounds % count != 0))


def _degrees(topology: Topology) -> np.ndarray:
    """Returns the mean number of each agent's receivers."""
    return topology.sparse.outgoing.degrees.mean(axis=0)


def _to_neighbors(
    record: Record, topology: Topology, steps: float, rounds: int, most_bytes: float
) -> Exchange:
    # A user's algorithm may send on a graph without edges, by an average that it has not declared.
    size = round(most_bytes / rounds / (_degrees(topology).max() or math.inf))
    has_reply = rounds > records.value(record, "gossip_steps")
    return Exchange(steps, rounds, size, has_reply, records.value(record, "straggle"))


def _with_sum(
    exchange: Exchange, record: Record, topology: Topology, more_rounds: int, mean_bytes: float
) -> Exchange:
    """Divides the bytes between the sum and the messages of feature losses, which add rounds."""
    # In all three collectives, the sum is sent twice for each agent but one.
    sums_per_agent = 2 * (topology.agents - 1) / topology.agents
    size, drop = mean_bytes / sums_per_agent, records.value(record, "drop")
    if drop and exchange.collective == "trees":
        return exchange._replace(sum_bytes=round(size * (1 - drop)), resent_rounds=more_rounds)
    degree = _degrees(topology).mean()
    if not (more_rounds and degree):
        return exchange._replace(sum_bytes=round(size))
    compression = records.value(record, "compression")
    model = record["summary"].get("parameters", math.inf) * _BYTES_PER_PARAMETER.get(compression, 4)
    size = min(size, model)
    message_bytes = round((mean_bytes - size * sums_per_agent) / more_rounds / degree)
    return exchange._replace(rounds=more_rounds, message_bytes=message_bytes, sum_bytes=round(size))


def pace(exchange: Exchange, topology: Topology, rates: Rates) -> Pace:
    """Replays an exchange until its time is steady.

    Raises:
      ValueError: If it sends over a link that has no latency.
    """
    step = _step(exchange, topology, rates)
    probability, _ = parse_pair("straggle", exchange.straggle)
    generator = np.random.default_rng(0)
    origin, position = 0, replay.Position.start(topology.agents)
    seconds = [0.0]
    visited: dict[tuple[int, replay.Position], int] = {}
    samples = exchange.clients is not None
    for done in range(
        _MOST_COLLECTIVES if exchange.collective and not samples else _MOST_EXCHANGES
    ):
        graph_round = done % topology.rounds
        first = visited.setdefault((graph_round, position), done)
        if first < done and not (probability or samples):
            break
        late = tuple((generator.random(topology.agents) < probability).tolist())
        if exchange.clients is not None:
            step = _with_sample(step, generator.permutation(topology.agents) < exchange.clients)
        moved, position = replay.replay(step._replace(graph_round=graph_round, late=late), position)
        origin += moved
        seconds.append(Clock(origin, position).seconds)
    else:
        first = len(seconds) // 2
    return Pace(seconds, (seconds[-1] - seconds[first]) / (len(seconds) - 1 - first))


def _step(exchange: Exchange, topology: Topology, rates: Rates) -> replay.Step:
    """Returns all steps of an exchange as one. Messages to neighbours are its column 0."""
    operations: list[timeline.Operation] = []
    for number in range(exchange.rounds - exchange.has_reply):
        name = str(number)
        operations += [timeline.Send(name, column=0), timeline.Wait((name,), mixes=False)]
    if exchange.has_reply:
        operations.append(timeline.Reply(column=0))
    operations.append(timeline.Compute())
    sizes, agents = [exchange.message_bytes], topology.agents
    if exchange.collective == "trees":
        tree_sum, share_bytes = _tree_sum(exchange, topology)
        operations.append(tree_sum)
        sizes += share_bytes
    elif exchange.collective == "hub":
        operations.append(timeline.ThroughHub(column=1, hub=int(_degrees(topology).argmax())))
        sizes.append(exchange.sum_bytes)
    elif exchange.collective == "ring":
        operations.append(timeline.AllReduce(column=1))
        sizes.append(all_reduce_bytes(exchange.sum_bytes, agents))

    probability, delay = parse_pair("straggle", exchange.straggle)
    rates = Rates(rates.seconds_per_step * exchange.steps, rates.bytes_per_second, rates.links)
    staleness = int(delay) if probability else 0
    return replay.Step(
        timeline.Program(tuple(operations), topology, rates, staleness=staleness),
        tuple(sizes),
        # The clock sends at most one message per edge, so this count stands for all edges.
        counts=((agents,) * agents,) * len(sizes),
        graph_round=0,
        online=(True,) * agents,
        late=(False,) * agents,
        resent_rounds=(exchange.resent_rounds or 0,),
    )


def _with_sample(step: replay.Step, is_sampled: np.ndarray) -> replay.Step:
    """Returns a step that ends with an average through a hub, in which only some agents take part."""
    messages = is_sampled.astype(int)
    messages[_degrees(step.program.topology).argmax()] = 1
    counts = (step.counts[0], tuple(messages.tolist()))
    return step._replace(counts=counts, online=tuple(is_sampled.tolist()))


def _tree_sum(exchange: Exchange, topology: Topology) -> tuple[timeline.TreeSum, list[int]]:
    """Returns the operation and the sizes of its columns, which begin at 1."""
    plan = make_plan(shallowest_trees(topology), [Summand(exchange.sum_bytes, unit_bytes=1)])
    roots = tuple(int(tree.order[0]) for tree in plan.trees)
    if exchange.resent_rounds is None:
        columns = tuple(range(1, len(roots) + 1))
        return timeline.TreeSum(columns, roots, plan.parts_per_tree), plan.share_bytes
    # As in training, links that drop messages are used with one tree.
    parts = plan.parts_per_tree * len(roots)
    return timeline.TreeSum((1,), roots[:1], parts, resent=0), [exchange.sum_bytes]
