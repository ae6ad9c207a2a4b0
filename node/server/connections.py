"""Client connections: their limit, their memory accounts, and the timeouts of every protocol.

| state | ends after |
|---|---|
| a request is arriving | 10 s, plus 1 s per 64 KiB |
| a request is being served | the method decides |
| the client is not reading | 60 s, see `Exchange.write_timeout` |
| idle | about an hour |

On shutdown, idle connections are closed immediately, and requests in progress may finish.
"""

from __future__ import annotations

import asyncio
import logging
from abc import abstractmethod
from collections import OrderedDict
from collections.abc import Callable
from typing import Final

from mypy_extensions import mypyc_attr, trait

from esker.node.net.tls_listener import TlsListener
from esker.node.runtime.memory import Account, Hold, MemoryBudget
from esker.raft.net.throttle import ThrottledWarnings

READ_TIMEOUT_SECONDS: Final = 10.0
BODY_BYTES_PER_SECOND_MIN: Final = 1 << 16
"""A request must be complete 10 s after its first byte, plus 1 s for every 64 KiB."""

WRITE_TIMEOUT_SECONDS: Final = 60.0
"""How long a client may go without reading any of a response."""

IDLE_SECONDS: Final = 3630.0
"""Longer than the idle timeout of common proxies. The proxy then closes first, and never sends a
request on a connection that the member is closing.
"""

LINGER_SECONDS: Final = 2.0
"""How long a client may keep sending after the last response on its connection."""

CONNECTION_BYTES: Final = 8 << 10
TLS_BYTES: Final = 40 << 10
"""The memory of an idle connection, and what TLS adds to it."""

_STOP_POLL_SECONDS: Final = 0.01
_FLUSH_SECONDS: Final = 0.05
_FLUSH_POLL_SECONDS: Final = 0.001


@trait
class Exchange:
    """A request in progress and its response. The connection tells it when the client reads slowly
    or disconnects. An exchange that responds in one piece only needs `abandon`.
    """

    __slots__ = ()

    @property
    def endless(self) -> bool:
        """Whether this is a stream that runs until the client or the member ends it."""
        return False

    @property
    def write_timeout(self) -> float:
        """How many seconds the client may go without reading."""
        return WRITE_TIMEOUT_SECONDS

    def pause(self) -> None:
        """Stop writing, because the client is falling behind."""

    def resume(self) -> None:
        """Continue writing."""

    @abstractmethod
    def abandon(self) -> None:
        """Give up, because the connection is ending. The request may still take effect."""


class Connections:
    """The connections to the client URLs, or those to the metrics URLs.

    - `open`: the connections that can receive requests. Each has a transport. Those still in their
      TLS handshake are counted by `listeners` instead.
    - `limit`: the maximum number of both kinds together, except for a few spare handshakes.
    - `now`: the time of the last sweep. It is precise enough for timeouts and free to read.
    - `stopping`: the member is shutting down, so each connection closes after its response.
    - `unproven`: the open connections, oldest first, except those that were found to be a user's.
    """

    def __init__(
        self, limit: int, budget: MemoryBudget, now: float, auth_enabled: Callable[[], bool]
    ) -> None:
        self.open: dict[ClientConnection, None] = {}
        self.unproven: OrderedDict[ClientConnection, None] = OrderedDict()
        self._auth_enabled = auth_enabled
        self.limit = limit
        self.budget = budget
        self.now = now
        self.stopping = False
        self.listeners: list[TlsListener] = []
        self._warnings = ThrottledWarnings(logging.getLogger("esker.member"), lambda: self.now)

    def make_room(self) -> bool:
        """Return whether a new connection fits, after closing the oldest anonymous one if needed.

        Otherwise, clients without a password could keep every user from logging in.
        """
        handshakes = sum(each.charged for each in self.listeners)
        if len(self.open) + handshakes < self.limit:
            return True
        self._warnings.warn(
            f"rejecting connections: the limit on open files allows {self.limit} clients;"
            " raise `ulimit -Hn` or LimitNOFILE="
        )
        # If the crowd is in its TLS handshakes, the listener drops one of those instead.
        while len(self.unproven) > handshakes and self._auth_enabled():
            oldest, _ = self.unproven.popitem(last=False)
            if not oldest.account.authenticated:
                del self.open[oldest]
                oldest.abort()
                return True
        return False

    def sweep(self, now: float) -> None:
        """Enforce the timeouts. Call this about once a second."""
        self.now = now
        for connection in list(self.open):
            connection.sweep(now)

    async def stop(self, grace: float) -> None:
        """Close all connections, giving requests in progress up to `grace` seconds."""
        self.stopping = True
        for connection in list(self.open):
            connection.stop()
        loop = asyncio.get_running_loop()
        deadline = loop.time() + grace
        # Poll, because signaling an event would add work to every request.
        while any(each.serving for each in self.open) and loop.time() < deadline:  # noqa: ASYNC110
            await asyncio.sleep(_STOP_POLL_SECONDS)
        # A TLS connection stays open until the client confirms the close, which an idle client may
        # never do. Only wait until close_notify has been sent.
        deadline = loop.time() + _FLUSH_SECONDS
        while self.open and loop.time() < deadline:  # noqa: ASYNC110
            await asyncio.sleep(_FLUSH_POLL_SECONDS)
        for connection in list(self.open):
            connection.abort()

    def check_invariants(self) -> None:
        assert len(self.open) <= self.limit, f"{len(self.open)} connections are open"
        assert all(each.transport is not None for each in self.open), "a closed connection counts"


@mypyc_attr(allow_interpreted_subclasses=True)
class ClientConnection(asyncio.Protocol):
    """The base class of every protocol on a client port.

    - `transport`: None before the connection is made, and after it is lost or handed over.
    - `exchange`: the request in progress, for protocols that have one at a time.
    - `full`: the transport's write buffer is over its high-water mark.
    - `since`: the start of the current state, by `Connections.now`.
    - `_unsent`: covers a full write buffer, or `_response_bytes` if that is more.
    - `_base_bytes`, `_buffer_bytes`: the overhead charged for the connection and its other buffers.
    """

    __slots__ = (
        *("_base_bytes", "_buffer_bytes", "_reading", "_response_bytes", "_unsent"),
        *("account", "connections", "exchange", "full", "since", "transport"),
    )

    def __init__(self, connections: Connections) -> None:
        self.connections = connections
        self.account = Account(connections.budget)
        self.transport: asyncio.Transport | None = None
        self.exchange: Exchange | None = None
        self.full = False
        self.since = connections.now
        self._reading = True
        self._unsent = Hold(self.account)
        self._base_bytes = self._buffer_bytes = self._response_bytes = 0

    def _set_reading(self, reading: bool) -> None:
        assert self.transport is not None
        if reading != self._reading:
            self._reading = reading
            if reading:
                self.transport.resume_reading()
            else:
                self.transport.pause_reading()

    # -- called by the transport

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = transport  # type: ignore[assignment]
        if not self.connections.make_room():
            self.refuse()
            return
        self.connections.open[self] = None
        self.connections.unproven[self] = None
        address = transport.get_extra_info("peername")
        peer = f"{address[0]}:{address[1]}" if isinstance(address, tuple) else "a local client"
        self.account.open(peer, self.abort)
        tls = transport.get_extra_info("sslcontext") is not None
        self._base_bytes = CONNECTION_BYTES + TLS_BYTES * tls
        self.account.charge(self._base_bytes)

    def connection_lost(self, exc: Exception | None) -> None:
        self._detach()

    def pause_writing(self) -> None:
        self.full = True
        self.since = self.connections.now
        self.charge_response(self._response_bytes)
        if self.exchange is not None:
            self.exchange.pause()

    def resume_writing(self) -> None:
        self.full = False
        self.charge_response(self._response_bytes)
        if self.exchange is not None:
            self.exchange.resume()

    # -- memory

    def charge_response(self, size: int) -> None:
        """Record the size of the responses that are on their way to the transport."""
        if self.transport is not None:
            self._response_bytes = size
            self._unsent.resize(max(size, self.transport.get_write_buffer_size() * self.full))

    def charge_buffers(self, size: int) -> None:
        """Record the size of the protocol's own buffers, which backpressure cannot shrink."""
        if self.transport is not None:
            size += 0 if self.full else self.transport.get_write_buffer_size()
            self.account.charge(size - self._buffer_bytes)
            self._buffer_bytes = size

    # -- ending a connection

    @property
    def serving(self) -> bool:
        """Whether a request is in progress or its response is being sent."""
        transport = self.transport
        return self.exchange is not None or (
            transport is not None and transport.get_write_buffer_size() > 0
        )

    def sweep(self, now: float) -> None:
        """End the connection if it has timed out."""
        waited = now - self.since
        if self.full:
            if waited > (self.exchange.write_timeout if self.exchange else WRITE_TIMEOUT_SECONDS):
                self.abort()
        elif self.exchange is None and waited > self._read_timeout():
            self.close()

    @abstractmethod
    def _read_timeout(self) -> float:
        """Return how many seconds the client has to finish a request, or to start the next one."""

    def stop(self) -> None:
        """Close for shutdown. A request in progress may finish, unless it is an endless stream."""
        if self.exchange is not None and not self.exchange.endless:
            return
        self._abandon()
        if self.full:
            self.abort()
        else:
            self.close()

    def _abandon(self) -> None:
        if self.exchange is not None:
            exchange, self.exchange = self.exchange, None
            exchange.abandon()

    def close(self) -> None:
        """Close after flushing the write buffer."""
        # Since Python 3.12, closing a TLS transport twice breaks its other methods.
        if self.transport is not None and not self.transport.is_closing():
            self.transport.close()

    def abort(self) -> None:
        """Close immediately."""
        if self.transport is not None:
            self.transport.abort()

    def refuse(self) -> None:
        """End a new connection for which there is no room."""
        self.abort()

    def hand_over(self, successor: ClientConnection) -> None:
        """Make `successor` the transport's protocol."""
        transport = self.transport
        assert transport is not None
        self._detach()
        transport.set_protocol(successor)
        successor.connection_made(transport)

    def _detach(self) -> None:
        self.transport = None
        self.connections.open.pop(self, None)
        self.connections.unproven.pop(self, None)
        self.account.close()
        self.account.refund(self._base_bytes + self._buffer_bytes)
        self._base_bytes = self._buffer_bytes = 0
        self._unsent.release()
        self._abandon()


class LingeringConnection(ClientConnection):
    """Discards input after the last response. Closing a socket with unread data would reset the
    connection, and the client could lose that response.
    """

    __slots__ = ()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        assert self.transport is not None
        self.charge_buffers(0)
        if not self.transport.can_write_eof():
            self.close()
            return
        try:
            self.transport.write_eof()
        except OSError:  # The client has reset the connection, and the loop has not noticed yet.
            self.abort()

    def data_received(self, data: bytes) -> None:
        """Discard it."""

    def _read_timeout(self) -> float:
        return LINGER_SECONDS
