"""The registry with all built-in tasks in it."""

from ccl_jax.tasks._definition import REGISTRY, get, names, register

# isort: split
from ccl_jax.tasks import heart, shakespeare, tabular, text
