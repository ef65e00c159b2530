"""An HTTP proxy, through which a site dials its neighbours.

The proxy only opens a tunnel with the method CONNECT, so TLS stays end to end. No message of this module
contains the password.
"""

import base64
import contextlib
import dataclasses
import http.client
import ipaddress
import os
import socket
import urllib.parse
from typing import Any

from ccl_jax.sites._transport import site_file

# Saved flags and printed commands have this instead of the password; see `launcher.without_password`.
_HIDDEN_PASSWORD = "***"

# gRPC reads the first of these that is set.
_NO_PROXY_VARIABLES = ("no_grpc_proxy", "no_proxy")


class ProxyError(OSError):
    """The proxy cannot be used. The message states the problem and the remedy."""


class LoginError(ProxyError):
    """The proxy rejects the credentials. Further attempts could lock the user's account."""


@dataclasses.dataclass(frozen=True)
class Proxy:
    """An HTTP proxy.

    Attributes:
      address: Its HOST:PORT.
      authorization: The value of the header Proxy-Authorization, if it needs one.
    """

    address: str
    authorization: str | None = dataclasses.field(default=None, repr=False)

    @property
    def grpc_options(self) -> list[tuple[str, str]]:
        """The options of a gRPC channel that dials through this proxy."""
        options = [("grpc.http_proxy", f"http://{self.address}")]
        if self.authorization is not None:
            # gRPC would log a password in the URL, and cannot parse one that contains "@".
            options.append(
                ("grpc.http_connect_headers", f"Proxy-Authorization:{self.authorization}")
            )
        return options

    def is_used_for(self, target: str) -> bool:
        """Whether HOST:PORT is dialled through this proxy.

        gRPC always dials the hosts in no_proxy directly, so this follows its rules.
        """
        host, _ = site_file.split_address(target)
        listed = next((os.environ[name] for name in _NO_PROXY_VARIABLES if name in os.environ), "")
        return not any(_matches(host, entry.strip()) for entry in listed.split(",") if entry)

    def login_error(self) -> LoginError:
        """Returns the error for the HTTP status 407."""
        problem = "rejects the" if self.authorization else "requires a"
        return LoginError(
            f"The proxy at {self.address} {problem} user name and password. Pass them as "
            "--proxy=http://USER:PASSWORD@HOST:PORT; only basic authentication is supported."
        )

    def tunnel(self, target: str, timeout_seconds: float) -> socket.socket:
        """Returns a connection to HOST:PORT, for the diagnosis of failures.

        Raises:
          ProxyError: If the proxy is unreachable, or refuses the credentials or the target.
          OSError: If the proxy cannot reach the target.
        """
        try:
            place = site_file.split_address(self.address)
            connection = socket.create_connection(place, timeout_seconds)
        except OSError as error:
            reason = "no answer" if isinstance(error, TimeoutError) else reason_of(error)
            raise ProxyError(
                f"The proxy at {self.address} is unreachable ({reason}). Check the host and the port in "
                "--proxy."
            ) from None
        try:
            self._check_status(self._connect(connection, target), target)
        except OSError:
            connection.close()
            raise
        return connection

    def _connect(self, connection: socket.socket, target: str) -> int:
        """Asks for a tunnel, and returns the status of the response."""
        lines = [f"CONNECT {target} HTTP/1.1", f"Host: {target}"]
        if self.authorization is not None:
            lines.append(f"Proxy-Authorization: {self.authorization}")
        connection.sendall("\r\n".join([*lines, "", ""]).encode())
        with http.client.HTTPResponse(connection, method="CONNECT") as response:
            try:
                response.begin()
            except http.client.HTTPException:
                raise ProxyError(
                    f"The program at {self.address} is not an HTTP proxy. Check the host and the port "
                    "in --proxy."
                ) from None
            return response.status

    def _check_status(self, status: int, target: str) -> None:
        if status == http.HTTPStatus.PROXY_AUTHENTICATION_REQUIRED:
            raise self.login_error()
        if status >= http.HTTPStatus.INTERNAL_SERVER_ERROR:
            raise OSError(0, f"the proxy reports status {status}")
        if status != http.HTTPStatus.OK:
            raise ProxyError(
                f"The proxy at {self.address} refuses a connection to {target} (HTTP status {status}). "
                "Ask its administrator to allow CONNECT to that address, or let that site listen on "
                "port 443."
            )


def _matches(host: str, entry: str) -> bool:
    """Whether an entry of no_proxy is a suffix of the host, or a network that contains it."""
    with contextlib.suppress(ValueError):
        if ipaddress.ip_address(host) in ipaddress.ip_network(entry, strict=False):
            return True
    return host.lower().endswith(entry.lower())


def parse(url: Any) -> Proxy:
    """Returns the proxy of a URL such as http://user:password@host:3128."""
    try:
        parts = urllib.parse.urlsplit(url if isinstance(url, str) else "")
        address = parts.netloc.rpartition("@")[2] + ("" if parts.port else ":80")
        site_file.split_address(address)
        is_valid = parts.scheme == "http" and not (
            parts.path.strip("/") or parts.query or parts.fragment
        )
    except ValueError:
        is_valid = False
    if not is_valid:
        raise ValueError(
            "--proxy is not the URL of an HTTP proxy. Pass http://HOST:PORT or "
            "http://USER:PASSWORD@HOST:PORT, and percent-encode characters such as / in the password."
        )
    if parts.password == _HIDDEN_PASSWORD:
        raise ValueError(
            "The password of the proxy is not saved. Pass --proxy again with the password."
        )
    if parts.username is None:
        return Proxy(address)
    credentials = urllib.parse.unquote_to_bytes(f"{parts.username}:{parts.password or ''}")
    return Proxy(address, f"Basic {base64.b64encode(credentials).decode()}")


def reason_of(error: OSError) -> str:
    """Returns the explanation of OpenSSL or of the system, without error numbers."""
    text = getattr(error, "reason", None) or error.strerror or "connection closed"
    return str(text).lower().replace("_", " ")
