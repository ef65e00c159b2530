"""Graphs that change from round to round, as matrices of edge counts.

Every builder yields `[agents, agents]` integers for each round, and the network repeats them after the
last round; entry (i, j) says how many edges lead from j to i. Weights come later, from
`ccl_jax.graphs`, for every round by itself.

Exponential graphs are those of stochastic gradient push (Assran et al., ICML 2019,
https://arxiv.org/abs/1811.10792) and of Ying et al. (NeurIPS 2021, https://arxiv.org/abs/2110.13363).
"""

import random
from collections.abc import Callable, Iterator, Sequence

import networkx as nx
import numpy as np

from ccl_jax.graphs import static
from ccl_jax.graphs._by_round import ByRound
from ccl_jax.graphs._sparse import SparseRounds

# Random sequences of graphs repeat after so many rounds.
ROUNDS = 64

Build = Callable[[str, int, int], SparseRounds | np.ndarray]


@ByRound
def peer_exponential(agents: int, peers: int) -> Iterator[np.ndarray]:
    """In round t agent i receives from i - j (p+1)^(t mod L) for j = 1..p: directed, p peers a round.

    L is the number of powers of p + 1 below the number of agents. Where that number is a power of
    p + 1, L rounds of gossip with uniform weights give the exact average.
    """
    if peers < 1:
        raise ValueError(f"p-peer-exponential needs at least 1 peer per round, got {peers}.")
    if agents == 1:
        yield np.zeros((1, 1), np.int64)
        return
    powers = [1]
    while powers[-1] * (peers + 1) < agents:
        powers.append(powers[-1] * (peers + 1))
    rounds = [[j * power for j in range(1, peers + 1)] for power in powers]
    for hops in rounds:
        for hop in hops:
            if hop % agents == 0:
                raise ValueError(
                    f"p-peer-exponential with {peers} peers on {agents} agents would connect an "
                    f"agent to itself, because the offset {hop} is a multiple of {agents}. Use a "
                    f"number of agents that is a power of {peers + 1}, or another number of peers."
                )
        yield static.circulant_edges(agents, hops)


@ByRound
def one_peer_exponential(agents: int) -> Iterator[np.ndarray]:
    """`peer_exponential` with one peer per round."""
    return peer_exponential.generate(agents, peers=1)


@ByRound
def random_matching(agents: int, rounds: int = ROUNDS, seed: int = 0) -> Iterator[np.ndarray]:
    """In each round agents form random pairs; with an odd number of them one stays alone."""
    _check_rounds("random-matching", rounds)
    rng = np.random.default_rng(seed)
    for _ in range(rounds):
        count = np.zeros((agents, agents), np.int64)
        order = rng.permutation(agents)
        one, other = order[: agents // 2], order[agents // 2 : 2 * (agents // 2)]
        count[one, other] = count[other, one] = 1
        yield count


@ByRound
def random_regular(
    agents: int, degree: int, rounds: int = ROUNDS, seed: int = 0
) -> Iterator[np.ndarray]:
    """In each round another random graph in which everyone has the same number of neighbours."""
    _check_rounds("random-regular", rounds)
    if not 1 <= degree < agents or degree * agents % 2:
        raise ValueError(
            f"random-regular: no graph of {agents} agents has degree {degree}; the degree must be "
            f"1 to {agents - 1}, and even if the number of agents is odd"
        )
    rng = random.Random(seed)
    for _ in range(rounds):
        yield static.edge_counts(nx.random_regular_graph(degree, agents, rng))


@ByRound
def epidemic(agents: int, peers: int, rounds: int = ROUNDS, seed: int = 0) -> Iterator[np.ndarray]:
    """In each round every agent sends to so many random others (epidemic learning).

    De Vos et al., NeurIPS 2023, https://arxiv.org/abs/2310.01972. Agents receive from different
    numbers of others. With uniform weights each averages its own value and those, so rows sum to 1.
    """
    _check_rounds("epidemic", rounds)
    if not 1 <= peers < agents:
        raise ValueError(
            f"epidemic needs 1 to {agents - 1} peers with {agents} agents, got {peers}."
        )
    rng = np.random.default_rng(seed)
    for _ in range(rounds):
        counts = np.zeros((agents, agents), np.int64)
        for j in range(agents):
            others = rng.choice(agents - 1, peers, replace=False)
            counts[others + (others >= j), j] = 1
        yield counts


@ByRound
def alternating(
    agents: int, graphs: Sequence[str], build: Build, seed: int = 0
) -> Iterator[np.ndarray]:
    """One named graph after the other; those that change over time contribute all their rounds."""
    for name in graphs:
        yield from build(name, agents, seed)


@ByRound
def edges_come_and_go(
    agents: int,
    graph: str,
    probability: float,
    build: Build,
    rounds: int = ROUNDS,
    seed: int = 0,
) -> Iterator[np.ndarray]:
    """Each link of a named graph works with a probability, in each round anew and both ways alike.

    With Metropolis weights every round is doubly stochastic; with uniform ones it is not, as agents
    then differ in the number of neighbours they have left.
    """
    _check_rounds("edges-come-and-go", rounds)
    if not 0 < probability <= 1:
        raise ValueError(
            f"edges-come-and-go: {probability:g} is not a probability. Use a number above 0 and at "
            "most 1."
        )
    base = build(graph, agents, seed)
    rng = np.random.default_rng(seed)
    for number in range(rounds):
        works = np.triu(rng.random((agents, agents)) < probability, 1)
        yield base[number % len(base)] * (works | works.T)


def _check_rounds(name: str, rounds: int) -> None:
    if rounds < 1:
        raise ValueError(f"{name} needs at least 1 round, got {rounds}.")
