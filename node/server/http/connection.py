"""Puts an aiohttp connection under the same limits as a gRPC connection.

aiohttp parses and writes HTTP. It has no connection limit and no timeout for a client that stops
sending or reading halfway, so `HttpConnection` stays the transport's protocol and forwards every
event to aiohttp's.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import TypeVar

from esker.node.runtime.scheduler import Scheduler
from esker.node.server.connections import (
    BODY_BYTES_PER_SECOND_MIN,
    IDLE_SECONDS,
    READ_TIMEOUT_SECONDS,
    ClientConnection,
    Connections,
    Exchange,
)

T = TypeVar("T")


class HttpConnection(ClientConnection):
    """One HTTP/1.1 or WebSocket connection. It is also the client's identity in the scheduler.

    - `user`: the common name of the client certificate, or "".
    - `tls`, `websocket`: whether the connection is encrypted, and whether it has been upgraded.
    - `announced_bytes`: the length of the body that is being read, or 0.

    These fields and the transport's write buffer are what the connection holds in memory:

    - `received_bytes`: received since the last complete request or WebSocket message.
    - `request_bytes`: the body or message that is being served.
    - `unsent_bytes`: stream messages that have not reached the transport yet.

    aiohttp also queues up to 32 pipelined requests (see `app.READ_BUFFER_BYTES`).
    """

    __slots__ = (
        "_aiohttp",
        "_scheduler",
        "announced_bytes",
        "received_bytes",
        "request_bytes",
        "tls",
        "unsent_bytes",
        "user",
        "websocket",
    )

    def __init__(
        self, connections: Connections, scheduler: Scheduler, aiohttp: asyncio.Protocol, user: str
    ) -> None:
        super().__init__(connections)
        self._scheduler = scheduler
        self._aiohttp = aiohttp
        self.user = user
        self.tls = self.websocket = False
        self.announced_bytes = self.received_bytes = self.request_bytes = self.unsent_bytes = 0

    # -- called by the transport

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.tls = transport.get_extra_info("sslcontext") is not None
        self._aiohttp.connection_made(transport)
        super().connection_made(transport)

    def data_received(self, data: bytes) -> None:
        if not (self.received_bytes or self.announced_bytes or self.full):
            self.since = self.connections.now
        self.received_bytes += len(data)
        self._aiohttp.data_received(data)

    def pause_writing(self) -> None:
        self._aiohttp.pause_writing()
        super().pause_writing()

    def resume_writing(self) -> None:
        self._aiohttp.resume_writing()
        self.since = self.connections.now
        super().resume_writing()

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        self._aiohttp.connection_lost(exc)  # Cancels the handler.

    # -- called by the handlers

    def received(self, size: int) -> None:
        """Record that a complete request body or WebSocket message has been read."""
        self.announced_bytes = self.received_bytes = 0
        self.request_bytes = size

    def begin(self, exchange: Exchange) -> None:
        """Make `exchange` the request in progress, until `end` is called."""
        if self.transport is None or self.transport.is_closing():
            exchange.abandon()
            raise ConnectionResetError("the connection is closing")
        self.exchange = exchange

    def end(self) -> None:
        """Release the request in progress, and cancel it if it has not finished."""
        self._abandon()
        self.request_bytes = self.unsent_bytes = 0
        if not self.full:
            self.since = self.connections.now

    def schedule(self, work: Callable[[], T]) -> asyncio.Future[T]:
        """Run CPU-bound `work` when the scheduler next serves this client."""
        result: asyncio.Future[T] = asyncio.get_running_loop().create_future()

        def run() -> None:
            if not result.cancelled():
                try:
                    result.set_result(work())
                except Exception as error:
                    result.set_exception(error)

        self._scheduler.later(self, run)
        return result

    # -- timeouts and shutdown

    def sweep(self, now: float, *, memory_pressure: bool) -> None:
        endless = self.exchange is not None and self.exchange.endless and not self.websocket
        if endless and self.transport is not None and not self.transport.is_reading():
            # Pipelined requests have piled up behind a watch. They would never be served, and with
            # reading paused we would not notice a disconnect.
            self.abort()
        else:
            super().sweep(now, memory_pressure=memory_pressure)

    def _deadline(self) -> float:
        size = max(self.received_bytes, self.announced_bytes)
        return READ_TIMEOUT_SECONDS + size / BODY_BYTES_PER_SECOND_MIN if size else IDLE_SECONDS

    def stop(self) -> None:
        if self.websocket and self.exchange is not None and self.exchange.endless and not self.full:
            self._abandon()  # The handler sends a close frame.
        else:
            super().stop()
