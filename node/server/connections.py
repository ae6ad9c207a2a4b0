"""The open connections of clients, and the time-outs that hold for every protocol.

A connection is in one of these states, and `sweep` ends it when the state lasts too long:

| state | ends after |
|---|---|
| a request is arriving | 10 s, and 1 s more for each 64 KiB of it |
| a request is being served | the method of the API decides |
| the client does not read an answer | 60 s, or another time, see `Exchange.patience` |
| idle: there is no request | about an hour |

When the member stops, idle connections are closed at once, and running requests may finish.
"""

from __future__ import annotations

import asyncio
import logging
from abc import abstractmethod

from esker.node.net.tls_listener import TlsListener
from esker.raft.net.throttle import ThrottledWarnings

READ_TIMEOUT_SECONDS = 10.0
BODY_BYTES_PER_SECOND_MIN = 1 << 16
"""A request must be complete 10 s after its first byte. Each 64 KiB of the request adds 1 s."""

WRITE_TIMEOUT_SECONDS = 60.0
"""The time that a client has to read an answer. For a large answer, it is the time for each
slice.
"""

PRESSURE_TIMEOUT_SECONDS = 5.0
"""The time for each slice of a large answer while other clients wait for the memory that it
uses.
"""

IDLE_SECONDS = 3630.0
"""The time after which an idle connection is closed. Proxies keep idle connections for a shorter
time. So the proxy closes the connection first, and does not send a request while this member
closes it.
"""

LINGER_SECONDS = 2.0
"""The time that a client may go on sending after an answer that ends the connection."""

_STOP_POLL_SECONDS = 0.01
_FLUSH_SECONDS = 0.05
_FLUSH_POLL_SECONDS = 0.001


class Exchange:
    """A request that is being served, together with its answer. The connection calls these
    methods when the client reads slowly or disconnects.

    An exchange that writes its answer in one piece needs only `abandon`.
    """

    __slots__ = ()

    @property
    def endless(self) -> bool:
        """True for a stream that goes on until the client or the member ends it."""
        return False

    def write_timeout(self, *, memory_pressure: bool) -> float:
        """Return how many seconds the client may leave the answer unread.

        `memory_pressure`: other clients wait for the memory that large answers use.
        """
        return WRITE_TIMEOUT_SECONDS

    def pause(self) -> None:
        """Stop writing, because the client reads slower than the answer is written."""

    def resume(self) -> None:
        """Write again, because the client has read enough of the answer."""

    @abstractmethod
    def abandon(self) -> None:
        """Give up the answer, because the connection ends. The request may still take effect."""


class Connections:
    """The connections to one kind of URL: the client URLs or the metrics URLs.

    - `open`: the connections that can receive requests. A connection in its TLS handshake is not
      among them: `listeners` count it as `pending`.
    - `limit`: the largest number of open and pending connections together.
    - `now`: the time of the last sweep. It is precise enough for time-outs and costs nothing to
      read.
    - `stopping`: True when the member stops. Each connection then ends as soon as it has answered
      its request.

    Invariants: at most `limit` connections are open, and each of them has a transport. So a
    connection that has ended, or was handed over, does not keep another client out.
    """

    def __init__(self, limit: int, now: float) -> None:
        self.open: set[ClientConnection] = set()
        self.limit = limit
        self.now = now
        self.stopping = False
        self.listeners: list[TlsListener] = []
        self._warnings = ThrottledWarnings(logging.getLogger("esker.member"), lambda: self.now)

    def full(self) -> bool:
        """Return whether the limit leaves no room for a new connection, and warn if so."""
        if len(self.open) + sum(each.pending for each in self.listeners) < self.limit:
            return False
        self._warnings.warn(
            f"rejecting connections: the limit on open files allows {self.limit} clients;"
            " raise `ulimit -Hn` or LimitNOFILE="
        )
        return True

    def sweep(self, now: float, *, memory_pressure: bool) -> None:
        """End the connections whose state has lasted too long. Call this about once a second."""
        self.now = now
        for connection in list(self.open):
            connection.sweep(now, memory_pressure=memory_pressure)

    async def stop(self, grace: float) -> None:
        """End all connections. A running request gets at most `grace` seconds to finish."""
        self.stopping = True
        for connection in list(self.open):
            connection.stop()
        loop = asyncio.get_running_loop()
        deadline = loop.time() + grace
        # Check from time to time. An event would need extra work for each request of each
        # connection.
        while any(each.serving for each in self.open) and loop.time() < deadline:  # noqa: ASYNC110
            await asyncio.sleep(_STOP_POLL_SECONDS)
        # With TLS, a connection stays open until its client confirms the end, and an idle client
        # may never do that. Wait only until the message about the end is sent.
        deadline = loop.time() + _FLUSH_SECONDS
        while self.open and loop.time() < deadline:  # noqa: ASYNC110
            await asyncio.sleep(_FLUSH_POLL_SECONDS)
        for connection in list(self.open):
            connection.abort()

    def check_invariants(self) -> None:
        assert len(self.open) <= self.limit, f"{len(self.open)} connections are open"
        assert all(each.transport is not None for each in self.open), "an ended connection counts"


class ClientConnection(asyncio.Protocol):
    """The connection of a client. Each protocol has a subclass.

    - `transport`: None before the connection begins, and after it has ended or was handed over to
      another protocol.
    - `exchange`: the request that is being served, with its answer; None between two requests.
    - `full`: True while the client reads slower than this member writes.
    - `since`: the time when the present state began, by `Connections.now`.
    - `_reading`: True while the connection reads from its socket.
    """

    __slots__ = ("_reading", "connections", "exchange", "full", "since", "transport")

    def __init__(self, connections: Connections) -> None:
        self.connections = connections
        self.transport: asyncio.Transport | None = None
        self.exchange: Exchange | None = None
        self.full = False
        self.since = connections.now
        self._reading = True

    def _set_reading(self, reading: bool) -> None:
        """Stop reading from the socket, or begin again."""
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
        if self.connections.full():
            self.abort()
        else:
            self.connections.open.add(self)

    def connection_lost(self, exc: Exception | None) -> None:
        self.transport = None
        self.connections.open.discard(self)
        self._abandon()

    def pause_writing(self) -> None:
        self.full = True
        self.since = self.connections.now
        if self.exchange is not None:
            self.exchange.pause()

    def resume_writing(self) -> None:
        self.full = False
        if self.exchange is not None:
            self.exchange.resume()

    # -- ways to end a connection

    @property
    def serving(self) -> bool:
        """True while a request is served or its answer is sent."""
        transport = self.transport
        return self.exchange is not None or (
            transport is not None and transport.get_write_buffer_size() > 0
        )

    def sweep(self, now: float, *, memory_pressure: bool) -> None:
        """End the connection if its state has lasted too long."""
        waited = now - self.since
        if self.full:
            exchange = self.exchange
            write_timeout = (
                exchange.write_timeout(memory_pressure=memory_pressure)
                if exchange
                else WRITE_TIMEOUT_SECONDS
            )
            if waited > write_timeout:
                self.abort()
        elif self.exchange is None and waited > self._deadline():
            self.close()

    @abstractmethod
    def _deadline(self) -> float:
        """Return how many seconds the client has to complete a request, or to begin the next
        one.
        """

    def stop(self) -> None:
        """End the connection, because the member stops. A running request may finish first,
        unless it is a stream without an end.
        """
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
        """End the connection after everything that was written is sent."""
        if self.transport is not None:
            self.transport.close()

    def abort(self) -> None:
        """End the connection at once."""
        if self.transport is not None:
            self.transport.abort()

    def hand_over(self, successor: ClientConnection) -> None:
        """Make `successor` the protocol of this connection from now on."""
        transport, self.transport = self.transport, None
        assert transport is not None
        self.connections.open.discard(self)
        self._abandon()
        transport.set_protocol(successor)
        successor.connection_made(transport)


class LingeringConnection(ClientConnection):
    """A connection that has got its last answer, although its client may still be sending.

    The connection reads these bytes and ignores them. If it were closed while bytes are unread, the
    system would reset it, and the client might lose the answer.
    """

    __slots__ = ()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        assert self.transport is not None
        if not self.transport.can_write_eof():
            self.close()
            return
        try:
            self.transport.write_eof()
        except OSError:  # The client has reset the connection, and the loop does not know it yet.
            self.abort()

    def data_received(self, data: bytes) -> None:
        """Ignore the bytes."""

    def _deadline(self) -> float:
        return LINGER_SECONDS
