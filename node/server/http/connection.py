"""Puts an aiohttp connection under the same limits as a gRPC connection.

aiohttp parses and writes HTTP. It has no connection limit and no timeout for a client that stops
sending or reading halfway, so `HttpConnection` stays the transport's protocol and forwards every
event to aiohttp's.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Any, cast

from esker.node.runtime.callbacks import wait_for_callback
from esker.node.runtime.memory import SMALL_BYTES, Hold
from esker.node.runtime.scheduler import Scheduler
from esker.node.server.connections import (
    BODY_BYTES_PER_SECOND_MIN,
    IDLE_SECONDS,
    READ_TIMEOUT_SECONDS,
    ClientConnection,
    Connections,
    Exchange,
)
from esker.node.server.http.request import PageRequest

_HEAD_BYTES = 4096
"""The assumed size of a request line and its headers, because aiohttp does not report it."""
_FRAME_HEAD_BYTES = 14
"""The maximum size of a WebSocket frame header."""
_SLICE_BYTES = 16 << 10
"""The input that aiohttp gets at a time. As one-byte chunks, it takes several milliseconds."""


class _TransportProxy:
    """The transport as aiohttp sees it. `HttpConnection` also pauses reading, so it has to keep
    aiohttp's pauses apart from its own.
    """

    def __init__(self, transport: asyncio.Transport, set_paused: Callable[[bool], None]) -> None:
        self._transport = transport
        self.pause_reading = partial(set_paused, True)
        self.resume_reading = partial(set_paused, False)

    def __getattr__(self, name: str) -> Any:
        method = self.__dict__[name] = getattr(self._transport, name)
        return method


class HttpConnection(ClientConnection):
    """One HTTP/1.1 or WebSocket connection.

    - `user`: the common name of the client certificate, or "".
    - `tls`, `websocket`: whether the connection is encrypted, and whether it has been upgraded.
    - `announced_bytes`: the length of the body that is being read, or 0.
    - `received_bytes`: received since the last complete request or WebSocket message.
    - `_unread_bytes`: received and not yet taken by a handler, including pipelined requests.
    - `_inbound`: covers these, or the reservation for the body that is being read.
    - `_unparsed`: received and not yet passed to aiohttp. `_parsing`: `_parse` is due or running.
    - `_paused`: aiohttp wants no more input for now.
    """

    __slots__ = (
        *(
            "_aiohttp",
            "_inbound",
            "_parsing",
            "_paused",
            "_scheduler",
            "_unparsed",
            "_unread_bytes",
        ),
        *("announced_bytes", "received_bytes", "tls", "user", "websocket"),
    )

    def __init__(
        self,
        connections: Connections,
        scheduler: Scheduler,
        aiohttp: asyncio.Protocol,
        user: str,
    ) -> None:
        super().__init__(connections)
        self._scheduler = scheduler
        self._aiohttp = aiohttp
        self.user = user
        self.tls = self.websocket = self._parsing = self._paused = False
        self._unparsed = b""
        self.announced_bytes = self.received_bytes = self._unread_bytes = 0
        self._inbound = Hold(self.account)

    # -- called by the transport

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.tls = transport.get_extra_info("sslcontext") is not None
        proxy = _TransportProxy(cast(asyncio.Transport, transport), self._set_paused)
        self._aiohttp.connection_made(cast(asyncio.Transport, proxy))
        super().connection_made(transport)

    def data_received(self, data: bytes) -> None:
        if not (self.received_bytes or self.announced_bytes):
            if not self.full:
                self.since = self.connections.now
            if self.exchange is None:
                self._unread_bytes = 0
        self.received_bytes += len(data)
        self._unread_bytes += len(data)
        if self._unread_bytes > max(SMALL_BYTES, self._inbound.size):
            self._inbound.resize(self._unread_bytes)
        self._unparsed += data
        if not self._parsing:
            self._parsing = True
            self._scheduler.run(self.account, self._parse)
        if self._unparsed:
            self._update_reading()

    def _parse(self) -> None:
        """Pass input to aiohttp in slices, and none while it has paused. It would parse that input
        later in the handler's task, where the scheduler cannot interrupt it.
        """
        if self.transport is None or self.transport.is_closing():
            return
        while self._unparsed and not self._paused:
            data, self._unparsed = self._unparsed[:_SLICE_BYTES], self._unparsed[_SLICE_BYTES:]
            self._aiohttp.data_received(data)
            if self._unparsed and self._scheduler.should_yield():
                self._scheduler.later(self.account, self._parse)
                return
        self._parsing = False
        self._update_reading()

    def _set_paused(self, paused: bool) -> None:
        if paused != self._paused:
            self._paused = paused
            if self._unparsed and not (paused or self._parsing):
                self._parsing = True
                self._scheduler.later(self.account, self._parse)
            self._update_reading()

    def _update_reading(self) -> None:
        if self.transport is not None and not self.transport.is_closing():
            self._set_reading(not (self._paused or self._unparsed))

    def pause_writing(self) -> None:
        self._aiohttp.pause_writing()
        super().pause_writing()

    def resume_writing(self) -> None:
        self._aiohttp.resume_writing()
        self.since = self.connections.now
        super().resume_writing()

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        self._unparsed = b""
        self._inbound.release()
        self._aiohttp.connection_lost(exc)  # Cancels the handler.

    # -- called by the handlers

    async def reserve(self, size: int) -> None:
        """Wait until the memory budget has room for a request body. Meanwhile aiohttp's buffer
        fills up, and it stops reading.
        """
        inbound = self._inbound
        if size > inbound.size and not inbound.try_resize(size):
            await wait_for_callback(lambda granted: inbound.wait(size, granted))
            self.since = self.connections.now

    def received(self, size: int) -> None:
        """Record that a complete request body or WebSocket message has been read."""
        head = _FRAME_HEAD_BYTES if self.websocket else _HEAD_BYTES
        self.announced_bytes = self.received_bytes = 0
        self._unread_bytes = max(0, self._unread_bytes - size - head)
        if self._inbound.size:
            self._inbound.resize(self._unread_bytes)

    def begin(self, exchange: Exchange) -> None:
        """Make `exchange` the request in progress, until `end` is called."""
        if self.transport is None or self.transport.is_closing():
            exchange.abandon()
            raise ConnectionResetError("the connection is closing")
        self.exchange = exchange

    def end(self) -> None:
        """Release the request in progress, and cancel it if it has not finished."""
        self._abandon()
        self.charge_response(0)
        if not self.full:
            self.since = self.connections.now

    # -- timeouts and shutdown

    def sweep(self, now: float) -> None:
        self.charge_buffers(0)
        endless = self.exchange is not None and self.exchange.endless and not self.websocket
        if endless and self._paused:
            # Pipelined requests have piled up behind a watch. They would never be served, and with
            # reading paused we would not notice a disconnect.
            self.abort()
        elif not self._inbound.waiting:
            super().sweep(now)

    def _read_timeout(self) -> float:
        size = max(self.received_bytes, self.announced_bytes)
        return READ_TIMEOUT_SECONDS + size / BODY_BYTES_PER_SECOND_MIN if size else IDLE_SECONDS

    def stop(self) -> None:
        if self.websocket and self.exchange is not None and self.exchange.endless and not self.full:
            self._abandon()  # The handler sends a close frame.
        else:
            super().stop()

    def eof_received(self) -> bool:
        """Treat EOF as a disconnect, which cancels an RPC. But a probe such as `nc -N` half-closes
        right after its request, before aiohttp has even started the handler, so let a page finish.
        """
        if self.tls or not self._page_pending():  # asyncio's TLS does not support half-close.
            return False
        self._close_after_page(attempts=100)
        return True

    def _page_pending(self) -> bool:
        exchange = self.exchange
        return self.received_bytes > 0 if exchange is None else isinstance(exchange, PageRequest)

    def _close_after_page(self, attempts: int) -> None:
        if attempts and self.transport is not None and self._page_pending():
            asyncio.get_running_loop().call_later(0.01, self._close_after_page, attempts - 1)
        else:
            self.close()
