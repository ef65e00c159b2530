"""Hands a site's state to its neighbours, and keeps the models of exact averages identical.

Such methods exchange only gradients, so a difference between two models would never shrink. One arises
if processors round differently. Each site therefore adds a checksum of its model to every sum, whose
total tells all sites whether the models are equal. If they are not, the sites regularly compare their
checksums along one tree, and a parent sends its model to each child that differs.

The optimizer state can be ten times as large, and normally needs no repair: all sites compute it from
the same sums, so its rounding errors do not grow.
"""

import math
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

import jax
import numpy as np

from ccl_jax import trees
from ccl_jax.algorithms.diloco import DilocoState
from ccl_jax.network import CustomCompressor
from ccl_jax.network.traffic import message_bytes
from ccl_jax.privacy.centring import CENTRE
from ccl_jax.sites._transport.formats import Arrays, Json, Spec
from ccl_jax.sites.driver import fingerprints
from ccl_jax.sites.driver.group import Group, Offer
from ccl_jax.sites.driver.step.exchange import Exchange
from ccl_jax.sites.driver.step.sums import Attachment
from ccl_jax.sites.driver.step.sweeps import Sweeps
from ccl_jax.sites.driver.step.tree import Edge, Tree
from ccl_jax.sites.driver.task import Task
from ccl_jax.training.objective import CLASS_WEIGHTS
from ccl_jax.training.state import TrainState

PyTree = Any

# Different processors disagree after every step, so restorations are limited to this part of the bytes.
_RESTORATION_SHARE = 0.05

# Different models are compared after this many exchanges. The steps are fixed, so that a restarted site
# expects the same messages as its neighbours.
_EXCHANGES_PER_COMPARISON = 20

_CHECKSUM = Json(lambda value: isinstance(value, str), max_bytes=100)


def of_first_agent(tree: PyTree) -> list[np.ndarray]:
    """Returns the leaves of a site's first agent."""
    return jax.tree.leaves(trees.map_stacked(lambda x: x[0], jax.device_get(tree)))


def with_leading(arrays: Sequence[np.ndarray], tree: PyTree) -> PyTree:
    """Replaces the first leaves of all agents by those of one agent."""
    leaves, structure = jax.tree.flatten(tree)
    for k, array in enumerate(arrays):
        leaves[k] = np.broadcast_to(array, leaves[k].shape)
    return jax.tree.unflatten(structure, leaves)


def to_arrays(state: TrainState) -> list[np.ndarray]:
    """Returns the model and optimizer state of a site's first agent."""
    return of_first_agent(_transferred(state))


def from_arrays(arrays: Sequence[np.ndarray], state: TrainState) -> TrainState:
    """Gives all agents of a state the result of a neighbour's `to_arrays`, or its leading part."""
    params, model_state, algorithm, kept = with_leading(arrays, _transferred(state))
    return state._replace(
        params=params, model_state=model_state, algorithm=algorithm, kept=state.kept | kept
    )


def checksum(state: TrainState) -> str:
    """Returns a checksum of the common model. A different optimizer state changes it a step later."""
    return fingerprints.digest(_common_model(state))


def common_entries(state: TrainState) -> dict[str, PyTree]:
    """Returns the entries of `state.kept` that all sites compute together at the start of a run."""
    return {name: state.kept[name] for name in (CENTRE, CLASS_WEIGHTS) if name in state.kept}


def is_replaceable(state: TrainState) -> bool:
    """Whether a site of a group loses nothing if it continues with a neighbour's state."""
    has_own_parts = state.kept.keys() - common_entries(state) or jax.tree.leaves(
        state.memory.messages
    )
    return not has_own_parts and not isinstance(state.algorithm, DilocoState)


def follow(group: Group, offers: Mapping[int, Offer], leader: int, state: TrainState) -> TrainState:
    """Passes the state of the leader of a new group to the sites that have another one."""
    wanted = (offers[leader].step, offers[leader].checksum)
    behind = [site for site, offer in offers.items() if (offer.step, offer.checksum) != wanted]
    tree = Tree.of(group.members, leader)
    arrays = pass_down(group, "state", tree, _format_of(state), to_arrays(state), behind)
    if arrays is None:
        # An old state with the leader's step number could replace the states of all other sites.
        assert group.here[0] not in behind, "The state of the leader has not arrived."
        return state
    new = from_arrays(arrays, state)
    if not isinstance(state.algorithm, DilocoState):
        return new
    # The neighbour's local steps since the last exchange must not enter the next average twice.
    own, received = state.algorithm, new.algorithm
    if offers[group.here[0]].step == offers[leader].step and own.samples.any():
        return state._replace(algorithm=received._replace(inner=own.inner, samples=own.samples))
    algorithm = received._replace(samples=np.zeros_like(own.samples))
    return new._replace(params=received.common, algorithm=algorithm)


class Verifier:
    """Compares this site's model with those of the others, and restores the models that differ.

    Args:
      task: The task.
      group: The open links.
      state: A state, for its shapes.
      on_restored: Is called with the step after which this site's model was replaced.
    """

    def __init__(
        self, task: Task, group: Group, state: TrainState, on_restored: Callable[[int], None]
    ) -> None:
        self._task, self._group, self._on_restored = task, group, on_restored
        self._format = _format_of(state)
        network = task.step.network
        assert not isinstance(network.compressor, CustomCompressor)  # Sites refuse these.
        size_of = network.compressor.message_bytes if network.compressor else message_bytes
        self._step_bytes = size_of(state.params, lead=1) / network.local_steps
        interval = self._steps_to_afford(self._format.specs[: self._format.prefix])
        # SOAP's models diverge mostly in the first steps, while its factors are singular. A run that can
        # afford a restoration therefore makes the first one early.
        self._next_restoration = 0 if interval < task.steps else interval
        self._steps_per_comparison = _EXCHANGES_PER_COMPARISON * network.local_steps
        self._has_difference = False

    def before_exchange(self, state: TrainState, on_difference: Callable[[], None]) -> None:
        """Compares the models with the next sum, and calls a function if they differ."""
        digest = fingerprints.quick_digest(_common_model(state))
        own = np.array([int(digest[:16], 16)], np.uint64)

        def check(total: np.ndarray) -> None:
            self._has_difference = bool(total != own * np.uint64(len(self._group.members)))
            if self._has_difference:
                on_difference()

        self._has_difference = False
        self._task.step.sums.attachment = Attachment(own, check)

    def may_compare_after(self, step: int) -> bool:
        """Whether `after_exchange` may send messages after this number of steps."""
        return step % self._steps_per_comparison == 0

    def after_exchange(self, state: TrainState) -> TrainState:
        """Returns the state with the parent's model, if that differs and a restoration is due."""
        if self._has_difference and self.may_compare_after(int(state.step)):
            return self._restore(state, is_last=False)
        return state

    def at_end(self, state: TrainState) -> TrainState:
        """Returns the state with the model of the root."""
        return self._restore(state, is_last=True)

    def _restore(self, state: TrainState, is_last: bool) -> TrainState:
        """Sends the model to children that differ if that is due, and adopts the parent's."""
        children = self._differing_children(checksum(state))
        step, group = int(state.step), self._group
        can_afford = step + self._steps_per_comparison / 2 >= self._next_restoration
        is_due = bool(children) and (is_last or can_afford)
        offered = self._arrays_to_send(state) if is_due else None
        received = pass_down(
            group, "state", group.tree, self._format, offered, children, forwards=True
        )
        if arrays := received or offered:
            self._next_restoration = step + self._steps_to_afford(arrays)
        if received is None:
            return state
        self._on_restored(step)
        restored = from_arrays(received, state)
        if isinstance(state.algorithm, DilocoState):  # Its inner optimizer is meant to differ.
            algorithm = state.algorithm._replace(common=jax.tree.map(np.copy, restored.params))
            return restored._replace(algorithm=algorithm)
        return restored

    def _differing_children(self, own: str) -> list[int]:
        here, tree = self._group.here, self._group.tree
        outgoing = dict.fromkeys(tree.up(here), (_CHECKSUM, own))
        incoming = dict.fromkeys(tree.down(here), _CHECKSUM)
        received = self._group.swap("checksum", outgoing, incoming, self._group.of_steps)
        return [child for (_, child), theirs in received.items() if theirs != own]

    def _arrays_to_send(self, state: TrainState) -> list[np.ndarray]:
        model = (state.params, state.model_state)
        # The result of a schedule-free optimizer, for example, also depends on its state.
        is_result = _leaf_digests(self._task.models(state)) == _leaf_digests(model)
        if is_result or isinstance(state.algorithm, DilocoState):
            return of_first_agent(model)
        return to_arrays(state)

    def _steps_to_afford(self, arrays: Sequence[np.ndarray | Spec]) -> int:
        return math.ceil(sum(x.nbytes for x in arrays) / self._step_bytes / _RESTORATION_SHARE)


def pass_down(
    exchange: Exchange,
    name: str,
    tree: Tree,
    format: Arrays,
    own: list[np.ndarray] | None,
    receivers: Collection[int],
    forwards: bool = False,
) -> list[np.ndarray] | None:
    """Returns the parent's arrays, if any, and sends them or else `own` to the children in `receivers`.

    With `forwards`, the parent's arrays go to all children.
    """
    received = None

    def message(edge: Edge) -> list[np.ndarray] | None:
        is_receiver = edge[1] in receivers or (forwards and received is not None)
        return (received or own) if is_receiver else None

    for _, arrays in Sweeps(exchange, name, tree, True, exchange.of_steps).down(format, message):
        received = arrays
    return received


def _leaf_digests(tree: PyTree) -> set[str]:
    return {fingerprints.digest([x]) for x in jax.tree.leaves(tree)}


def _common_model(state: TrainState) -> list[Any]:
    """Returns the first agent's model. If it is the only one, it stays on its devices."""
    is_diloco = isinstance(state.algorithm, DilocoState)
    model = state.algorithm.common if is_diloco else state.params
    leaves = jax.tree.leaves(model)
    return leaves if len(leaves[0]) == 1 else of_first_agent(model)


def _format_of(state: TrainState) -> Arrays:
    """The format of the whole state, or only its model."""
    model_leaves = len(jax.tree.leaves((state.params, state.model_state)))
    return Arrays(tuple(map(Spec.of, to_arrays(state))), is_optional=True, prefix=model_leaves)


def _transferred(state: TrainState) -> PyTree:
    """The other parts describe a site's own data or links."""
    return state.params, state.model_state, state.algorithm, common_entries(state)
