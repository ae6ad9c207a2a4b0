"""Stands in for `raft.net.discovery.Discovery`, on the simulated network."""

from __future__ import annotations

import asyncio
import contextvars
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, NamedTuple

from esker.raft.net.discovery import TIMEOUT_SECONDS
from esker.raft.net.handshake import VERSION, HelloReply, Verdict
from tests.simulation.sim_network import host_of

if TYPE_CHECKING:
    from tests.simulation.sim_cluster import SimMember


class Responder(NamedTuple):
    """What a process without an identity replies, and where it gets the caller's description."""

    description: Callable[[], bytes]
    told: Callable[[bytes], None]
    context: contextvars.Context


class SimDiscovery:
    def __init__(self, member: SimMember) -> None:
        self._member = member
        self._network = member.cluster.network
        self.failures: dict[str, str] = {}

    async def ask(self, urls: Sequence[str], *, tell: bytes = b"") -> dict[str, HelloReply]:
        replies = await asyncio.gather(*(self._query(host_of(url), tell) for url in urls))
        return {url: reply for url, reply in zip(urls, replies, strict=True) if reply}

    async def _query(self, host: str, tell: bytes) -> HelloReply | None:
        network, own, loop = self._network, self._member.name, self._member.cluster.loop
        latency = min(network.latency(own, host), TIMEOUT_SECONDS)
        await asyncio.sleep(latency)
        other = self._member.cluster.members.get(host)
        is_cut = not network.cut.isdisjoint([(own, host), (host, own)])
        if other is None or not other.alive or is_cut:
            return None
        if network.random.random() < network.faults.loss:
            return None
        if responder := other.responder:
            reply = HelloReply(VERSION, Verdict.ACCEPTED, description=responder.description())
            told, context = responder.told, responder.context
        elif endpoint := network.endpoints.get(host):
            description = endpoint.membership.describe()
            reply = HelloReply(VERSION, Verdict.ACCEPTED, description=description)
            told, context = endpoint.told, network.context
            if transport := network.endpoints.get(own):
                transport.redial(endpoint)
        else:
            return None
        if tell:
            loop.call_later(2 * latency, told, tell, context=context)
        await asyncio.sleep(latency)  # The reply may be stale by the time it arrives.
        return reply

    @asynccontextmanager
    async def answering(
        self, _urls: Iterable[str], description: Callable[[], bytes], told: Callable[[bytes], None]
    ) -> AsyncIterator[None]:
        responder = self._member.responder = Responder(
            description, told, contextvars.copy_context()
        )
        try:
            yield
        finally:
            if self._member.responder is responder:
                self._member.responder = None
