"""Restarts dead members, and tracks the membership and each member's current fault."""

from __future__ import annotations

import asyncio
import traceback
from collections import Counter
from collections.abc import Awaitable, Callable
from random import Random
from typing import Any

from esker.node.apply.requests import CLUSTER
from esker.node.identity.decide import Row
from esker.node.identity.start import Refused, Restart
from esker.node.member.parts import Parts
from esker.protocol.errors import RequestError, Retryable
from esker.protocol.messages import AlarmAction, AlarmRequest, AlarmType
from esker.raft.wal.replay import WalError
from tests.simulation.evidence import Evidence
from tests.simulation.history import History, Violation
from tests.simulation.sim_cluster import SimCluster, SimMember
from tests.simulation.sim_network import LinkFaults, host_of, peer_url
from tests.simulation.swarm import Options
from tests.simulation.workload import LOST, Client

_KEEPER_SECONDS = 0.1
_EXISTING = "--initial-cluster-state=existing"
ROOM = 1 << 40


class Keeper:
    """Plays an operator who never sleeps. `done` counts its actions.

    - `hurt`: members whose disk rejects some operation.
    - `broken`: members whose disk lost or changed data, each with the last index at that time. They
      must recover without the keeper, which only restarts them.
    - `held`: members that stay down until a condition holds.
    - `evidence`: the files that each member has last reported as damaged.
    - `unmounted`: whether most members are running on the wrong, empty directories.
    - `to_be_removed`: members that may be removed at any time.
    - `stop_requested`: members that are expected to exit.
    """

    def __init__(
        self, cluster: SimCluster, history: History, random: Random, options: Options
    ) -> None:
        self.cluster = cluster
        self.history = history
        self.random = random
        self.options = options
        self.done: Counter[str] = Counter()
        self.healing = False
        self.hurt: dict[str, str] = {}
        self.broken: dict[str, int] = {}
        self.held: dict[str, Callable[[], bool]] = {}
        self.evidence: dict[str, Evidence] = {}
        self.unmounted = False
        self.to_be_removed: dict[str, None] = {}
        self.stop_requested: dict[str, None] = {}
        self._admin = Client(cluster, history, random, "admin")
        self._restart_at: dict[str, float] = {}
        self._retired: dict[str, None] = {}
        self._made = options.members
        self._churn_at = 0.0

    def at(
        self, member: SimMember, name: str, call: Callable[[Parts], Awaitable[Any]]
    ) -> Awaitable[Any]:
        """Call a method of one member as an operator would."""

        async def attempt() -> Any:
            result = await self._admin.call(
                member,
                lambda parts, done: member.spawn(lambda: call(parts), done),  # type: ignore[arg-type, return-value]
            )
            outcome = "lost" if result is LOST else f"{type(result).__name__} {result}"
            self.history.journal.note("operator", member.name, name, outcome)
            return result

        return attempt()

    async def add(self) -> None:
        member = self.cluster.some()
        if member is None:
            return
        self._made += 1
        url = peer_url(f"m{self._made}")
        learner = self.random.random() < 0.7
        await self.at(
            member,
            "add",
            lambda parts: parts.member_changes.add([url], CLUSTER, is_learner=learner),
        )

    async def remove(self, name: str) -> Any:
        member, victim = self.cluster.some(), self.cluster.members[name]
        if member is None or not victim.number:
            return False
        self.to_be_removed[name] = None
        result = await self.at(
            member, "remove", lambda parts: parts.member_changes.remove(victim.number, CLUSTER)
        )
        if isinstance(result, RequestError | Retryable):
            self.to_be_removed.pop(name, None)
        return not isinstance(result, Exception) and result is not LOST

    async def keep(self) -> None:
        """Restart exited members, start new ones, and promote learners that have caught up."""
        while True:
            await asyncio.sleep(_KEEPER_SECONDS)
            now = self.cluster.loop.time()
            for member in list(self.cluster.members.values()):
                if evidence := self.evidence.get(member.name):
                    evidence.check(self.history, may_be_full=self.options.fills_disks)
                if member.down and member.name not in self._retired:
                    self._keep_one(member, now)
            if now >= self._churn_at:
                self._churn_at = now + 0.5
                await self._follow_membership()

    def _keep_one(self, member: SimMember, now: float) -> None:
        if member.name in self.held and not self.held[member.name]():
            return
        self.held.pop(member.name, None)
        due = self._restart_at.setdefault(member.name, now + self._downtime())
        if now >= due or self.healing or isinstance(member.failure, Restart):
            del self._restart_at[member.name]
            self._repair(member)
            if self.options.rejoins and member.number and _EXISTING not in member.settings:
                member.settings.append(_EXISTING)
            member.start()

    def damaged(self, member: SimMember) -> None:
        self.broken[member.name] = self.history.last_index
        self.evidence.pop(member.name, None)

    def keep_evidence(self, member: SimMember) -> None:
        """The files of the stopped `member` are damaged, and must stay until it is replaced."""
        if member.disk.exists(f"/{member.name}/member"):
            self.evidence[member.name] = Evidence(member)

    def forgot(self, member: SimMember) -> None:
        """`member` has lost promises and cannot tell. Keep it down until the other intact members
        have a leader and all of its entries.
        """
        self.history.promises.forgive(member.name)
        goals: dict[int, int] = {}

        def others_agree() -> bool:
            leader = self.cluster.leader
            if leader is None:
                return False
            raft = leader.parts.driver._node.raft
            goal = goals.setdefault(raft.term, raft.log.last_index())
            return all(
                each.serving
                and each.parts.consensus.term == raft.term
                and each.parts.consensus.applied_index >= goal
                for each in self.cluster.members.values()
                if each.name not in self.broken and leader.members.is_voter(each.number)
            )

        self.held[member.name] = others_agree

    def _is_whole(self, member: SimMember, leader: SimMember) -> bool:
        """Whether a broken member votes again, with all entries from before the fault."""
        acknowledged = leader.parts.driver.matches().get(member.number, 0)
        return (
            member.serving
            and member.parts.driver.position().last_index >= acknowledged
            and not member.shutdown.begun.is_set()
            and not member.disk.size(f"/{member.name}/member/backend/database")
            and all(each.members.is_voter(member.number) for each in (member, leader))
            and member.parts.consensus.applied_index >= self.broken[member.name]
        )

    def _downtime(self) -> float:
        return self.random.choice((0.0, 0.1, 0.5, 3.0))

    def _repair(self, member: SimMember) -> None:
        disk = member.disk
        disk.sync_error = disk.write_error = None
        disk.free = ROOM
        member.slowness = 1.0
        self.hurt.pop(member.name, None)
        self.stop_requested.pop(member.name, None)

    async def _follow_membership(self) -> None:
        """Start added members, retire removed ones, and promote the learners that it added."""
        # There may be no leader until the new member starts, so ask the most up-to-date member.
        living = self.cluster.living()
        leader = self.cluster.leader or max(
            living, key=lambda member: member.parts.consensus.applied_index, default=None
        )
        if leader is None:
            return
        present = leader.members.list()
        urls = {each.peerURLs[0] for each in present}
        for each in present:
            name = host_of(each.peerURLs[0])
            if name not in self.cluster.members and name not in self._retired:
                self.cluster.joining(name, self.options.settings).start()
        for member in list(self.cluster.members.values()):
            is_removed = leader.members.is_removed(member.number)
            if peer_url(member.name) not in urls and (
                is_removed or (member.lives and not member.number)
            ):
                self._retire(member)
            elif member.name in self.broken and self._is_whole(member, leader):
                del self.broken[member.name]
        repair_of = leader.members.repair_of
        learners = [each for each in present if each.isLearner and not repair_of(each.ID).count]
        if learners and self.random.random() < 0.5:
            number = learners[0].ID
            await self.at(
                leader, "promote", lambda parts: parts.member_changes.promote(number, CLUSTER)
            )

    def _retire(self, member: SimMember) -> None:
        """Permanently stop a removed member, which may not know about its removal yet."""
        self.history.journal.note("retire", member.name)
        self._retired[member.name] = None
        member.crash(power=False)
        del self.cluster.members[member.name]
        self.broken.pop(member.name, None)

    def explains(self, member: SimMember) -> None:
        """Raise Violation if a process exited and no injected fault explains it."""
        failure, name = member.failure, member.name
        if failure is None or (isinstance(failure, Refused) and failure.row is Row.REMOVED):
            number = member.number
            removed = any(each.members.is_removed(number) for each in self.cluster.living()) or (
                member.state is not None and member.state.replica.applier.members.is_removed(number)
            )
            if name not in self.stop_requested and name not in self.broken and not removed:
                raise Violation(f"{name} ended by itself")
            return
        hurt = name in self.hurt and isinstance(failure, WalError | OSError)
        # A new member may offer a new ID, and then take the old one before a leader has acted.
        is_replaced_early = "was removed or replaced" in str(failure) and _is_unnamed(member)
        if is_replaced_early:
            self.damaged(member)
        was_stopping = name in self.stop_requested and "checks the files again" in str(failure)
        damaged = name in self.broken and (isinstance(failure, Restart) or was_stopping)
        if damaged:
            self.keep_evidence(member)
        if not (hurt or damaged):
            where = "".join(traceback.format_exception(failure))
            raise Violation(f"{name} ended: {failure!r}\n{where}")

    # -- healing

    def heal(self) -> None:
        """Stop injecting faults."""
        self.healing = True
        network = self.cluster.network
        network.heal()
        network.faults = LinkFaults()
        for member in self.cluster.members.values():
            member.kill_at = None
            if not member.down:
                member.disk.cut_at = None
            member.slowness = member.commit_slowness = 1.0
            member.disk.sync_error = member.disk.write_error = None
            member.disk.free = ROOM

    def request_stop(self, member: SimMember) -> None:
        """Stop the member permanently."""
        self.stop_requested[member.name] = None
        self._retired[member.name] = None
        member.call(member.shutdown.stop)

    async def clear_alarms(self) -> None:
        """Free up space and disarm the alarm, as an operator would."""
        leader = self.cluster.leader
        if leader is None:
            return
        alarms = leader.parts.replica.applier.alarms.get(AlarmType.NOSPACE)
        if not alarms:
            return
        await asyncio.gather(
            *(
                self.at(member, "defragment", lambda s: s.maintenance.defragment())
                for member in self.cluster.living()
            )
        )
        for each in alarms:
            request = AlarmRequest(AlarmAction.DEACTIVATE, each.memberID, each.alarm)
            await self.at(leader, "disarm", lambda s, r=request: s.call(s.propose, r, CLUSTER))


def _is_unnamed(member: SimMember) -> bool:
    """Whether the last process of `member` had not applied its own name."""
    own = member.members.get(member.number)
    return own is None or not own.name
