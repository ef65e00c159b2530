"""Records the inputs of every secure sum, and checks that no failure has revealed more than a total."""

import collections
import itertools
from typing import NamedTuple

import numpy as np

from ccl_jax.sites.driver.step import masks, secure_sums


class Masked(NamedTuple):
    """One site's part in one attempt at a sum."""

    site: int
    members: frozenset[int]
    name: str
    values: bytes
    has_data: bool
    streams: list[tuple[bytes, bytes]]  # The AES key and the first counter block of each mask.


def observe(patch, record):
    """Calls `record` when a real site begins a secure sum."""
    compute, make_stream = secure_sums.SecureSums._sum, masks.Masks._make_stream

    def observe_sum(self, name, summands, attached):
        exchange = self._exchange
        arrays = [summand.values for summand in summands[:-attached]]
        exchange.masks.streams = []
        values, has_data = b"".join(x.tobytes() for x in arrays), any(map(np.any, arrays))
        where = (exchange.site, frozenset(exchange.members), name)
        record(Masked(*where, values, has_data, exchange.masks.streams))
        return compute(self, name, summands, attached)

    def observe_stream(self, counter):
        self.streams += [(bytes(cipher.key), counter) for cipher, _ in self._peers]
        return make_stream(self, counter)

    patch.setattr(secure_sums.SecureSums, "_sum", observe_sum)
    patch.setattr(masks.Masks, "_make_stream", observe_stream)


def check(records, folder):
    """Raises AssertionError if a mask or a batch was reused, or if a file holds a key."""
    assert records and all(len(record.members) >= 3 for record in records)
    values_by_mask = collections.defaultdict(set)
    for record in records:
        for stream in record.streams:
            values_by_mask[record.site, stream].add(record.values)
    assert max(map(len, values_by_mask.values())) == 1, "A mask was used for two values."

    # Two totals differ only by the sites that one of them lacks if all others repeat their values.
    inputs = collections.defaultdict(lambda: collections.defaultdict(set))
    for record in records:
        # A vote is one bit, which only a group that lacks a site sums.
        if record.has_data and len(record.values) > 8:
            inputs[record.name, record.members][record.site].add(record.values)
    for (name, one), (other_name, other) in itertools.combinations(inputs, 2):
        if name == other_name:
            first, second = inputs[name, one], inputs[name, other]
            repeated = [site for site in one & other if first[site] & second[site]]
            # A curious site can subtract its own values, and so need not repeat them.
            assert len(repeated) < len(one & other) - 1, f"The {name} of a site can be isolated."

    keys = {key for _, (key, _) in values_by_mask}
    for file in (path for path in folder.rglob("*") if path.is_file()):
        content = file.read_bytes()
        assert not any(key in content or key.hex().encode() in content for key in keys), file
