"""The `Round` of a site, which exchanges messages with other sites instead of other devices.

Algorithms and losses use it like any round. A message crosses to the neighbours once, when it is sent
and in its compressed form. `Message.known` then holds the site's whole buffer: its own row, followed
by those of its neighbours (see `routing`).
"""

from collections.abc import Callable
from typing import Any, Literal

import jax
import jax.numpy as jnp

from ccl_jax.network import Division, Leaves, Memory, Network, Round
from ccl_jax.network.channels import Channel, Compressed, Feedback
from ccl_jax.network.device_blocks import Block
from ccl_jax.network.faults import Conditions
from ccl_jax.network.round import StepInputs
from ccl_jax.sites._transport.formats import Spec
from ccl_jax.sites.driver.step import stages
from ccl_jax.sites.driver.step.compressed_sums import TileCompression
from ccl_jax.sites.driver.step.routing import ANY_ROUND, Request, Tables

PyTree = Any


class SiteBlock(Block):
    """The one agent of a site."""

    def __init__(self, tables: Tables) -> None:
        self.ids, members, self.place, self.reachable, self.noise_share = map(jnp.asarray, tables)
        self.foreign_rows = len(members) - len(self.ids)

    def own(self, tree: PyTree) -> PyTree:
        return jax.tree.map(lambda x: x[: len(self.ids)], tree)

    def collect(self, tree: PyTree) -> PyTree:
        """Returns buffers unchanged, and sends any other leaves.

        Such leaves come from a `Message.map` whose function adds values that were not sent.
        """
        leaves, structure = jax.tree.flatten(tree)
        unsent = {k: x for k, x in enumerate(leaves) if len(x) == len(self.ids)}
        buffers = self.exchange(Request("derived values", "send"), unsent, ANY_ROUND, True)
        return jax.tree.unflatten(structure, [buffers.get(k, x) for k, x in enumerate(leaves)])

    def exchange(self, request: Request, tree: PyTree, graph_round: Any, is_active: Any) -> PyTree:
        """Sends leaves `[1, ...]`, and returns them as buffers `[buffer, ...]`."""
        leaves, structure = jax.tree.flatten(tree)
        if not leaves:
            return tree
        shapes = [jax.ShapeDtypeStruct((self.foreign_rows, *x.shape[1:]), x.dtype) for x in leaves]
        foreign = stages.call_host(request, [graph_round, is_active, *leaves], shapes)
        return _concatenate(tree, jax.tree.unflatten(structure, foreign))


class SiteNetwork(Network):
    """A network as one site sees it during one step.

    Attributes:
      copies: By name, the foreign rows of what receivers know of a compressed message. The step
        updates them.
      final_step: A step that has an exchange even if it would be a local step, or None.
    """

    def __init__(self, network: Network, tables: Tables, copies: dict[str, PyTree]) -> None:
        vars(self).update(vars(network))
        self._block = SiteBlock(tables)
        self.copies = dict(copies)
        self.final_step: jax.Array | None = None

    def talks(self, step: jax.Array) -> jax.Array:
        usual = super().talks(step)
        return usual if self.final_step is None else usual | (step == self.final_step)

    def noise_share(self, planned: float) -> jax.Array:
        """The share depends on the sites that take part in this step."""
        return self._block.noise_share

    def block(self) -> SiteBlock:
        return self._block

    def round(
        self,
        step: jax.Array | int,
        memory: Memory = Memory(),  # noqa: B008
        inputs: StepInputs = StepInputs(),  # noqa: B008
    ) -> Round:
        return SiteRound(self, step, memory, inputs)


class SiteRound(Round):
    """Overrides the points at which a `Round` moves values. `Round` documents them."""

    _network: SiteNetwork
    _block: SiteBlock

    def _restrict(self, conditions: Conditions) -> Conditions:
        peers = jnp.asarray(self._network.contacts)[self.ids]
        reachable = self._block.reachable[peers]
        return conditions._replace(
            peers=peers, hears=reachable & conditions.hears, heard=reachable & conditions.heard
        )

    def _broadcast(
        self, channel: Channel, name: str, tree: PyTree, memory: PyTree, alike: bool, hop: Any
    ) -> tuple[PyTree, PyTree]:
        if self._measuring or not isinstance(channel, Compressed):
            known, memory = super()._broadcast(channel, name, tree, memory, alike, hop)
            return self._exchange(Request(name, "send"), known, hop), memory

        # Only the compressed difference is sent. The sender updates its own copy together with those of
        # its neighbours, so that both ends of an edge compute the same bits.
        moment = self._moment_of(name, hop)
        like_own = jax.tree.map(lambda x: jnp.repeat(x[:1], self._block.foreign_rows, 0), tree)
        copies = self._network.copies.get(name, like_own)
        own = channel.reference(tree, memory[0], moment, alike)
        foreign = channel.reference(like_own, copies, moment, alike)
        difference, before = channel.difference(tree, own, memory[1], moment, alike)
        differences = self._exchange_pieces(name, "send", channel.compressor, difference, hop)
        known, copies = channel.receive(_concatenate(own, foreign), differences, moment)
        self._network.copies[name] = jax.tree.map(lambda x: x[len(self.ids) :], copies)
        return known, (self._block.own(copies), before)

    def _return(self, channel: Channel, name: str, tree: PyTree, is_compressed: bool) -> PyTree:
        if is_compressed and isinstance(channel, Feedback):
            return self._exchange_pieces(name, "reply", channel.compressor, tree, hop=0)
        return self._exchange(Request(name, "reply", is_compressed), tree, hop=0)

    def _mean(self, tree: PyTree, when: jax.Array) -> PyTree:
        return _reduce(Request("mean of all agents", "mean"), tree, when)

    def _sum(
        self, name: str, exact: Leaves, tiles: Leaves, division: Division
    ) -> tuple[Leaves, Leaves]:
        if division.compressor is None:
            request = Request(name, "sum", gradients=division.gradients)
            return _reduce(request, exact, self.active), {}
        specs = tuple(Spec(x.shape[2:], x.dtype) for x in tiles.values())
        request = Request(name, "sum", compression=TileCompression(division.compressor, specs))
        totals, errors = _reduce(request, (tiles, exact), self.active, like=((tiles, exact), tiles))
        return totals[0] | totals[1], errors

    def _repeat(self, start: int, stop: int, body: Callable[[Any, Any], Any], carry: Any) -> Any:
        # A loop of JAX cannot be split into stages.
        for hop in range(start, stop):
            carry = body(hop, carry)
        return carry

    def _exchange_pieces(
        self, name: str, kind: Literal["send", "reply"], compressor: Any, tree: PyTree, hop: int
    ) -> PyTree:
        """Exchanges the results of a `Piecewise` compressor, each piece of which has its own scale."""
        lead = 1 if kind == "send" else 2
        request = Request(name, kind, is_compressed=True, pieces=compressor.pieces)
        received = self._exchange(request, compressor.split(tree, lead), hop)
        return compressor.join(received, tree, lead)

    def _exchange(self, request: Request, tree: PyTree, hop: int) -> PyTree:
        graph_round = (self._first_hop + hop) % self._network.topology.rounds
        return self._block.exchange(request, tree, graph_round, self.active)


def _reduce(request: Request, tree: PyTree, when: jax.Array, like: PyTree = None) -> PyTree:
    """Reduces over all sites. The result is `like` another tree, by default `tree`."""
    leaves, structure = jax.tree.flatten(tree if like is None else like)
    if not leaves:
        return tree
    shapes = [jax.ShapeDtypeStruct(x.shape[1:], x.dtype) for x in leaves]
    results = stages.call_host(request, [ANY_ROUND, when, *jax.tree.leaves(tree)], shapes)
    stacked = [jnp.broadcast_to(result, x.shape) for result, x in zip(results, leaves, strict=True)]
    return jax.tree.unflatten(structure, stacked)


def _concatenate(own: PyTree, foreign: PyTree) -> PyTree:
    return jax.tree.map(lambda *rows: jnp.concatenate(rows), own, foreign)
