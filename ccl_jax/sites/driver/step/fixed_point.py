"""Represents numbers as 64-bit words whose sum modulo 2^64 is exact, and chooses their scale.

A float32 is one word, trunc(x 2^e). A float64 has a second word for the remainder. An integer is a word
as it is. Arrays form groups that share the exponent e.

All sums begin with the same exponent, and a group is summed again with another one if that was too fine
or too coarse. The result therefore depends only on the values, and not on any earlier sum. Each group
has one further word, whose sum tells all sites how to continue.
"""

import dataclasses
import enum
import math
from collections.abc import Sequence

import numpy as np

# With four sites, this holds values up to 1e6, in units of 1e-12.
_FIRST_EXPONENT, _EXPONENT_STEP = 40, 24

# The largest entry of a total must have this many bits in its first word, by the size of its type.
_SIGNIFICANT_BITS = {4: 28, 8: 1}

_COUNTER_BITS = 16


class Flag(enum.IntEnum):
    """The counters in the further word of a group. Every site adds 1 to each one that applies to it."""

    PRESENT = 0
    NOT_FINITE = 1
    TOO_LARGE = 2
    NOT_ZERO = 3


def count(word: int, flag: Flag) -> int:
    """Returns one counter of a word."""
    return (word >> (_COUNTER_BITS * flag)) % (1 << _COUNTER_BITS)


def words_per_entry(dtype: np.dtype) -> int:
    """Returns the number of words that represent one number."""
    return 2 if dtype == np.float64 else 1


@dataclasses.dataclass(frozen=True)
class Scale:
    """The representation of one group.

    Attributes:
      sites: The number of sites of the run, for whose sum the words leave room.
      exponent: e.
    """

    sites: int
    exponent: int = _FIRST_EXPONENT

    @property
    def _bits(self) -> int:
        """The magnitude of a site's words is below 2 to this power."""
        return 63 - self.sites.bit_length()

    def flags(self, arrays: Sequence[np.ndarray]) -> int:
        """Returns the further word of one site's arrays."""
        largest = np.max([0.0, *(_largest(x) for x in arrays if x.dtype.kind == "f")])
        applies = {
            Flag.PRESENT: True,
            Flag.NOT_FINITE: not np.isfinite(largest),
            Flag.TOO_LARGE: largest > 0 and math.frexp(largest)[1] + self.exponent > self._bits,
            # An ordinary sum must not reveal how many sites have contributed to it.
            Flag.NOT_ZERO: largest > 0 and self.exponent > _FIRST_EXPONENT,
        }
        return sum(1 << (_COUNTER_BITS * flag) for flag in Flag if applies[flag])

    def encode(self, values: np.ndarray) -> np.ndarray:
        """Returns the words of `[n]` values that fit the scale."""
        words = np.empty(len(values) * words_per_entry(values.dtype), np.int64)
        if values.dtype == np.float32:
            # The product is exact in both types. float32 is faster, but may not hold the factor.
            dtype = np.float32 if self.exponent < np.finfo(np.float32).maxexp else np.float64
            np.multiply(values, 2.0**self.exponent, out=words, dtype=dtype, casting="unsafe")
        elif values.dtype == np.float64:
            remainder, words[0::2] = np.modf(np.ldexp(values, self.exponent))
            words[1::2] = np.ldexp(remainder, self._bits)
        else:
            words[:] = values
        return words.view(np.uint64)

    def decode(self, words: np.ndarray, out: np.ndarray) -> None:
        """Writes the values of a sum of words into `out [n]`."""
        signed = words.view(np.int64)
        with np.errstate(over="ignore"):  # A total can exceed its type, as in a plain sum.
            if out.dtype == np.float32:
                np.multiply(signed, 2.0**-self.exponent, out=out, casting="unsafe")
            elif out.dtype == np.float64:
                scaled = signed[0::2] + signed[1::2] * 2.0**-self._bits
                np.ldexp(scaled, -self.exponent, out=out)
            else:
                out[:] = signed

    def accepts(self, flags: int) -> bool:
        """Whether all values that have these flags fit, so that their sum is valid."""
        return not count(flags, Flag.NOT_FINITE) and not count(flags, Flag.TOO_LARGE)

    def next(self, flags: int, totals: Sequence[np.ndarray]) -> "Scale | None":
        """Returns the scale with which to repeat a sum that has these flags and totals, if any.

        The exponent never changes its direction. If large values cancel, a finer scale overflows, and
        the earlier totals are as precise as those of a plain sum.
        """
        is_refined, is_coarsened = self.exponent > _FIRST_EXPONENT, self.exponent < _FIRST_EXPONENT
        if count(flags, Flag.NOT_FINITE):
            return None
        if count(flags, Flag.TOO_LARGE):
            return None if is_refined else Scale(self.sites, self.exponent - _EXPONENT_STEP)
        is_zero = is_refined and not count(flags, Flag.NOT_ZERO)
        floats = [x for x in totals if x.dtype.kind == "f"]
        if is_coarsened or is_zero or not floats or any(map(self._is_precise, floats)):
            return None
        return Scale(self.sites, self.exponent + _EXPONENT_STEP)

    def _is_precise(self, total: np.ndarray) -> bool:
        largest, needed = _largest(total), _SIGNIFICANT_BITS[total.dtype.itemsize]
        return largest > 0 and math.frexp(largest)[1] + self.exponent > needed


def _largest(x: np.ndarray) -> float:
    """Returns the largest magnitude without a copy of the array; NaN if there is one."""
    return float(np.maximum(x.max(initial=0), -x.min(initial=0)))
