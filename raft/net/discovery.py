"""Exchanges cluster descriptions with processes that are not running Raft.

A member that is joining, or has lost its disk, knows only its peers' addresses. It sends a DISCOVER
Hello, whose reply carries the IDs and a cluster description as in any other handshake. Until it has
an identity, it responds to such Hellos itself, and to no others. The dialing side may send its own
description in a Confirmation.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from contextlib import ExitStack, asynccontextmanager
from functools import partial
from typing import Any

from esker.raft.net.dialing import HANDSHAKE_SECONDS, HandshakeRejected, greet
from esker.raft.net.handshake import (
    CHALLENGE_BYTES,
    ETCD_GREETING,
    HELLO_BYTES,
    VERSION,
    Confirmation,
    Hello,
    HelloReply,
    StreamKind,
    Verdict,
    explain_versions,
    is_too_old,
    read_confirmation,
    read_hello,
)
from esker.raft.net.sockets import PeerUrl, Sockets, listen

TIMEOUT_SECONDS = 1.0


class Discovery:
    """Asks and responds over `sockets`. `failures` says why each URL last failed to reply."""

    def __init__(self, sockets: Sockets) -> None:
        self._sockets = sockets
        self.failures: dict[str, str] = {}

    async def ask(self, urls: Sequence[str], *, tell: bytes = b"") -> dict[str, HelloReply]:
        """Query all URLs concurrently, and return the replies that arrive in time, by URL.

        Each of them is sent the description `tell`. Raises ValueError for an invalid URL.
        """
        replies = await asyncio.gather(*(self._query(url, tell) for url in urls))
        return {url: reply for url, reply in zip(urls, replies, strict=True) if reply is not None}

    async def _query(self, url: str, tell: bytes) -> HelloReply | None:
        address = PeerUrl.parse(url)
        try:
            async with asyncio.timeout(TIMEOUT_SECONDS):
                transport, reply = await greet(self._sockets, address, Hello.discover())
        except (OSError, HandshakeRejected) as error:
            self.failures[url] = str(error) or type(error).__name__
            return None
        if is_too_old(reply):  # Its description would be misread.
            self.failures[url] = explain_versions(reply)
            transport.abort()
            return None
        if tell and not transport.is_closing():
            transport.write(Confirmation(reply.challenge, tell).pack())
            transport.close()
        else:
            transport.abort()
        return reply if reply.verdict == Verdict.ACCEPTED else None

    @asynccontextmanager
    async def answering(
        self, urls: Iterable[str], description: Callable[[], bytes], told: Callable[[bytes], None]
    ) -> AsyncIterator[None]:
        """Listen at `urls`, and reply with `description()`. `told` gets the description that the
        other side sends in return, and may reject it with ValueError. If the other side is etcd,
        it gets the HTTP request.

        Raises OSError if a port is in use.
        """
        with ExitStack() as listeners:
            for url in map(PeerUrl.parse, urls):
                listener = await listen(self._sockets, url, partial(_Answer, description, told))
                listeners.callback(listener.close)
            yield


class _Answer(asyncio.Protocol):
    """Responds to one DISCOVER Hello. A peer that wants a Raft stream is cut off, and retries."""

    def __init__(self, description: Callable[[], bytes], told: Callable[[bytes], None]) -> None:
        self._description = description
        self._told = told
        self._received = self._challenge = b""

    def connection_made(self, transport: Any) -> None:
        self._transport = transport
        self._deadline = asyncio.get_running_loop().call_later(HANDSHAKE_SECONDS, transport.abort)

    def connection_lost(self, error: Exception | None) -> None:
        self._deadline.cancel()

    def data_received(self, data: bytes) -> None:
        self._received += data
        try:
            if self._received.startswith(ETCD_GREETING):
                self._told(self._received)
            if not self._challenge and (hello := read_hello(self._received)):
                self._reply(hello)
            elif self._challenge and (found := read_confirmation(self._received[HELLO_BYTES:])):
                if found[0].response == self._challenge:
                    self._told(found[0].description)
                self._transport.abort()
        except ValueError:  # It is not a peer.
            self._transport.abort()

    def _reply(self, hello: Hello) -> None:
        if hello.kind != StreamKind.DISCOVER or not hello.challenge:
            self._transport.abort()
            return
        self._challenge = secrets.token_bytes(CHALLENGE_BYTES)
        fields = hello.challenge, self._challenge, self._description()
        self._transport.write(HelloReply(VERSION, Verdict.ACCEPTED, 0, 0, *fields).pack())
