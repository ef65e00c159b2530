"""Sums in which a site learns only the total.

The parts and their trees are those of a plain sum. On the way up, each site adds its `fixed_point` words
and its `masks` to those of its children, so every partial sum looks uniformly random. The masks cancel
at the root, which sends the total down in the original type.
"""

import math
import os
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import numpy as np

from ccl_jax.sites._transport import payloads
from ccl_jax.sites._transport.failures import Refusal
from ccl_jax.sites._transport.formats import Arrays, Spec
from ccl_jax.sites._transport.protection import Protection
from ccl_jax.sites.driver.step import fixed_point, sum_parts, tree
from ccl_jax.sites.driver.step.exchange import Exchange
from ccl_jax.sites.driver.step.fixed_point import Flag, Scale
from ccl_jax.sites.driver.step.masks import PIECE_WORDS, AddMasks


def total(
    exchange: Exchange, name: str, arrays: Sequence[np.ndarray], protection: Protection
) -> list[np.ndarray]:
    """Returns the secure sum of each array over the members.

    Values that never change must not be summed while a site is absent, because the difference from
    another total would reveal those of that site.
    """
    groups = [Group([position]) for position in range(len(arrays))]
    # In float64, every entry of a total has its full precision.
    totals = SecureSums(exchange, protection).total(name, list(map(_widened, arrays)), groups)
    with np.errstate(over="ignore"):  # A total can exceed its type, as in a plain sum.
        return [x.astype(like.dtype, copy=False) for x, like in zip(totals, arrays, strict=True)]


def _widened(values: np.ndarray) -> np.ndarray:
    return values if np.asarray(values).dtype.kind in "biu" else np.asarray(values, np.float64)


class Group(NamedTuple):
    """The positions of the arrays that share a scale, and the exponent with which their sum begins."""

    positions: Sequence[int]
    exponent: int = fixed_point.FIRST_EXPONENT
    kind: type[Scale] = Scale


def with_shared_noise(positions: Sequence[int], std: float, sites: int) -> Group:
    """Returns a group whose values have shares of a noise with the standard deviation `std`.

    Their scale is public. It is so fine that the rounding errors are independent of the data, and
    far below the noise; docs/privacy.md has the argument.
    """
    return Group(positions, math.ceil(math.log2(16 * sites / std)), fixed_point.FixedScale)


class _Pending(NamedTuple):
    """What remains to be summed of a group.

    Attributes:
      entries: By the position of an array, the flat indices of its entries, or None for all of them.
      scale: Their scale.
    """

    entries: Mapping[int, np.ndarray | None]
    scale: Scale

    def of(self, arrays: Sequence[np.ndarray]) -> list[np.ndarray]:
        """Returns the entries of one site's arrays."""
        return [
            np.asarray(arrays[k]) if indices is None else np.take(arrays[k], indices)
            for k, indices in self.entries.items()
        ]


class _Summand(NamedTuple):
    """One array of a site. Unless it `fits` its scale, random words replace it."""

    values: np.ndarray
    scale: Scale
    fits: bool = True


class SecureSums:
    """Computes secure sums over the members of an exchange. `protection` is that of the totals."""

    def __init__(self, exchange: Exchange, protection: Protection) -> None:
        self._exchange, self._protection = exchange, protection
        self._for_totals, self._for_messages = payloads.Recycler(), payloads.Recycler()

    def total(
        self,
        name: str,
        arrays: Sequence[np.ndarray],
        groups: Sequence[Group],
        attached: Sequence[np.ndarray] = (),
    ) -> list[np.ndarray]:
        """Returns the totals. All those of a group are NaN if one of its values is not finite.

        Args:
          name: The name of the messages.
          arrays: This site's values, of float32, float64 or integers.
          groups: Each array belongs to one of them.
          attached: Further integer arrays, whose totals follow the others.
        """
        sites, count = len(self._exchange.graph), len(arrays)
        pending = [
            _Pending(dict.fromkeys(positions), kind(sites, exponent))
            for positions, exponent, kind in groups
            if positions
        ]
        totals: dict[int, np.ndarray] = {}
        is_first = True
        while pending:
            sums, flags, of_attached = self._attempt(name, arrays, pending, attached)
            totals |= dict(enumerate(of_attached, count))
            attempted, pending = pending, []
            for group, word in zip(attempted, flags, strict=True):
                entries, scale = group
                if fixed_point.count(word, Flag.NOT_FINITE):
                    totals |= {k: np.full_like(sums[k], np.nan) for k in entries}
                elif fixed_point.count(word, Flag.TOO_LARGE):
                    pending.append(_Pending(entries, scale.coarser()))
                else:
                    totals |= _updated(totals, group, sums)
                    if not (is_first and scale.suffices([sums[k] for k in entries])):
                        pending += _refinements(group, sums)
            is_first, attached = False, ()
        return [totals[position] for position in sorted(totals)]

    def _attempt(
        self,
        name: str,
        arrays: Sequence[np.ndarray],
        groups: Sequence[_Pending],
        attached: Sequence[np.ndarray],
    ) -> tuple[dict[int, np.ndarray], list[int], list[np.ndarray]]:
        """Sums some groups once. Returns their totals by position, their flags, and `attached`."""
        summands, flags = [], []
        for group in groups:
            own, scale = group.of(arrays), group.scale
            flags.append(scale.flags(own))
            # Zeros instead of random words would reveal the sum of all other sites.
            summands += [_Summand(x, scale, scale.accepts(flags[-1])) for x in own]
        summands += [_Summand(x, groups[0].scale) for x in (*attached, np.array(flags, np.uint64))]
        *totals, total_flags = self._sum(f"masked {name}", summands, len(attached) + 1)
        words = total_flags.tolist()
        if any(fixed_point.count(x, Flag.PRESENT) != len(self._exchange.members) for x in words):
            raise Refusal(
                "The masks of a secure sum do not cancel, so a site has sent an invalid message. Check "
                "that all sites run the same program, and restart them."
            )
        positions = [k for group in groups for k in group.entries]
        return dict(zip(positions, totals, strict=False)), words, totals[len(positions) :]

    def _sum(self, name: str, summands: list[_Summand], attached: int) -> list[np.ndarray]:
        exchange = self._exchange
        assert exchange.masks is not None, "The members have not agreed on their keys."
        stream_of = exchange.masks.next_sum()
        specs = tuple(Spec.of(summand.values) for summand in summands)
        totals = sum_parts.allocate(self._for_totals, specs)
        walks = []
        for number, part in enumerate(sum_parts.divide(exchange.members, specs, attached, None)):
            encoding = _MaskedPart(part, summands, totals, stream_of(number), self._for_messages)
            walks.append(tree.walk(exchange, name, part.tree, encoding, self._protection))
        tree.advance_together(walks)
        return totals


class _MaskedPart:
    """The encoding of one part of a secure sum, which writes that part of the `totals`."""

    def __init__(
        self,
        part: sum_parts.Part,
        summands: Sequence[_Summand],
        totals: list[np.ndarray],
        add_masks: AddMasks,
        memory: payloads.Recycler,
    ) -> None:
        self._summands, self._add_masks, self._memory = _of_part(part, summands), add_masks, memory
        self._results = [segment.of(totals) for segment in part.segments]
        self._size = sum(x.size * fixed_point.words_per_entry(x.dtype) for x in self._results)
        self.formats = (
            Arrays((Spec((self._size,), np.dtype(np.uint64)),), allows_non_finite=True),
            Arrays(tuple(map(Spec.of, self._results)), allows_non_finite=True),
        )

    def reduce(self, of_children: list[list[np.ndarray]], is_root: bool) -> list[np.ndarray]:
        if of_children:
            (words,), *others = of_children
            for (other,) in others:
                words += other
        else:
            words = np.frombuffer(self._memory.allocate(8 * self._size), np.uint64)
        _add(self._summands, self._add_masks, words, is_leaf=not of_children)
        if not is_root:
            return [words]
        _decode(words, self._summands, self._results)
        return self._results

    def store(self, message: list[np.ndarray]) -> None:
        if message is not self._results:
            sum_parts.copy(message, self._results)


def _updated(
    totals: Mapping[int, np.ndarray], group: _Pending, sums: Mapping[int, np.ndarray]
) -> dict[int, np.ndarray]:
    """Returns the totals of a group's arrays, with the entries that have just been summed."""
    updated = {}
    for k, indices in group.entries.items():
        if indices is None:
            updated[k] = sums[k]
        else:
            updated[k] = totals[k].copy()  # The earlier totals are messages that may still be sent.
            np.put(updated[k], indices, sums[k])
    return updated


def _refinements(group: _Pending, sums: Mapping[int, np.ndarray]) -> list[_Pending]:
    """Returns the entries of a group that need a finer scale, if there are any."""
    entries = {}
    for k, indices in group.entries.items():
        if len(imprecise := group.scale.imprecise(sums[k])):
            entries[k] = imprecise if indices is None else indices[imprecise]
    return [_Pending(entries, group.scale.finer())] if entries else []


def _of_part(part: sum_parts.Part, summands: Sequence[_Summand]) -> list[_Summand]:
    """Returns the flattened values of each segment of a part."""
    arrays = [summand.values for summand in summands]
    return [summands[x.array]._replace(values=x.of(arrays).reshape(-1)) for x in part.segments]


def _add(
    summands: Sequence[_Summand], add_masks: AddMasks, words: np.ndarray, is_leaf: bool
) -> None:
    """Adds a site's masked values to `words`, one piece at a time. A leaf overwrites them."""
    position = 0
    for values, scale, fits in summands:
        width = fixed_point.words_per_entry(values.dtype)
        for start in range(0, len(values), PIECE_WORDS // width):
            piece = values[start : start + PIECE_WORDS // width]
            target = words[position : position + width * len(piece)]
            encoded = scale.encode(piece) if fits else _random_words(len(target))
            if is_leaf:
                target[:] = encoded
            else:
                target += encoded
            add_masks(target)
            position += len(target)


def _random_words(size: int) -> np.ndarray:
    return np.frombuffer(os.urandom(8 * size), np.uint64)


def _decode(words: np.ndarray, summands: Sequence[_Summand], results: list[np.ndarray]) -> None:
    position = 0
    for summand, result in zip(summands, results, strict=True):
        size = math.prod(result.shape) * fixed_point.words_per_entry(result.dtype)
        summand.scale.decode(words[position : position + size], result.reshape(-1))
        position += size
