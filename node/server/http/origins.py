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

    `loopback_only` is true until the member listens on an address that other machines can reach.
    """

    def __init__(self, origins: Collection[str], hosts: Collection[str]) -> None:
        self.loopback_only = True
        self._origins = frozenset(origin.lower().removesuffix("/") for origin in origins)
        self._hosts = frozenset(host.lower() for host in hosts)
        # A reverse proxy on this machine forwards its public name, which the operator has listed.
        listed = {_hostname(origin.partition("://")[2]) for origin in self._origins}
        self._configured_names = (self._hosts | listed) - {"", "*"}

    def rejection(self, origin: str | None, host: str, *, tls: bool) -> tuple[int, str] | None:
        """Return the HTTP status and message to reject a request with, or None to serve it."""
        if "*" not in self._hosts and not tls and _hostname(host) not in self._hosts:
            return 421, "host is not whitelisted"
        if origin is None or "*" in self._origins:
            return None
        if not self.trusts(origin, host, tls=tls):
            return 403, "origin not allowed: add it to --cors"
        # In a DNS rebinding attack, evil.example resolves to 127.0.0.1. Origin and Host then match,
        # and only the name gives the page away.
        name = _hostname(host)
        if self.loopback_only and not is_loopback(name) and name not in self._configured_names:
            return 403, "host not allowed: use localhost, or add this origin to --cors"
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


def is_loopback(name: str) -> bool:
    """Return whether a host name or IP address always refers to the local machine."""
    try:
        return ipaddress.ip_address(name).is_loopback
    except ValueError:
        return name == "localhost" or name.endswith(".localhost")


def _hostname(authority: str) -> str:
    """Return the lowercase name in `host[:port]`, or "" if it is malformed."""
    try:
        return urlsplit(f"//{authority}").hostname or ""
    except ValueError:
        return ""
