"""A `jax.jit` for programs whose compilation takes longer than their calls."""

import functools
from collections.abc import Callable
from typing import Any

import jax

_WITHOUT_FUSION_EMITTERS = {"xla_cpu_use_fusion_emitters": False}


def quick_jit(function: Callable[..., Any], level: int, **options: Any) -> Callable[..., Any]:
    """Like `jax.jit`, but on a CPU with LLVM's optimization `level` and XLA's simpler code generator."""
    if jax.default_backend() != "cpu":
        return jax.jit(function, **options)
    compiler_options = {"xla_backend_optimization_level": level}
    if _has_simpler_generator():
        compiler_options |= _WITHOUT_FUSION_EMITTERS
    return jax.jit(function, compiler_options=compiler_options, **options)


@functools.cache
def _has_simpler_generator() -> bool:
    """JAX 0.12.1 refuses the option that selects it."""
    try:
        jax.jit(lambda: 0, compiler_options=_WITHOUT_FUSION_EMITTERS).lower().compile()
    except jax.errors.JaxRuntimeError:
        return False
    return True
