"""Decides which web pages may call this member (`--cors`, `--host-whitelist`).

CORS headers alone only stop a page from reading a response. The page could still write with a
`no-cors` POST, or read over a WebSocket, so requests from other origins are rejected outright.
Browsers send `Origin` with every POST and every WebSocket handshake; other clients do not.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Collection, Mapping
from urllib.parse import urlsplit

_CORS_HEADERS = {
    "Access-Control-Allow-Headers": "accept, content-type, authorization",
    "Access-Control-Allow-Methods": "POST, GET, OPTIONS, PUT, DELETE",
}


class OriginPolicy:
    """The rules for the `Origin` and `Host` headers.

    `own_urls` are those at which the member says that it can be reached.
    """

    def __init__(
        self, origins: Collection[str], hosts: Collection[str], own_urls: Collection[str] = ()
    ) -> None:
        self._origins = frozenset(origin.lower().removesuffix("/") for origin in origins)
        self._hosts = frozenset(host.lower() for host in hosts)
        # A reverse proxy forwards its public name, which the operator has listed.
        listed = {_hostname(url.partition("://")[2]) for url in (*self._origins, *own_urls)}
        self._configured_names = (self._hosts | listed) - {"", "*"}

    def rejection(self, origin: str | None, host: str, *, tls: bool) -> tuple[int, str] | None:
        """Return the HTTP status and message to reject a request with, or None to serve it."""
        if "*" not in self._hosts and not tls and _hostname(host) not in self._hosts:
            return 421, "host is not whitelisted"
        if origin is None or "*" in self._origins:
            return None
        if not self.trusts(origin, host, tls=tls):
            return 403, "origin not allowed: add it to --cors"
        # In a DNS rebinding attack, evil.example resolves to this member. Origin and Host then
        # match, and only the name gives the page away. With TLS, the browser rejects that name.
        name = _hostname(host)
        if not tls and _needs_dns(name) and name not in self._configured_names:
            return 403, "host not allowed: use an IP address, or add this origin to --cors"
        return None

    def trusts(self, origin: str | None, host: str, *, tls: bool) -> bool:
        """Return whether a request comes from the member's own origin, from one that `--cors`
        names explicitly, or from no web page at all.

        Only these may authenticate with a client certificate. A browser presents its certificate on
        behalf of any page, so under `--cors=*` every site would act as the user.
        """
        if origin is None:
            return True
        origin, own = origin.lower(), f"{'https' if tls else 'http'}://{host.lower()}"
        return origin == own or origin in self._origins

    def cors_headers(self, origin: str | None) -> Mapping[str, str]:
        """Return the headers that let a page from another origin read the response."""
        if "*" in self._origins:
            return _CORS_HEADERS | {"Access-Control-Allow-Origin": "*"}
        if origin in self._origins:
            return _CORS_HEADERS | {"Access-Control-Allow-Origin": origin, "Vary": "Origin"}
        return {}


def _needs_dns(name: str) -> bool:
    """Return whether somebody else's DNS server could decide which machine `name` refers to."""
    try:
        ipaddress.ip_address(name)
    except ValueError:
        return name != "localhost" and not name.endswith(".localhost")
    return False


def _hostname(authority: str) -> str:
    """Return the lowercase name in `host[:port]`, or "" if it is malformed."""
    try:
        return urlsplit(f"//{authority}").hostname or ""
    except ValueError:
        return ""
