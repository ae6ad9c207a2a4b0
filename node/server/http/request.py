"""Finds out what the head of a request asks for: the method, the credentials, and CORS headers.

The head of a request is its first line and its headers. Clients repeat their heads, so this work is
done once for all requests with the same head. An origin is the web site whose page has sent a
request.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from urllib.parse import urlsplit

from esker.node.server.http.http1 import Head, words
from esker.node.server.routes import Route
from esker.node.services.methods import Credentials, Unary

_CORS = (
    "Access-Control-Allow-Headers: accept, content-type, authorization\r\n"
    "Access-Control-Allow-Methods: POST, GET, OPTIONS, PUT, DELETE\r\n"
    "Access-Control-Allow-Origin: %s\r\n"
)


class Request(Head):
    """The head of a request, and the values that follow from it. All requests with the same head
    share this object.

    - `route`: the method of the API that the path names, or None.
    - `unary`: the same route if the request is a unary call, which has one request and one
      response; else None.
    - `allowed`: `--host-whitelist` contains the host that the head names.
    - `credentials`: the credentials in the headers.
    - `certificate_counts`: the client's TLS certificate may identify the user. A browser sends
      this certificate with the requests of every web page. So it proves nothing for a page whose
      origin is missing in `--cors`.
    - `cors`: the headers for browsers that every answer to the request has.
    - `plain`: the answer begins like most answers, so prepared bytes can be used.
    """

    __slots__ = ("allowed", "certificate_counts", "cors", "credentials", "plain", "route", "unary")

    def __init__(self, raw: bytes, rules: RequestRules) -> None:
        super().__init__(raw)
        self.allowed = rules.host_allowed(self.headers.get("host", ""))
        self.route = rules.routes.get(self.path)
        called = self.route if self.allowed and self.method == "POST" else None
        self.unary = called if called and isinstance(called.method, Unary) else None
        self.credentials = _credentials(self.headers)
        origin = self.headers.get("origin")
        self.certificate_counts = origin is None or origin in rules.origins
        self.cors = cors_headers(rules.origins, origin)
        self.plain = self.keep_alive and self.cors == cors_headers(rules.origins, None)


def cors_headers(origins: Collection[str], origin: str | None) -> str:
    """Return the headers that tell a browser whether a page of `origin` may read an answer."""
    if "*" in origins:
        return _CORS % "*"
    return _CORS % origin if origin in origins else ""


def _credentials(headers: Mapping[str, str]) -> Credentials:
    """Return the credentials in the headers.

    The token is in `Authorization`, or in `Grpc-Metadata-Token`, which etcd's gateway accepts, too.
    A browser cannot set headers for a WebSocket, so it sends the token as the name of a
    subprotocol.
    """
    token = headers.get("grpc-metadata-token") or headers.get("authorization", "")
    if not token and "sec-websocket-protocol" in headers:
        first, _, rest = headers["sec-websocket-protocol"].partition(",")
        token = rest.split(",")[0] if first.strip() == "Bearer" else ""
    needs_leader = headers.get("grpc-metadata-hasleader") == "true"
    return Credentials(token.removeprefix("Bearer ").strip(), "", needs_leader)


def is_upgrade(head: Head) -> bool:
    """Return whether the client asks to change this connection to a WebSocket."""
    return head.method == "GET" and "websocket" in words(head.headers.get("upgrade", ""))


class RequestRules:
    """Makes a Request from each head. It knows the paths of the methods, `--host-whitelist` and
    `--cors`.
    """

    def __init__(
        self, routes: Mapping[str, Route], hosts: Collection[str], origins: Collection[str]
    ) -> None:
        self.routes = routes
        self._hosts = frozenset(host.lower() for host in hosts)
        self.origins = frozenset(origins)

    def parse(self, raw: bytes) -> Request:
        """Parse a head. Raise BadRequest if it is invalid."""
        return Request(raw, self)

    def host_allowed(self, host: str) -> bool:
        """Return whether a client may use this name of the member, with or without a port.

        A hostile web site can let its own name lead to this member's address (DNS rebinding). Its
        requests have the wrong name, so they are refused.
        """
        if "*" in self._hosts:
            return True
        try:
            name = urlsplit(f"//{host}").hostname or ""
        except ValueError:  # The name has brackets without an address, or forbidden letters.
            return False
        return name.lower() in self._hosts
