"""Tells HTTP/2 from HTTP/1.1 by the first bytes of a connection, so that they can share a port."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from esker.node.server.connections import (
    IDLE_SECONDS,
    READ_TIMEOUT_SECONDS,
    ClientConnection,
    LingeringConnection,
)
from esker.node.server.http.connection import HttpConnection
from esker.node.server.site import Site
from esker.protocol.status import connection_limit

_HTTP2_PREFACE = b"PRI * HTTP/2.0\r\n\r\n"
_TLS_HANDSHAKE = b"\x16"
_NOT_YET = b"HTTP/1.1 503 Service Unavailable\r\nContent-Length: 0\r\nConnection: close\r\n\r\n"
"""What a waiting member says to HTTP/2. A gRPC client sees a failed connection and uses its other
endpoints, and eskerctl can explain it.
"""


class Sniffer(ClientConnection):
    """The first protocol of every client connection.

    `user_of(transport)` returns the user named by the client certificate, or "". `peer` replaces
    the client's address in the logs.
    """

    __slots__ = ("_data", "_peer", "_site", "_user_of")

    def __init__(
        self,
        site: Site,
        user_of: Callable[[asyncio.BaseTransport], str] = lambda _: "",
        peer: str = "",
    ) -> None:
        super().__init__(site.connections)
        self._site = site
        self._user_of = user_of
        self._peer = peer
        self._data = b""

    def refuse(self) -> None:
        transport, self.transport = self.transport, None
        assert transport is not None
        self._site.refusals.refuse(transport, connection_limit(self.connections.limit))

    def data_received(self, data: bytes) -> None:
        site, transport = self._site, self.transport
        assert transport is not None
        if not self._data:
            self.since = self.connections.now
        self._data += data
        if self._data.startswith(_HTTP2_PREFACE):
            if site.holds():
                self._set_reading(False)
                return
            if site.grpc is None:
                transport.write(_NOT_YET)
                self.hand_over(LingeringConnection(self.connections))
                return
            from esker.node.server.grpc.connection import GrpcConnection

            self._switch_to(GrpcConnection(site, site.grpc, self._user_of(transport)))
        elif self._data.startswith(_TLS_HANDSHAKE):
            site.warn_about_tls(transport)
            self.close()
        elif _HTTP2_PREFACE.startswith(self._data):
            return  # Too few bytes to tell.
        elif (app := site.load_app()).done():
            self._switch_to_http()
        else:
            self._set_reading(False)
            app.add_done_callback(lambda _: self._switch_to_http())

    def move(self, old: Site, new: Site) -> None:
        """If this connection is for the site `old`, let `new` serve it."""
        if self._site is old and self.transport is not None and not self.transport.is_closing():
            self._set_reading(True)
            self._switch_to(Sniffer(new, self._user_of))

    def _switch_to_http(self) -> None:
        site, transport = self._site, self.transport
        if transport is None or transport.is_closing():
            return
        if site.new_http_protocol is None:  # The member is stopping.
            self.close()
            return
        self._set_reading(True)
        protocol, user = site.new_http_protocol(), self._user_of(transport)
        self._switch_to(HttpConnection(site.connections, site.scheduler, protocol, user))

    def _switch_to(self, successor: ClientConnection) -> None:
        data, self._data = self._data, b""
        self.hand_over(successor)
        if self._peer:
            successor.account.peer = self._peer
        successor.data_received(data)

    def _read_timeout(self) -> float:
        # Reading is paused while the request is held, or waits for aiohttp's import.
        return READ_TIMEOUT_SECONDS if self._data and self._reading else IDLE_SECONDS
