"""Runs the same step on many devices and hosts.

parallel             the `Plan` that divides the agents among devices
hosts, gpus          several processes, and the GPUs of each
environment, memory  JAX's settings, the compilation cache and the allocator
compilation          a `jax.jit` for programs that run only briefly
"""

from ccl_jax._core import lazy

lazy.attach(__name__, optional=("gpus",))
