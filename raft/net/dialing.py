"""Connects to a peer and takes the connection through the handshake."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable
from typing import Any, NamedTuple

from esker.raft.net.handshake import (
    CONFIRMED,
    OLD_RESPONSE,
    Confirmation,
    Hello,
    HelloReply,
    NotAPeer,
    PeerIdentity,
    StreamKind,
    Verdict,
    explain,
    is_too_old,
    read_hello_reply,
)
from esker.raft.net.sockets import PeerUrl, Sockets, enable_keepalive

HANDSHAKE_SECONDS = 5.0
"""The timeout for TCP, TLS and our handshake together: several round trips, possibly over a WAN."""
HEAD_START_SECONDS = 0.25
"""How long a connection by host name may take before the member's address is tried too."""
UNACKNOWLEDGED_MS = 5000
"""Close a connection whose data stays unacknowledged for this long. After a partition, the kernel
could back off for up to two minutes before retransmitting; reconnecting is faster.
"""


class HandshakeRejected(Exception):
    """The other side is not the expected peer, or has rejected us. The message says why."""


class _Greeting(asyncio.Protocol):
    """Sends a Hello and waits for the reply. Nothing more arrives until we have confirmed it."""

    def __init__(self, hello: Hello) -> None:
        self.reply: asyncio.Future[HelloReply] = asyncio.get_running_loop().create_future()
        self._hello = hello
        self._received = b""

    def connection_made(self, transport: Any) -> None:
        tune_socket(transport)
        transport.write(self._hello.pack())

    def data_received(self, data: bytes) -> None:
        if self.reply.done():
            return
        self._received += data
        try:
            reply = read_hello_reply(self._received)
        except NotAPeer as error:
            self.reply.set_exception(HandshakeRejected(str(error)))
        else:
            if reply is not None:
                self.reply.set_result(reply)

    def connection_lost(self, error: Exception | None) -> None:
        if not self.reply.done():
            self.reply.set_exception(error or ConnectionResetError("closed during the handshake"))
            # Mark it as retrieved, or asyncio warns if the caller has stopped waiting.
            self.reply.exception()


async def greet(
    sockets: Sockets, url: PeerUrl, hello: Hello
) -> tuple[asyncio.Transport, HelloReply]:
    """Connect to `url` and send `hello`. Return the open connection and the reply.

    Raises OSError or HandshakeRejected.
    """
    greeting = _Greeting(hello)
    async with asyncio.timeout(HANDSHAKE_SECONDS):
        transport = await sockets.connect(url, lambda: greeting)
        try:
            reply = await greeting.reply
            if reply.version == hello.version and reply.response != hello.challenge:
                raise HandshakeRejected(OLD_RESPONSE)
        except BaseException:
            transport.abort()
            raise
    return transport, reply


_Attempt = asyncio.Task[tuple[asyncio.Transport, HelloReply]]


async def _greet_member(
    sockets: Sockets, url: PeerUrl, hello: Hello, source: Callable[[], str]
) -> tuple[asyncio.Transport, HelloReply, str]:
    """Like `greet`, but also try the address `source()`, and return it if that has won.

    A restarted pod has a new address, and DNS caches the old one. The attempts may overlap, because
    the other side ignores a connection until it is confirmed.
    """

    def has_won(attempt: _Attempt) -> bool:
        if not attempt.done() or attempt.exception():
            return False
        _, reply = attempt.result()
        return (reply.cluster, reply.member) == (hello.cluster, hello.receiver)

    attempts = {"": asyncio.create_task(greet(sockets, url, hello))}
    try:
        while not any(map(has_won, attempts.values())):
            pending = [attempt for attempt in attempts.values() if not attempt.done()]
            if not pending:
                break
            first = asyncio.FIRST_COMPLETED
            await asyncio.wait(pending, timeout=HEAD_START_SECONDS, return_when=first)
            if (address := source()) not in attempts and not any(map(has_won, attempts.values())):
                attempts[address] = asyncio.create_task(greet(sockets, url.at(address), hello))
        address = next((each for each in attempts if has_won(attempts[each])), "")
        return *attempts.pop(address).result(), address
    finally:
        for attempt in attempts.values():
            attempt.add_done_callback(_discard)
            attempt.cancel()


def _discard(attempt: _Attempt) -> None:
    if not attempt.cancelled() and not attempt.exception():
        attempt.result()[0].abort()


class Dialed(NamedTuple):
    """A connection, and the member's address if DNS did not supply that."""

    transport: asyncio.Transport
    address: str


async def dial(
    sockets: Sockets,
    url: PeerUrl,
    identity: PeerIdentity,
    kind: StreamKind,
    member: int,
    *,
    source: Callable[[], str],
) -> Dialed:
    """Open a connection of `kind` to `member`. The caller must set its protocol immediately.

    `source()` is the address from which the member is connected to this one, or "". It stands in
    for a host name that does not lead to the member. Raises OSError or HandshakeRejected.
    """
    hello = Hello.new(identity, kind, member)
    transport, reply, address = await _greet_member(
        sockets, url, hello, lambda: source() if url.has_host_name else ""
    )
    if is_too_old(reply):
        reply = reply._replace(verdict=Verdict.WRONG_VERSION)
    membership = identity.membership
    if reply.verdict in CONFIRMED:
        # Confirm first: a peer that we reject may be unable to dial us, and must find out why.
        if not transport.is_closing():  # Otherwise uvloop raises RuntimeError.
            transport.write(Confirmation(reply.challenge, membership.describe()).pack())
        try:
            membership.learn(member, reply.description)
        except ValueError as error:
            transport.close()
            raise HandshakeRejected(str(error)) from error
    if reply.verdict == Verdict.REMOVED_SENDER:
        membership.was_removed(reply.description)
    if reply.verdict != Verdict.ACCEPTED:
        transport.close()  # This still sends the Confirmation.
        raise HandshakeRejected(explain(identity, reply, reply.verdict))
    if transport.is_closing():
        raise ConnectionResetError("closed after the handshake")
    return Dialed(transport, address)


def tune_socket(transport: asyncio.BaseTransport) -> None:
    """Disable Nagle's algorithm, and detect a dead peer host within seconds."""
    sock = transport.get_extra_info("socket")
    if sock is None or sock.family not in (socket.AF_INET, socket.AF_INET6):
        return
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    enable_keepalive(sock, idle=5, interval=2)
    if hasattr(socket, "TCP_USER_TIMEOUT"):
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, UNACKNOWLEDGED_MS)
