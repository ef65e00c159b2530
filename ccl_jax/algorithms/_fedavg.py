"""Federated averaging with a server model, weights by size and sampled clients.

McMahan et al., "Communication-Efficient Learning of Deep Networks from Decentralized Data", AISTATS
2017, arXiv:1602.05629. In each round, the clients i of a sample S start from the server's model z, take
`local_steps` steps, and reach x_i. Then, with the weights n_i:

    z <- z + sum_{i in S} n_i (x_i - z) / sum_{i in S} n_i;   x_i <- z for all i

Every agent knows all weights and can draw the sample, so neither is sent. With the proximal term of
FedProx (Li et al., arXiv:1812.06127), a client adds mu (x_i - z) to each of its gradients.
"""

import dataclasses
import math
import numbers
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from ccl_jax import trees
from ccl_jax._core import ranges
from ccl_jax.algorithms import _exact, _families, base
from ccl_jax.algorithms._local_optimizer import LocalOptimizer
from ccl_jax.graphs.topology import Topology
from ccl_jax.network import Round

PyTree = Any


class FedAvgState(NamedTuple):
    """The state of `fedavg` with a server model.

    Attributes:
      local: The state of each client's optimizer.
      server: z after the last complete round, like the parameters.
    """

    local: optax.OptState
    server: PyTree


@dataclasses.dataclass(frozen=True)
class Clients:
    """The hyperparameters of `fedavg` that need a server model."""

    weighting: str | None
    client_sizes: Sequence[int] | None
    clients_per_round: int | None
    client_fraction: float | None
    proximal: float | None = None

    def __post_init__(self) -> None:
        if self.weighting is not None:
            base.choice("weighting", self.weighting, _exact.WEIGHTINGS)
        _check_number("clients_per_round", self.clients_per_round, ranges.WHOLE_COUNT)
        _check_number("client_fraction", self.client_fraction, ranges.UP_TO_1)
        _check_number("proximal", self.proximal, ranges.NOT_NEGATIVE)
        if self.clients_per_round is not None and self.client_fraction is not None:
            raise ValueError(
                "clients_per_round and client_fraction both set the number of sampled clients. "
                "Remove one of them."
            )
        if self.client_sizes is not None:
            _check_sizes(self.client_sizes)

    @property
    def needs_server_model(self) -> bool:
        """Whether any option is set. The trainer always passes `client_sizes`, which is not one."""
        options = (self.weighting, self.clients_per_round, self.client_fraction, self.proximal)
        return any(option is not None for option in options)

    def check_agents(self, agents: int) -> None:
        """Raises ValueError if the hyperparameters do not fit this number of agents."""
        if self.client_sizes is not None and len(self.client_sizes) != agents:
            raise ValueError(
                f"client_sizes has length {len(self.client_sizes)}, but there are {agents} agents. "
                "Pass one number of training examples for each agent."
            )
        if self.sample_size(agents) > agents:
            raise ValueError(
                f"clients_per_round is {self.clients_per_round}, but there are only {agents} "
                f"agents. Set it to at most {agents}."
            )

    def sample_size(self, agents: int) -> int:
        """Returns the number of clients in a round."""
        if self.client_fraction is None:
            return self.clients_per_round or agents
        # Without the rounding, 0.29 of 100 clients would be 28.
        return max(1, math.floor(round(self.client_fraction * agents, 6)))

    def weights(self, agents: int, dtype: jnp.dtype) -> jax.Array:
        """Returns the weights n_i of all agents."""
        sizes = np.ones(agents) if self.client_sizes is None else self.client_sizes
        return _exact.agent_weights(
            self.weighting or "agents", jnp.asarray(np.asarray(sizes, dtype))
        )


def check(topology: Topology, hyperparameters: Mapping[str, Any]) -> None:
    """Refuses hyperparameters that do not fit the number of agents."""
    _clients_of(hyperparameters).check_agents(topology.agents)


def clients_per_round(hyperparameters: Mapping[str, Any], agents: int) -> int:
    """Returns the number of clients that `fedavg` samples with these hyperparameters."""
    return _clients_of(hyperparameters).sample_size(agents)


def _clients_of(hyperparameters: Mapping[str, Any]) -> Clients:
    return Clients(*(hyperparameters.get(field.name) for field in dataclasses.fields(Clients)))


def with_server_model(optimizer: LocalOptimizer, clients: Clients) -> base.Algorithm:
    """Builds the algorithm, whose clients take their steps with `optimizer`."""

    def init(params: PyTree, comm: Round) -> FedAvgState:
        # A study also builds the algorithm without data, to estimate its cost.
        if clients.weighting == "samples" and clients.client_sizes is None:
            raise ValueError(
                'fedavg with weighting "samples" requires the hyperparameter client_sizes. Pass the '
                f"number of training examples of each of the {comm.agents} agents."
            )
        clients.check_agents(comm.agents)
        return FedAvgState(optimizer.init(params, comm), trees.copy(params))

    def update(
        grads: PyTree, params: PyTree, state: FedAvgState, comm: Round, lr: jax.Array
    ) -> tuple[PyTree, FedAvgState]:
        if clients.proximal:
            grads = trees.axpy(clients.proximal, optax.tree.sub(params, state.server), grads)
        trained, local = optimizer.update(grads, params, state.local, comm, lr)
        weights = clients.weights(comm.agents, trees.sum_type(params))

        is_sampled = _sample(comm, clients)
        if is_sampled is not None:
            weights = jnp.where(is_sampled, weights, 0)
            trained, local = trees.where_agent(
                is_sampled[comm.ids], (trained, local), (params, state.local)
            )

        changes = optax.tree.sub(trained, state.server)
        server = optax.tree.add(state.server, _average(comm, changes, weights, is_sampled))
        trained, server = trees.where(comm.active, (server, server), (trained, state.server))
        return trained, FedAvgState(local, server)

    def models(params: PyTree, state: FedAvgState) -> PyTree:
        return state.server

    return base.Algorithm(init, _StartOfStep(clients), update, models=models)


@_families.mark(_families.SERVER_MODEL)
@dataclasses.dataclass(frozen=True, eq=False)
class _StartOfStep:
    """The algorithm's `communicate`, which sends nothing, but announces the clients that train."""

    clients: Clients

    def __call__(
        self, params: PyTree, state: FedAvgState, comm: Round, lr: jax.Array
    ) -> tuple[PyTree, FedAvgState, None]:
        comm.postpone_exchange()
        if (is_sampled := _sample(comm, self.clients)) is not None:
            comm.used_gradients = is_sampled[comm.ids]
        return params, state, None


def _sample(comm: Round, clients: Clients) -> jax.Array | None:
    """Returns whether each of all agents is a client of this round; None if all of them are."""
    count = clients.sample_size(comm.agents)
    if count == comm.agents:
        return None
    has_sent_messages = comm.traffic().messages.shape[1] > 0
    if has_sent_messages:
        raise ValueError(
            "This feature loss needs messages from all neighbours, but clients that fedavg does not "
            "sample send nothing. Remove the loss, or the hyperparameter clients_per_round or "
            "client_fraction."
        )
    return comm.sample_agents(count)


def _average(
    comm: Round, changes: PyTree, weights: jax.Array, is_sampled: jax.Array | None
) -> PyTree:
    """Returns the weighted mean of the changes, and averages `comm.statistics` in the same message."""
    total = weights.sum()
    # `Round.average` divides by the number of agents.
    factors = (comm.agents * weights / trees.nonzero(total))[comm.ids]

    def scale(x: jax.Array) -> jax.Array:
        return trees.per_agent(factors.astype(x.dtype), x) * x

    terms = jax.tree.map(scale, (changes, comm.statistics))
    mean, statistics = comm.average(terms, over_hub=True, senders=is_sampled)
    comm.statistics = trees.where(comm.active & (total > 0), statistics, comm.statistics)
    return mean


def _check_number(name: str, value: Any, allowed: ranges.Range) -> None:
    is_number = isinstance(value, numbers.Real) and not isinstance(value, bool)
    if value is not None and not (is_number and allowed.holds(value)):
        raise ValueError(f"{name} is {value!r}; it must be {allowed.allowed}")


def _check_sizes(client_sizes: Any) -> None:
    sizes = np.asarray(client_sizes)
    are_integers = sizes.ndim == 1 and np.issubdtype(sizes.dtype, np.integer)
    if not (are_integers and (sizes >= 0).all() and sizes.any()):
        raise ValueError(
            f"client_sizes is {client_sizes!r:.60}. Pass the number of training examples of each "
            "agent, as non-negative integers that are not all 0."
        )
