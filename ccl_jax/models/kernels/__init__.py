"""Convolutions that are fast when every agent has its own kernels, above all on CPUs.

The built-in layers call `convolve`, and `with_own_convolutions` adapts models that call JAX's
convolution. `with_lean_loops` and `with_fast_gradients` improve the rest of the backward pass.
`ccl_jax.models.plain_layers` switches back to plain `jax.lax`.
"""

from typing import TYPE_CHECKING

from ccl_jax._core import lazy

if TYPE_CHECKING:
    from ccl_jax.models.kernels.convolution import convolve
    from ccl_jax.models.kernels.replacement import (
        with_fast_gradients,
        with_lean_loops,
        with_own_convolutions,
    )


lazy.attach(__name__, optional=("channels_last", "convolution", "pooling", "routing"))
