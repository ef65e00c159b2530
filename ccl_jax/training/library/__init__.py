"""The functional library, which `ccl_jax` exports: any model, any inputs, no files.

It adapts plain functions and arrays to the code that the trainer runs, and checks its arguments.
"""

from ccl_jax._core import lazy

lazy.attach(
    __name__,
    optional=(
        "bad_data",
        "budget",
        "equinox_models",
        "functions",
        "loss_checks",
        "sharding",
        "speed",
        "step_warnings",
        "subsampled_loss",
        "torch_models",
    ),
)
