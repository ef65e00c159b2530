"""What to compare with: all-reduce SGD, agents that never talk, and federated averaging.

The first sees the gradient of all data in every step, the second only its own; a decentralized method
should land between them. Federated averaging (McMahan et al., AISTATS 2017, arXiv:1602.05629) has a
server in the middle of a star average the models; with several local steps between rounds it is the
published method.
"""

from collections.abc import Sequence
from typing import Any, NamedTuple

import optax

from ccl_jax import trees
from ccl_jax.algorithms import _exact, _fedavg, _local_optimizer, base, dsgd, graph_checks

EXACT = (
    "computes exact averages over all agents, which do not support dropped messages. Remove "
    "--drop and --offline"
)


class LocalState(NamedTuple):
    """What an agent keeps of its own optimizer.

    Attributes:
      local: State of the local momentum.
    """

    local: optax.OptState


@base.register(
    "all-reduce",
    summary="upper bound that ignores the graph: centralized SGD, exact mean of all gradients",
    reference="e.g. Goyal et al., arXiv:1706.02677",
    capabilities=base.Capabilities("average", rarely=False, lossless=EXACT),
    graph="ignored",
)
def all_reduce(
    *, momentum: float = 0.9, nesterov: bool = True, weight_decay: float = 1e-4
) -> base.Algorithm:
    """Centralized SGD over the data of all agents, who stay equal and weigh alike.

    As in gossip, an agent's weight does not depend on its number of samples, and an empty batch counts
    with a gradient of 0. `tree-all-reduce` weights all samples equally.

    Args:
      momentum: beta.
      nesterov: Nesterov's form of it.
      weight_decay: lam, added to the gradient.
    """
    direction = base.sgd_direction(momentum, nesterov, weight_decay)

    def communicate(params, state, talk, lr):
        return params, state, None

    def average(grads, talk):
        if not talk.statistics:
            return (talk.average(grads),)
        grads, totals = talk.average(
            (grads, _exact.weighted(talk.statistics, talk.batch_sizes > 0))
        )
        _exact.replace_statistics(talk, _exact.normalized(totals, talk.statistics), totals[1])
        return (grads,)

    def apply(grads, eval_params, state, talk, lr):
        d, local = direction.update(grads, state.local, eval_params)
        return trees.axpy(-lr, d, eval_params), LocalState(local)

    init = lambda params, talk: LocalState(direction.init(params))
    return base.Algorithm(init, communicate, _exact.ExactUpdate(average, apply))


@base.register(
    "isolated",
    summary="lower bound: agents that never communicate",
    reference="local SGD without communication",
    capabilities=base.Capabilities("none"),
    graph="not used",
)
@_local_optimizer.building_optimizer
def isolated(
    *,
    momentum: float = 0.9,
    nesterov: bool = True,
    weight_decay: float = 1e-4,
    optimizer: Any = None,
    **options: Any,
) -> base.Algorithm:
    """Each agent trains on its own data.

    Args:
      momentum: beta.
      nesterov: Nesterov's form of it.
      weight_decay: lam, added to the gradient.
      optimizer: "muon", "soap", the name of an Optax optimizer such as "adamw", or an optimizer object.
        It replaces SGD, and receives the three settings above only if you set them.
      **options: The other arguments of a named optimizer.
    """
    local = optimizer or dsgd.local_steps(base.sgd_direction(momentum, nesterov, weight_decay))
    return base.Algorithm(
        local.init, lambda params, state, talk, lr: (params, state, None), local.update
    )


@base.register(
    "fedavg",
    summary="federated averaging: the hub of a star averages all models",
    reference="McMahan et al., AISTATS 2017, arXiv:1602.05629",
    capabilities=base.Capabilities("average", lossless=EXACT),
    graph="star",
    check=(graph_checks.static, graph_checks.star, _fedavg.check),
)
@_local_optimizer.building_optimizer
def federated_averaging(
    *,
    momentum: float = 0.0,
    nesterov: bool = False,
    weight_decay: float = 1e-4,
    weighting: str | None = None,
    clients_per_round: int | None = None,
    client_fraction: float | None = None,
    client_sizes: Sequence[int] | None = None,
    proximal: float | None = None,
    optimizer: Any = None,
    **options: Any,
) -> base.Algorithm:
    """Federated averaging, in rounds of the network's `local_steps`.

    By default, each round starts with the uniform mean of all models, and the agents' local models are
    evaluated. With `weighting`, `clients_per_round`, `client_fraction` or `proximal`, each round ends
    with the average, and the server's model after the last complete round is evaluated, as in the paper.

    Args:
      momentum: beta of the clients' local momentum, which they keep between rounds.
      nesterov: Nesterov's form of it.
      weight_decay: lam, added to the gradient.
      weighting: "samples" weights each client by its entry of `client_sizes`. "agents" gives all
        clients that have any examples the same weight, which is also the default with sampling.
      clients_per_round: The number of clients that are sampled in each round; by default, all.
      client_fraction: The same as a fraction of the agents, rounded down to at least one client.
      client_sizes: The number of training examples of each agent. The trainer sets it.
      proximal: mu of FedProx (Li et al., arXiv:1812.06127). Each client adds mu / 2 times its squared
        distance from the server's model to its loss.
      optimizer: The clients' optimizer, as for `isolated`. They keep its state between rounds.
      **options: The other arguments of a named optimizer.

    Raises:
      ValueError: If a value is out of range, or if both ways to sample clients are set.
    """
    direction = base.sgd_direction(momentum, nesterov, weight_decay)
    clients = _fedavg.Clients(weighting, client_sizes, clients_per_round, client_fraction, proximal)
    if clients.needs_server_model:
        return _fedavg.with_server_model(optimizer or _local_optimizer.along(direction), clients)

    def communicate(params, state, talk, lr):
        return talk.average(params, over_hub=True), state, None

    local = optimizer or dsgd.local_steps(direction)
    return base.Algorithm(local.init, communicate, local.update)
