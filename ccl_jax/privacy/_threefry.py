"""The bits of `jax.random.bits` for a raw Threefry key, in a form that is fast on CPUs.

On a CPU, JAX computes the 20 rounds of Threefry-2x32 (Salmon et al., SC 2011) in a loop, which took a
third of the private step of a linear classifier. Unrolled, the rounds compile to one vectorized pass.
"""

import jax
import jax.numpy as jnp

from ccl_jax import lowering

# The constants of Threefry-2x32: the rotations of alternating groups of four rounds, and the parity
# word of the key schedule.
_ROTATIONS = ((13, 15, 26, 6), (17, 29, 16, 24))
_PARITY = 0x1BD11BDA
_GROUPS = 5


def bits(key: jax.Array, size: int) -> jax.Array:
    """Returns `[size]` random uint32 for a `[2]` uint32 key."""
    # The unrolled form counts in 32 bits, and would repeat itself in a longer stream.
    if lowering.platform() != "cpu" or size >= 2**32:
        typed_key = jax.random.wrap_key_data(key, impl="threefry2x32")
        return jax.random.bits(typed_key, (size,), jnp.uint32)
    return _unrolled(key, size)


def _unrolled(key: jax.Array, size: int) -> jax.Array:
    """Encrypts the counters (0, 0) to (0, size - 1), and returns the XOR of each result's words."""
    schedule = (key[0], key[1], key[0] ^ key[1] ^ jnp.uint32(_PARITY))
    left = jnp.full(size, schedule[0])
    right = jnp.arange(size, dtype=jnp.uint32) + schedule[1]
    for group in range(1, _GROUPS + 1):
        for rotation in _ROTATIONS[(group - 1) % 2]:
            left = left + right
            right = (right << rotation | right >> (32 - rotation)) ^ left
        left = left + schedule[group % 3]
        right = right + schedule[(group + 1) % 3] + group
    return left ^ right
