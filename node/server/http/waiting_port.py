"""The client port of a member that does not have its cluster's state yet.

Such a member does not know the users either, so it serves no RPC at all. This port has no path to
any: it responds to probes, /metrics and /version, and rejects everything else. It does not speak
HTTP/2, so gRPC clients see a failed connection and use their other endpoints.
"""

from __future__ import annotations

import asyncio
import os
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from aiohttp import web

from esker.node.api.status import UNAVAILABLE
from esker.node.config.settings import NodeConfig
from esker.node.config.values import unix_path
from esker.node.net.listeners import listen, merge_schemes
from esker.node.net.tls import client_listener
from esker.node.net.tls_listener import TlsListener
from esker.node.server.http.app import log
from esker.node.server.http.pages import METRICS_TYPE, VERSIONS

CONNECTIONS_MAX = 64
"""Only the latest stay open, so that idle clients cannot use up the file descriptors."""

_METRICS = b"""\
# HELP esker_member_waiting 1 while this member waits for its cluster and serves no clients.
# TYPE esker_member_waiting gauge
esker_member_waiting 1
# HELP etcd_server_has_leader 1 if this member has a leader.
# TYPE etcd_server_has_leader gauge
etcd_server_has_leader 0
"""


_NOT_YET = b"HTTP/1.1 503 Service Unavailable\r\nContent-Length: 0\r\nConnection: close\r\n\r\n"


class _FirstBytes(asyncio.Protocol):
    """Turns HTTP/2 away with a status that eskerctl can explain, and passes the rest to aiohttp."""

    def __init__(self, server: web.Server, opened: Callable[[asyncio.Transport], None]) -> None:
        self._server = server
        self._opened = opened

    def connection_made(self, transport: Any) -> None:
        self._transport = transport
        self._opened(transport)

    def data_received(self, data: bytes) -> None:
        is_http2 = data.startswith(b"PRI ")
        # Closing could reset the connection before the client has read the status.
        successor = asyncio.Protocol() if is_http2 else self._server()
        self._transport.set_protocol(successor)
        successor.connection_made(self._transport)
        successor.data_received(data)
        if is_http2:
            self._transport.write(_NOT_YET)


class WaitingPort:
    """Listens on the client and metrics URLs. `state()` says what the member is waiting for."""

    def __init__(self, config: NodeConfig, state: Callable[[], str]) -> None:
        self._config = config
        self._state = state
        self._server = web.Server(self._respond, logger=log, access_log=None)
        self._listeners: list[asyncio.Server | TlsListener] = []
        self._socket_files: list[str] = []
        self._transports: deque[asyncio.Transport] = deque()

    async def start(self) -> None:
        """Raises an OSError that names the URL."""
        config = self._config
        tls = client_listener(config, ("http/1.1", "h2"))
        for url, plaintext in merge_schemes(config.client_urls + config.listen_metrics_urls):
            listener = await listen(url, self._accept, tls, full=self._full, plaintext=plaintext)
            self._listeners.append(listener)
            if path := unix_path(url):
                self._socket_files.append(path)

    async def stop(self) -> None:
        for listener in self._listeners:
            listener.close()
        for path in self._socket_files:
            with suppress(FileNotFoundError):
                os.unlink(path)
        for transport in self._transports:
            transport.abort()
        await asyncio.sleep(0)  # A listener releases its address in the next loop iteration.

    def _full(self) -> bool:
        handshakes = (each.pending for each in self._listeners if isinstance(each, TlsListener))
        return sum(handshakes) >= CONNECTIONS_MAX

    def _accept(self) -> asyncio.Protocol:
        while len(self._transports) >= CONNECTIONS_MAX:
            self._transports.popleft().abort()
        return _FirstBytes(self._server, self._transports.append)

    async def _respond(self, request: web.BaseRequest) -> web.Response:
        response = self._page(request.path.removeprefix("/").partition("/")[0])
        response.force_close()
        return response

    def _page(self, name: str) -> web.Response:
        reason = f"this member is waiting for {self._state()}"
        match name:
            case "livez":
                return web.Response(text="ok\n")
            case "readyz":
                return web.Response(status=503, text=f"[-]cluster_state failed: {reason}\n")
            case "health":
                return web.json_response({"health": "false", "reason": reason}, status=503)
            case "metrics":
                return web.Response(body=_METRICS, headers={"Content-Type": METRICS_TYPE})
            case "version":
                return web.json_response(VERSIONS)
        return web.json_response({"code": UNAVAILABLE, "message": f"esker: {reason}"}, status=503)
