"""Hands a site's state to its neighbours, and keeps the models of exact averages identical.

Such methods exchange only gradients, so a difference between two models would never shrink. One arises
if processors round differently, or if a restarted site repeats a step with other noise. Each site
therefore sends a checksum to its parent in the tree before every exchange. If it differs from the
parent's, the parent sends its state after the step. Both messages travel with the sum, and add no round.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

import jax
import numpy as np

from ccl_jax import trees
from ccl_jax.algorithms.diloco import DilocoState
from ccl_jax.privacy.centring import CENTRE
from ccl_jax.sites._transport.formats import Arrays, Json, Spec
from ccl_jax.sites.driver import fingerprints
from ccl_jax.sites.driver.group import Group, Offer
from ccl_jax.sites.driver.step.exchange import Exchange, Tree
from ccl_jax.training.step import TrainState

PyTree = Any

# Different processors disagree after every step, and a state can be ten times as large as a gradient.
_STEPS_BETWEEN_RESTORATIONS = 20

_CHECKSUM = Json(lambda value: isinstance(value, str), max_bytes=100)


def to_arrays(state: TrainState) -> list[np.ndarray]:
    """Returns the model and optimizer state of a site's first agent."""
    return _of_first_agent(_transferred(state))


def from_arrays(arrays: Sequence[np.ndarray], state: TrainState) -> TrainState:
    """Gives all agents of a state the result of a neighbour's `to_arrays`."""
    leaves, structure = jax.tree.flatten(_transferred(state))
    stacked = [np.broadcast_to(x, like.shape) for x, like in zip(arrays, leaves, strict=True)]
    params, model_state, algorithm, kept = jax.tree.unflatten(structure, stacked)
    return state._replace(
        params=params, model_state=model_state, algorithm=algorithm, kept=state.kept | kept
    )


def checksum(state: TrainState) -> str:
    """Returns a checksum of the common model. A different optimizer state changes it a step later."""
    return fingerprints.digest(_common_model(state))


def is_replaceable(state: TrainState) -> bool:
    """Whether a site of a group loses nothing if it continues with a neighbour's state."""
    has_own_parts = state.kept.keys() - {CENTRE} or jax.tree.leaves(state.memory.messages)
    return not has_own_parts and not isinstance(state.algorithm, DilocoState)


def follow(group: Group, offers: Mapping[int, Offer], leader: int, state: TrainState) -> TrainState:
    """Passes the state of the leader of a new group to the sites that have another one."""
    wanted = (offers[leader].step, offers[leader].checksum)
    behind = [site for site, offer in offers.items() if (offer.step, offer.checksum) != wanted]
    tree = Tree.of(group.members, leader)
    new = _pass_down(group, tree, _format_of(state), state, behind, forwards=False)
    if new is state or not isinstance(state.algorithm, DilocoState):
        return new
    # The neighbour's local steps since the last exchange must not enter the next average twice.
    own, received = state.algorithm, new.algorithm
    if offers[group.here[0]].step == offers[leader].step and own.samples.any():
        return state._replace(algorithm=received._replace(inner=own.inner, samples=own.samples))
    algorithm = received._replace(samples=np.zeros_like(own.samples))
    return new._replace(params=received.common, algorithm=algorithm)


class Verifier:
    """Compares this site's model with those of its children, and restores the models that differ."""

    def __init__(self, group: Group, on_restored: Callable[[int], None]) -> None:
        self._group, self._on_restored = group, on_restored
        self._next_restoration = 0
        self._format: Arrays | None = None

    def compare(self, state: TrainState, is_last: bool = False) -> list[int]:
        """Returns the children whose model differs from that of this site."""
        (site,), tree = self._group.here, self._group.tree
        own = checksum(state) if is_last else fingerprints.quick_digest(_common_model(state))
        outgoing = dict.fromkeys(tree.up(site), (_CHECKSUM, own))
        received = self._group.swap("checksum", outgoing, dict.fromkeys(tree.down(site), _CHECKSUM))
        return [child for (_, child), theirs in received.items() if theirs != own]

    def restore(self, state: TrainState, children: list[int], is_last: bool = False) -> TrainState:
        """Sends the state to these children if that is due; returns the parent's, if it sends one."""
        step = int(state.step)
        if step < self._next_restoration and not is_last:
            children = []
        group, self._format = self._group, self._format or _format_of(state)
        restored = _pass_down(group, group.tree, self._format, state, children, forwards=True)
        if children or restored is not state:
            self._next_restoration = step + _STEPS_BETWEEN_RESTORATIONS
        if restored is state:
            return state
        self._on_restored(step)
        if isinstance(state.algorithm, DilocoState):  # Its inner optimizer is meant to differ.
            algorithm = restored.algorithm._replace(inner=state.algorithm.inner)
            return restored._replace(algorithm=algorithm)
        return restored


def _pass_down(
    exchange: Exchange,
    tree: Tree,
    format: Arrays,
    state: TrainState,
    receivers: Collection[int],
    forwards: bool,
) -> TrainState:
    """Returns the parent's state if it sends one, and sends the result to the children in `receivers`.

    With `forwards`, the parent's state goes to all children.
    """
    (site,) = exchange.here
    for depth in range(tree.height):
        children = tree.down(site) if depth == tree.depths[site] else []
        parent = tree.up(site) if depth + 1 == tree.depths[site] else []
        outgoing = {
            edge: (format, to_arrays(state) if edge[1] in receivers else None) for edge in children
        }
        for arrays in exchange.swap("state", outgoing, dict.fromkeys(parent, format)).values():
            if arrays is not None:
                state = from_arrays(arrays, state)
                receivers = tree.parents.keys() if forwards else receivers
    return state


def _common_model(state: TrainState) -> list[Any]:
    """Returns the first agent's model. If it is the only one, it stays on its devices."""
    is_diloco = isinstance(state.algorithm, DilocoState)
    model = state.algorithm.common if is_diloco else state.params
    leaves = jax.tree.leaves(model)
    return leaves if len(leaves[0]) == 1 else _of_first_agent(model)


def _format_of(state: TrainState) -> Arrays:
    return Arrays(tuple(map(Spec.of, to_arrays(state))), is_optional=True)


def _transferred(state: TrainState) -> PyTree:
    """The other parts describe a site's own data or links."""
    centre = {name: value for name, value in state.kept.items() if name == CENTRE}
    return state.params, state.model_state, state.algorithm, centre


def _of_first_agent(tree: PyTree) -> list[np.ndarray]:
    return jax.tree.leaves(trees.map_stacked(lambda x: x[0], jax.device_get(tree)))
