"""Makes a running cluster's membership follow the cluster spec.

    a listed process                        the leader
      offers a new ID                 ◄──   asks at each listed URL that is no member's
      sees its new ID listed          ◄──   adds it as a learner, one at a time
      joins like any new member             promotes it once it has caught up

The leader then removes the members that a quorum does not list. It does the asking, so a process
that is not in the spec cannot add itself. Every change has to pass the checks of `reconfigure.py`.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass

from esker.node.apply.members import Members, urls_of
from esker.node.apply.requests import CLUSTER
from esker.node.identity.description import Running, Waiting
from esker.node.identity.facts import Heard
from esker.node.identity.spec import Spec, SpecSource
from esker.node.identity.survey import PeerPorts, ask
from esker.node.membership.reconfigure import MemberChanges
from esker.node.replication.consensus import Consensus
from esker.node.runtime.feature import Feature
from esker.protocol import errors
from esker.protocol.messages import Member
from esker.protocol.status import status_of
from esker.raft.net.throttle import ThrottledWarnings
from esker.raft.net.transport import Transport

log = logging.getLogger("esker.spec")

STEP_SECONDS = 0.5
LEAVE_SECONDS = 50.0
"""How long a departing member waits for its removal. The chart's grace period is longer."""


@dataclass(eq=False)
class Scaling(Feature):
    """`description()` is this member's."""

    source: SpecSource
    consensus: Consensus
    members: Members
    changes: MemberChanges
    transport: Transport
    ports: PeerPorts
    description: Callable[[], Running]

    def __post_init__(self) -> None:
        self._now = asyncio.get_running_loop().time
        self._warnings = ThrottledWarnings(log, self._now)

    async def run(self) -> None:
        known = None
        while True:
            await self.source.poll()
            spec = self.source.spec
            if spec is not None and spec != known:
                known = spec
                members = self.members.list()
                is_listed = any(map(spec.lists, members)) or self.description().name in spec.members
                if members and not is_listed:
                    log.warning(
                        "the cluster spec lists no member of this cluster, so the processes in it"
                        " cannot find it. To move, list both the old and the new members first"
                    )
            if (spec := self.source.current) and self.consensus.is_leader:
                try:
                    await self._move_if_alone(spec)
                    await self._add_next(spec)
                    await self._remove_next(spec)
                except errors.ApplyError as error:
                    self._warnings.warn(f"cannot change the members yet: {status_of(error).text}")
            await asyncio.sleep(STEP_SECONDS)

    async def prepare_stop(self) -> None:
        """Find out whether this member departs. If so, hand any leadership to one that stays."""
        await self.source.catch_up()
        if (spec := self.source.spec) and self._own_if_unlisted(spec):
            with suppress(errors.ApplyError):  # `leave` tries again.
                await self._hand_over(spec)

    async def leave(self) -> None:
        """After `prepare_stop`: if the spec no longer lists this member, have it removed.

        Kubernetes stops all departing pods at once, and the rest could be left without a quorum.
        """
        deadline = self._now() + LEAVE_SECONDS
        while (spec := self.source.spec) and (own := self._own_if_unlisted(spec)):
            try:
                await self._remove(own, spec)
            except errors.ApplyError as error:
                if self._now() >= deadline:
                    log.error(
                        "stopping, although this member could not be removed. If the others have"
                        " no quorum without it, list it in the cluster spec again, and start it",
                        extra={"error": status_of(error).text},
                    )
                    return
                await asyncio.sleep(STEP_SECONDS)

    async def _move_if_alone(self, spec: Spec) -> None:
        """A lone member may have had no peer port so far, and nobody needs to agree."""
        members = self.members.list()
        urls = spec.members.get(self.description().name) if len(members) == 1 else None
        if urls and urls_of(members).isdisjoint(urls):
            await self.changes.update(members[0].ID, urls, CLUSTER)

    async def _add_next(self, spec: Spec) -> None:
        members = self.members.list()
        for member in members:
            if member.isLearner and spec.lists(member) and self._is_connected(member):
                with suppress(errors.LearnerNotReady):
                    await self.changes.promote(member.ID, CLUSTER)
                    log.info("promoted a member", extra=_fields(member))
                return
        taken, own = urls_of(members), self.description()
        wanted = {urls[0]: urls for urls in spec.members.values() if taken.isdisjoint(urls)}
        for offer, url in await ask(self.ports, wanted):
            if isinstance(offer, Waiting) and offer.is_offer_to(own) and not offer.replaces:
                learner = Member(offer.new_id, peerURLs=list(wanted[url]), isLearner=True)
                await self.changes.admit(learner)
                log.info("added a member as a learner", extra=_fields(learner))
                return
            if isinstance(offer, Running) and offer.members and not offer.is_same_cluster(own):
                self._warnings.warn(
                    f"not adding {url}: it has the data of another cluster, perhaps of an earlier"
                    " one. If you do not need that data, give that member an empty volume"
                )

    async def _remove_next(self, spec: Spec) -> None:
        """Wait until all listed members vote. A mistyped URL then costs no member."""
        members = self.members.list()
        voting = urls_of(member for member in members if not member.isLearner)
        unlisted = [member for member in members if not spec.lists(member)]
        if unlisted and all(voting.intersection(urls) for urls in spec.members.values()):
            # Those that are down come first, since the quorum may depend on the others.
            member = min(unlisted, key=self._is_connected)
            if await self._is_dropped_by_quorum(member):
                await self._remove(member, spec)
            else:
                self._warnings.warn(
                    f"not removing member {member.ID:x} yet: this member's cluster spec does not"
                    " list it, but most members have not read such a spec. Check that all have the"
                    " same one"
                )

    async def _is_dropped_by_quorum(self, member: Member) -> bool:
        """Each machine may have its own copy of the spec, and the leader's may be out of date."""
        own = self.description()
        urls = urls_of(voter for voter in own.voters if own.member != voter.ID)
        states = [own, *Heard(await ask(self.ports, urls)).running]
        agreeing = {s.member for s in states if s.is_same_cluster(own) and member.ID in s.unlisted}
        return own.is_quorum(agreeing)

    async def _hand_over(self, spec: Spec) -> None:
        if self.consensus.is_leader:
            voters = [each for each in self.members.list() if not each.isLearner]
            staying = [each for each in voters if spec.lists(each)]
            if not any(map(self._is_connected, staying)):
                raise errors.Unhealthy
            await self.consensus.transfer_leadership(max(staying, key=self._is_connected).ID)

    async def _remove(self, member: Member, spec: Spec) -> None:
        if self.consensus.member_id == member.ID:
            await self._hand_over(spec)
        with suppress(errors.MemberNotFound):  # The leader and the member itself both try.
            await self.changes.remove(member.ID, CLUSTER)
            log.info("removed a member that the cluster spec does not list", extra=_fields(member))

    def _own_if_unlisted(self, spec: Spec) -> Member | None:
        own = self.members.get(self.consensus.member_id)
        return None if own is None or spec.lists(own) else own

    def _is_connected(self, member: Member) -> bool:
        is_own = self.consensus.member_id == member.ID
        return is_own or self.transport.active_since(member.ID) is not None


def _fields(member: Member) -> dict[str, str]:
    return {"member": f"{member.ID:x}", "peer": member.peerURLs[0]}
