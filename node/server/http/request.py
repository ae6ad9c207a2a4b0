"""An HTTP request, whichever protocol has carried it."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from typing import NamedTuple, Protocol

from esker.node.runtime.memory import Account
from esker.node.server.connections import Exchange
from esker.node.services.methods import Credentials
from esker.node.web.origins import OriginPolicy


class BodyTooLarge(Exception):
    """`size` is the announced length or, for a chunked body, the length so far."""

    def __init__(self, size: int) -> None:
        super().__init__(f"request body of {size} bytes")
        self.size = size


class Channel(Protocol):
    """An HTTP/1.1 connection or an HTTP/2 stream. `HttpConnection` documents these members."""

    account: Account
    user: str
    tls: bool
    full: bool

    def begin(self, exchange: Exchange, /) -> None: ...

    def charge_response(self, size: int, /) -> None: ...


class PageRequest(Exchange):
    """A request that is not an RPC. Shutdown waits for it like for any other."""

    def abandon(self) -> None:
        """Nothing to release: its handler is canceled."""


class Request(NamedTuple):
    """Look up `headers` in lowercase. `read_body(limit)` raises BodyTooLarge."""

    method: str
    path: str
    query: str
    headers: Mapping[str, str]
    channel: Channel
    read_body: Callable[[int], Awaitable[bytes]]


def credentials_of(request: Request, policy: OriginPolicy) -> Credentials:
    """Return the token and the certificate's user.

    Like etcd's gateway, accept the token in `Authorization` or `Grpc-Metadata-Token`. A browser
    cannot set headers on a WebSocket, so it sends the token as a subprotocol.
    """
    headers, user, tls = request.headers, request.channel.user, request.channel.tls
    token = headers.get("grpc-metadata-token") or headers.get("authorization", "")
    if not token and "sec-websocket-protocol" in headers:
        scheme, _, rest = headers["sec-websocket-protocol"].partition(",")
        token = rest.split(",")[0] if scheme.strip() == "Bearer" else ""
    if not token.isascii():  # Invalid UTF-8 was decoded to surrogates, which do not encode.
        token = token.encode("ascii", "replace").decode()
    if user and not policy.trusts(headers.get("origin"), headers.get("host", ""), tls=tls):
        user = ""
    needs_leader = headers.get("grpc-metadata-hasleader") == "true"
    return Credentials(token.removeprefix("Bearer ").strip(), user, needs_leader)
