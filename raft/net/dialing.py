"""Connects to another member: from the URL to the end of the handshake."""

from __future__ import annotations

import asyncio
import socket
from typing import Any

from esker.raft.net.handshake import (
    CONFIRMED,
    OLD_RESPONSE,
    Answer,
    Confirmation,
    Hello,
    NotAPeer,
    PeerIdentity,
    StreamKind,
    Verdict,
    explain,
    read_response,
)
from esker.raft.net.sockets import PeerUrl, Sockets, enable_keepalive

HANDSHAKE_SECONDS = 5.0
"""The time limit for TCP, TLS and the handshake together. They need several round trips, which
may go around the world.
"""
UNACKNOWLEDGED_MS = 5000
"""A connection is closed when its bytes are not acknowledged for this time. After a partition
the kernel would wait up to two minutes before it sends them again. A new connection is faster.
"""


class Refused(Exception):
    """Raised when the other side cannot be used as the wanted peer. The text gives the reason."""


class _Greeting(asyncio.Protocol):
    """Sends a Hello and waits for the Answer.

    The other side sends nothing more until it has received the Confirmation.
    """

    def __init__(self, hello: Hello) -> None:
        self.answer: asyncio.Future[Answer] = asyncio.get_running_loop().create_future()
        self._hello = hello
        self._received = b""

    def connection_made(self, transport: Any) -> None:
        tune_socket(transport)
        transport.write(self._hello.pack())

    def data_received(self, data: bytes) -> None:
        if self.answer.done():
            return
        self._received += data
        try:
            answer = read_response(self._received)
        except NotAPeer as error:
            self.answer.set_exception(Refused(str(error)))
        else:
            if answer is not None:
                self.answer.set_result(answer)

    def connection_lost(self, error: Exception | None) -> None:
        if not self.answer.done():
            self.answer.set_exception(error or ConnectionResetError("closed during the handshake"))
            # Avoid a warning of asyncio: the caller may have stopped waiting for the answer.
            self.answer.exception()


async def greet(sockets: Sockets, url: PeerUrl, hello: Hello) -> tuple[asyncio.Transport, Answer]:
    """Connect to `url` and send `hello`. Return the connection, which is still open, and the
    Answer.

    Raises OSError if the connection fails, and Refused if the other side is not a usable peer.
    """
    greeting = _Greeting(hello)
    async with asyncio.timeout(HANDSHAKE_SECONDS):
        transport = await sockets.connect(url, lambda: greeting)
        try:
            answer = await greeting.answer
            if answer.version == hello.version and answer.response != hello.challenge:
                raise Refused(OLD_RESPONSE)
        except BaseException:
            transport.abort()
            raise
    return transport, answer


async def dial(
    sockets: Sockets, url: PeerUrl, identity: PeerIdentity, kind: StreamKind, member: int
) -> asyncio.Transport:
    """Open a connection of `kind` to `member`. The caller must set its protocol at once.

    Raises OSError if the connection fails, and Refused if the other side is not the wanted peer.
    """
    transport, answer = await greet(sockets, url, Hello.new(identity, kind, member))
    membership = identity.membership
    if answer.verdict in CONFIRMED:
        try:
            membership.learn(member, answer.description)
        except ValueError as error:
            transport.abort()
            raise Refused(str(error)) from error
        transport.write(Confirmation(answer.challenge, membership.describe()).pack())
    if answer.verdict == Verdict.REMOVED_SENDER:
        membership.was_removed()
    if answer.verdict != Verdict.ACCEPTED:
        transport.close()  # This still sends the Confirmation.
        raise Refused(explain(identity, answer, answer.verdict))
    if transport.is_closing():
        raise ConnectionResetError("closed after the handshake")
    return transport


def tune_socket(transport: asyncio.BaseTransport) -> None:
    """Send small messages at once, and notice within seconds when the peer's machine is gone."""
    sock = transport.get_extra_info("socket")
    if sock is None or sock.family not in (socket.AF_INET, socket.AF_INET6):
        return
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    enable_keepalive(sock, idle=5, interval=2)
    if hasattr(socket, "TCP_USER_TIMEOUT"):
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, UNACKNOWLEDGED_MS)
