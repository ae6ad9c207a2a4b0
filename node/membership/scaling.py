"""Makes a running cluster's membership follow the cluster spec.

    a listed process (`by_spec.py`)         the leader
      offers a new ID                 ◄──   asks at each listed URL that is no member's
      sees its new ID listed          ◄──   adds it as a learner, one at a time
      joins like any new member             promotes it once it has caught up

The leader then removes the members that a quorum does not list. It does the asking, so a process
that is not in the spec cannot add itself. Every change has to pass the checks of `reconfigure.py`.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable
from contextlib import suppress

from esker.node.api import errors
from esker.node.api.messages import Member
from esker.node.api.status import status_of
from esker.node.apply.members import Members, urls_of
from esker.node.apply.requests import CLUSTER
from esker.node.membership.by_spec import is_outgrown, lacks_progress
from esker.node.membership.facts import Directory
from esker.node.membership.reconfigure import MemberChanges
from esker.node.membership.spec import Spec, SpecSource, Voters, restore_request
from esker.node.membership.survey import ask
from esker.node.replication.consensus import Consensus
from esker.node.runtime.callbacks import wait_for_result
from esker.node.runtime.feature import Feature
from esker.raft.net.discovery import Discovery
from esker.raft.net.throttle import ThrottledWarnings
from esker.raft.net.transport import Transport

log = logging.getLogger("esker.spec")

STEP_SECONDS = 0.5
LEAVE_SECONDS = 50.0
"""How long a departing member waits for its removal. The chart's grace period is longer."""


class Scaling(Feature):
    """`directory()` is this member's. `restart(reason)` is called if the spec requests a
    recovery, which only a starting member can take part in, or if the fence shows that this
    member's files are out of date. `record_restores` is `SeenRestores.update`.
    """

    def __init__(
        self,
        source: SpecSource,
        consensus: Consensus,
        members: Members,
        changes: MemberChanges,
        *,
        transport: Transport,
        discovery: Discovery,
        record_restores: Callable[[str, Iterable[str]], None],
        directory: Callable[[], Directory],
        restart: Callable[[str], None],
    ) -> None:
        self._source = source
        self._consensus = consensus
        self._members = members
        self._changes = changes
        self._transport = transport
        self._discovery = discovery
        self._record_restores = record_restores
        self._directory = directory
        self._restart = restart
        self._now = asyncio.get_running_loop().time
        self._warnings = ThrottledWarnings(log, self._now)

    async def run(self) -> None:
        """Follow the spec until canceled."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._learn_withdrawals())
            if self._source.voters_file.path:
                tasks.create_task(self._note_voters())
            await self._follow_spec()

    async def _learn_withdrawals(self) -> None:
        """Ask each peer once per connection. It may be the only one that has seen a restore."""
        asked: dict[int, float] = {}
        while True:
            for member in self._members.list():
                since = self._transport.active_since(member.ID)
                if since is None or asked.get(member.ID) == since:
                    continue
                for report in await ask(self._discovery, member.peerURLs):
                    asked[member.ID] = since
                    self._record(report.state.withdrawn)
            await asyncio.sleep(STEP_SECONDS)

    def _record(self, withdrawn: Iterable[str] = ()) -> None:
        spec = self._source.spec
        self._record_restores(restore_request(spec.recovery if spec else None), withdrawn)

    async def _follow_spec(self) -> None:
        known = None
        while True:
            await self._source.poll()
            spec = self._source.spec
            if spec is not None and spec != known:
                known = spec
                self._record()  # The request may be gone by the time this member has restarted.
                self._check_recovery(spec)
                members = self._members.list()
                if members and not any(spec.lists(member) for member in members):
                    log.warning(
                        "the cluster spec lists no member of this cluster, so the processes in it"
                        " cannot find it. To move, list both the old and the new members first"
                    )
            if (fence := self._source.fence) and fence != self._directory().state.fence:
                self._restart(f"the cluster was recovered without this member ({fence})")
            elif self._consensus.is_leader and self._is_outgrown(self._source.voters):
                self._restart("the cluster has grown without this member")
            elif (spec := self._source.current) and self._consensus.is_leader:
                await self._update_fence(spec)
                try:
                    # The fence must count a learner before it votes.
                    if not self._source.is_fence_behind:
                        await self._add_next(spec)
                    await self._remove_next(spec)
                except errors.ApplyError as error:
                    self._warnings.warn(f"cannot change the members yet: {status_of(error).text}")
            await asyncio.sleep(STEP_SECONDS)

    def _is_outgrown(self, voters: Voters) -> bool:
        """A cluster that has just been founded replaces the voters of another origin instead."""
        directory = self._directory()
        return directory.state.origin == voters.origin and is_outgrown(directory, voters)

    async def _update_fence(self, spec: Spec) -> None:
        # The spec's names count too: after a recovery, some have data but no seat yet.
        names = {member.name for member in self._members.list() if member.name}
        await self._source.update_roster(names.union(spec.members))
        if (voters := self._own_voters()).origin:
            await self._source.update_voters(voters)

    async def _note_voters(self) -> None:
        """Keep the pod's file up to date. Without the API, a poll of the spec can take seconds."""
        file = self._source.voters_file
        while True:
            noted = file.voters
            if await self._may_replace(noted):
                await file.update(self._own_voters())
            if file.voters != noted and lacks_progress(self._directory(), noted):
                # The old note is still this member's floor, and would hold up the next election.
                self._restart("the cluster has gone on without writes that this pod has seen")
            await asyncio.sleep(STEP_SECONDS)

    async def _may_replace(self, noted: Voters) -> bool:
        """An old copy must not erase what gives it away before it has caught up with a quorum."""
        if self._own_voters().is_behind(noted):
            try:
                await wait_for_result(self._consensus.linearizable)
            except errors.ApplyError as error:
                log.debug("keeping the pod's note", extra={"error": status_of(error).text})
                return False
        is_old = any(map(self._is_outgrown, self._source.known_voters()))
        return bool(self._members.origin) and not is_old

    def _own_voters(self) -> Voters:
        return Voters.of(self._directory().state, removed=len(self._members.removed()))

    async def prepare_stop(self) -> None:
        """Find out whether this member departs. If so, hand any leadership to one that stays."""
        await self._source.catch_up()
        if (spec := self._source.spec) and self._own_if_unlisted(spec):
            with suppress(errors.ApplyError):  # `leave` tries again.
                await self._hand_over(spec)

    async def leave(self) -> None:
        """After `prepare_stop`: if the spec no longer lists this member, have it removed.

        Kubernetes stops all departing pods at once, and the rest could be left without a quorum.
        """
        deadline = self._now() + LEAVE_SECONDS
        while (spec := self._source.spec) and (own := self._own_if_unlisted(spec)):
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

    def _check_recovery(self, spec: Spec) -> None:
        if spec.recovery is None:
            return
        if spec.recovery.request in self._directory().state.recoveries:
            log.info(
                "the requested recovery has been carried out. To repeat it, give it a new #NUMBER",
                extra={"request": spec.recovery.request},
            )
        else:
            self._restart(f"the cluster spec requests a recovery ({spec.recovery.request})")

    async def _add_next(self, spec: Spec) -> None:
        members = self._members.list()
        for member in members:
            if member.isLearner and spec.lists(member) and self._is_connected(member):
                with suppress(errors.LearnerNotReady):
                    await self._changes.promote(member.ID, CLUSTER)
                    log.info("promoted a member", extra=_fields(member))
                return
        taken, own = urls_of(members), self._directory().state
        wanted = {urls[0]: urls for urls in spec.members.values() if taken.isdisjoint(urls)}
        for offer, url in await ask(self._discovery, wanted):
            if offer.is_offer_to(own) and not offer.replaces:
                learner = Member(offer.new_id, peerURLs=list(wanted[url]), isLearner=True)
                await self._changes.admit(learner)
                log.info("added a member as a learner", extra=_fields(learner))
                return
            if offer.members and not offer.is_same_cluster(own):
                self._warnings.warn(
                    f"not adding {url}: it has the data of another cluster, perhaps of an earlier"
                    " one. If you do not need that data, give that member an empty volume"
                )

    async def _remove_next(self, spec: Spec) -> None:
        """Wait until all listed members vote. A mistyped URL then costs no member."""
        members = self._members.list()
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
        own = self._directory().state
        voters = {each.ID: each.peerURLs for each in own.members if not each.isLearner}
        urls = [url for number in voters.keys() - {own.member} for url in voters[number]]
        states = [own, *(report.state for report in await ask(self._discovery, urls))]
        agreeing = {s.member for s in states if s.is_same_cluster(own) and member.ID in s.unlisted}
        return len(agreeing.intersection(voters)) > len(voters) // 2

    async def _hand_over(self, spec: Spec) -> None:
        if self._consensus.is_leader:
            voters = [each for each in self._members.list() if not each.isLearner]
            staying = [each for each in voters if spec.lists(each)]
            if not any(map(self._is_connected, staying)):
                raise errors.Unhealthy
            await self._consensus.transfer_leadership(max(staying, key=self._is_connected).ID)

    async def _remove(self, member: Member, spec: Spec) -> None:
        if self._consensus.member_id == member.ID:
            await self._hand_over(spec)
        with suppress(errors.MemberNotFound):  # The leader and the member itself both try.
            await self._changes.remove(member.ID, CLUSTER)
            log.info("removed a member that the cluster spec does not list", extra=_fields(member))

    def _own_if_unlisted(self, spec: Spec) -> Member | None:
        own = self._members.get(self._consensus.member_id)
        return None if own is None or spec.lists(own) else own

    def _is_connected(self, member: Member) -> bool:
        is_own = self._consensus.member_id == member.ID
        return is_own or self._transport.active_since(member.ID) is not None


def _fields(member: Member) -> dict[str, str]:
    return {"member": f"{member.ID:x}", "peer": member.peerURLs[0]}
