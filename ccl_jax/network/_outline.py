"""A network that skips the arithmetic of compression, for steps that are traced and never run."""

from typing import TYPE_CHECKING, Any

import jax

from ccl_jax.network._round_state import StepInputs
from ccl_jax.network.memory import Memory
from ccl_jax.network.network import Network
from ccl_jax.network.round import Round

if TYPE_CHECKING:
    from ccl_jax.network._tree_sums import Division, Leaves

PyTree = Any


class OutlineNetwork(Network):
    """Has the messages and the memory of another network, but its values and byte counts are wrong.

    A compressor needs a trace of the model to find its layers, and many operations for each array. It
    changes no shape, and its name identifies it, so neither shapes nor fingerprints need that work.
    """

    def __init__(self, network: Network) -> None:
        vars(self).update(vars(network))
        self.sizes = {}

    def noise_share(self, planned: float) -> float:
        """Each site chooses whether it shares the noise, so fingerprints must not depend on that."""
        return 1.0

    def round(
        self,
        step: jax.Array | int,
        memory: Memory = Memory(),  # noqa: B008
        inputs: StepInputs = StepInputs(),  # noqa: B008
    ) -> Round:
        return _OutlineRound(self, step, memory, inputs)


class _Unchanged:
    """A compressor that does nothing."""

    def __call__(self, tree: PyTree, lead: int, keys: jax.Array | None = None) -> PyTree:
        return tree

    def message_bytes(self, tree: PyTree, lead: int) -> int:
        return 0


class _OutlineRound(Round):
    def _fit_compressor(self, tree: PyTree, lead: int) -> Any:
        return _Unchanged()

    def _sum(
        self, name: str, exact: "Leaves", tiles: "Leaves", division: "Division"
    ) -> "tuple[Leaves, Leaves]":
        return exact | tiles, tiles
