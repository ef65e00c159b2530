"""Hands a site's state to its neighbours, and keeps the models of exact averages identical.

Such methods exchange only gradients, so a difference between two models would never shrink. One arises
if processors round differently. Each site therefore adds a checksum of its model to every sum, whose
total tells all sites whether the models are equal. If they are not, the sites regularly compare their
checksums along one tree, and a parent sends its model to each child that differs.

The optimizer state can be ten times as large, and normally needs no repair: all sites compute it from
the same sums, so its rounding errors do not grow.
"""

import math
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from ccl_jax import trees
from ccl_jax.algorithms.diloco import DilocoState
from ccl_jax.network import custom_compressor
from ccl_jax.network.traffic import message_bytes
from ccl_jax.privacy.centring import CENTRE
from ccl_jax.sites._transport.formats import Arrays, Json, Spec
from ccl_jax.sites.driver import fingerprints
from ccl_jax.sites.driver.step import collectives
from ccl_jax.sites.driver.step.exchange import Exchange
from ccl_jax.sites.driver.step.site_step import SiteStep
from ccl_jax.sites.driver.step.sums import Attachment
from ccl_jax.sites.driver.step.tree import Tree, shallowest
from ccl_jax.training.state import TrainState

PyTree = Any

# Different processors disagree after every step, so restorations are limited to this part of the bytes.
_RESTORATION_SHARE = 0.05

# Different models are compared after this many exchanges.
_EXCHANGES_PER_COMPARISON = 20

_CHECKSUM = Json(lambda value: isinstance(value, str), max_bytes=100)


def unstacked(tree: PyTree) -> list[np.ndarray]:
    """Returns the leaves without their agents axis."""
    return jax.tree.leaves(trees.map_stacked(lambda x: x[0], jax.device_get(tree)))


def specs_of(tree: PyTree) -> tuple[Spec, ...]:
    """Returns the shapes and dtypes of the `unstacked` leaves."""
    shapes = trees.map_stacked(lambda x: jax.ShapeDtypeStruct(x.shape[1:], x.dtype), tree)
    return tuple(map(Spec.of, jax.tree.leaves(shapes)))


def with_leading(arrays: Sequence[np.ndarray], tree: PyTree) -> PyTree:
    """Replaces the first leaves of a tree by arrays without an agents axis."""
    leaves, structure = jax.tree.flatten(tree)
    for k, array in enumerate(arrays):
        leaves[k] = np.broadcast_to(array, leaves[k].shape)
    return jax.tree.unflatten(structure, leaves)


def to_arrays(state: TrainState) -> list[np.ndarray]:
    """Returns the model and optimizer state of a site."""
    return unstacked(_transferred(state))


def from_arrays(arrays: Sequence[np.ndarray], state: TrainState) -> TrainState:
    """Gives a state the result of a neighbour's `to_arrays`, or its leading part."""
    params, model_state, algorithm, kept = with_leading(arrays, _transferred(state))
    return state._replace(
        params=params, model_state=model_state, algorithm=algorithm, kept=state.kept | kept
    )


def checksum(state: TrainState) -> str:
    """Returns a checksum of the common model. A different optimizer state changes it a step later."""
    return fingerprints.digest(_common_model(state))


def common_entries(state: TrainState) -> dict[str, PyTree]:
    """Returns the entries of `state.kept` that all sites compute together at the start of a run."""
    return {name: state.kept[name] for name in state.kept.keys() & {CENTRE}}


def is_replaceable(state: TrainState) -> bool:
    """Whether a site of a group loses nothing if it continues with a neighbour's state."""
    has_own_parts = state.kept.keys() - common_entries(state) or jax.tree.leaves(
        state.memory.messages
    )
    return not has_own_parts and not isinstance(state.algorithm, DilocoState)


def copy_state(
    exchange: Exchange, leader: int, lacking: Sequence[int], state: TrainState
) -> TrainState:
    """Gives each member that is `lacking` the state of its parent in the leader's tree.

    Such a member passes its initial state, and the others pass the state of the step that they share.
    """
    tree, format = Tree.of(exchange.members, leader), _format_of(state)
    arrays = collectives.pass_down(exchange, "state", tree, format, to_arrays(state), lacking)
    if exchange.site not in lacking:
        return state
    # The initial state with the leader's step number could later replace those of all other sites.
    assert arrays is not None, "The state of the neighbour has not arrived."
    new = from_arrays(arrays, state)
    if not isinstance(new.algorithm, DilocoState):
        return new
    # The neighbour's local steps since the last exchange must not enter the next average twice.
    algorithm = new.algorithm._replace(samples=jnp.zeros_like(new.algorithm.samples))
    return new._replace(params=jax.tree.map(np.copy, algorithm.common), algorithm=algorithm)


class Verifier:
    """Compares this site's model with those of the others, and restores the models that differ.

    Args:
      step: The site's step.
      group: Moves the messages.
      state: A state, for its shapes.
      steps: The number of steps of the run.
      models: Returns the variables of a state whose mean is the consensus model.
      on_restored: Is called with the step after which this site's model was replaced.
    """

    def __init__(
        self,
        step: SiteStep,
        group: Exchange,
        state: TrainState,
        steps: int,
        models: Callable[[TrainState], PyTree],
        on_restored: Callable[[int], None],
    ) -> None:
        self._step, self._group, self._models, self._on_restored = step, group, models, on_restored
        self._format = _format_of(state)
        network = step.network
        # Sites refuse a user's compressor.
        assert not isinstance(network.compressor, custom_compressor.CustomCompressor)
        size_of = network.compressor.message_bytes if network.compressor else message_bytes
        self._step_bytes = size_of(state.params, lead=1) / network.local_steps
        interval = self._steps_to_afford(self._format.specs[: self._format.prefix])
        # SOAP's models diverge mostly in the first steps, while its factors are singular. A run that can
        # afford a restoration therefore makes the first one early.
        self._next_restoration = 0 if interval < steps else interval
        self._steps_per_comparison = _EXCHANGES_PER_COMPARISON * network.local_steps
        self._has_difference = False

    def before_exchange(self, state: TrainState) -> None:
        """Compares the models with the next sum."""
        digest = fingerprints.quick_digest(_common_model(state))
        own = np.array([int(digest[:16], 16)], np.uint64)

        def check(total: np.ndarray) -> None:
            self._has_difference = bool(total != own * np.uint64(len(self._group.members)))

        self._has_difference = False
        self._step.sums.attachment = Attachment(own, check)

    def after_exchange(self, state: TrainState) -> TrainState:
        """Returns the state with the parent's model, if that differs and a restoration is due."""
        if self._has_difference and int(state.step) % self._steps_per_comparison == 0:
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
        received = collectives.pass_down(
            group,
            "state",
            shallowest(group.members),
            self._format,
            offered,
            children,
            forwards=True,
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
        group, tree = self._group, shallowest(self._group.members)
        if group.site in tree.parents:
            group.send(tree.parents[group.site], "checksum", _CHECKSUM, own, group.of_steps)
        children = tree.children[group.site]
        return [child for child in children if group.receive(child, "checksum", _CHECKSUM) != own]

    def _arrays_to_send(self, state: TrainState) -> list[np.ndarray]:
        model = (state.params, state.model_state)
        # The result of a schedule-free optimizer, for example, also depends on its state.
        is_result = _leaf_digests(self._models(state)) == _leaf_digests(model)
        if is_result or isinstance(state.algorithm, DilocoState):
            return unstacked(model)
        return to_arrays(state)

    def _steps_to_afford(self, arrays: Sequence[np.ndarray | Spec]) -> int:
        return math.ceil(sum(x.nbytes for x in arrays) / self._step_bytes / _RESTORATION_SHARE)


def _leaf_digests(tree: PyTree) -> set[str]:
    return {fingerprints.digest([x]) for x in jax.tree.leaves(tree)}


def _common_model(state: TrainState) -> list[Any]:
    is_diloco = isinstance(state.algorithm, DilocoState)
    return jax.tree.leaves(state.algorithm.common if is_diloco else state.params)


def _format_of(state: TrainState) -> Arrays:
    """The format of the whole state, or only its model."""
    model_leaves = len(jax.tree.leaves((state.params, state.model_state)))
    return Arrays(specs_of(_transferred(state)), is_optional=True, prefix=model_leaves)


def _transferred(state: TrainState) -> PyTree:
    """The other parts describe a site's own data or links."""
    return state.params, state.model_state, state.algorithm, common_entries(state)
