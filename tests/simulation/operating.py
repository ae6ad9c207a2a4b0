"""Runs in which an operator does to a cluster what operators do (docs/self-repair.md).

A run founds three members, enables authentication, and makes a few moves (`moves.py`). After each,
the cluster must be whole again and have every acknowledged write. Meanwhile a supervisor restarts
whatever exits, and an anonymous client tries every member.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable
from random import Random
from typing import Any

from esker.node.api.log_messages import UserAddRequest
from esker.node.apply.members import listed
from esker.node.apply.requests import CLUSTER
from esker.node.files.bootstrap import BootstrapError
from esker.node.identity.start import Restart
from esker.node.member.parts import Parts
from esker.node.services.gate import Gate
from esker.node.services.methods import ANONYMOUS
from esker.protocol.errors import ApplyError, UserEmpty
from esker.protocol.messages import (
    AuthEnableRequest,
    AuthRoleAddRequest,
    AuthUserGrantRoleRequest,
    PutRequest,
)
from esker.protocol.rpcs import Access
from tests.simulation.history import Violation
from tests.simulation.journal import Journal
from tests.simulation.sim_cluster import SimCluster, SimMember, Volume
from tests.simulation.sim_loop import SimLoop
from tests.simulation.sim_network import LinkFaults, peer_url
from tests.simulation.waiting import until

NAMES = ("m1", "m2", "m3")
SETTINGS = ["--heartbeat-interval=200", "--election-timeout=1000", "--scrub-interval=0"]
MEETING_SECONDS = 3.0
"""Two clusters, or two processes with one ID, have found each other after this long."""
_WATCH_SECONDS = 0.2
_HEALING_SECONDS = 60.0

Identity = tuple[int, int]
"""A cluster's ID and origin."""


def identity_of(member: SimMember) -> Identity:
    return member.parts.cluster_id, member.members.origin


class Operator:
    """The operator's tools, and the checks that run beside them.

    - `team`: the members of the cluster that is being operated. `identity` is that cluster's.
    - `strangers`: the hosts that belong to other clusters.
    - `ignorant`: the hosts that cannot know of the cluster, and so may found an empty one.
    - `held`: the hosts that the supervisor leaves down.
    - `keys`: every acknowledged write.
    - `before_auth`: each member's directory from before authentication was enabled.
    """

    def __init__(self, random: Random, journal: Journal, loop: SimLoop) -> None:
        self.random = random
        self.cluster = SimCluster(loop, random, journal, self)
        self.cluster.network.faults = LinkFaults(delay=random.choice((0.0002, 0.005, 0.02)))
        self.team: list[SimMember] = []
        self.identity: Identity | None = None
        self.strangers: set[str] = set()
        self.ignorant: set[str] = set()
        self.held: set[str] = set()
        self.keys: list[bytes] = []
        self.before_auth: dict[str, Volume] = {}
        self.done: Counter[str] = Counter()
        self._since: dict[str, float] = {}
        self._problem = ""

    # -- sim_cluster.Observer

    def opened(self, member: SimMember, parts: Parts) -> None:
        if self.identity is None:
            return
        state = parts.replica.applier.members
        if member.name in self.strangers:
            if parts.cluster_id == self.identity[0]:
                self._problem = f"rule 3: {member.name} has joined another cluster"
        elif state.origin not in (0, self.identity[1]) and member.name not in self.ignorant:
            self._problem = f"rule 2: {member.name} is in a new cluster, but could know better"

    def ended(self, member: SimMember, left: list[str]) -> None:
        if left or not isinstance(member.failure, BootstrapError | Restart | None):
            self._problem = f"{member.name} ended: {member.failure!r}, and left {left}"

    # -- the checks

    async def watch(self) -> None:
        """Restart what has exited, and check the rules. Raises Violation."""
        while not self._problem:
            await asyncio.sleep(_WATCH_SECONDS)
            for member in list(self.cluster.members.values()):
                is_due = isinstance(member.failure, Restart) or self.random.random() < 0.2
                if member.down and member.name not in self.held and is_due:
                    member.start()
            ours = [m for m in self.cluster.living() if m.name not in self.strangers]
            self._check_one_cluster(ours)
            for member in ours if self.identity else ():
                self._try_anonymously(member)
        raise Violation(self._problem)

    def _check_one_cluster(self, ours: list[SimMember]) -> None:
        writable = {identity_of(member) for member in ours if member.parts.consensus.is_leader}
        self._not_for_long("rule 2: two writable clusters", len(writable) > 1)
        processes = {(identity_of(member), member.number) for member in ours}
        self._not_for_long("rule 3: one ID has two processes", len(processes) < len(ours))
        for member in ours:
            for each in listed(member.members):
                if member.members.repair_of(each.ID).count and not each.name:
                    raise Violation(f"rule 5: {member.name} lists a repair without a name")

    def _not_for_long(self, what: str, holds: bool) -> None:
        now = self.cluster.loop.time()
        if not holds:
            self._since.pop(what, None)
        elif now > self._since.setdefault(what, now) + MEETING_SECONDS:
            raise Violation(what)

    def _try_anonymously(self, member: SimMember) -> None:
        parts = member.parts
        if member.name in self.ignorant:
            return  # Its own cluster has no users, and nothing to protect.
        if member.listening:
            self.done["anonymous requests"] += 1
            try:
                Gate(parts.consensus, parts.access).admit(Access.USER, ANONYMOUS)
            except UserEmpty:
                return
            raise Violation(f"rule 1: {member.name} admits an anonymous client")
        if parts.consensus.leader and not parts.access.enabled:
            member.call(self._forward_anonymously, member)

    def _forward_anonymously(self, member: SimMember) -> None:
        """Even a member that has let the client in must not get its command past the leader."""

        def check(task: asyncio.Task[Any]) -> None:
            del member.calls[task]
            if not task.cancelled() and task.exception() is None:
                self._problem = f"rule 1: an anonymous client adds a member through {member.name}"

        adding = member.parts.member_changes.add([peer_url("intruder")], None, is_learner=False)
        task = asyncio.create_task(adding)
        member.calls[task] = None
        task.add_done_callback(check)

    async def until(
        self, what: str, holds: Callable[[], object], poll_seconds: float = 0.1
    ) -> None:
        def explain() -> str:
            return f"{what}: {[(m.name, m.listening, str(m.failure)[:200]) for m in self.team]}"

        await until(holds, poll_seconds, seconds=_HEALING_SECONDS, explain=explain)

    def is_whole(self) -> bool:
        """Whether all members of the team vote in one cluster, and have every write."""
        team = self.team
        if not all(member.listening for member in team) or self.leader is None:
            return False
        ids = sorted(member.number for member in team)
        return all(
            sorted(member.members.conf_state.voters) == ids
            and identity_of(member) == (self.identity or identity_of(team[0]))
            and all(member.parts.replica.store.view().range(key).kvs for key in self.keys)
            for member in team
        )

    # -- the tools

    @property
    def leader(self) -> SimMember | None:
        leaders = [m for m in self.team if m.serving and m.parts.consensus.is_leader]
        return max(leaders, key=lambda member: member.parts.consensus.term, default=None)

    async def call(self, method: Callable[[Parts], Awaitable[Any]]) -> Any:
        """Call a method on the leader, as root. Return its result or its error."""
        await self.until("there is a leader", lambda: self.leader and self.leader.listening)
        response: asyncio.Future[Any] = self.cluster.loop.create_future()
        leader = self.leader
        assert leader is not None
        leader.spawn(lambda: method(leader.parts), response.set_result)  # type: ignore[arg-type, return-value]
        await asyncio.wait([response], timeout=10)
        return response.result() if response.done() else ApplyError("no response")

    async def call_with_retry(self, method: Callable[[Parts], Awaitable[Any]]) -> Any:
        for _ in range(30):
            if not isinstance(result := await self.call(method), Exception):
                return result
            await asyncio.sleep(0.5)
        raise Violation(f"liveness: the leader keeps responding {result!r}")

    async def write(self) -> None:
        key = b"k%d" % len(self.keys)
        await self.call_with_retry(lambda parts: parts.consensus.ask(PutRequest(key, b"v")))
        self.keys.append(key)

    async def stop(self, *members: SimMember) -> None:
        """Kill members, and keep them down."""
        for member in members:
            self.held.add(member.name)
            member.crash(power=False)
        await self.until("they are down", lambda: all(member.down for member in members))

    async def start(self, *members: SimMember, gap: float = 1.0) -> None:
        """Start members in a random order, up to `gap` seconds apart."""
        for member in self.random.sample(members, len(members)):
            self.held.discard(member.name)
            if member.down:
                member.start()
            await asyncio.sleep(gap * self.random.random())

    def host(self, name: str, listed: list[str], state: str = "new") -> SimMember:
        """Put a stopped member with an empty directory at the address `name`."""
        self.held.add(name)
        member = self.cluster.members[name] = SimMember(self.cluster, name, [])
        member.settings = self.cluster.flags(name, listed, state, SETTINGS)
        return member

    async def add(self, name: str) -> SimMember:
        """Add a learner, and promote it as soon as it has caught up, as kubeadm does."""
        urls = [peer_url(name)]
        await self.call_with_retry(
            lambda parts: parts.member_changes.add(urls, CLUSTER, is_learner=True)
        )
        member = self.host(name, [*(each.name for each in self.team), name], "existing")
        await self.start(member, gap=0.0)
        await self.until("the learner serves", lambda: member.listening)
        await asyncio.sleep(0.5)
        result = await self.call(lambda parts: parts.member_changes.promote(member.number, CLUSTER))
        if isinstance(result, Exception):
            raise Violation(f"rule 5: the promotion of {name} fails with {result!r}")
        self.team.append(member)
        return member

    async def remove(self, member: SimMember) -> None:
        number = member.number
        self.team.remove(member)
        if member.serving and member.parts.consensus.is_leader:
            await self.stop(member)
        await self.call_with_retry(lambda parts: parts.member_changes.remove(number, CLUSTER))
        await self.stop(member)
        del self.cluster.members[member.name]

    async def found(self) -> None:
        """Found the cluster, with all members in the flags or as kubeadm does."""
        if self.random.random() < 0.5:
            self.team = [self.host(name, list(NAMES)) for name in NAMES]
            await self.start(*self.team)
        else:
            self.team = [self.host("m1", ["m1"])]
            await self.start(*self.team)
            for name in NAMES[1:]:
                await self.add(name)
        await self.secure()

    async def secure(self) -> None:
        """Enable authentication in a new cluster, and remember which cluster it is."""
        await self.until("the cluster is whole", self.is_whole)
        await asyncio.sleep(1.5)
        self.before_auth = {member.name: member.copy_volume() for member in self.team}
        requests = UserAddRequest("root"), AuthRoleAddRequest("root")
        for request in (*requests, AuthUserGrantRoleRequest("root", "root"), AuthEnableRequest()):
            await self.call_with_retry(lambda parts, request=request: parts.consensus.ask(request))
        await self.write()
        await self.settle()
        self.identity = identity_of(self.team[0])

    async def settle(self) -> None:
        await self.until("the cluster is whole", self.is_whole)
        await asyncio.sleep(1.5)
        index = max(member.parts.consensus.applied_index for member in self.team)
        await self.until(
            "the databases have everything",  # A write to a slow disk may still be under way.
            lambda: all(member.database_file.applied[0] >= index for member in self.team),
        )
