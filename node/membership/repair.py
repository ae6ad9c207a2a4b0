"""Replaces a member whose data is damaged, without an operator (docs/self-repair.md).

    the damaged member                      the leader
    wait_for_replacement                    Repairs
      listens, with a new ID      ◄──       probes the members that are disconnected
                                            commits: remove the old ID, add the new one as a learner
      sees its new ID listed      ◄──       probes again
      joins like any new member             promotes it once it has caught up

The damaged member only listens. So it needs no addresses, and only the process at a member's peer
URL can have that member replaced.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple

from esker.node.api import errors
from esker.node.api.messages import Member
from esker.node.apply.members import Members
from esker.node.apply.requests import CLUSTER
from esker.node.config.settings import NodeConfig
from esker.node.membership.peers import Description, describe, read_description
from esker.node.membership.reconfigure import MemberChanges
from esker.node.replication.consensus import Consensus
from esker.node.storage.bootstrap import MemberIdentity
from esker.raft.net.discovery import Discovery
from esker.raft.net.transport import Transport

log = logging.getLogger("esker.repair")

REPLACE_VERSION = 2
"""Members of an earlier protocol version cannot apply a replacement."""
CHECK_SECONDS = 0.5
BACKOFF_SECONDS_MAX = 600
FORGET_SECONDS = 3600
"""After this long without a repair, a member's next one does not wait."""


async def wait_for_replacement(
    config: NodeConfig, discovery: Discovery, new_id: int
) -> MemberIdentity:
    """Offer `new_id` until a leader has made it a member, and return that member's identity.

    Raises OSError if the peer port is in use.
    """
    adopted: asyncio.Future[Description] = asyncio.get_running_loop().create_future()

    def told(data: bytes) -> None:
        cluster = read_description(data)
        if not adopted.done() and any(new_id == member.ID for member in cluster.members):
            adopted.set_result(cluster)

    offer = describe(Description(0, [], new_id=new_id, name=config.name))
    async with discovery.answering(config.listen_peer_urls, offer, told):
        cluster = await adopted
    peers = [(member.ID, member.peerURLs) for member in cluster.members]
    return MemberIdentity(new_id, cluster.cluster, config.initial_cluster_token, peers)


class _Streak(NamedTuple):
    """The recent repairs of one member: its current ID, their number, and the time of the last."""

    member: int
    repairs: int
    last: float


class Repairs:
    """The leader's side of self-repair. `description()` encodes this member's view of the cluster.

    `_streaks` is keyed by peer URL. Every member keeps it, so that a new leader backs off too.
    """

    def __init__(
        self,
        consensus: Consensus,
        members: Members,
        changes: MemberChanges,
        *,
        transport: Transport,
        discovery: Discovery,
        description: Callable[[], bytes],
    ) -> None:
        self._consensus = consensus
        self._members = members
        self._changes = changes
        self._transport = transport
        self._discovery = discovery
        self._description = description
        self._now = asyncio.get_running_loop().time
        self._streaks: dict[str, _Streak] = {}
        self._postponed: set[int] = set()

    async def run(self) -> None:
        """Look after the other members while this one leads, until the task is cancelled."""
        while True:
            await asyncio.sleep(CHECK_SECONDS)
            listed = self._members.list()
            self._streaks = {member.peerURLs[0]: self._streak(member) for member in listed}
            for member in listed:
                if self._consensus.is_leader and self._consensus.member_id != member.ID:
                    await self._look_after(member)

    def _streak(self, member: Member) -> _Streak:
        known = self._streaks.get(member.peerURLs[0], _Streak(member.ID, 0, 0))
        if known.member == member.ID:
            return known
        is_recent = self._now() - known.last < FORGET_SECONDS
        return _Streak(member.ID, 1 + known.repairs * is_recent, self._now())

    async def _look_after(self, member: Member) -> None:
        if self._transport.active_since(member.ID) is None:
            new_id = await self._probe(member)
            if new_id not in (0, member.ID) and self._is_due(member):
                await self._replace(member, new_id)
        elif member.isLearner and self._members.repair_of(member.ID).was_voter:
            with suppress(errors.ApplyError):  # It has not caught up yet.
                await self._changes.promote(member.ID, CLUSTER)
                log.info("repaired a member: it votes again", extra={"member": f"{member.ID:x}"})

    async def _probe(self, member: Member) -> int:
        """Tell a member the member list. Return the new ID that it offers, or 0.

        Another member may respond, if it has taken over the address that a stale DNS record has.
        """
        others = {each.name for each in self._members.list() if each.name} - {member.name}
        for reply in await self._discovery.ask(member.peerURLs, tell=self._description()):
            with suppress(ValueError):  # Whatever listens there is not waiting for a repair.
                offer = read_description(reply.description)
                if not member.name or offer.name not in others:
                    return offer.new_id
        return 0

    def _is_due(self, member: Member) -> bool:
        versions = self._members.versions()
        if any(versions[other] < REPLACE_VERSION for other in versions if other != member.ID):
            self._postpone(member, "other members run an older version; finish the upgrade")
            return False
        _, repairs, last = self._streaks[member.peerURLs[0]]
        seconds = min(2**repairs, BACKOFF_SECONDS_MAX) if repairs else 0
        if self._now() < last + seconds:
            self._postpone(member, f"it was just repaired; waiting {seconds} s")
            return False
        return True

    async def _replace(self, member: Member, new_id: int) -> None:
        try:
            await self._changes.replace(member.ID, new_id)
        except errors.ApplyError as error:
            self._postpone(member, repr(error))
            return
        fields = {"peer": member.peerURLs[0], "old": f"{member.ID:x}", "new": f"{new_id:x}"}
        log.warning("replaced a member whose data is damaged", extra=fields)
        await self._probe(member)

    def _postpone(self, member: Member, why: str) -> None:
        if member.ID not in self._postponed:
            self._postponed.add(member.ID)
            fields = {"member": f"{member.ID:x}", "reason": why}
            log.warning("cannot repair a damaged member yet", extra=fields)
