"""Accepts the connections of other members, up to the end of the handshake."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import Any

from esker.raft.net.dialing import HANDSHAKE_SECONDS, tune_socket
from esker.raft.net.handshake import (
    CONFIRMED,
    HELLO_BYTES,
    OLD_RESPONSE,
    Answer,
    Hello,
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
"""The greatest number of connections whose handshake is not complete. A further connection
closes the oldest of them. Members can still connect, because they complete their handshake at
once.
"""


class Acceptor:
    """The connections that other members have opened to this member.

    `_handshakes` has the connections whose handshake is not complete, oldest first. `_open` has at
    most one connection for each member and kind. A newer stream of messages replaces the older
    stream, which is broken or soon will be.

    After each handshake, `accepted(transport, hello, rest)` is called. It must set the protocol of
    the transport. `rest` has the bytes that came after the handshake.

    Invariant: each connection in `_open` belongs to a known member, or is being closed.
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
        """Add a connection whose handshake begins. If there are too many, close the oldest."""
        self._handshakes[handshake] = None
        if len(self._handshakes) > HANDSHAKES_MAX:
            next(iter(self._handshakes)).refuse("too many connections in their handshake")

    def end(self, handshake: IncomingHandshake) -> None:
        """Remove a connection from the handshakes, because its handshake is complete or the
        connection is lost.
        """
        self._handshakes.pop(handshake, None)

    def verdict(self, hello: Hello) -> Verdict:
        """Decide whether to accept a Hello. A second snapshot from the same member has to wait."""
        if hello.kind == StreamKind.SNAPSHOT and (hello.sender, hello.kind) in self._open:
            return judge(self.identity, hello) or Verdict.BUSY
        return judge(self.identity, hello)

    def accept(self, transport: Any, hello: Hello, rest: bytes) -> None:
        """Take over a connection whose handshake is complete. It replaces an older connection of
        the same kind.
        """
        key = hello.sender, hello.kind
        if key in self._open:
            self._open[key].abort()
        self._open[key] = transport
        self._accepted(transport, hello, rest)

    def closed(self, transport: Any, hello: Hello) -> None:
        """Remove a connection that is lost or no longer needed."""
        key = hello.sender, hello.kind
        if self._open.get(key) is transport:
            del self._open[key]

    def has_stream_of(self, member: int) -> bool:
        """Whether `member` has a stream of messages open to this member."""
        return (member, StreamKind.MESSAGES) in self._open

    def streams(self) -> list[Any]:
        """The transports of the open streams of messages."""
        kind = StreamKind.MESSAGES
        return [transport for key, transport in self._open.items() if key[1] == kind]

    def follow(self) -> None:
        """Close the connections of members that are no longer in the membership."""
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
    """The first protocol of an accepted connection. It carries out the handshake.

    `_received` begins with the next message of the handshake. This is the Hello while `_answer` is
    None, and then the Confirmation.
    """

    def __init__(self, acceptor: Acceptor) -> None:
        loop = asyncio.get_running_loop()
        self._acceptor = acceptor
        self._transport: Any = None
        self._received = b""
        self._hello = Hello(0, 0)
        self._answer: Answer | None = None
        self._deadline = loop.call_later(HANDSHAKE_SECONDS, self.refuse, "is too slow")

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
            if self._answer is None:
                self._read_hello()
            if self._answer is not None:
                self._read_confirmation(self._answer)
        except ValueError as error:
            self.refuse(str(error))

    def _read_hello(self) -> None:
        hello = read_hello(self._received)
        if hello is None:
            return
        verdict = self._acceptor.verdict(hello)
        answer = Answer.new(self._acceptor.identity, hello, verdict)
        self._transport.write(answer.pack())
        if verdict != Verdict.ACCEPTED:
            self._warn(explain(self._acceptor.identity, hello, verdict))
        if hello.kind == StreamKind.DISCOVER or verdict not in CONFIRMED:
            self._transport.close()
        else:
            self._received = self._received[HELLO_BYTES:]
            self._hello, self._answer = hello, answer

    def _read_confirmation(self, answer: Answer) -> None:
        found = read_confirmation(self._received)
        if found is None:
            return
        confirmation, rest = found
        if confirmation.response != answer.challenge:
            raise NotAPeer(OLD_RESPONSE)
        hello = self._hello
        self._acceptor.identity.membership.learn(hello.sender, confirmation.description)
        # Check the Hello again, because the membership may have changed since the Answer.
        if answer.verdict == self._acceptor.verdict(hello) == Verdict.ACCEPTED:
            self._end()
            self._acceptor.accept(self._transport, hello, rest)
        else:
            self._transport.close()

    def refuse(self, why: str) -> None:
        """Close the connection, and log the reason.

        The connection may be closing already. It is aborted anyway, because TLS waits for a reply
        of the other side before it closes, and that reply may never come.
        """
        if not self._transport.is_closing():
            self._warn(why)
        self.abort()

    def abort(self) -> None:
        self._end()
        self._transport.abort()

    def _warn(self, why: str) -> None:
        address = self._transport.get_extra_info("peername")
        # Leave out the port, which differs for each connection. Then the log can leave out repeated
        # lines.
        host = address[0] if address else "at an unknown address"
        self._acceptor.warnings.warn(f"peer {host} {why}")
