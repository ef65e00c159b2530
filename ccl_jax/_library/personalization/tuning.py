"""Fine-tunes a model on some examples of one agent, without a learning rate from the user.

The learning rate of the joint training belongs to its optimizer and its number of agents, so it cannot
be reused. The steps are instead normalized gradients with momentum, whose length a line search finds.
They depend neither on the scale of the loss nor on that of the parameters.
"""

from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from ccl_jax._library.personalization import passes
from ccl_jax._library.personalization.passes import Agent, Task
from ccl_jax.training.scorer import Variables

PyTree = Any

STEPS = 100

# The lengths that the line search tries, as fractions of the norm of the parameters.
_LENGTHS = 0.1 / 2 ** np.arange(16, dtype=np.float32)
_SEARCH_BATCHES = 4
# Momentum is stable with longer steps than a single gradient.
_LENGTH_FACTOR = 4

# Normalized steps do not shrink with the gradient, so on separable examples only this limits the change.
# It is a fraction of the norm of the parameters.
_LARGEST_CHANGE = 0.5

# The average starts at 0, which makes the first steps a warm-up.
_DIRECTION = optax.ema(0.9, debias=False)


def step_length(agent: Agent, trained: PyTree, rows: np.ndarray, rng: np.random.Generator) -> float:
    """Returns a multiple of the length at which one step lowers the loss of its own batch the most."""
    batches = (_draw(agent, rows, rng) for _ in range(_SEARCH_BATCHES))
    searches = [_search(agent.task, trained, agent.variables, batch) for batch in batches]
    lengths, losses = np.mean(searches, axis=0)
    return _LENGTH_FACTOR * float(lengths[np.where(np.isnan(losses), np.inf, losses).argmin()])


def fine_tune(
    agent: Agent, trained: PyTree, rows: np.ndarray, length: float, rng: np.random.Generator
) -> PyTree:
    """Returns the change of the trainable parameters after `STEPS` steps on some examples."""
    tuned, state = trained, _DIRECTION.init(trained)
    for step in range(STEPS):
        factor = 1 - step / STEPS
        batch = _draw(agent, rows, rng)
        tuned, state = _step(agent.task, tuned, state, agent.variables, batch, factor * length)
    return _limited_change(tuned, trained)


@jax.jit
def _limited_change(tuned: PyTree, trained: PyTree) -> PyTree:
    change = optax.tree.sub(tuned, trained)
    return optax.projections.projection_l2_ball(change, _LARGEST_CHANGE * _norm_or_one(trained))


def _norm_or_one(tree: PyTree) -> jax.Array:
    norm = optax.tree.norm(tree)
    return jnp.where(norm > 0, norm, 1)


def _draw(agent: Agent, rows: np.ndarray, rng: np.random.Generator) -> Any:
    return agent.batch(rng.choice(rows, min(len(rows), agent.batch_size), replace=False))


def _unit_gradient(task: Task, trained: PyTree, variables: Variables, batch: Any) -> PyTree:
    gradient = jax.grad(passes.mean_loss, argnums=1)(task, trained, variables, batch)
    return optax.tree.scale(1 / _norm_or_one(gradient), gradient)


@passes.compiled
def _search(
    task: Task, trained: PyTree, variables: Variables, batch: Any
) -> tuple[jax.Array, jax.Array]:
    """Returns the absolute lengths, and the loss after a step of each."""
    direction = _unit_gradient(task, trained, variables, batch)
    lengths = _LENGTHS * _norm_or_one(trained)

    def loss_after(length: jax.Array) -> jax.Array:
        moved = optax.tree.add_scale(trained, -length, direction)
        return passes.mean_loss(task, moved, variables, batch)

    return lengths, jax.lax.map(loss_after, lengths)


@passes.compiled
def _step(
    task: Task, trained: PyTree, state: Any, variables: Variables, batch: Any, length: float
) -> tuple[PyTree, Any]:
    direction, state = _DIRECTION.update(_unit_gradient(task, trained, variables, batch), state)
    return optax.tree.add_scale(trained, -length, direction), state
