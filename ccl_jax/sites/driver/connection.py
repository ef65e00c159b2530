"""The information with which a real site connects."""

import dataclasses
import math
import numbers
import os
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from ccl_jax._core import ranges
from ccl_jax.sites._transport import identity, site_file
from ccl_jax.sites._transport.proxy import Proxy
from ccl_jax.sites._transport.proxy import parse as parse_proxy
from ccl_jax.sites._transport.site_file import Entry
from ccl_jax.sites.driver import ledger as ledgers

PATIENCE_SECONDS = 60.0

_TOTAL_EPSILON = ranges.Range(
    "a number > 0, or inf for no limit", lambda x: x is not True and x > 0
)


@dataclasses.dataclass(frozen=True)
class Connection:
    """The information that a site needs to connect to the others.

    Attributes:
      entries: All sites.
      site: The number of this site.
      key: Its private key.
      ledger: The path of its ledger.
      flags: The flags from which this connection was made, which are saved for --resume.
      listen: The local HOST:PORT, if it differs from the site's address.
      patience_seconds: How long to wait for a disconnected neighbour, also in a check.
      min_sites: The size of the smallest group that continues without the others; None waits.
      site_batch_size: The value of --site_batch_size, which is not a setting that all sites share.
      balances: Whether that value is "auto" instead.
      proxy: The HTTP proxy through which this site dials.
      secure_sums: Whether all sums must be secure.
      trusts_peers: Whether this site consents to messages that may reveal its examples.
      total_epsilon: The largest total that it accepts for its ledger.
      topology: The graph that the site file specifies, if any.
    """

    entries: Sequence[Entry]
    site: int
    key: bytes = dataclasses.field(repr=False)
    ledger: Path
    flags: dict[str, Any] = dataclasses.field(default_factory=dict)
    listen: str | None = None
    patience_seconds: float = PATIENCE_SECONDS
    min_sites: int | None = None
    site_batch_size: int | None = None
    balances: bool = False
    proxy: Proxy | None = None
    secure_sums: bool = False
    trusts_peers: bool = False
    total_epsilon: float = math.inf
    topology: str | None = None

    def __post_init__(self) -> None:
        check_options(self.patience_seconds, self.listen)
        if self.min_sites is not None:
            self._check_min_sites()
        # A text such as "no" must not count as consent.
        if not isinstance(self.trusts_peers, bool):
            raise ValueError(f"trust_peers is {self.trusts_peers!r}. Pass True or False.")
        ranges.check_range("dp_total_epsilon", self.total_epsilon, _TOTAL_EPSILON)

    @property
    def names(self) -> list[str]:
        """The names of all sites."""
        return [entry.name for entry in self.entries]

    @property
    def others(self) -> list[str]:
        """The names of the other sites."""
        return [name for site, name in enumerate(self.names) if site != self.site]

    def _check_min_sites(self) -> None:
        count = len(self.entries)
        if (
            not isinstance(self.min_sites, numbers.Integral)
            or not count / 2 < self.min_sites <= count
        ):
            raise ValueError(
                f"--min_sites is {self.min_sites!r}, but must be a majority of the {count} sites, so "
                f"that two groups never both continue. Pass a number from {count // 2 + 1} to {count}."
            )

    def certificate_warnings(self) -> list[str]:
        """Returns a warning for each site whose certificate expires soon."""
        warnings = (identity.expiry_warning(x.name, x.certificate) for x in self.entries)
        return [warning for warning in warnings if warning]


def check_options(patience_seconds: Any, listen: str | None) -> None:
    """Raises ValueError for an invalid patience or local address."""
    if not isinstance(patience_seconds, numbers.Real) or not float(patience_seconds) >= 0:
        raise ValueError(f"--patience must be at least 0 seconds, got {patience_seconds!r}.")
    if listen is not None:
        site_file.split_address(listen)


def default_key_path(site_file_path: Path, name: str) -> Path:
    """Returns NAME.key next to the site file if it exists, and otherwise in the current folder."""
    next_to_file = site_file_path.parent / f"{name}.key"
    return next_to_file if next_to_file.exists() else Path(f"{name}.key")


def from_site_file(
    sites: str | os.PathLike,
    name: str,
    key: str | os.PathLike | None = None,
    listen: str | None = None,
    patience: float = PATIENCE_SECONDS,
    proxy: str | None = None,
    trust_peers: bool = False,
    min_sites: int | None = None,
    ledger: str | os.PathLike | None = None,
    dp_total_epsilon: float | None = None,
) -> Connection:
    """Checks a site's key and certificate. `train_at_site` documents the arguments."""
    file = site_file.read(Path(sites))
    site = file.number_of(name)
    certificate = file.entries[site].certificate
    secret = identity.read_key(Path(key or default_key_path(Path(sites), name)), name, certificate)
    if problem := identity.validity_problem(name, certificate):
        raise ValueError(problem)
    return Connection(
        file.entries,
        site,
        secret,
        ledgers.path_of(name, ledger),
        listen=listen,
        patience_seconds=patience,
        min_sites=min_sites,
        proxy=None if proxy is None else parse_proxy(proxy),
        trusts_peers=trust_peers,
        total_epsilon=math.inf if dp_total_epsilon is None else dp_total_epsilon,
        topology=file.topology,
    )
