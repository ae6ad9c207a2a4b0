"""Storage faults, which the members must repair by themselves (docs/self-repair.md).

The faults stay within the safety argument. Only a minority of the voters is damaged at a time. A
member that cannot see that it has lost entries stays down until the others agree without it.
"""

from __future__ import annotations

import asyncio
from random import Random

from esker.mvcc.errors import CorruptionError
from esker.node.apply.members import Members
from esker.raft.wal.replay import CorruptWal, replay_directory
from tests.faulty_disk import SECTOR
from tests.memory_backend import MemoryBackend
from tests.simulation.keeper import Keeper
from tests.simulation.sim_cluster import SimMember, Volume
from tests.simulation.sim_network import peer_url

KINDS = (
    *("rot at run time", "rot", "delete database", "flip log", "zero log", "zero log tail"),
    *("delete log", "wipe", "older copy"),
)


class Saboteur:
    """Damages data directories. `_copies` has earlier states of each member's directory."""

    def __init__(self, keeper: Keeper, random: Random) -> None:
        self._keeper = keeper
        self._cluster = keeper.cluster
        self._random = random
        self._copies: dict[str, list[Volume]] = {}

    def back_up(self) -> None:
        """Copy every directory as it is at this instant, like a volume snapshot."""
        for member in self._cluster.living():
            self._copies.setdefault(member.name, []).append(member.copy_volume())

    def expendable(self) -> list[SimMember]:
        """The running members that can lose their data while the rest keep a quorum."""
        keeper, leader = self._keeper, self._cluster.leader
        if leader is None or any(name in self._cluster.members for name in keeper.to_be_removed):
            return []
        voters = [each for each in self._cluster.living() if leader.members.is_voter(each.number)]
        listed = len(leader.members.conf_state.voters)
        intact = [each for each in filter(_reached_floor, voters) if each.name not in keeper.broken]
        has_quorum = len(intact) - 1 > (len(intact) + len(keeper.broken)) // 2
        return intact if has_quorum and len(intact) + len(keeper.broken) >= listed else []

    async def damage(self, member: SimMember) -> bool:
        """Inject one fault. Return False if the one that was drawn is not possible now."""
        kind, keeper = self._random.choice(KINDS), self._keeper
        if kind in ("delete log", "wipe") and not self._is_known_to_peers(member):
            return False
        keeper.history.journal.note("damage", member.name, kind)
        keeper.damaged(member)
        if kind == "rot at run time" and member.serving:
            self._rot(member)
            member.call(member.shutdown.fail, CorruptionError("a row has a wrong checksum"))
        else:
            member.crash(power=self._random.random() < 0.5)
            await asyncio.sleep(0)
            if not (member.down and self._damage_files(member, kind)):
                return False
            keeper.keep_evidence(member)
        keeper.done[f"damage: {kind}"] += 1
        return True

    def _damage_files(self, member: SimMember, kind: str) -> bool:
        folder = f"/{member.name}/member"
        if kind == "wipe":
            member.volume = Volume.empty()
        elif kind == "older copy" and member.name in self._copies:
            copies = self._copies[member.name]
            member.volume = copies.pop(self._random.randrange(len(copies)))
            if not copies:
                del self._copies[member.name]
            self._keeper.forgot(member)
        elif kind in ("delete log", "delete database"):
            name = "wal" if kind == "delete log" else "backend"
            return member.disk.erase(f"{folder}/{name}")
        elif "log" in kind:
            return self._damage_log(member, f"{folder}/wal", kind)
        else:
            return kind.startswith("rot") and self._rot(member)
        return True

    def _rot(self, member: SimMember) -> bool:
        """Make the database fail its checks at every later start."""
        path = f"/{member.name}/member/backend/database"
        if member.disk.exists(path):
            member.disk.replace(path, b"rotten")
        return member.disk.exists(path)

    def _damage_log(self, member: SimMember, folder: str, kind: str) -> bool:
        disk, random = member.disk, self._random
        names = disk.list(folder) if disk.exists(folder) else []
        segments = [f"{folder}/{name}" for name in names if name.endswith(".wal")]
        if not segments:
            return False
        path = segments[-1] if kind == "zero log tail" else random.choice(segments)
        data = bytearray(disk.read(path))
        used = len(data.rstrip(b"\0"))
        if not used:
            return False
        offset = random.choice((random.randrange(used), max(0, used - random.randint(1, 100))))
        if kind == "flip log":
            data[offset] ^= 1 << random.randrange(8)
        else:
            start = offset - offset % SECTOR
            end = used if kind == "zero log tail" else min(used, start + SECTOR)
            data[start:end] = bytes(end - start)
        disk.replace(path, bytes(data))
        try:
            replay = replay_directory(disk, folder)
            replay.state(folder)
        except CorruptWal:
            return True
        if replay.last_index >= member.database_file.applied[0]:
            self._keeper.forgot(member)  # It looks like a torn write.
        return True

    def _is_known_to_peers(self, member: SimMember) -> bool:
        """Whether the peers in its flags will tell an empty member that it has started before."""
        others = [each for each in self._cluster.members.values() if each is not member]
        flags = " ".join(member.settings)
        return any(peer_url(each.name) in flags for each in others) and all(
            each.name in self._keeper.broken or peer_url(member.name) in _started(each)
            for each in others
        )

    async def unmount(self) -> bool:
        """Start most members on empty directories while the rest are down, and then the rest too.

        Nothing may be founded or repaired. Afterwards the real directories come back.
        """
        keeper, members = self._keeper, list(self._cluster.members.values())
        if keeper.broken or len(self.expendable()) != len(members):
            return False
        if not all(map(self._is_known_to_peers, members)):
            return False
        self._random.shuffle(members)
        empty, rest = members[: len(members) // 2 + 1], members[len(members) // 2 + 1 :]
        volumes = [member.volume for member in empty]

        def mount(mounted: list[Volume]) -> None:
            for member, volume in zip(empty, mounted, strict=True):
                member.volume = volume
                keeper.broken[member.name] = keeper.history.last_index

        def swap(mounted: list[Volume]) -> None:
            for member in empty:
                member.crash(power=False)
            self._cluster.later(mount, mounted)

        for member in rest:
            member.crash(power=False)
            keeper.held[member.name] = lambda: False
        swap([Volume.empty() for _ in empty])
        keeper.unmounted = True
        try:
            await asyncio.sleep(self._random.uniform(0.5, 4.0))
            keeper.held.clear()
            await asyncio.sleep(self._random.uniform(0.0, 3.0))
        finally:
            keeper.held.clear()
            keeper.unmounted = False
            swap(volumes)
        return True


def _reached_floor(member: SimMember) -> bool:
    """Below its floor, a member may deny its vote to an intact log, so it is not intact itself."""
    floor = member.parts.driver._node.raft.config.floor
    return member.parts.consensus.applied_index >= floor.last_index


def _started(member: SimMember) -> list[str]:
    """The peer URLs of those that `member` knows to have started.

    Its database is synced, as the kernel may do at any time, so that a power cut cannot undo that.
    """
    member.database_file.sync()
    members = Members(MemoryBackend(member.database_file.rows()))
    members.restore()
    return [m.peerURLs[0] for m in members.list() if m.name or members.repair_of(m.ID).count]
