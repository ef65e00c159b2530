"""Models with dropout: each agent and step has a mask of its own, wherever the agents are."""

import jax
import jax.numpy as jnp
import numpy as np
from flax import linen as nn

from ccl_jax import algorithms, graphs, training
from ccl_jax.devices import parallel
from ccl_jax.network import Network
from ccl_jax.training import Objective
from tests.support.tiny import CLASSES, IMAGE, batch


class Dropping(nn.Module):
    """Learns from the pixels that it is shown."""

    @nn.compact
    def __call__(self, images, train):
        pixels = images.reshape(images.shape[0], -1)
        features = nn.Dropout(0.5, deterministic=not train)(pixels)
        return features, nn.Dense(CLASSES, use_bias=False)(features)


def run(devices, steps=2):
    """What each agent's kernel changes by in each step, from equal models and on equal images."""
    network, plan = Network(graphs.make("ring", 4), devices=devices), parallel.Plan(devices)
    # Without gossip: what differs between agents comes of their masks.
    algorithm, objective = algorithms.create("isolated"), Objective(CLASSES)
    model = Dropping()
    made = training.make_step(model, algorithm, network, objective, lambda t: jnp.float32(0.1))
    key = jax.random.key(3)
    state = plan.put(training.init_state(model, algorithm, network, objective, IMAGE, key))
    one = jax.tree.map(lambda x: x[:1].repeat(4, axis=0), batch(4, 1))
    kernel = lambda: np.asarray(plan.fetch(state.params)["Dense_0"]["kernel"])
    step, found = jax.jit(plan.wrap(made)), [kernel()]
    for _ in range(steps):
        state, _ = step(state, plan.put(one))
        found.append(kernel())
    return np.diff(found, axis=0)


def test_masks_are_of_agent_and_step_and_not_of_devices():
    changes = run(1)
    learned_from = np.abs(changes).sum(axis=3) > 1e-4  # [steps, agents, pixels]
    assert len({tuple(pixels) for pixels in learned_from.reshape(8, -1)}) == 8
    np.testing.assert_allclose(run(2), changes, rtol=1e-5, atol=1e-6)
