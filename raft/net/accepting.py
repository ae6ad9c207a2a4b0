"""Accepts connections from peers and takes them through the handshake."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import Any

from esker.raft.net.dialing import HANDSHAKE_SECONDS, tune_socket
from esker.raft.net.handshake import (
    CONFIRMED,
    ETCD_GREETING,
    HELLO_BYTES,
    OLD_RESPONSE,
    Hello,
    HelloReply,
    NotAPeer,
    PeerIdentity,
    StreamKind,
    Verdict,
    explain,
    judge,
    read_confirmation,
    read_hello,
)
from esker.raft.net.throttle import ThrottledWarnings

log = logging.getLogger("esker.peer")

HANDSHAKES_MAX = 64
"""The maximum number of unfinished handshakes; one more evicts the oldest. Real members still get
through, because they complete theirs right away.
"""


class Acceptor:
    """The connections that peers have opened to this member.

    `_handshakes` holds those still in their handshake, oldest first. `_open` holds at most one per
    member and kind: a new message stream replaces the old one, which is or soon will be broken. A
    new snapshot ends another member's, which comes from an earlier leader.

    After each handshake, `accepted(transport, hello, rest)` must set the transport's protocol.
    `rest` is the data that followed the handshake.

    Invariant: every connection in `_open` belongs to a known member or is closing.
    """

    def __init__(
        self, identity: PeerIdentity, accepted: Callable[[Any, Hello, bytes], None]
    ) -> None:
        self.identity = identity
        self._accepted = accepted
        self.warnings = ThrottledWarnings(log, asyncio.get_running_loop().time)
        self._handshakes: dict[IncomingHandshake, None] = {}
        self._open: dict[tuple[int, int], Any] = {}

    def begin(self, handshake: IncomingHandshake) -> None:
        """Track a new handshake, evicting the oldest if there are too many."""
        self._handshakes[handshake] = None
        if len(self._handshakes) > HANDSHAKES_MAX:
            next(iter(self._handshakes)).reject("too many connections in their handshake")

    def end(self, handshake: IncomingHandshake) -> None:
        """Stop tracking a handshake that has completed or lost its connection."""
        self._handshakes.pop(handshake, None)

    def verdict(self, hello: Hello) -> Verdict:
        """Decide whether to accept a Hello. A member may send only one snapshot at a time."""
        if hello.kind == StreamKind.SNAPSHOT and (hello.sender, hello.kind) in self._open:
            return judge(self.identity, hello) or Verdict.BUSY
        return judge(self.identity, hello)

    def accept(self, transport: Any, hello: Hello, rest: bytes) -> None:
        """Adopt a connection after its handshake, replacing an older one of the same kind."""
        key = hello.sender, hello.kind
        if key in self._open:
            self._open[key].abort()
        for (_, kind), other in self._open.items():
            if kind == hello.kind == StreamKind.SNAPSHOT:
                other.abort()
        self._open[key] = transport
        self._accepted(transport, hello, rest)

    def closed(self, transport: Any, hello: Hello) -> None:
        """Forget a connection that is lost or no longer needed."""
        key = hello.sender, hello.kind
        if self._open.get(key) is transport:
            del self._open[key]

    def has_stream_of(self, member: int) -> bool:
        """Whether `member` has a message stream open to this member."""
        return (member, StreamKind.MESSAGES) in self._open

    def address_of(self, member: int) -> str:
        """The IP address from which `member` has a message stream open, or ""."""
        transport = self._open.get((member, StreamKind.MESSAGES))
        source = transport.get_extra_info("peername") if transport else None
        # A dual-stack listener reports IPv4 addresses in IPv6 notation.
        return source[0].removeprefix("::ffff:") if source else ""

    def streams(self) -> list[Any]:
        """The transports of the open message streams."""
        kind = StreamKind.MESSAGES
        return [transport for key, transport in self._open.items() if key[1] == kind]

    def follow(self) -> None:
        """Close the connections of members that have left the cluster."""
        for (member, _), transport in list(self._open.items()):
            if not self.identity.membership.knows(member):
                transport.abort()

    def stop(self) -> None:
        """Close all connections."""
        for handshake in list(self._handshakes):
            handshake.abort()
        for transport in list(self._open.values()):
            transport.abort()

    def check_invariants(self) -> None:
        for (member, _), transport in self._open.items():
            known = self.identity.membership.knows(member)
            assert known or transport.is_closing(), f"unknown member {member:x} is connected"


class IncomingHandshake(asyncio.Protocol):
    """An accepted connection's initial protocol, which performs the handshake.

    `_received` starts with the next handshake message: the Hello while `_reply` is None, and then
    the Confirmation.
    """

    def __init__(self, acceptor: Acceptor) -> None:
        loop = asyncio.get_running_loop()
        self._acceptor = acceptor
        self._transport: Any = None
        self._received = b""
        self._hello = Hello(0, 0)
        self._reply: HelloReply | None = None
        self._deadline = loop.call_later(HANDSHAKE_SECONDS, self.reject, "is too slow")

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport
        tune_socket(transport)
        self._acceptor.begin(self)

    def connection_lost(self, error: Exception | None) -> None:
        self._end()

    def _end(self) -> None:
        self._deadline.cancel()
        self._acceptor.end(self)

    def data_received(self, data: bytes) -> None:
        if self._transport.is_closing():
            return
        self._received += data
        try:
            if self._reply is None:
                self._read_hello()
            if self._reply is not None:
                self._read_confirmation(self._reply)
        except ValueError as error:
            self.reject(str(error))

    def _read_hello(self) -> None:
        if self._received.startswith(ETCD_GREETING):
            self._acceptor.identity.membership.told(self._received)
            raise NotAPeer("runs etcd, and has a member at this address")
        hello = read_hello(self._received)
        if hello is None:
            return
        verdict = self._acceptor.verdict(hello)
        reply = HelloReply.new(self._acceptor.identity, hello, verdict)
        self._transport.write(reply.pack())
        if verdict != Verdict.ACCEPTED:
            self._warn(explain(self._acceptor.identity, hello, verdict))
        if verdict not in CONFIRMED:
            self._transport.close()
        else:
            self._received = self._received[HELLO_BYTES:]
            self._hello, self._reply = hello, reply

    def _read_confirmation(self, reply: HelloReply) -> None:
        found = read_confirmation(self._received)
        if found is None:
            return
        confirmation, rest = found
        if confirmation.response != reply.challenge:
            raise NotAPeer(OLD_RESPONSE)
        hello = self._hello
        if hello.kind == StreamKind.DISCOVER:
            self._acceptor.identity.membership.told(confirmation.description)
            self.abort()
            return
        self._acceptor.identity.membership.learn(hello.sender, confirmation.description)
        # Check the Hello again, because the membership may have changed since our reply.
        if reply.verdict == self._acceptor.verdict(hello) == Verdict.ACCEPTED:
            self._end()
            self._acceptor.accept(self._transport, hello, rest)
        else:
            self._transport.close()

    def reject(self, why: str) -> None:
        """Close the connection and log the reason.

        Abort even if it is already closing: a TLS shutdown waits for the other side, which may
        never respond.
        """
        if not self._transport.is_closing():
            self._warn(why)
        self.abort()

    def abort(self) -> None:
        self._end()
        self._transport.abort()

    def _warn(self, why: str) -> None:
        address = self._transport.get_extra_info("peername")
        # Omit the port, which differs per connection, so that repeated warnings are throttled.
        host = address[0] if address else "at an unknown address"
        self._acceptor.warnings.warn(f"peer {host} {why}")
