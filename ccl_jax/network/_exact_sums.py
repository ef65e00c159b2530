"""The operations of a `Round` that involve all agents: the exact mean and the exact sum."""

from typing import TYPE_CHECKING, Any

import jax
import jax.numpy as jnp
import optax

from ccl_jax import graphs, trees
from ccl_jax._core import messages
from ccl_jax.network import _tree_sums
from ccl_jax.network._round_state import RoundState
from ccl_jax.network.traffic import all_reduce_bytes, message_bytes

if TYPE_CHECKING:
    from ccl_jax.network._tree_sums import Division, Leaves

PyTree = Any


class ExactSums(RoundState):
    """The base of `Round` that adds `average` and `tree_sum`. Sites override `_mean` and `_sum`."""

    def average(
        self,
        tree: PyTree,
        *,
        when: jax.Array | bool = True,
        over_hub: bool = False,
        senders: jax.Array | None = None,
    ) -> PyTree:
        """Gives every agent the exact mean over all agents, counted as a ring all-reduce.

        This ignores the graph. `tree_sum` uses only its edges.

        Args:
          tree: Leaves `[agents, ...]`.
          when: A scalar bool. If it is False, or in a local step, the tree is returned unchanged.
          over_hub: Whether to count the traffic of a server instead: every agent sends to the agent
            with the most neighbours, which answers with the mean.
          senders: With `over_hub`, `[N]` bool, the agents that take part; by default, all. The values
            of the others count as 0. They get the mean, but no message from or to them is counted,
            and they spend no modelled time on computing.

        Raises:
          ValueError: If `senders` is passed without `over_hub`, or at sites.
        """
        if senders is not None and not over_hub:
            raise ValueError(
                "Round.average accepts senders only with a server. Pass over_hub=True."
            )
        senders = None if senders is None else jnp.asarray(senders, bool)
        if senders is not None and self._network.sites:
            raise ValueError(
                "Sites cannot sample clients, because every site takes part in every average. Remove "
                "the hyperparameter that samples them, such as clients_per_round or client_fraction."
            )
        if when is True and (self._network.remembers or self._network.message_noise):
            _warn_that_exact("average", "faults, compression and noise")
        size = message_bytes(tree, lead=1)
        messages = jnp.ones(self.ids.shape, jnp.int32)
        terms, hub = tree, None
        if over_hub:
            hub = int(self._network.topology.sparse.incoming.degrees[0].argmax())
            answers: jax.Array | int = self.agents - 1
            if senders is not None:
                terms = trees.where_agent(senders[self.ids], tree, optax.tree.zeros_like(tree))
                uploads = senders.astype(jnp.int32).at[hub].set(0)
                messages, answers = uploads[self.ids], uploads.sum(dtype=jnp.int32)
            messages = jnp.where(self.ids == hub, answers, messages)
        else:
            self._network.check_all_reduce()
            size = all_reduce_bytes(size, self.agents)
        self._network.sizes["mean of all agents"] = size
        when = self._accounts.average(size, messages, hub, when, self.active, senders)
        return trees.where(when, self._mean(terms, when), tree)

    def tree_sum(self, name: str, tree: PyTree, *, compress: PyTree = False) -> PyTree:
        """Gives every agent the exact sum over all agents, using only the edges of the graph.

        Partial sums travel up a spanning tree of least depth, and the total travels back down. The
        number of communication rounds is twice the depth. A large sum is divided among several such
        trees with different roots, so that the agents send similar numbers of bytes. A dropped
        message is sent again, which adds rounds and bytes. Noise, offline agents and stragglers do not
        affect the sum.

        Args:
          name: The name of the message.
          tree: Leaves `[agents, ...]`.
          compress: Whether the network's compression applies; a boolean, or a prefix of `tree` with
            booleans. Each partial sum is compressed with error feedback, and all agents get the same
            result.

        Returns:
          Leaves `[agents, ...]`. In a local step, the tree is returned unchanged.

        Raises:
          ValueError: If the graph is not static, undirected and connected.
        """
        network, faults = self._network, self._network.faults
        leaves, structure = jax.tree.flatten(tree)
        chosen = jax.tree.leaves(jax.tree.broadcast(compress, tree))
        lossy = {k: x for k, x in enumerate(leaves) if chosen[k] and network.compressor}
        exact = {k: x for k, x in enumerate(leaves) if k not in lossy}
        if faults.offline or faults.straggle or network.message_noise:
            _warn_that_exact("tree_sum", "offline agents, stragglers and noise")

        selected = jax.tree.unflatten(structure, [lossy.get(k) for k in range(len(leaves))])
        compressor = self._fit_compressor(selected, lead=1) if lossy else None
        division = _tree_sums.divide(
            graphs.shallowest_trees(network.topology), exact, lossy, compressor
        )
        if network.secure_sums:
            division = _tree_sums.with_masks(division, gradients=sum(chosen))
        network.sizes[name] = sum(division.plan.share_bytes)
        self._accounts.tree_sum(name, division.plan, self.active)

        errors = self._memory.messages.get(name, optax.tree.zeros_like(lossy)) if lossy else {}
        tiles = division.split(optax.tree.add(lossy, errors))
        totals, new_errors = self._sum(name, exact, tiles, division)
        totals, new_errors = totals | division.join(totals, lossy), division.join(new_errors, lossy)
        if lossy and not self._measuring:
            # An optimizer may skip a non-finite sum, whose errors must not enter later ones.
            are_finite = jnp.stack([jnp.isfinite(totals[k]).all() for k in lossy])
            # XLA would repeat `all` for every leaf, which makes the compilation time quadratic.
            is_finite = are_finite[are_finite.argmin()]
            self._new[name] = trees.where(self.active & is_finite, new_errors, errors)
        return trees.where(
            self.active, jax.tree.unflatten(structure, jax.tree.leaves(totals)), tree
        )

    def _mean(self, tree: PyTree, when: jax.Array) -> PyTree:
        """Returns the mean over all agents. The result is not used unless `when` is True."""
        return self._links.mean(tree)

    def _sum(
        self, name: str, exact: "Leaves", tiles: "Leaves", division: "Division"
    ) -> "tuple[Leaves, Leaves]":
        """Returns the sums of all leaves and the errors of the `tiles`; unused in a local step."""
        if not tiles:
            return self._links.sum(exact), {}
        totals, errors = _tree_sums.compressed_sum(
            division, self._block.all_gather(tiles), self.active
        )
        totals = self._links.sum(exact) | trees.stack(totals, len(self.ids))
        return totals, jax.tree.map(lambda x: x[self.ids], errors)


def _warn_that_exact(operation: str, ignored: str) -> None:
    messages.warn(
        f"Round.{operation} is exact, so {ignored} do not affect it. To simulate them, use an "
        "algorithm that gossips."
    )
