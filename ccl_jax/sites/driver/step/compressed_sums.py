"""Sums over all sites, with compressed messages."""

import functools
from collections.abc import Mapping, Sequence

import jax
import numpy as np

from ccl_jax.network import Layout, Piecewise, low_bit
from ccl_jax.network.low_bit import Codec
from ccl_jax.sites._transport.formats import Arrays, Spec
from ccl_jax.sites.driver.step.exchange import Coding, Exchange


def compressed_sum(
    exchange: Exchange,
    name: str,
    compressor: Piecewise,
    lossy: int,
    values: Mapping[int, Sequence[np.ndarray]],
) -> dict[int, list[np.ndarray]]:
    """Returns the totals for each site in this process, followed by the site's compression errors.

    Args:
      exchange: Moves the messages.
      name: The name of the messages.
      compressor: Compresses each partial sum and the total.
      lossy: The number of leading arrays that are compressed.
      values: The arrays `[agents, ...]` of each site in this process.
    """
    specs = tuple(Spec(x.shape[1:], x.dtype) for x in values[exchange.here[0]])
    if isinstance(compressor.compressor, Codec):
        coding = _as_bytes(compressor.compressor, compressor.layouts, specs)
    else:
        coding = _as_values(compressor, specs, lossy)
    errors = {}

    def encode(site: int, sums: list[np.ndarray]) -> list[np.ndarray]:
        message = coding.encode(site, sums)
        errors[site] = list(map(np.subtract, sums[:lossy], coding.decode(message)))
        return message

    totals = exchange.tree_sum(name, values, coding._replace(encode=encode))
    return {site: totals + errors[site] for site in values}


def _as_values(compressor: Piecewise, specs: tuple[Spec, ...], lossy: int) -> Coding:
    """Sends the compressor's results, whose structure `packing` recognises."""

    def encode(site: int, sums: list[np.ndarray]) -> list[np.ndarray]:
        # Adding 0 turns -0 into 0, as packing does, so that the root holds the receivers' bits.
        return [np.asarray(x) + 0 for x in _compress(compressor, sums[:lossy])] + sums[lossy:]

    def decode(message: list[np.ndarray]) -> list[np.ndarray]:
        joined = compressor.join(message[:lossy], shapes, lead=0)
        return jax.device_get(joined) + message[lossy:]

    shapes = [jax.ShapeDtypeStruct(*spec) for spec in specs[:lossy]]
    pieces = compressor.pieces + (1,) * (len(specs) - lossy)
    return Coding(Arrays(specs, is_compressed=True, pieces=pieces), encode, decode)


@functools.lru_cache(maxsize=16)
def _as_bytes(codec: Codec, layouts: tuple[Layout, ...], specs: tuple[Spec, ...]) -> Coding:
    """Sends two arrays for each compressed tensor: its gains and its packed codes."""
    lossy = len(layouts)

    def encode(site: int, sums: list[np.ndarray]) -> list[np.ndarray]:
        encoded = [low_bit.encode(sums[k], codec.bits, layouts[k]) for k in range(lossy)]
        return jax.device_get(jax.tree.leaves(encoded)) + sums[lossy:]

    def decode(message: list[np.ndarray]) -> list[np.ndarray]:
        decoded = [
            low_bit.decode(
                message[2 * k], message[2 * k + 1], specs[k].shape, codec.bits, layouts[k]
            )
            for k in range(lossy)
        ]
        return jax.device_get(decoded) + message[2 * lossy :]

    # All sites compile these functions now, and not one after another as the first sum passes them.
    example = encode(0, [np.zeros(*spec) for spec in specs])
    decode(example)
    return Coding(Arrays(tuple(map(Spec.of, example))), encode, decode)


@functools.partial(jax.jit, static_argnums=0)
def _compress(compressor: Piecewise, arrays: list[np.ndarray]) -> list[jax.Array]:
    return compressor.split(compressor(arrays, lead=0), lead=0)
