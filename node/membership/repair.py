"""Replaces a member whose data is damaged, without an operator (node/identity/README.md).

    the damaged member                      the leader
      finds its cluster and its seat  ◄──   probes the members that are disconnected
      offers a new ID for the seat    ──►   commits: remove the old ID, add the new one as a learner
      sees its new ID listed          ◄──   probes again
      joins like any new member             promotes it once it has caught up

The leader takes an offer only from the process at the seat's own peer URL.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterator
from contextlib import suppress
from typing import NamedTuple

from prometheus_client import Metric
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily

from esker.node.apply.members import Members, is_under_repair
from esker.node.apply.requests import CLUSTER
from esker.node.membership.reconfigure import MemberChanges
from esker.node.replication.consensus import Consensus
from esker.node.runtime.feature import Feature
from esker.protocol import errors
from esker.protocol.messages import Member

log = logging.getLogger("esker.repair")

CHECK_SECONDS = 0.5
BACKOFF_SECONDS_MAX = 600
FORGET_SECONDS = 3600
"""After this long without a repair, a member's next one does not wait."""


class _Streak(NamedTuple):
    """The recent repairs of one member: its current ID, their number, and the time of the last."""

    member: int
    repairs: int
    last: float


class Repairs(Feature):
    """The leader's side of self-repair.

    `_streaks` is keyed by peer URL. Every member keeps it, so that a new leader backs off too.
    """

    def __init__(self, consensus: Consensus, members: Members, changes: MemberChanges) -> None:
        self._consensus = consensus
        self._members = members
        self._changes = changes
        self._now = asyncio.get_running_loop().time
        self._streaks: dict[str, _Streak] = {}
        self._postponed: set[int] = set()

    async def run(self) -> None:
        """While this member leads, promote repaired members. Runs until canceled."""
        while True:
            self._count_streaks()
            for member in self._members.list():
                if member.isLearner and self._members.repair_of(member.ID).was_voter:
                    await self._promote(member)
            await asyncio.sleep(CHECK_SECONDS)

    def metrics(self) -> Iterator[Metric]:
        members = self._members
        repairs = CounterMetricFamily(
            "esker_member_repairs", "Times that a damaged member was replaced.", labels=["peer"]
        )
        repairing = GaugeMetricFamily(
            "esker_member_repairing", "1 while a replaced member catches up.", labels=["peer"]
        )
        for member in members.list():
            repairs.add_metric(member.peerURLs[:1], members.repair_of(member.ID).count)
            repairing.add_metric(member.peerURLs[:1], is_under_repair(members, member))
        yield from (repairs, repairing)

    async def _promote(self, member: Member) -> None:
        if self._consensus.is_leader and member.name:
            with suppress(errors.ApplyError):  # It has not caught up yet.
                await self._changes.promote(member.ID, CLUSTER)
                log.info("repaired a member: it votes again", extra={"member": f"{member.ID:x}"})

    async def replace(self, number: int, new_id: int) -> bool:
        """Give a member a new ID, if this member leads and that is due. Return whether it has."""
        member = self._members.get(number)
        if member is None or not self._consensus.is_leader or new_id in (0, number):
            return False
        self._count_streaks()
        if not self._is_due(member):
            return False
        try:
            learner = Member(new_id, peerURLs=member.peerURLs, isLearner=True)
            await self._changes.admit(learner, replaces=number)
        except errors.ApplyError as error:
            self._postpone(member, repr(error))
            return False
        fields = {"peer": member.peerURLs[0], "old": f"{number:x}", "new": f"{new_id:x}"}
        log.warning("replaced a member that needs a fresh copy", extra=fields)
        return True

    def _count_streaks(self) -> None:
        self._streaks = {each.peerURLs[0]: self._streak(each) for each in self._members.list()}

    def _streak(self, member: Member) -> _Streak:
        known = self._streaks.get(member.peerURLs[0], _Streak(member.ID, 0, 0))
        if known.member == member.ID:
            return known
        is_recent = self._now() - known.last < FORGET_SECONDS
        return _Streak(member.ID, known.repairs + 1 if is_recent else 1, self._now())

    def _is_due(self, member: Member) -> bool:
        _, repairs, last = self._streaks[member.peerURLs[0]]
        seconds = min(2**repairs, BACKOFF_SECONDS_MAX) if repairs else 0
        if self._now() < last + seconds:
            self._postpone(member, f"it was just repaired; waiting {seconds} s")
            return False
        return True

    def _postpone(self, member: Member, why: str) -> None:
        if member.ID not in self._postponed:
            self._postponed.add(member.ID)
            fields = {"member": f"{member.ID:x}", "reason": why}
            log.warning("cannot repair a damaged member yet", extra=fields)
