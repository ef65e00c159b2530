"""Lets several site processes run on one machine with an accelerator."""

import os
from collections.abc import Iterable

import jax

from ccl_jax.devices import gpus, hosts


def share_if_local(addresses: Iterable[str | None]) -> None:
    """Keeps this site from claiming the accelerator, if a site is reached at a loopback address.

    It must be called before JAX starts. An explicit choice in the environment takes precedence.
    """
    if not any(map(gpus.is_loopback, addresses)):
        return
    # On a machine with a TPU, JAX sets this value when it is imported.
    if jax.config.values["jax_platforms"] == "tpu,cpu":
        jax.config.update("jax_platforms", "cpu")
        hosts.note(
            "note: The sites on this machine use the CPU, because a TPU serves only one process. To "
            "give it to one site, start that site with JAX_PLATFORMS=tpu."
        )
    elif gpus.supported() and "XLA_PYTHON_CLIENT_PREALLOCATE" not in os.environ:
        os.environ["XLA_PYTHON_CLIENT_PREALLOCATE"] = "false"
        hosts.note("note: The sites on this machine share the GPU, and allocate memory as needed.")
