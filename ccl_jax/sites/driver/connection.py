"""The information with which a real site connects."""

import dataclasses
import numbers
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from ccl_jax.sites._transport import identity, proxy, site_file
from ccl_jax.sites._transport.proxy import Proxy
from ccl_jax.sites._transport.site_file import Entry

PATIENCE_SECONDS = 60.0


@dataclasses.dataclass(frozen=True)
class Connection:
    """The information that a site needs to connect to the others.

    Attributes:
      entries: All sites.
      agents: The number of agents of each site.
      site: The number of this site.
      key: Its private key.
      flags: The flags from which this connection was made, which are saved for --resume.
      listen: The local HOST:PORT, if it differs from the site's address.
      patience_seconds: How long to wait for a disconnected neighbour, also in a check.
      min_sites: The size of the smallest group that continues without the others; None waits.
      site_batch_size: The value of --site_batch_size, which is not a setting that all sites share.
      proxy: The HTTP proxy through which this site dials.
      secure_sums: Whether all sums must be secure.
      trusts_peers: Whether this site consents to messages that may reveal its examples.
    """

    entries: Sequence[Entry]
    agents: Sequence[int]
    site: int
    key: bytes = dataclasses.field(repr=False)
    flags: dict[str, Any] = dataclasses.field(default_factory=dict)
    listen: str | None = None
    patience_seconds: float = PATIENCE_SECONDS
    min_sites: int | None = None
    site_batch_size: int | None = None
    proxy: Proxy | None = None
    secure_sums: bool = False
    trusts_peers: bool = False

    def __post_init__(self) -> None:
        check_options(self.patience_seconds, self.listen)
        if self.min_sites is not None:
            self._check_min_sites()
        if not isinstance(
            self.trusts_peers, bool
        ):  # A text such as "no" must not count as consent.
            raise ValueError(f"trust_peers is {self.trusts_peers!r}. Pass True or False.")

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


def proxy_of(url: str | None) -> Proxy | None:
    """Returns the proxy that the option --proxy names, if any."""
    return None if url is None else proxy.parse(url)


def default_key_path(site_file_path: Path, name: str) -> Path:
    """Returns NAME.key next to the site file if it exists, and otherwise in the current folder."""
    next_to_file = site_file_path.parent / f"{name}.key"
    return next_to_file if next_to_file.exists() else Path(f"{name}.key")


def from_site_file(file: site_file.SiteFile, name: str, key_path: Path, agents: int) -> Connection:
    """Returns the connection of the site `name`, after checking its key and certificate."""
    site = file.number_of(name)
    certificate = file.entries[site].certificate
    key = identity.read_key(key_path, name, certificate)
    if problem := identity.validity_problem(name, certificate):
        raise ValueError(problem)
    return Connection(file.entries, [agents] * len(file.entries), site, key)
