"""The mean of all sites' models, without sending the arrays that the sites already share.

Each site first gives its children in a spanning tree a checksum of each of its arrays. The means of the
subtrees then travel up, without the arrays that equal the parent's. The result travels down, without the
arrays in which no site has differed. Constant buffers, and models after an exact average, stay at home.

Sites send means instead of sums, so the mean of identical values is exact without a wider dtype.

With secure sums, the sites compare all checksums, and average the arrays that differ with a masked sum.
"""

import dataclasses
import functools
from collections.abc import Mapping, Sequence
from typing import Any

import jax.numpy as jnp
import numpy as np

from ccl_jax.sites._transport import payloads
from ccl_jax.sites._transport.formats import Arrays, Buffer, Spec
from ccl_jax.sites._transport.frames import Refused
from ccl_jax.sites.driver import fingerprints
from ccl_jax.sites.driver.step.exchange import Exchange, mean_over_agents
from ccl_jax.sites.driver.step.secure_sums import total_of_members
from ccl_jax.sites.driver.step.sweeps import Sweeps
from ccl_jax.sites.driver.step.tree import Edge, Tree

_COUNT = Spec((), np.dtype(np.uint32))

_SomeLeaves = Sequence[np.ndarray | None]


def mean(
    exchange: Exchange, name: str, values: Mapping[int, Sequence[np.ndarray]], repeats: bool = True
) -> list[np.ndarray]:
    """Averages arrays `[agents, ...]` over the agents of all reachable sites.

    Args:
      exchange: Moves the messages.
      name: The name of the messages.
      values: The arrays of each site in this process.
      repeats: See `Exchange.over_reachable_sites`.
    """
    if exchange.is_secure:
        return _masked_mean(exchange, name, values)
    operation = functools.partial(_mean_over, exchange, name, values)
    return exchange.over_reachable_sites(operation, repeats)


def _masked_mean(
    exchange: Exchange, name: str, values: Mapping[int, Sequence[np.ndarray]]
) -> list[np.ndarray]:
    """The models should be equal. If they are not, a site's own arrays might depend on its data."""
    means = {site: _RunningMean(values[site]) for site in exchange.here}
    result = means[exchange.here[0]].result()

    def is_valid(checksums: Any) -> bool:
        return isinstance(checksums, list) and len(checksums) == len(result)

    own = {site: mean.checksums.tolist() for site, mean in means.items()}
    by_array = zip(
        *exchange.all_gather(name, own, is_valid, exchange.of_steps).values(), strict=True
    )
    differing = [k for k, checksums in enumerate(by_array) if len(set(map(str, checksums))) > 1]
    if not differing:
        return result
    precise = {
        site: [arrays[k].astype(np.float64) for k in differing] for site, arrays in values.items()
    }
    total = functools.partial(total_of_members, exchange, name, protection=exchange.of_steps)
    for k, mean in zip(differing, mean_over_agents(precise, total), strict=True):
        result[k] = _cast(mean, result[k].dtype)
    return result


def _mean_over(
    exchange: Exchange, name: str, values: Mapping[int, Sequence[np.ndarray]], tree: Tree
) -> list[np.ndarray]:
    sweeps = Sweeps(exchange, name, tree, exchange.has_all_members, exchange.of_steps)
    means = {site: _RunningMean(values[site]) for site in exchange.here}
    specs = tuple(Spec(x.shape[1:], x.dtype) for x in values[exchange.here[0]])

    format = Arrays((Spec((len(specs),), np.dtype(np.uint64)),), is_optional=True)
    arrivals = sweeps.to_children(format, lambda edge: [means[edge[0]].checksums])
    of_parent = {site: checksums for (site, _), (checksums,) in arrivals}

    def to_parent(edge: Edge) -> _SomeLeaves:
        own = means[edge[0]]
        return [np.array(own.count, _COUNT.dtype), *own.differing_from(of_parent.get(edge[0]))]

    partial_specs = (Spec(shape, _partial_dtype(dtype)) for shape, dtype in specs)
    format = SomeArrays((_COUNT, *partial_specs), is_optional=True, required=1)
    heard = set()
    for edge, (count, *leaves) in sweeps.up(format, to_parent):
        means[edge[0]].include(int(count), leaves)
        heard.add(edge)

    def to_child(edge: Edge) -> _SomeLeaves | None:
        return means[edge[0]].changes() if edge in heard else None

    for (site, _), leaves in sweeps.down(SomeArrays(specs, is_optional=True), to_child):
        means[site].replace(leaves)
    return means[exchange.here[0]].result()


class _RunningMean:
    """The mean of a site's agents, and of the subtrees that it has included.

    Attributes:
      count: The number of these agents.
      checksums: The checksum of each of the site's own arrays.
    """

    def __init__(self, arrays: Sequence[np.ndarray]) -> None:
        self._dtypes = [x.dtype for x in arrays]
        self._own = list(map(_mean_over_agents, arrays))
        # The means that may differ from the site's own arrays, by position.
        self._changed: dict[int, np.ndarray] = {}
        self.count = len(arrays[0])
        digests = (fingerprints.digest([x])[:16] for x in self._own)
        self.checksums = np.array([int(digest, 16) for digest in digests], np.uint64)

    def include(self, count: int, leaves: _SomeLeaves) -> None:
        """Includes the mean of `count` further agents. None stands for this site's own array."""
        self.count += count
        for k, (own, other) in enumerate(zip(self._own, leaves, strict=True)):
            if other is not None or k in self._changed:
                so_far = self._changed.get(k, own)
                self._changed[k] = _blend(
                    so_far, own if other is None else other, count / self.count
                )

    def differing_from(self, checksums: np.ndarray | None) -> _SomeLeaves:
        """Returns the means so far, with None for those that have the given checksum."""
        leaves: list[np.ndarray | None] = []
        for k, own in enumerate(self._own):
            if k in self._changed:
                leaves.append(self._changed[k])
            elif checksums is not None and checksums[k] == self.checksums[k]:
                leaves.append(None)
            else:  # This copies, because a link keeps its messages while training continues.
                leaves.append(own.astype(_partial_dtype(own.dtype)))
        return leaves

    def replace(self, leaves: _SomeLeaves) -> None:
        """Adopts the parent's `changes`."""
        self._changed |= {k: x for k, x in enumerate(leaves) if x is not None}

    def changes(self) -> _SomeLeaves:
        """Returns the `result`, with None for the arrays in which no site has differed."""
        return [x if k in self._changed else None for k, x in enumerate(self.result())]

    def result(self) -> list[np.ndarray]:
        """Returns the means in the original dtypes."""
        pairs = enumerate(zip(self._own, self._dtypes, strict=True))
        return [_cast(self._changed.get(k, own), dtype) for k, (own, dtype) in pairs]


def _partial_dtype(dtype: np.dtype) -> np.dtype:
    """The dtype of the mean of some agents. Integers and 16-bit floats would lose too much."""
    is_inexact = jnp.issubdtype(dtype, jnp.inexact)
    return np.promote_types(dtype, np.float32 if is_inexact else np.float64)


def _mean_over_agents(x: np.ndarray) -> np.ndarray:
    first = np.asarray(x[0])
    if len(x) == 1 or (is_equal := (x == first).all(axis=0)).all():
        return first
    with np.errstate(all="ignore"):  # The models may have diverged.
        return np.where(is_equal, first, x.mean(axis=0, dtype=_partial_dtype(x.dtype)))


def _blend(one: np.ndarray, other: np.ndarray, weight: float) -> np.ndarray:
    """Returns the weighted mean of two arrays, which is exact where they are equal."""
    one, other = (x.astype(_partial_dtype(x.dtype), copy=False) for x in (one, other))
    with np.errstate(all="ignore"):
        return np.where(one == other, one, (1 - weight) * one + weight * other)


def _cast(x: np.ndarray, dtype: np.dtype) -> np.ndarray:
    if x.dtype != dtype and np.issubdtype(dtype, np.integer):
        x = np.round(x, 4)  # A rounding error must not turn a mean of 2 into 1.
    return np.asarray(x, dtype)


@dataclasses.dataclass(frozen=True)
class SomeArrays(Arrays):
    """Uncompressed arrays, of which any may be None. One bit per array follows those that are sent.

    Attributes:
      required: The number of leading arrays that must be sent.
    """

    required: int = 0

    @functools.cached_property
    def layout(self) -> str:
        return f"some of {Arrays(self.specs).layout}"

    @property
    def _mask_bytes(self) -> int:
        return -(-len(self.specs) // 8)

    def accepts_length(self, length: int) -> bool:
        if length == 0:
            return self.is_optional
        return 0 <= length - self._mask_bytes <= sum(spec.nbytes for spec in self.specs)

    def encode(self, value: _SomeLeaves | None) -> payloads.Payload:
        if value is None:
            return b""
        mask = np.packbits([x is not None for x in value])
        return super().encode([*(x for x in value if x is not None), mask])

    def decode(self, payload: Buffer) -> list[Any] | None:
        if not payload:
            return None
        data, mask = payload[: -self._mask_bytes], payload[-self._mask_bytes :]
        is_sent = np.unpackbits(np.frombuffer(mask, np.uint8), count=len(self.specs))
        if not is_sent[: self.required].all():
            raise Refused("a message without a required array")
        specs = tuple(spec for spec, bit in zip(self.specs, is_sent, strict=True) if bit)
        arrays = iter(Arrays(specs, allows_non_finite=self.allows_non_finite).decode(data) or ())
        return [next(arrays) if bit else None for bit in is_sent]
