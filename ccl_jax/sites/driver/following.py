"""Lets slow real sites follow a neighbour, which sends them the updated model of every step.

`training.delegation` chooses the neighbours. A follower's optimizer state falls behind, so its source
adds that state to some of its messages. The follower also keeps the totals since then, and computes the
missing updates if a checkpoint or a recovery needs them. It therefore loses nothing if its source fails.
"""

import math
from typing import Any

import jax
import networkx as nx

from ccl_jax.sites._transport.formats import Arrays
from ccl_jax.sites.driver import balancing, replicas
from ccl_jax.sites.driver.meeting import Group
from ccl_jax.sites.driver.step import collectives
from ccl_jax.sites.driver.step.site_step import SiteStep
from ccl_jax.sites.driver.step.tree import Tree
from ccl_jax.training.state import TrainState
from ccl_jax.training.step_metrics import StepMetrics

PyTree = Any

MESSAGE = "updated model"


class Following:
    """A site's part in the delegation of updates, as a follower, a source, both or neither.

    Args:
      step: The site's step.
      group: Its group.
      state: A state, for its shapes.
      may_follow: Whether the method and the optimizer allow a site to skip updates.
      checkpoint_steps: The number of steps between checkpoints, or 0.
    """

    def __init__(
        self,
        step: SiteStep,
        group: Group,
        state: TrainState,
        may_follow: bool,
        checkpoint_steps: int,
    ) -> None:
        self._step, self._group, self._checkpoint_steps = step, group, checkpoint_steps
        # A resumed run can have another optimizer than the one that was timed.
        self._roster = group.call.roster if may_follow else []
        self._format = Arrays(
            replicas.specs_of(_updated(state)),
            prefix=len(jax.tree.leaves(state.params)),
            allows_non_finite=True,  # The task explains a divergence.
        )
        self._members: nx.Graph | None = None
        self._tree = Tree({}, {}, {})
        # The last state with a current optimizer, and what each step since then has received.
        self._base: TrainState | None = None
        self._totals: dict[int, Any] = {}
        self._last_whole_step: int | None = None

    def take_step(
        self, state: TrainState, item: PyTree, step: int, steps: int
    ) -> tuple[TrainState, StepMetrics]:
        """Takes the step after `step`, of so many `steps`, and passes the model on to followers."""
        tree, site = self._current_tree(), self._group.site
        followers, own = tree.children[site], None
        if site in tree.parents:
            if self._base is None or step == self._last_whole_step:
                self._base, self._totals = state, {}
            state, metrics, self._totals[step] = self._step.without_update(state, item)
        else:
            state, metrics = self._step(state, item)
            if followers:
                is_whole = self._is_whole_state_due(step + 1, steps)
                own = replicas.unstacked(_updated(state) if is_whole else state.params)
        received = collectives.pass_down(self._group, MESSAGE, tree, self._format, own, followers)
        if received is None:
            return state, metrics
        if len(received) == len(self._format.specs):
            self._last_whole_step = step + 1
        params, algorithm = replicas.with_leading(received, _updated(state))
        return state._replace(params=params, algorithm=algorithm), metrics

    def catch_up(self, state: TrainState) -> TrainState:
        """Returns the state after the last completed step, with an optimizer that is up to date."""
        repeated, totals, last_whole_step = self._base, self._totals, self._last_whole_step
        self._base, self._totals, self._last_whole_step = None, {}, None
        if repeated is None or int(state.step) == last_whole_step:
            return state
        for step in range(int(repeated.step), int(state.step)):
            repeated = self._step.repeat_update(repeated, totals[step])
        return state._replace(algorithm=repeated.algorithm)

    def _current_tree(self) -> Tree:
        """Returns the forest in which each follower's parent is its source."""
        group = self._group
        if self._members is group.members:
            return self._tree
        self._members = group.members
        plan = balancing.plan(self._roster, self._members)
        source = plan.sources.get(group.site)
        if source is not None and source != self._tree.parents.get(group.site):
            name = group.call.connection.names[source]
            group.call.log.note(
                f"This site skips the optimizer's update, and receives the model from {name}."
            )
        children = {x: [y for y in plan.sources if plan.sources[y] == x] for x in plan.depths}
        self._tree = Tree(plan.sources, children, plan.depths)
        return self._tree

    def _is_whole_state_due(self, step: int, steps: int) -> bool:
        """On average, the optimizer's state takes at most as many bytes as the model."""
        sizes, every = [x.nbytes for x in self._format.specs], self._checkpoint_steps
        model = sum(sizes[: self._format.prefix])
        interval = max(1, math.ceil(sum(sizes) / model - 1))
        # A follower needs its state for checkpoints, and at the end.
        return bool(every and step % every == 0) or (steps - step) % interval == 0


def _updated(state: TrainState) -> tuple[PyTree, PyTree]:
    return state.params, state.algorithm
