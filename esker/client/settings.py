"""What a client connects to, who it is, and how long it waits."""

from __future__ import annotations

import logging
import os
import re
from collections.abc import Callable, Sequence
from dataclasses import KW_ONLY, dataclass, field
from typing import NamedTuple, TypedDict
from urllib.parse import urlsplit

from esker.client.errors import Error, InvalidSettings
from esker.protocol import unix_sockets
from esker.protocol.secret import parse_secrets, read_secrets

log = logging.getLogger("esker.client")

DIRECTORY = ("/", ".")
"""An endpoint that starts with one of these is the directory of an embedded member."""


def _log_retry(error: Error) -> None:
    log.debug("retrying after: %s", error)


class Address(NamedTuple):
    host: str
    port: int
    is_tls: bool
    path: str = ""
    """That of a Unix socket. `host` is then only the name in the server's certificate."""


@dataclass(frozen=True)
class Settings:
    """The arguments of `connect`. Times are in seconds. The names follow etcdctl's flags.

    Attributes:
        endpoints: The members' client addresses, as a list or separated by commas. Each is
            `host:port`, `http://host:port`, `https://host:port`, `unix://path` or, with TLS,
            `unixs://path`. A path such as `./kv` is the directory of an embedded member. They are
            tried in order.
        namespace: A prefix, such as `shop/`, that is added to every key, and cut from those that
            are returned. The client sees no others.
        user: The user to log in as. The client renews its token when it expires.
        password: The user's password.
        token: A JWT to send instead of logging in.
        secret: The cluster's secret, or a list of the new and the old one. Every connection to a
            port then uses mutual TLS, without any certificate files.
        secret_file: A file with that secret, which is read again for every new connection.
        cacert: A PEM file with the CAs that sign the members' certificates. The default is the
            system's CAs. The TLS files are read again for every new connection.
        cert: A PEM file with the client's certificate.
        key: A PEM file with the private key of `cert`.
        tls: Use TLS for endpoints without a scheme. Any of the three files implies this.
        skip_verify: Trust any server. Only for tests.
        timeout: How long to wait for one member's response. None means no limit.
        retry_timeout: For how long new attempts may start. 0 means that a request is sent at most
            once, and None that the client never gives up.
        fail_fast: Until the client has reached the cluster once, give up as soon as all endpoints
            have failed to connect, since they are probably wrong. Turn this off in a service that
            may start before the cluster.
        on_retry: Called with the error before each new attempt. The default logs it at debug level.
        dial_timeout: How long to wait for a new connection.
        keepalive_time: After this much silence, a connection with open calls is pinged. It is
            raised to 6, because etcd disconnects clients that ping more often, and doubles each
            time that a server does so anyway.
        keepalive_timeout: How long to wait for the response to a ping.
        max_request_bytes: The largest request to send. 0 means no limit.
        max_recv_bytes: The largest response to accept. 0 means no limit.
    """

    endpoints: str | Sequence[str] = "127.0.0.1:2379"
    _: KW_ONLY
    namespace: str | bytes = ""
    user: str = ""
    password: str = field(default="", repr=False)
    token: str = field(default="", repr=False)
    secret: str | Sequence[str] | None = field(default=None, repr=False)
    secret_file: str | os.PathLike[str] = ""
    cacert: str = ""
    cert: str = ""
    key: str = ""
    tls: bool = False
    skip_verify: bool = False
    timeout: float | None = 5.0
    retry_timeout: float | None = 10.0
    fail_fast: bool = True
    on_retry: Callable[[Error], None] = field(default=_log_retry, repr=False)
    dial_timeout: float = 2.0
    keepalive_time: float = 6.0
    keepalive_timeout: float = 6.0
    max_request_bytes: int = 0
    max_recv_bytes: int = 0

    def __post_init__(self) -> None:
        if not (self.token.isascii() and self.token.isprintable()):
            raise InvalidSettings("the token must be one line of ASCII characters")
        if self.token and self.user:
            raise InvalidSettings("give either a user or a token, not both")
        if self.has_secret and (self.has_tls_files or self.skip_verify):
            raise InvalidSettings("give either a secret or TLS options, not both")

    @property
    def has_secret(self) -> bool:
        return self.secret is not None or bool(self.secret_file)

    def read_secrets(self) -> tuple[str, ...]:
        try:
            if self.secret_file:
                return read_secrets(self.secret_file)
            return () if self.secret is None else parse_secrets(self.secret)
        except ValueError as error:
            raise InvalidSettings(str(error)) from None

    @property
    def has_tls_files(self) -> bool:
        return bool(self.cacert or self.cert or self.key)

    def address_of(self, endpoint: str) -> Address:
        """Raises InvalidSettings if `endpoint` is malformed."""
        address = _parse(endpoint)
        if self.has_secret and not address.path:
            return address._replace(is_tls=True)
        if "://" not in endpoint and not address.path:
            return address._replace(is_tls=self.tls or self.has_tls_files)
        return address


class Options(TypedDict, total=False):
    """The settings that `with_options` can change."""

    timeout: float | None
    retry_timeout: float | None
    fail_fast: bool
    on_retry: Callable[[Error], None]


def parse_endpoints(endpoints: str | Sequence[str]) -> tuple[str, ...]:
    """Split and check a list of endpoints. Raises InvalidSettings if one is malformed.

    >>> parse_endpoints("a:2379, https://b:2379,")
    ('a:2379', 'https://b:2379')
    """
    items = endpoints.split(",") if isinstance(endpoints, str) else endpoints
    found = tuple(filter(None, map(str.strip, items)))
    for endpoint in found:
        _parse(endpoint)
    return found


def _parse(endpoint: str) -> Address:
    if endpoint.startswith(DIRECTORY):
        endpoint = unix_sockets.url_in(endpoint)
    if path := unix_sockets.path_of(endpoint):
        # As in etcd, a socket with a name such as `n1:2379` stands for that host.
        named = re.fullmatch(r"(?:.*/)?([^/:]+):([0-9]+)", path)
        host, number = named.groups() if named else ("localhost", "2379")
        return Address(host, int(number), endpoint.startswith("unixs"), path)
    problem = f"{endpoint!r} is not an endpoint such as 127.0.0.1:2379 or [::1]:2379"
    url = endpoint if "://" in endpoint else f"//{endpoint}"
    try:
        # Some Helm charts bracket every address, and members accept that.
        parts = urlsplit(re.sub(r"//\[([0-9.]+)\]", r"//\1", url))
        port = parts.port
    except ValueError as error:
        raise InvalidSettings(problem) from error
    if not parts.netloc or parts.scheme not in ("", "http", "https") or port == 0:
        raise InvalidSettings(problem)
    return Address(parts.hostname or "127.0.0.1", port or 2379, parts.scheme == "https")
