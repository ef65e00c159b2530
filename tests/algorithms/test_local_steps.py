"""Local steps: how long a method's steps are where agents exchange in every second or third step."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from ccl_jax import algorithms, graphs
from ccl_jax.network import Faults, Network
from tests.algorithms.quadratics import Quadratics, first_state

AGENTS, LR = 5, 0.5

# On a ring of 5, w_ii is 1/3 and the margin 1/2: 1/3 + 1/2 (1 - 1/3).
LENGTHS = {"cga": 2 / 3, "comp-cga": 2 / 3}
GRAPHS = {"fedavg": "star"}


def step_lengths(name: str, steps: int, **network) -> np.ndarray:
    """`[steps, agents]`: what is taken off a parameter whose gradient is 1, in learning rates."""
    method = algorithms.get(name)
    graph = graphs.make(GRAPHS.get(name, "ring"), AGENTS, stochastic=method.stochastic)
    network = Network(graph, **network)
    plain = {"momentum": 0.0, "weight_decay": 0.0}
    plain |= {"outer_learning_rate": 1.0, "outer_momentum": 0.0}
    # The baselines have no named optimizer by default, and then use SGD already.
    if method.hyperparameters.get("optimizer") is not None:
        plain["optimizer"] = "sgd"
    algorithm = algorithms.create(
        name, **{k: plain[k] for k in plain if k in method.hyperparameters}
    )
    ones = jnp.ones((AGENTS, 1))

    def advance(carry, t):
        x, state, memory = carry
        talk = network.round(t, memory)
        new = algorithms.advance(
            algorithm,
            x,
            state,
            talk,
            jnp.float32(LR),
            lambda at, models: (ones, None),
            lambda models: talk.cross(lambda model, data: data, models, ones),
        )
        return (new.params, new.state, talk.memory()), (x - new.params)[:, 0] / LR

    x = jnp.zeros((AGENTS, 1))
    state = first_state(algorithm, x, network)
    carry = x, state, network.start(lambda talk: None)
    return jax.jit(lambda carry: jax.lax.scan(advance, carry, jnp.arange(steps))[1])(carry)


# RelaySGD averages models of earlier exchanges: its agents differ even where gradients do not.
TAKE_LOCAL_STEPS = [
    name
    for name, method in algorithms.REGISTRY.items()
    if method.capabilities and method.capabilities.rarely and name != "relaysgd"
]


@pytest.mark.slow_except("qg-dsgdm-n-2")
@pytest.mark.parametrize("local_steps", [2, 3])
@pytest.mark.parametrize("name", TAKE_LOCAL_STEPS)
def test_equal_gradients_give_equal_steps(name, local_steps):
    """Agents stay equal then, and an exchange changes nothing."""
    coins = 0 if algorithms.get(name).capabilities.by_chance else None
    lengths = step_lengths(name, 6, local_steps=local_steps, coins=coins)
    np.testing.assert_allclose(lengths, LENGTHS.get(name, 1.0), rtol=0, atol=1e-3)


@pytest.mark.parametrize("name", ["qg-dsgdm-n", "decentlam"])
def test_momentum_of_gossip_does_not_drive_agents_apart(name):
    """Where it took up the gossip of five steps as that of one, they were 1e8 apart after 100 steps."""
    quadratics = Quadratics(agents=8, size=3, seed=0, local_steps=5)
    end = quadratics.run(algorithms.create(name), [0.05] * 200)[-1]
    # They stay within what their own minima are apart.
    assert np.ptp(end, axis=0).max() < np.ptp(quadratics.minimum, axis=0).max()


@pytest.mark.parametrize("name", ["cga", "ngc"])
def test_lost_messages_do_not_lengthen_steps(name):
    lengths = step_lengths(name, 6, faults=Faults(drop=0.5))
    np.testing.assert_allclose(lengths, LENGTHS.get(name, 1.0), rtol=0, atol=1e-5)
