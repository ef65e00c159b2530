"""Makes a loop, such as that of a recurrent network, store fewer values for its backward pass.

JAX stores every factor of a derivative, which is twelve arrays per time step of an LSTM. On a CPU,
writing and reading them can take as long as the matrix products. Some are cheaper to compute again.
"""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend import core

from ccl_jax._core import jaxprs
from ccl_jax._core.rewriting import rewrite

_RECOMPUTED = ("add", "sub", "mul", "neg", "broadcast_in_dim")
_CHECKPOINTS = ("checkpoint", "remat2")


def replacement(operation: core.JaxprEqn) -> Callable[..., Any] | None:
    """Returns a `scan` with a checkpointed body. Any other operation, or the user's choice, stays."""
    if operation.primitive.name != "scan" or operation.effects:
        return None
    body = operation.params["jaxpr"]
    if any(x.primitive.name in _CHECKPOINTS or _is_complex(x) for x in jaxprs.walk(body)):
        return None
    lean = jax.checkpoint(core.jaxpr_as_fun(body), prevent_cse=False, policy=_is_stored)
    params = operation.params | {"jaxpr": jax.make_jaxpr(lean)(*body.in_avals)}
    return lambda *arguments: operation.primitive.bind(*arguments, **params)


def without_checkpoint(body: core.ClosedJaxpr) -> core.ClosedJaxpr | None:
    """Inlines the checkpoint of `replacement` in a differentiated body. Returns None if it has none."""
    if not any(map(_is_own_checkpoint, body.eqns)):
        return None
    return jax.make_jaxpr(rewrite(core.jaxpr_as_fun(body), _inline))(*body.in_avals)


def _inline(operation: core.JaxprEqn, arguments: list[Any]) -> list[Any] | None:
    if not _is_own_checkpoint(operation):
        return None
    inner = core.ClosedJaxpr(operation.params["jaxpr"], [])
    return rewrite(core.jaxpr_as_fun(inner), _inline)(*arguments)


def _is_own_checkpoint(operation: core.JaxprEqn) -> bool:
    return operation.params.get("policy") is _is_stored


def _is_complex(operation: core.JaxprEqn) -> bool:
    """`jax.checkpoint` fails to store complex values."""
    results: list[Any] = operation.outvars
    return any(jnp.issubdtype(x.aval.dtype, jnp.complexfloating) for x in results)


def _is_stored(primitive: core.Primitive, *_args: Any, **_params: Any) -> bool:
    return primitive.name not in _RECOMPUTED
