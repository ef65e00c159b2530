"""Lists all methods with their graphs, messages, cost and citation.

    python -m experiments.methods
    python -m experiments.methods --algorithm=momentum-tracking
    python -m experiments.methods --feature_loss=moon

P is the number of model parameters, S the size of the class sums (C x F + C numbers for C classes and F
features), d the number of neighbours of an agent, N the number of agents and R the radius of the graph.
A round is one message between neighbours for which the step waits. Rounds and traffic were measured by
running one step of each method on a small graph. One gradient costs a forward and a backward pass.
"""

import sys
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from ccl_jax import algorithms, graphs, losses
from ccl_jax.algorithms.base import Method
from ccl_jax.graphs.topology import Topology
from ccl_jax.losses import NEEDS, FeatureLoss, needs
from ccl_jax.network import Network, Traffic
from ccl_jax.runs.summary import text_table
from ccl_jax.training import Objective
from experiments import settings
from experiments._support import commands
from experiments._support.commands import FlagValues

# Small graphs to measure on; a method is measured on the first that it accepts. A ring of 5 has no
# eigenvalue of -1/3, so that D2 runs on it.
_GRAPHS = (("ring", 5), ("chain", 5), ("star", 5))
_CCL = Objective(num_classes=2, lambda_m=1.0, lambda_d=1.0)
_SIZE = 4096  # parameters: counts and push-sum weights that travel along are lost in rounding


class Cost(NamedTuple):
    """What a step of a method costs an agent.

    Attributes:
      exchanges: The communication rounds of a step.
      model_sizes: What is sent, in model sizes P, over the number of neighbours d.
      sends_models: Whether neighbours know each other's models by what is sent.
      gradients: How many are computed.
    """

    exchanges: int
    model_sizes: float
    sends_models: bool
    gradients: str


# The results of `measure` for the built-in methods, which would take seconds to trace. A test compares
# them. A method that is not listed here is measured when it is shown.
_MEASURED = {
    Cost(0, 0.0, False, "1"): "isolated",
    Cost(1, 1.0, False, "1"): "dpa-1g relaysgd",
    Cost(1, 1.0, True, "1"): (
        "adagossip adam adamw choco-sgd d2 decentlam dsgd dsgdm dsgdm-n ed edm exact-diffusion extra "
        "gut led muon nids optax proxskip qg-adam qg-dsgdm qg-dsgdm-ema qg-dsgdm-n qg-dsgdm-n-ema "
        "qg-gutm sgp simplegt"
    ),
    Cost(1, 2.0, True, "1"): "atc-gt beer dsgt k-gt momentum-tracking motef update-tracking",
    Cost(2, 1.0, False, "1"): "fedavg",
    Cost(2, 1.03, True, "1 + d"): "comp-cga comp-ngc",
    Cost(2, 2.0, True, "1"): "aug-dgm demuon dpa",
    Cost(2, 2.0, True, "1 + d"): "cga ngc",
    Cost(4, 0.8, False, "1"): "diloco tree-all-reduce",
    Cost(8, 0.8, False, "1"): "all-reduce",
}
COSTS = {name: cost for cost, names in _MEASURED.items() for name in names.split()}


def measure(method: Method, topology: Topology) -> Cost:
    """Takes the second step of a method (starts can cost more) on a graph, and reads what was sent."""
    algorithm, network = algorithms.create(method.name), Network(topology)
    part = lambda size: jnp.zeros((topology.agents, size), jnp.float32)
    # Of all models, as some methods share all layers but the head.
    params = {"body": part(_SIZE - 32), "head": {"kernel": part(31), "bias": part(1)}}

    received = []

    def gradient(x, models):
        received.append(models is not None)
        return x, None

    @jax.jit
    def traffic(params) -> Traffic:
        talk = network.round(1)
        state = jax.tree.map(lambda x: jnp.full_like(x, 1), algorithm.init(params, talk))
        crossed = lambda models: talk.cross(lambda model, data: model, models, params)
        algorithms.advance(algorithm, params, state, talk, jnp.float32(1), gradient, crossed)
        return talk.traffic()

    sent = traffic(params)
    sizes = sent.bytes_sent() / topology.mask[0].sum(axis=1) / (4 * _SIZE)
    rounds = int(np.max(np.asarray(sent.rounds)))
    gradients = "1" if algorithm.combine is None else "1 + d"
    return Cost(rounds, round(float(sizes.max()), 2), any(received), gradients)


def _measure_if_possible(method: Method) -> Cost | None:
    """Returns None for a user's method that requires its own graph, real layers or real losses."""
    topology = fitting_graph(method)
    try:
        return None if topology is None else measure(method, topology)
    except ValueError:  # The package reports a mistake in the method.
        raise
    except Exception:
        return None


def what_they_are(entries: Sequence[Method | FeatureLoss], kind: str) -> str:
    """Formats names and what they stand for as lines of text."""
    rows = [(each.name, each.summary) for each in entries]
    return text_table((kind, "description"), rows, texts=2)


def table(methods: Sequence[Method]) -> str:
    """Formats what methods cost and need as lines of text."""
    return _table("method", {each.name: _facts(each) for each in methods})


def table_of_losses(entries: Sequence[FeatureLoss]) -> str:
    """Formats feature losses as lines of text; two where it receives other things between exchanges."""
    rows = {}
    for entry in entries:
        rows[entry.name] = _facts_of_loss(entry)
        # One that needs a model of the agent's own keeps it between exchanges.
        if needs.own_models(entry.needs_with(2)):
            rows[f"{entry.name}, local steps"] = _facts_of_loss(entry, 2)
    return _table("feature loss", rows)


def _table(kind: str, rows: Mapping[str, Mapping[str, str]]) -> str:
    """A line for each name, with a column for each fact."""
    head = (kind, *next(iter(rows.values())))
    return text_table(head, [(name, *row.values()) for name, row in rows.items()], texts=len(head))


def _facts(method: Method) -> dict[str, str]:
    """What a method costs and needs, in words."""
    is_asynchronous = method.capabilities is not None and method.capabilities.how == "events"
    cost = None if is_asynchronous else COSTS.get(method.name) or _measure_if_possible(method)
    if is_asynchronous:
        sends = "to one neighbour at a time"
        costs = {
            "rounds": "none",
            "sends": sends,
            "gradients": "own pace",
            "CCL adds": "not supported",
        }
    elif cost is None:
        costs = dict.fromkeys(("rounds", "sends", "gradients", "CCL adds"), "not measured")
    else:
        sends = f"{cost.model_sizes:.2f}".rstrip("0").rstrip(".") + " P d"
        rounds = str(cost.exchanges)
        if method.ignores_graph and cost.exchanges:
            rounds, sends = "2 (N-1)", "2 P (N-1)/N"
        elif method.capabilities and method.capabilities.along_tree:
            rounds, sends = "2 R", f"at most {sends}"
        models = [] if cost.sends_models else ["P"]
        more = " + ".join([*models, *filter(None, (NEEDS[need].sends for need in _CCL.needs))])
        costs = {
            "rounds": rounds,
            "sends": sends if cost.exchanges else "nothing",
            "gradients": cost.gradients,
            "CCL adds": f"d forward, {f'({more})' if models else more} d",
        }
    return costs | {"graph": method.graph, "citation": method.reference}


def _facts_of_loss(entry: FeatureLoss, local_steps: int = 1) -> dict[str, str]:
    """Forward passes without gradient, what is sent beside models, what is kept, and more."""
    wanted = entry.needs_with(local_steps)
    own = needs.own_models(wanted)
    passes = ["d"] * needs.foreign(wanted) + [str(len(own))] * bool(own)
    sends = [f"{NEEDS[need].sends} d" for need in wanted if NEEDS[need].sends]
    keeps = [NEEDS[need].keeps for need in wanted if NEEDS[need].keeps and need not in own]
    keeps += [f"{len(own)} P"] if own and local_steps > 1 else []
    keeps += ["custom state"] if entry.memory is not None else []
    return {
        "forward passes": " + ".join(passes) or "0",
        "sends": " + ".join(sends) or "nothing",
        "stores": " + ".join(keeps) or "nothing",
        "options": " ".join(f"{name}={x:g}" for name, x in entry.options.items()) or "none",
        "citation": entry.reference,
        "receives": "; ".join(NEEDS[need].text for need in wanted) or "nothing",
    }


def details(method: Method) -> str:
    """All that is known about one method."""
    defaults = ", ".join(f"{name}={value}" for name, value in method.hyperparameters.items())
    return _details(method, _facts(method) | {"defaults": defaults}, settings.table())


def details_of_loss(entry: FeatureLoss) -> str:
    """All that is known about one feature loss."""
    facts, apart = _facts_of_loss(entry), _facts_of_loss(entry, 2)
    apart = {f"{k}, local steps": v for k, v in apart.items() if v != facts[k]}
    return _details(entry, facts | apart, settings.table_of_losses())


def _details(
    entry: Method | FeatureLoss,
    facts: Mapping[str, str],
    table: Mapping[str, Sequence[settings.Setting]],
) -> str:
    """A line for each fact, and the settings that are known."""
    lines = [f"{entry.name}: {entry.summary}", *(f"  {k + ':':<30}{v}" for k, v in facts.items())]
    for setting in table.get(entry.name, ()):
        values = ", ".join(f"{name}={value}" for name, value in setting.values.items())
        lines += [f"  {setting.name} ({setting.status}): {values}", f"    {setting.source}"]
    return "\n".join(lines)


def main(argv: Sequence[str] | None = None) -> int:
    """Prints the tables, or one method or loss in detail; returns the exit code."""
    values = FlagValues().define_texts(
        algorithm="name of a method to show in detail",
        feature_loss="name of a feature loss to show in detail",
    )

    def body() -> None:
        if values.algorithm is not None:
            print(details(algorithms.get(values.algorithm)))
        elif values.feature_loss is not None:
            print(details_of_loss(losses.get(values.feature_loss)))
        else:
            methods, entries = list(algorithms.REGISTRY.values()), list(losses.REGISTRY.values())
            print(what_they_are(methods, "method"), end="\n\n")
            print(what_they_are(entries, "feature loss"), end="\n\n")
            print(table(methods))
            print("\nP: model size; S: size of the class sums; d: number of neighbours")
            print("N: number of agents; R: radius of the graph\n")
            print(table_of_losses(entries))

    return commands.run(body, values, argv, __doc__)


def fitting_graph(method: Method) -> Topology | None:
    """The first small graph that a method accepts; None where it accepts none of these."""
    for name, agents in _GRAPHS:
        topology = graphs.make(name, agents, stochastic=method.stochastic)
        try:
            method.check(topology)
        except ValueError:
            continue
        return topology
    return None


if __name__ == "__main__":
    sys.exit(main())
