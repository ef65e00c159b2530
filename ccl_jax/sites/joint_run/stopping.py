"""The settings of --early_stopping, which holds out some training examples at each site."""

import dataclasses
from typing import Any

from ccl_jax.runs.config import Config
from ccl_jax.runs.storage.directory import RunDirectory
from ccl_jax.sites.driver import run_identity
from ccl_jax.sites.driver.connection import Connection

_VALIDATION = 0.2


def apply(config: Config, connection: Connection) -> tuple[Config, Connection]:
    """With early stopping, moves --validation to the site's flags, which keeps the test examples."""
    if "early_stopping" not in connection.flags:
        return config, connection
    if config.dp_epsilon is not None:
        raise ValueError(
            "--early_stopping needs the validation losses of all sites, which differential privacy "
            "does not cover. Remove it, or --dp_epsilon."
        )
    if config.is_fitted_exactly:
        raise ValueError(
            "--model=linear is fitted exactly, without epochs. Remove --early_stopping."
        )
    saved = run_identity.saved_flags(RunDirectory(config.workdir or ""))
    fraction = config.validation or saved.get("validation", _VALIDATION)
    flags = {**connection.flags, "validation": fraction}
    return config.replace(validation=0.0), dataclasses.replace(connection, flags=flags)


def shared_settings(config: Config, connection: Connection) -> dict[str, Any]:
    """Returns the two flags, which must be equal at all sites, given the results of `apply`."""
    return {
        "early_stopping": connection.flags.get("early_stopping"),
        "validation": connection.flags.get("validation", config.validation),
    }
