"""TlsListener: a listening port whose connections must finish their TLS handshake before the
program uses them.

    accepted ─► first byte ─┬─► TLS: handshake, certificate ─► the caller's protocol
                            └─► anything else: an answer in HTTP that this port wants TLS, the end

Clients and other members connect to such ports. The listener of asyncio cannot answer a client that
does not use TLS, and cannot limit the connections that are still in their handshake.

Until its handshake is done, each connection has a task of its own, so a slow connection delays no
other connection. Each of the two steps, the first byte and the handshake, may take
HANDSHAKE_SECONDS.

The listener asks for the certificate before each handshake. So if a certificate is renewed on disk,
the next connection uses the new certificate.
"""

from __future__ import annotations

import asyncio
import logging
import socket
import ssl
from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

from esker.node.net.tls import Tls, certificate_of
from esker.node.net.tls_alert import ServerHandshake
from esker.raft.net.sockets import dual_stack_socket
from esker.raft.net.throttle import ThrottledWarnings

log = logging.getLogger("esker.tls")

HANDSHAKE_SECONDS = 5.0
PENDING_MAX = 512
"""The number of connections that may be in their handshake. For a further connection, the
listener closes the oldest of them.
"""
BACKLOG = 1024
ACCEPT_PAUSE_SECONDS = 0.1
"""The pause after a failed accept. Usually the process has no file descriptor left."""
LINGER_SECONDS = 1.0
"""The time that a refused client has to read the reason."""
LINGER_BYTES_MAX = 1 << 20

TLS_HANDSHAKE = b"\x16"
"""The first byte of every TLS connection."""
WANTS_TLS = (
    b"HTTP/1.0 400 Bad Request\r\nContent-Type: text/plain; charset=utf-8\r\n"
    b"Connection: close\r\n\r\nClient sent an HTTP request to an HTTPS server.\n"
)


async def listen_tls(
    tls: Tls,
    new_protocol: Callable[[], asyncio.Protocol],
    host: str | None,
    port: int,
    *,
    full: Callable[[], bool] = lambda: False,
    plaintext: bool = False,
) -> TlsListener:
    """Listen on every address of `host`. Raises OSError.

    `full()` returns whether the program has reached its limit of connections. The program has to
    include the `pending` connections of this listener in its own number.
    """
    both = dual_stack_socket(host or "", port, BACKLOG)
    if both is not None:
        return TlsListener(tls, new_protocol, [both], full, plaintext=plaintext)
    found = await asyncio.get_running_loop().getaddrinfo(
        host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE
    )
    sockets: list[socket.socket] = []
    try:
        for family, address in dict.fromkeys((each[0], each[4]) for each in found):
            listening = socket.create_server(address, family=family, backlog=BACKLOG)
            listening.setblocking(False)
            sockets.append(listening)
    except OSError:
        for listening in sockets:
            listening.close()
        raise
    return TlsListener(tls, new_protocol, sockets, full, plaintext=plaintext)


class TlsListener:
    """A listener that is used like an asyncio.Server: it has `sockets` and `close()`.

    `_pending` has the tasks of the connections whose handshake is not finished, the oldest first.
    """

    def __init__(
        self,
        tls: Tls,
        new_protocol: Callable[[], asyncio.Protocol],
        sockets: list[socket.socket],
        full: Callable[[], bool],
        *,
        plaintext: bool = False,
    ) -> None:
        self._plaintext = plaintext
        self.sockets = sockets
        self._tls = tls
        self._new_protocol = new_protocol
        self._full = full
        self._loop = asyncio.get_running_loop()
        self._pending: dict[asyncio.Task[None], None] = {}
        self._warnings: dict[str, ThrottledWarnings] = defaultdict(
            lambda: ThrottledWarnings(log, self._loop.time)
        )
        self._acceptors = [self._loop.create_task(self._accept(each)) for each in sockets]

    @property
    def pending(self) -> int:
        """The number of accepted connections whose handshake is not finished."""
        return len(self._pending)

    def close(self) -> None:
        """Accept no more connections, and close the connections whose handshake is not finished.
        Other connections stay open.
        """
        for task in [*self._acceptors, *self._pending]:
            task.cancel()
        for listening in self.sockets:
            listening.close()
        self.sockets = []

    async def _accept(self, listening: socket.socket) -> None:
        while True:
            try:
                connection, address = await self._loop.sock_accept(listening)
            except OSError as error:
                self._warn("accept", "a connection cannot be accepted: %s", error)
                await asyncio.sleep(ACCEPT_PAUSE_SECONDS)
                continue
            connection.setblocking(False)
            host = str(address[0]) if address else "a client of the Unix socket"
            if self._make_room():
                task = self._loop.create_task(self._receive(connection, host))
                self._pending[task] = None
                task.add_done_callback(self._received)
            else:
                connection.close()
            # sock_accept() does not suspend while connections wait. Without this pause the listener
            # would accept all of them before the first handshake begins.
            await asyncio.sleep(0)

    def _make_room(self) -> bool:
        """Return whether another connection can be accepted. If there are too many, close the
        oldest connection that is still in its handshake.
        """
        if self._full() or len(self._pending) >= PENDING_MAX:
            if not self._pending:
                return False
            oldest = next(iter(self._pending))
            del self._pending[oldest]
            oldest.cancel()
        return True

    def _received(self, task: asyncio.Task[None]) -> None:
        self._pending.pop(task, None)
        if not task.cancelled():
            # Raise an unexpected error again, so that the event loop's exception handler gets it.
            task.result()

    async def _receive(self, connection: socket.socket, host: str) -> None:
        try:
            async with asyncio.timeout(HANDSHAKE_SECONDS):
                first = await _peek(self._loop, connection)
        except (OSError, asyncio.CancelledError) as error:  # TimeoutError is an OSError.
            connection.close()
            if isinstance(error, asyncio.CancelledError):
                raise
            return
        if first == TLS_HANDSHAKE:
            await self._shake_hands(connection, host)
        elif first and self._plaintext:
            await self._accept_plaintext(connection)
        elif first:
            self._warn("plain", "%s does not use TLS, but this port wants it", host)
            await self._send_last(connection, WANTS_TLS)
        else:
            connection.close()

    async def _accept_plaintext(self, connection: socket.socket) -> None:
        task = asyncio.current_task()
        assert task is not None
        self._pending.pop(task, None)  # From here on, the protocol counts the connection.
        try:
            await self._loop.connect_accepted_socket(self._new_protocol, connection)
        except OSError:  # The client has already reset the connection.
            connection.close()

    async def _shake_hands(self, connection: socket.socket, host: str) -> None:
        task = asyncio.current_task()
        assert task is not None
        handshake = ServerHandshake(connection)
        try:
            await self._loop.connect_accepted_socket(
                lambda: _HandshakeDone(partial(self._hand_over, host, task)),
                connection,
                ssl=self._tls.context(),
                ssl_handshake_timeout=HANDSHAKE_SECONDS,
            )
        except OSError as error:
            self._warn("handshake", "TLS handshake with %s failed: %s", host, explain(error))
            if handshake.alert:
                await self._send_last(handshake.connection, handshake.alert)

    async def _send_last(self, connection: socket.socket, data: bytes) -> None:
        """Send the reason of a refusal, read the bytes that the client still sends, and close the
        connection.

        If these bytes were unread, the kernel would reset the connection, and the client could lose
        the reason.
        """
        try:
            with suppress(OSError):
                async with asyncio.timeout(LINGER_SECONDS):
                    await self._loop.sock_sendall(connection, data)
                    connection.shutdown(socket.SHUT_WR)
                    left = LINGER_BYTES_MAX
                    while left > 0 and (read := await self._loop.sock_recv(connection, 1 << 16)):
                        left -= len(read)
        finally:
            connection.close()

    def _hand_over(self, host: str, task: asyncio.Task[Any], transport: Any) -> None:
        """Give a connection to its protocol after the handshake, or close it if its certificate
        is refused.
        """
        self._pending.pop(task, None)
        why = self._tls.revocation(transport) or self._tls.refusal(certificate_of(transport))
        if why:
            self._warn("certificate", "%s is refused: %s", host, why)
            transport.abort()
            return
        protocol = self._new_protocol()
        transport.set_protocol(protocol)
        protocol.connection_made(transport)

    def _warn(self, kind: str, text: str, *values: object) -> None:
        self._warnings[kind].warn(text % values)


class _HandshakeDone(asyncio.Protocol):
    """The first protocol of a connection after its handshake. It calls `hand_over` at once. If
    the certificate is refused, it remains the protocol, and ignores the bytes that the client
    sends.
    """

    def __init__(self, hand_over: Callable[[asyncio.BaseTransport], None]) -> None:
        self._hand_over = hand_over

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._hand_over(transport)


async def _peek(loop: asyncio.AbstractEventLoop, connection: socket.socket) -> bytes:
    """Return the first byte, without removing it from the socket. Return no bytes if the client
    has closed the connection.
    """
    while True:
        try:
            return connection.recv(1, socket.MSG_PEEK)
        except BlockingIOError:
            readable = asyncio.Event()
            loop.add_reader(connection, readable.set)
            try:
                await readable.wait()
            finally:
                loop.remove_reader(connection)


def explain(error: OSError) -> str:
    """Return the text of a TLS error without OpenSSL's brackets and line numbers."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return error.verify_message
    if isinstance(error, ssl.SSLError) and error.reason:
        return error.reason.lower().replace("_", " ")
    return error.strerror or str(error) or type(error).__name__
