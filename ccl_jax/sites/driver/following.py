"""Lets slow real sites follow a neighbour, which sends them the updated model of every step.

`training.delegation` chooses the neighbours. A follower's optimizer state falls behind, so its source
adds that state to some of its messages. The follower also keeps the totals since then, and computes the
missing updates if a checkpoint or a recovery needs them. It therefore loses nothing if its source fails.
"""

import math
from collections.abc import Callable
from typing import Any

import jax
import networkx as nx

from ccl_jax.sites._transport.formats import Arrays, Spec
from ccl_jax.sites.driver import balancing, replicas
from ccl_jax.sites.driver.group import Group
from ccl_jax.sites.driver.position import Position
from ccl_jax.sites.driver.step.tree import Tree
from ccl_jax.sites.driver.task import PyTree, Task
from ccl_jax.training.state import TrainState
from ccl_jax.training.step_metrics import StepMetrics

MESSAGE = "updated model"


class Following:
    """A site's part in the delegation of updates, as a follower, a source, both or neither.

    Args:
      task: The task.
      group: The open links.
      position: The site's position.
      note: Tells the user whom this site follows.
    """

    def __init__(
        self, task: Task, group: Group, position: Position, note: Callable[[str], None]
    ) -> None:
        self._task, self._group, self._position, self._note = task, group, position, note
        (self._site,) = group.here
        # A resumed run can have another optimizer than the one that was timed.
        may_follow = balancing.may_follow(task, position.state)
        self._roster = group.process.roster.agreed if may_follow else []
        self._format = Arrays(
            tuple(map(Spec.of, replicas.of_first_agent(_updated(position.state)))),
            prefix=len(jax.tree.leaves(position.state.params)),
            allows_non_finite=True,  # The task explains a divergence.
        )
        self._members: nx.Graph | None = None
        self._tree = Tree({}, {}, {})
        # The last state with a current optimizer, and what each step since then has received.
        self._base: TrainState | None = None
        self._totals: dict[int, Any] = {}
        self._last_whole_step: int | None = None

    @property
    def is_follower(self) -> bool:
        """Whether this site skips its updates in the current group."""
        return self._site in self._current_tree().parents

    def take_step(self, item: PyTree) -> tuple[TrainState, StepMetrics]:
        """Takes a follower's step, whose state still needs `pass_on`."""
        step, state = self._position.step, self._position.state
        if self._base is None or step == self._last_whole_step:
            self._base, self._totals = state, {}
        state, metrics, self._totals[step] = self._task.step.without_update(state, item)
        return state, metrics

    def pass_on(self, state: TrainState) -> TrainState:
        """Receives the new model from this site's source, and sends it to its followers, if any."""
        tree, step = self._current_tree(), self._position.step + 1
        followers, own = tree.children[self._site], None
        if followers and not self.is_follower:
            is_whole = self._is_whole_state_due(step)
            own = replicas.of_first_agent(_updated(state) if is_whole else state.params)
        received = replicas.pass_down(self._group, MESSAGE, tree, self._format, own, followers)
        if received is None:
            return state
        if len(received) == len(self._format.specs):
            self._last_whole_step = step
        params, algorithm = replicas.with_leading(received, _updated(state))
        return state._replace(params=params, algorithm=algorithm)

    def catch_up(self) -> None:
        """Brings the optimizer state of the position up to date."""
        if self._base is not None:
            self._position.revise(self._with_current_optimizer)
        self._base, self._totals, self._last_whole_step = None, {}, None

    def _with_current_optimizer(self, state: TrainState) -> TrainState:
        if int(state.step) == self._last_whole_step:
            return state
        repeated = self._base
        assert repeated is not None
        for step in range(int(repeated.step), int(state.step)):
            repeated = self._task.step.repeat_update(repeated, self._totals[step])
        return state._replace(algorithm=repeated.algorithm)

    def _current_tree(self) -> Tree:
        """Returns the forest in which each follower's parent is its source."""
        if self._members is self._group.members:
            return self._tree
        self._members = self._group.members
        plan = balancing.plan(self._roster, self._members)
        source = plan.sources.get(self._site)
        if source not in (None, self._tree.parents.get(self._site)):
            name = self._task.names[source]
            self._note(
                f"This site skips the optimizer's update, and receives the model from {name}."
            )
        children = {x: [y for y in plan.sources if plan.sources[y] == x] for x in plan.depths}
        self._tree = Tree(plan.sources, children, plan.depths)
        return self._tree

    def _is_whole_state_due(self, step: int) -> bool:
        """On average, the optimizer's state takes at most as many bytes as the model."""
        sizes, every = [x.nbytes for x in self._format.specs], self._task.checkpoint_steps
        model = sum(sizes[: self._format.prefix])
        interval = max(1, math.ceil(sum(sizes) / model - 1))
        # A follower needs its state for checkpoints, and saves the one before the last step.
        is_checkpoint = every and step % every == 0
        return bool(is_checkpoint) or (self._task.steps - 1 - step) % interval == 0


def _updated(state: TrainState) -> tuple[PyTree, PyTree]:
    return state.params, state.algorithm
