"""The registered algorithms by kind. Asynchronous ones refuse feature losses and real sites."""

from ccl_jax import algorithms

ASYNCHRONOUS = sorted(
    name
    for name, method in algorithms.REGISTRY.items()
    if method.capabilities is algorithms.ASYNCHRONOUS
)
SYNCHRONOUS = [name for name in algorithms.REGISTRY if name not in ASYNCHRONOUS]
