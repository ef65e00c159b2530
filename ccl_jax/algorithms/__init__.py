"""Decentralized algorithms, with one published method or family per module.

`create` builds a method by name, and `register` adds one. `algorithm` has the interface `Algorithm`,
`base` the registry and shared parts, and `capabilities` the checks of graphs and networks. `_built_in`
lists the methods, which are imported when a program needs another one than the paper's.
"""

from typing import TYPE_CHECKING

from ccl_jax._core import lazy
from ccl_jax.algorithms import base, quasi_global

if TYPE_CHECKING:
    from ccl_jax.algorithms._built_in import REGISTRY, register
    from ccl_jax.algorithms.base import (
        Algorithm,
        Capabilities,
        Method,
        advance,
        check_hyperparameters,
        create,
        get,
    )

    # isort: split
    from ccl_jax.algorithms._asynchronous import ASYNCHRONOUS, Event, asynchronous
    from ccl_jax.algorithms._soap import soap

    # isort: split
    # For other packages of this project.
    from ccl_jax.algorithms import optimizers, tree_all_reduce
    from ccl_jax.algorithms._exact import ExactUpdate
    from ccl_jax.algorithms._families import has_server_model, is_asynchronous, is_diloco
    from ccl_jax.algorithms._fedavg import clients_per_round
    from ccl_jax.algorithms._matrix_axes import MatrixAxes
    from ccl_jax.algorithms._matrix_options import FLATTEN
    from ccl_jax.algorithms._matrix_tracing import trace as trace_matrix_axes
    from ccl_jax.algorithms._named_optimizers import defaults_of as optimizer_defaults
    from ccl_jax.algorithms._optax import needs_loss
    from ccl_jax.algorithms._optax import unwrap as unwrap_optimizer

__all__ = [
    "ASYNCHRONOUS",
    "Algorithm",
    "Capabilities",
    "Event",
    "advance",
    "asynchronous",
    "create",
    "register",
    "soap",
]


def _load_all_methods() -> None:
    from ccl_jax.algorithms import _built_in


base.LOADERS.append(_load_all_methods)
lazy.attach(__name__)
