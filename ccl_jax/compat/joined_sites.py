"""Supports programs that call `hosts.join(..., sites=True)` and then `experiments.site.train`.

Sites do not use JAX's distributed runtime. The call to `join` only records how to find the other sites,
and `train` connects to them.
"""

import socket
import time
from collections.abc import Callable
from typing import Any, NamedTuple

from ccl_jax.compat.old_forms import warn
from ccl_jax.devices import hosts


class Joined(NamedTuple):
    """The settings of a `Config` that connect a site, and its certificates."""

    settings: dict[str, Any]
    certificates: Any


connection: Joined | None = None


def join(
    current: Callable[..., bool],
    coordinator: str | None = None,
    num_processes: int | None = None,
    process_id: int | None = None,
    *,
    find: bool = False,
    timeout_seconds: int = 300,
    sites: bool = False,
    secured_by: Any = None,
) -> bool:
    """`hosts.join` with the arguments `sites` and `secured_by`."""
    global connection
    place = {"coordinator": coordinator, "num_processes": num_processes, "process_id": process_id}
    if not sites or set(place.values()) == {None}:
        return current(*place.values(), find=find, timeout_seconds=timeout_seconds)
    warn("hosts.join(sites=True)", "experiments.site.join", stacklevel=4)
    hosts.check_flags(coordinator, num_processes, process_id)
    connection = Joined(place | {"join_seconds": timeout_seconds}, secured_by)
    return True


def are_sites() -> bool:
    """Whether this process has joined as a site."""
    return connection is not None


def meet(coordinator: str, certificates: Any) -> None:
    """Waits until the coordinator listens. The certificates are verified when the site connects."""
    host, _, port = coordinator.rpartition(":")
    while True:
        try:
            socket.create_connection((host.strip("[]"), int(port)), timeout=10).close()
            return
        except OSError:
            time.sleep(1)
