"""Asks a cluster for its ID and members before this member belongs to it.

A member that is joining, or has lost its disk, knows only its peers' addresses. It sends a DISCOVER
Hello, whose reply carries the IDs and a cluster description as in any other handshake.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable

from esker.raft.net.dialing import HANDSHAKE_SECONDS, HandshakeRejected, greet
from esker.raft.net.handshake import Hello, HelloReply, Verdict
from esker.raft.net.sockets import PeerUrl, Sockets


async def discover(
    urls: Iterable[str], sockets: Sockets, *, seconds: float = HANDSHAKE_SECONDS
) -> list[HelloReply]:
    """Query all URLs concurrently, and return the replies that arrive in time, in URL order.

    Members that have not started yet do not reply. Raises ValueError for an invalid URL.
    """
    queries = [_query(PeerUrl.parse(url), sockets, seconds) for url in urls]
    return [reply for reply in await asyncio.gather(*queries) if reply is not None]


async def _query(url: PeerUrl, sockets: Sockets, seconds: float) -> HelloReply | None:
    try:
        async with asyncio.timeout(seconds):
            transport, reply = await greet(sockets, url, Hello.discover())
    except (OSError, HandshakeRejected):
        return None
    transport.abort()
    return reply if reply.verdict == Verdict.ACCEPTED else None
