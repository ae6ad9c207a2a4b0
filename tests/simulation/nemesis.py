"""Decides which faults happen, when, and for how long.

Faults stay within what a cluster promises to survive. Those that damage data are in `sabotage.py`.
"""

from __future__ import annotations

import asyncio
import errno
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import closing
from random import Random
from typing import Any

from esker.node.runtime.failpoint import FAILPOINTS
from esker.protocol.messages import RangeRequest
from tests.simulation.history import History
from tests.simulation.keeper import ROOM, Keeper
from tests.simulation.sabotage import Saboteur
from tests.simulation.sim_cluster import SimCluster, SimMember
from tests.simulation.sim_network import Link
from tests.simulation.swarm import Options
from tests.simulation.workload import KvClient, LeaseClient

_MEMBERS_MAX = 9


class Nemesis:
    """Injects the faults enabled in the options. `done` counts them and the keeper's actions."""

    def __init__(
        self,
        cluster: SimCluster,
        keeper: Keeper,
        history: History,
        random: Random,
        options: Options,
    ) -> None:
        self.cluster = cluster
        self.keeper = keeper
        self.history = history
        self.random = random
        self.options = options
        self.done: Counter[str] = keeper.done
        self._client = KvClient(cluster, history, random, "nemesis", options)
        self._lease_client = LeaseClient(cluster, history, random, "nl", options)
        self._clients = 0
        self._saboteur = Saboteur(keeper, random)

    async def run(self) -> None:
        """Keep injecting faults, occasionally two at a time, until cancelled."""
        kinds = list(self.options.faults)
        weights = list(self.options.faults.values())
        async with asyncio.TaskGroup() as tasks:
            while kinds:
                await asyncio.sleep(self.options.pause * 2 * self.random.random())
                (kind,) = self.random.choices(kinds, weights)
                if "damage" in kinds:
                    self._saboteur.back_up()
                tasks.create_task(self._do(kind))

    async def _do(self, kind: str) -> None:
        method: Callable[[], Awaitable[Any]] = getattr(self, "_" + kind.replace(" ", "_"))
        self.history.journal.note("fault", "nemesis", kind)
        if await method() is not False:
            self.done[kind] += 1

    # -- processes

    async def _end(self, *, power: bool) -> Any:
        member = self.cluster.some()
        if member is None:
            return False
        member.crash(power=power)
        return None

    def _kill(self) -> Awaitable[Any]:
        return self._end(power=False)

    def _power_cut(self) -> Awaitable[Any]:
        return self._end(power=True)

    async def _blackout(self) -> None:
        """Stop all members at the same time, by kill or by power cut."""
        power = self.random.random() < 0.5
        for member in self.cluster.living():
            member.crash(power=power)

    async def _die_at(self) -> Any:
        member = self.cluster.some()
        if member is None:
            return False
        met = sorted({name for each in self.cluster.members.values() for name in each.hits})
        rare = [name for name in met if not name.startswith(("apply.", "wal.", "backend."))]
        name = self.random.choice(self.random.choice((met, rare)) or list(FAILPOINTS))
        member.kill_with_power = self.random.random() < 0.5
        member.kill_at = (name, self.random.choice((1, 1, 3, 10)))
        return None

    async def _die_in_a_write(self) -> Any:
        member = self.cluster.some()
        if member is None:
            return False
        member.disk.cut_at = member.disk.operations + self.random.randint(0, 40)
        member.kill_with_power = True
        return None

    async def _pause(self) -> Any:
        member = self.cluster.some()
        if member is None:
            return False
        return member.pause(self.random.choice((0.1, 0.5, 2.0, 6.0)))

    async def _stop(self) -> Any:
        member = self.cluster.some()
        if member is None or member.state is None:
            return False
        self.keeper.stop_requested[member.name] = None
        member.call(member.shutdown.stop)
        return None

    # -- the network

    async def _cut(self, links: list[Link], seconds: float) -> None:
        network = self.cluster.network
        network.cut.update(links)
        self.history.journal.note("cut", "network", links)
        try:
            await asyncio.sleep(seconds)
        finally:
            network.cut.difference_update(links)

    def _seconds(self) -> float:
        return self.random.choice((0.1, 0.5, 1.0, 4.0))

    def _halves(self) -> list[Link]:
        hosts = list(self.cluster.members)
        side = self.random.sample(hosts, self.random.randint(1, max(1, len(hosts) - 1)))
        leader = self.cluster.leader
        if leader is not None and self.random.random() < 0.4:
            side = [leader.name]
        return [(a, b) for a in hosts for b in hosts if (a in side) != (b in side)]

    async def _partition(self) -> None:
        await self._cut(self._halves(), self._seconds())

    async def _one_way(self) -> None:
        links = self._halves()
        kept = self.random.sample(links, self.random.randint(0, len(links) // 2))
        await self._cut([link for link in links if link not in kept], self._seconds())

    async def _flapping(self) -> None:
        links = self._halves()
        for _ in range(self.random.randint(2, 6)):
            await self._cut(links, 0.3 * self.random.random())
            await asyncio.sleep(0.3 * self.random.random())

    async def _clog(self) -> None:
        network, link = self.cluster.network, self.random.choice(self._halves() or [("", "")])
        network.clogged[link] = self.random.choice((0.05, 0.3, 1.0))
        await asyncio.sleep(self._seconds())
        network.clogged.pop(link, None)

    def _a_client(self, timeout: float) -> KvClient:
        """Return a new client whose values are unique to it."""
        self._clients += 1
        name = f"nemesis-{self._clients}"
        client = KvClient(self.cluster, self.history, self.random, name, self.options)
        client.timeout = timeout
        return client

    def _around(self, member: SimMember) -> list[Link]:
        """All links to and from `member`."""
        own = member.name
        return [link for n in self.cluster.members if n != own for link in ((own, n), (n, own))]

    async def _depose(self) -> Any:
        """Depose a leader without its knowledge.

        The old leader is partitioned, and in some runs paused as well. It must not serve responses
        that are staler than those the other members have served in the meantime.
        """
        leader = self.cluster.leader
        others = [each for each in self.cluster.living() if each is not leader]
        if leader is None or len(others) < 2:
            return False
        paused = self.random.choice((0.0, 0.0, 0.5, 2.0, 3.0))
        lease = await self._lease_client.grant(leader, 2)
        number = getattr(lease, "ID", 0)
        async with asyncio.TaskGroup() as tasks:
            cut = tasks.create_task(self._cut(self._around(leader), paused + 2.0))
            if paused:
                leader.pause(paused)
            # A member that is still waiting for the old leader responds slowly; a short timeout
            # lets the writer fail over to the next one.
            writer = self._a_client(0.1)
            while not cut.done():
                written = await writer._put(self.random.choice(others))
                if hasattr(written, "revision"):
                    reader = self._a_client(paused + 0.3)
                    tasks.create_task(reader._read(leader, RangeRequest(b"k00")))
                    tasks.create_task(self._lease_client.renew(leader, number))
                await asyncio.sleep(0.1)
        return None

    async def _leave_behind(self) -> Any:
        """Make a running follower lag until it needs a snapshot."""
        leader = self.cluster.leader
        member = self.cluster.some(each for each in self.cluster.living() if each is not leader)
        if leader is None or member is None:
            return False
        await self._outrun(member, leader)
        return None

    async def _outrun(self, member: SimMember, leader: SimMember) -> None:
        """Partition `member`, and write until the leader has compacted the entries it needs."""
        log = leader.parts.driver._node.raft.log
        async with asyncio.TaskGroup() as tasks:
            cut = tasks.create_task(self._cut(self._around(member), 6.0))
            writer = self._a_client(1.0)
            while not cut.done():
                await writer._put(leader)
                await asyncio.sleep(0.02)
                if member.serving and member.parts.consensus.applied_index < log.first_index() - 1:
                    cut.cancel()

    async def _slow_receiver(self) -> Any:
        """Make a follower need a snapshot, and take seconds for it."""
        slow = self.cluster.network.slow_receivers
        slow.update(dict.fromkeys(self.cluster.members, self.random.choice((0.3, 2.0))))
        result = await self._leave_behind()
        await asyncio.sleep(self._seconds())
        slow.clear()
        return result

    async def _slow_download(self) -> Any:
        """Read a member's database until it gives up on the reader."""
        member = self.cluster.some()
        if member is None:
            return False
        reader = member.parts.replica.backend.open_reader()  # type: ignore[attr-defined]
        with closing(reader):
            if self.random.random() < 0.5:
                await self.keeper.at(
                    member, "defragment", lambda parts: parts.database.defragment()
                )
            while not reader.expired:  # noqa: ASYNC110 - no event to wait for
                await asyncio.sleep(0.1)
        return None

    # -- disks

    async def _slow_database(self) -> Any:
        """Slow down a member's commits, but not its WAL, so that it acknowledges entries that it
        cannot apply.
        """
        member = self.cluster.some()
        if member is None:
            return False
        member.commit_slowness = 1000.0
        await asyncio.sleep(2 * self._seconds())
        member.commit_slowness = 1.0
        return None

    async def _no_room_for_a_snapshot(self) -> Any:
        leader = self.cluster.leader
        member = self.cluster.some(each for each in self.cluster.living() if each is not leader)
        if leader is None or member is None:
            return False
        await self._outrun(member, leader)
        self.keeper.hurt[member.name] = "no space"
        member.disk.free = 100
        await asyncio.sleep(4.0)
        member.disk.free = ROOM
        return None

    async def _slow_disk(self) -> Any:
        member = self.cluster.some()
        if member is None:
            return False
        member.slowness = self.random.choice((5.0, 50.0, 500.0))
        await asyncio.sleep(self._seconds())
        member.slowness = 1.0
        return None

    def _hurt_disk(self, what: str) -> SimMember | None:
        member = self.cluster.some()
        if member is not None:
            self.keeper.hurt[member.name] = what
        return member

    async def _sync_error(self) -> Any:
        member = self._hurt_disk("sync error")
        if member is None:
            return False
        member.disk.sync_error = errno.EIO
        return None

    async def _write_error(self) -> Any:
        member = self._hurt_disk("write error")
        if member is None:
            return False
        member.disk.write_error = errno.EIO
        await asyncio.sleep(self._seconds())
        member.disk.write_error = None
        return None

    async def _no_space(self) -> Any:
        member = self._hurt_disk("no space")
        if member is None:
            return False
        member.disk.free = self.random.choice((0, 100, 20_000))
        await asyncio.sleep(self._seconds())
        member.disk.free = ROOM
        return None

    async def _damage(self) -> Any:
        """Damage a member's data, and often disturb the repair."""
        member = self.cluster.some(self._saboteur.expendable())
        if member is None or not await self._saboteur.damage(member):
            return False
        for _ in range(self.random.choice((0, 1, 1, 2, 3))):
            await asyncio.sleep(self.random.uniform(0.0, 1.5))
            if member.name in self.keeper.broken and not self.keeper.unmounted:
                await self._disturb(member)
        return None

    async def _disturb(self, member: SimMember) -> None:
        """Inject a fault into the repair of `member`."""
        kind = self.random.choice(("damage", "crash", "crash in a write", "leader", "partition"))
        self.history.journal.note("disturb", member.name, kind)
        self.done[f"during a repair: {kind}"] += 1
        power, leader = self.random.random() < 0.5, self.cluster.leader
        if kind == "damage":
            await self._saboteur.damage(member)
        elif kind == "crash":
            member.crash(power=power)
        elif kind == "crash in a write":
            member.disk.cut_at = member.disk.operations + self.random.randint(0, 40)
            member.kill_with_power = power
        elif kind == "leader" and leader is not None:
            leader.crash(power=power)
        else:
            await self._partition()

    def _unmount(self) -> Awaitable[Any]:
        return self._saboteur.unmount()

    async def _damage_snapshot(self) -> Any:
        """Corrupt a received snapshot that the log already depends on.

        The member is killed after it logs the snapshot, but before it installs it in the database.
        """
        leader = self.cluster.leader
        member = self.cluster.some(m for m in self._saboteur.expendable() if m is not leader)
        if member is None or leader is None:
            return False
        await self._outrun(member, leader)
        if member not in self._saboteur.expendable():
            return False
        received = f"/{member.name}/member/snap"
        for _ in range(500):
            self.keeper.damaged(member)
            if member.down and self._flip(member, received):
                return None
            if member.alive:
                member.kill_at = ("install.before_current", 1)
            await asyncio.sleep(0.01)
        return False

    def _flip(self, member: SimMember, folder: str) -> bool:
        """Flip a bit in a stopped member's files. Return False if the directory has no data."""
        disk = member.disk
        paths = disk.files_below(folder) if disk.exists(folder) else []
        if files := [path for path in paths if disk.size(path)]:
            path = self.random.choice(files)
            offset = self.random.randrange(disk.size(path))
            self.history.journal.note("flip", member.name, path, offset)
            disk.flip(path, offset, self.random.randrange(8))
        return bool(files)

    # -- operators

    async def _transfer(self) -> Any:
        leader = self.cluster.leader
        if leader is None:
            return False
        voters = [m.ID for m in leader.members.list() if not m.isLearner]
        target = self.random.choice(voters or [0])
        return await self.keeper.at(
            leader, "transfer", lambda parts: parts.consensus.transfer_leadership(target)
        )

    async def _defragment(self) -> Any:
        member = self.cluster.some()
        if member is None:
            return False
        await self.keeper.at(member, "defragment", lambda parts: parts.database.defragment())
        return None

    async def _compact(self) -> Any:
        """Compact at a recent revision, sometimes exactly at a deletion, whose tombstone must
        survive.
        """
        member = self.cluster.some()
        if member is None:
            return False
        if self.random.random() < 0.3:
            await self._client._delete(member)
            if not member.serving:
                return False
        self._client._revision = member.parts.replica.store.current_rev
        await self._client.compact(member, physical=self.random.random() < 0.3)
        return None

    async def _grow(self) -> Any:
        """Add a member, or remove one if there are many."""
        if self.keeper.broken:
            return False
        members = list(self.cluster.members)
        if len(members) >= min(_MEMBERS_MAX, self.options.members + 2):
            return await self.keeper.remove(self.random.choice(members))
        await self.keeper.add()
        return None

    async def _replace(self) -> Any:
        """Remove a member and add another."""
        if self.keeper.broken or len(self.cluster.members) < 3:
            return False
        if await self.keeper.remove(self.random.choice(list(self.cluster.members))) is False:
            return False
        await self.keeper.add()
        return None
