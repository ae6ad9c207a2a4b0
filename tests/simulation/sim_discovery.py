"""Stands in for `raft.net.discovery.Discovery`, on the simulated network."""

from __future__ import annotations

import asyncio
import contextvars
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, NamedTuple

from esker.raft.net.discovery import TIMEOUT_SECONDS
from esker.raft.net.handshake import VERSION, HelloReply, Verdict

if TYPE_CHECKING:
    from tests.simulation.sim_cluster import SimMember


class Answer(NamedTuple):
    """What a process without an identity replies, and where it gets the asker's description."""

    description: bytes
    told: Callable[[bytes], None]
    context: contextvars.Context


class SimDiscovery:
    """Links are cut by member ID, so a waiting process is subject to those of its last ID."""

    def __init__(self, member: SimMember) -> None:
        self._member = member
        self._network = member.cluster.network
        self.failures: dict[str, str] = {}

    async def ask(self, urls: Iterable[str], *, tell: bytes = b"") -> list[HelloReply]:
        names = (url.removeprefix("http://").removesuffix(":2380") for url in urls)
        return [reply for name in names if (reply := await self._query(name, tell))]

    async def _query(self, name: str, tell: bytes) -> HelloReply | None:
        network, own, other = (
            self._network,
            self._member.number,
            self._member.cluster.members.get(name),
        )
        if other is None:
            return None
        latency = min(network.latency(own, other.number), TIMEOUT_SECONDS)
        await asyncio.sleep(latency)
        link = network.link(own, other.number)
        is_cut = not network.cut.isdisjoint([link, link[::-1]])
        if is_cut or not other.alive or network.random.random() < network.faults.loss:
            return None
        if answer := other.answer:
            if tell:
                self._member.cluster.loop.call_later(
                    2 * latency, answer.told, tell, context=answer.context
                )
            reply = HelloReply(VERSION, Verdict.ACCEPTED, description=answer.description)
        elif endpoint := network.endpoints.get(other.number):
            ids = other.parts.cluster_id, other.number
            reply = HelloReply(
                VERSION, Verdict.ACCEPTED, *ids, b"", b"", endpoint.membership.describe()
            )
        else:
            return None
        await asyncio.sleep(latency)  # The reply may be stale by the time it arrives.
        return reply

    @asynccontextmanager
    async def answering(
        self, _urls: Iterable[str], description: bytes, told: Callable[[bytes], None]
    ) -> AsyncIterator[None]:
        answer = self._member.answer = Answer(description, told, contextvars.copy_context())
        try:
            yield
        finally:
            if self._member.answer is answer:
                self._member.answer = None
