"""A listener, for clients or peers, that completes the TLS handshake before handing over.

    accept ─► first byte ─┬─► TLS: handshake, certificate checks ─► the caller's protocol
                          ├─► plaintext, if the port allows it ───► the caller's protocol
                          └─► otherwise: an HTTP 400 that explains the mistake

asyncio's own TLS server cannot respond to a plaintext client, limit the number of pending
handshakes, or pick up a renewed certificate.

Each pending connection has its own task, so a slow one delays no other. The first byte and the
handshake may each take HANDSHAKE_SECONDS.
"""

from __future__ import annotations

import asyncio
import logging
import socket
import ssl
from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any

from esker.node.net.peer_address import AddressCheck
from esker.node.net.tls import Tls, certificate_of
from esker.node.net.tls_alert import ServerHandshake
from esker.raft.net.sockets import dual_stack_socket
from esker.raft.net.throttle import ThrottledWarnings

log = logging.getLogger("esker.tls")

HANDSHAKE_SECONDS = 5.0
PENDING_MAX = 512
"""The maximum number of pending handshakes. Beyond it, the oldest is dropped."""
PENDING_SPARE = 8
"""This many handshakes do not count against the caller's connection limit, so that a client can be
told that it is over that limit.
"""
BACKLOG = 1024
ACCEPT_PAUSE_SECONDS = 0.1
"""The pause after a failed accept, which usually means that we are out of file descriptors."""
LINGER_SECONDS = 1.0
"""How long a rejected client has to read the reason."""
LINGER_BYTES_MAX = 1 << 20

TLS_HANDSHAKE = b"\x16"
"""The first byte of every TLS connection."""
TLS_REQUIRED_RESPONSE = (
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
    check: AddressCheck | None = None,
) -> TlsListener:
    """Listen on every address of `host`. Raises OSError."""
    both = dual_stack_socket(host or "", port, BACKLOG)
    if both is not None:
        return TlsListener(tls, new_protocol, [both], full, plaintext=plaintext, check=check)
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
    return TlsListener(tls, new_protocol, sockets, full, plaintext=plaintext, check=check)


@dataclass(eq=False)
class TlsListener:
    """Like an asyncio.Server, it has `sockets` and `close()`.

    - `full()`: whether the caller's connection limit is reached, counting `charged` too.
    - `plaintext`: also accept connections without TLS.
    - `check`: admits a certificate only from an address that it is for.
    - `_pending`: the tasks of unfinished handshakes, oldest first.
    """

    tls: Tls
    new_protocol: Callable[[], asyncio.Protocol]
    sockets: list[socket.socket]
    full: Callable[[], bool]
    plaintext: bool = False
    check: AddressCheck | None = None

    def __post_init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._pending: dict[asyncio.Task[None], None] = {}
        self._warnings: dict[str, ThrottledWarnings] = defaultdict(
            lambda: ThrottledWarnings(log, self._loop.time)
        )
        self._acceptors = [self._loop.create_task(self._accept(each)) for each in self.sockets]

    @property
    def pending(self) -> int:
        """The number of unfinished handshakes."""
        return len(self._pending)

    @property
    def charged(self) -> int:
        """How many of them count against the caller's connection limit."""
        return max(0, len(self._pending) - PENDING_SPARE)

    def close(self) -> None:
        """Stop accepting, and drop unfinished handshakes. Established connections stay open."""
        for task in self._acceptors:
            task.cancel()
        for task in self._pending:
            # One that is canceled before its first step would leave its connection open.
            self._loop.call_soon(task.cancel)
        for listening in self.sockets:
            listening.close()
        self.sockets = []

    async def _accept(self, listening: socket.socket) -> None:
        while True:
            try:
                connection, address = await self._loop.sock_accept(listening)
            except OSError as error:
                self._warnings["accept"].warn(f"cannot accept a connection: {error}")
                await asyncio.sleep(ACCEPT_PAUSE_SECONDS)
                continue
            connection.setblocking(False)
            host = str(address[0]) if address else "a Unix socket client"
            self._make_room()
            task = self._loop.create_task(self._receive(connection, host))
            self._pending[task] = None
            task.add_done_callback(self._received)
            # sock_accept() does not yield while the backlog is non-empty, so without this we would
            # accept the whole backlog before starting the first handshake.
            await asyncio.sleep(0)

    def _make_room(self) -> None:
        if (self.pending >= PENDING_SPARE and self.full()) or self.pending >= PENDING_MAX:
            oldest = next(iter(self._pending))
            del self._pending[oldest]
            oldest.cancel()

    def _received(self, task: asyncio.Task[None]) -> None:
        self._pending.pop(task, None)
        if not task.cancelled():
            # Report an unexpected error to the loop's exception handler.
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
            await self._handshake(connection, host)
        elif first and self.plaintext:
            await self._accept_plaintext(connection)
        elif first:
            self._warnings["plain"].warn(f"{host} sent plaintext to a TLS port")
            await self._reject(connection, TLS_REQUIRED_RESPONSE)
        else:
            connection.close()

    async def _accept_plaintext(self, connection: socket.socket) -> None:
        task = asyncio.current_task()
        assert task is not None
        self._pending.pop(task, None)  # From here on, the protocol counts the connection.
        try:
            await self._loop.connect_accepted_socket(self.new_protocol, connection)
        except OSError:  # The client has already reset the connection.
            connection.close()

    async def _handshake(self, connection: socket.socket, host: str) -> None:
        task = asyncio.current_task()
        assert task is not None
        handshake = ServerHandshake(connection)
        done = _HandshakeDone(partial(self._check_certificate, host, task))
        try:
            transport, _ = await self._loop.connect_accepted_socket(
                lambda: done,
                connection,
                ssl=self.tls.context(),
                ssl_handshake_timeout=HANDSHAKE_SECONDS,
            )
        except OSError as error:
            self._warnings["handshake"].warn(f"TLS handshake with {host} failed: {explain(error)}")
            if handshake.alert:
                await self._reject(handshake.connection, handshake.alert)
            return
        if self.check and not transport.is_closing():
            try:
                why = await self.check.mismatch(certificate_of(transport), host)
            except asyncio.CancelledError:
                transport.abort()
                raise
            if why:
                self._turn_away(host, why, transport)
            elif not (done.is_lost or transport.is_closing()):
                transport.resume_reading()
                self._hand_over(task, transport)

    async def _reject(self, connection: socket.socket, data: bytes) -> None:
        """Send the reason for a rejection, drain the socket, and close it.

        Closing with unread data makes the kernel send a reset, which can discard the reason.
        """
        with connection, suppress(OSError):
            async with asyncio.timeout(LINGER_SECONDS):
                await self._loop.sock_sendall(connection, data)
                connection.shutdown(socket.SHUT_WR)
                left = LINGER_BYTES_MAX
                while left > 0 and (read := await self._loop.sock_recv(connection, 1 << 16)):
                    left -= len(read)

    def _check_certificate(self, host: str, task: asyncio.Task[Any], transport: Any) -> None:
        """Hand a connection over, unless it is rejected or its address has yet to be checked."""
        why = self.tls.revocation(transport) or self.tls.name_mismatch(certificate_of(transport))
        if why:
            self._turn_away(host, why, transport)
        elif self.check:
            transport.pause_reading()  # The check may have to wait for DNS.
        else:
            self._hand_over(task, transport)

    def _turn_away(self, host: str, why: str, transport: asyncio.Transport) -> None:
        self._warnings["certificate"].warn(f"rejected {host}: {why}")
        transport.abort()

    def _hand_over(self, task: asyncio.Task[Any], transport: asyncio.Transport) -> None:
        self._pending.pop(task, None)
        protocol = self.new_protocol()
        transport.set_protocol(protocol)
        protocol.connection_made(transport)


class _HandshakeDone(asyncio.Protocol):
    """Calls `on_done` as soon as the handshake is done. If the certificate is rejected, it stays
    in place and discards the client's data.
    """

    def __init__(self, on_done: Callable[[asyncio.BaseTransport], None]) -> None:
        self._on_done = on_done
        self.is_lost = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._on_done(transport)

    def connection_lost(self, exc: Exception | None) -> None:
        self.is_lost = True


async def _peek(loop: asyncio.AbstractEventLoop, connection: socket.socket) -> bytes:
    """Return the first byte without consuming it, or b"" if the client has disconnected."""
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
    """Return a TLS error's message without OpenSSL's brackets and line numbers."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return error.verify_message
    if isinstance(error, ssl.SSLError) and error.reason:
        return error.reason.lower().replace("_", " ")
    return error.strerror or str(error) or type(error).__name__
