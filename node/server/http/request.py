"""Extracts the connection, the body and the credentials from an aiohttp request."""

from __future__ import annotations

from typing import cast

from aiohttp import web

from esker.node.runtime.memory import SMALL_BYTES
from esker.node.server.http.connection import HttpConnection
from esker.node.services.methods import Credentials
from esker.node.web.origins import OriginPolicy


class BodyTooLarge(Exception):
    """`size` is the announced length or, for a chunked body, the length so far."""

    def __init__(self, size: int) -> None:
        super().__init__(f"request body of {size} bytes")
        self.size = size


def connection_of(request: web.Request) -> HttpConnection:
    transport = request.transport
    if transport is None or transport.is_closing():
        raise ConnectionResetError("the connection is closing")
    return cast(HttpConnection, transport.get_protocol())


async def read_body(request: web.Request, connection: HttpConnection, limit: int) -> bytes:
    """Read the whole body, under the connection's read timeout. Raises BodyTooLarge."""
    content, length = request.content, request.content_length or 0
    if length > limit:
        raise BodyTooLarge(length)
    connection.announced_bytes = length or 1
    if length > SMALL_BYTES:
        await connection.reserve(length)
    body = bytearray()
    while not content.at_eof():
        body += await content.readany()
        if len(body) > limit:
            raise BodyTooLarge(len(body))
    connection.received(len(body))
    return bytes(body)


def credentials_of(
    request: web.Request, connection: HttpConnection, policy: OriginPolicy | None
) -> Credentials:
    """Return the token and the certificate's user.

    Like etcd's gateway, accept the token in `Authorization` or `Grpc-Metadata-Token`. A browser
    cannot set headers on a WebSocket, so it sends the token as a subprotocol.
    """
    headers = request.headers
    token = headers.get("Grpc-Metadata-Token") or headers.get("Authorization", "")
    if not token and "Sec-WebSocket-Protocol" in headers:
        scheme, _, rest = headers["Sec-WebSocket-Protocol"].partition(",")
        token = rest.split(",")[0] if scheme.strip() == "Bearer" else ""
    if not token.isascii():  # aiohttp decodes invalid UTF-8 to surrogates, which do not encode.
        token = token.encode("ascii", "replace").decode()
    user = connection.user
    if user and policy:
        trusted = policy.trusts(headers.get("Origin"), headers.get("Host", ""), tls=connection.tls)
        user = user if trusted else ""
    needs_leader = headers.get("Grpc-Metadata-Hasleader") == "true"
    return Credentials(token.removeprefix("Bearer ").strip(), user, needs_leader)
