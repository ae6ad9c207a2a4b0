"""A simulated cluster: real `RunningMember` objects with a simulated clock, network and disks."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Iterable
from functools import partial
from random import Random
from types import SimpleNamespace
from typing import Any, NamedTuple, Protocol

from msgspec.msgpack import decode

from esker.mvcc.errors import CorruptionError
from esker.mvcc.lmdb.backend import DEFAULT_LIMITS, BatchLimits
from esker.mvcc.watch.watcher import Limits
from esker.node.apply.members import Members
from esker.node.config.load import load
from esker.node.config.settings import NodeConfig
from esker.node.identity.alone import VALID_SECONDS
from esker.node.identity.description import Urls
from esker.node.identity.start import Memory, Restart
from esker.node.member.client_port import ClientPort, new_client_port
from esker.node.member.lifecycle import run_member
from esker.node.member.parts import Parts
from esker.node.member.run import RunningMember
from esker.node.member.seams import Seams
from esker.node.member.shutdown import Shutdown
from esker.node.replication.replica import Replica
from esker.node.server.sniffer import Sniffer
from esker.node.storage.damage import remove_note
from esker.raft.wal.wal import Wal
from tests.faulty_disk import Directory
from tests.simulation.journal import Journal
from tests.simulation.sim_backend import (
    DatabaseFile,
    SimBackend,
    SimStateCopy,
    StateFile,
    faults_in,
)
from tests.simulation.sim_discovery import Responder, SimDiscovery
from tests.simulation.sim_disk import SimDisk
from tests.simulation.sim_files import SimAdoption
from tests.simulation.sim_loop import Killed, Life, SimLoop
from tests.simulation.sim_network import Network, SimTransport, peer_url
from tests.simulation.sim_wal import SimWal

TOKEN = "simulated"
SEGMENT_BYTES = 16 << 10
RESERVE_BYTES = 4 << 10
"""The size of the WAL's reserve file. Both sizes are small, so that every run rotates and deletes
segments.
"""

_SMALL_LIMITS = Limits(
    queue_bytes=1000,
    queue_responses=4,
    batch_watchers=2,
    slice_rows=5,
    slice_matches=8,
    slice_bytes=300,
    fragment_bytes=150,
)
"""Tiny watch limits, so that queues fill up, history is read in many slices, and messages are
fragmented.
"""

_STALL_SECONDS_MAX = 4.0
"""The maximum duration of one write, so that it completes even while the disk stays slow."""


class Observer(Protocol):
    """Receives events from inside the members."""

    def opened(self, member: SimMember, parts: Parts) -> None:
        """Called when a process has read its disk and is about to join the cluster."""

    def ended(self, member: SimMember, left: list[str]) -> None:
        """Called when a process exits on its own.

        The reason is in `member.failure`, and `left` names its unfinished tasks.
        """


class Volume(NamedTuple):
    """Everything that a member stores."""

    root: Directory
    database_file: DatabaseFile

    @classmethod
    def empty(cls) -> Volume:
        return cls(Directory(), DatabaseFile())


class _Replica(Replica):
    """Unlike a compiled class, this lets `History` wrap the methods of an instance."""


class _Port:
    """Stands in for the listening sockets. Clients can call the member only while it is open."""

    http = None

    def __init__(self, member: SimMember, parts: Parts) -> None:
        self._member = member
        member.opened(parts)

    async def start(self, *_: Any, **__: Any) -> None:
        self._member.listening = True

    def sweep(self) -> None:
        if self._member.server is not None:
            self._member.server.sweep()

    async def stop(self, grace: float = 5.0) -> None:
        self._member.listening = False
        tasks = list(self._member.calls)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        if self._member.server is not None:
            await self._member.server.stop(grace)


class _NoPort:
    """Stands in for the port of a waiting member, which clients cannot call."""

    @classmethod
    async def open(cls, *_: Any) -> _NoPort:
        return cls()

    def hand_over(self, _successor: object) -> None:
        pass

    async def stop(self, _grace: float) -> None:
        pass


class _AloneNote:
    def __init__(self, notes: dict[Urls, tuple[int, float]], urls: Urls) -> None:
        self._notes, self._urls, self._now = notes, urls, asyncio.get_running_loop().time

    def read(self) -> int:
        origin, written = self._notes.get(self._urls, (0, 0))
        return origin if self._now() < written + VALID_SECONDS else 0

    def write(self, origin: int) -> None:
        self._notes[self._urls] = origin, self._now()


class SimMember:
    """One member across restarts. Only its disk and its database file survive a crash.

    `kill_at` is a failpoint name and a hit count at which the process dies. With `kill_with_power`,
    the machine loses power then, and at `disk.cut_at`. `slowness` multiplies disk latency, and
    `commit_slowness` that of the database alone.
    """

    def __init__(self, cluster: SimCluster, name: str, settings: list[str]) -> None:
        self.cluster = cluster
        self.name = name
        self.settings = settings
        self.disk = SimDisk()
        self.disk.on_change = lambda number: cluster.journal.note("disk", name, number) and None
        self.disk.on_cut = lambda: self._die(power=self.kill_with_power)
        self.database_file = DatabaseFile()
        self.life = Life(name)
        self.life.alive = False
        self.down = True
        self.listening = False
        self.member: RunningMember | None = None
        self.shutdown = Shutdown()
        self.state: Parts | None = None
        """The components of the latest process that started Raft."""
        self.failure: BaseException | None = None
        self.number = 0
        self.responder: Responder | None = None
        """Set while the process responds to discovery without running Raft."""
        self.calls: dict[asyncio.Task[None], None] = {}
        """In-flight client requests, each waiting for its response in a task."""
        self.server: ClientPort | None = None
        """Serves gRPC clients. Created when the first one connects."""
        self.hits: dict[str, int] = {}
        self.kill_at: tuple[str, int] | None = None
        self.kill_with_power = True
        self.slowness = self.commit_slowness = 1.0
        self.lives = 0
        self.alone_notes = cluster.alone_notes.setdefault(name, {})
        self.touched = 0
        """Raise it after changing the files of a member that is waiting."""

    @property
    def alive(self) -> bool:
        return self.life.alive

    @property
    def parts(self) -> Parts:
        """The components of a process that has started Raft."""
        assert self.state is not None
        return self.state

    @property
    def members(self) -> Members:
        """This member's view of the membership."""
        return self.parts.replica.applier.members

    @property
    def serving(self) -> bool:
        """Whether the process has started raft."""
        return self.alive and self.state is not None

    @property
    def volume(self) -> Volume:
        return Volume(self.disk.root, self.database_file)

    @volume.setter
    def volume(self, volume: Volume) -> None:
        assert self.down, f"{self.name} runs"
        self.disk.root, self.database_file = volume
        if isinstance(self.failure, Restart):  # Only a new process can have another volume.
            self.failure.memory = Memory()

    def copy_volume(self) -> Volume:
        """What a kill at this instant would leave."""
        database_file = DatabaseFile()
        database_file.replace(self.database_file.state())
        return Volume(self.disk.root.copy(), database_file)

    def start(self) -> None:
        """Start a process from whatever is currently on the disk."""
        assert self.down, f"{self.name} runs"
        self.down = False
        self.life = Life(self.name)
        self.lives += 1
        memory = self.failure.memory if isinstance(self.failure, Restart) else None
        self.member = self.state = self.failure = self.kill_at = self.responder = None
        self.shutdown = Shutdown()
        self.calls = {}
        self.server = None
        loop = self.cluster.loop
        self.cluster.journal.note("start", self.name, self.lives)
        loop.create_task(self._run(memory), context=self.life.context())

    async def _run(self, memory: Memory | None) -> None:
        life = self.life
        try:
            opened = partial(setattr, self, "member")
            config, seams = self.config(), self.seams()
            await run_member(config, seams, self.shutdown, opened=opened, memory=memory)
        except Exception as error:
            self.failure = error
        if not life.alive:
            return
        life.alive = False
        self.listening = False
        cluster = self.cluster
        # The first task is the current one, so it is not a leak.
        left = [str(task.get_coro()) for task in life.unfinished()[1:]]
        cluster.observer.ended(self, left)
        cluster.journal.note("end", self.name, type(self.failure).__name__)
        cluster.network.ended(self.name, refuses_connections=True)
        cluster.later(self._buried, life, False)

    def pause(self, seconds: float) -> bool:
        """Pause the process for a while, like SIGSTOP. Return False if it is already paused."""
        now = self.cluster.loop.time()
        if self.life.frozen_until > now:
            return False
        self.life.freeze(now + seconds)
        return True

    def crash(self, *, power: bool) -> None:
        """Kill the process, like kill -9. A power loss also drops all unsynced writes."""
        if self.alive:
            self._die(power=power)

    def discard(self) -> None:
        """End the process at the end of a run, leaving nothing for the garbage collector."""
        self.crash(power=False)
        self.life.bury()

    def _die(self, *, power: bool) -> None:
        self.cluster.journal.note("power cut" if power else "kill", self.name)
        life = self.life
        life.alive = False
        self.listening = False
        self.disk.off = True
        if self.member is not None:
            # A killed process closes nothing.
            self.member._close = _nothing  # type: ignore[method-assign]
        if self.state is not None:
            backend: Any = self.state.replica.backend
            backend.kill()
        self.cluster.network.ended(self.name, refuses_connections=not power)
        self.cluster.later(self._buried, life, power)

    def _buried(self, life: Life, power: bool) -> None:
        """Clean up after the last callback of the dead process: only the disk remains."""
        self.disk.off = True
        life.bury()
        self.disk.off = False
        random = self.cluster.random
        if power:
            self.alone_notes.clear()
            self.disk.crash(random)
            self.database_file.power_cut(random.randrange(len(self.database_file.unsynced) + 1))
        else:
            self.disk.unlock()
        self.disk.cut_at = None
        self.down = True

    def call(self, method: Callable[..., Any], *args: Any) -> None:
        """Call a method inside the member's process, as an incoming request would.

        A paused process runs it when it resumes.
        """
        self.cluster.loop.call_soon(method, *args, context=self.life.context())

    def spawn(self, coroutine: Callable[[], Coroutine[Any, Any, Any]], done: Any) -> None:
        """Run a coroutine inside the member's process; `done` gets its result or its error."""
        loop = self.cluster.loop

        async def run() -> None:
            try:
                result = await coroutine()
            except Exception as error:
                result = error
            done(result)

        def begin() -> None:
            if not self.listening:
                return  # The process was paused, and exited before this call ran.
            task = loop.create_task(run())
            self.calls[task] = None
            task.add_done_callback(lambda task: self.calls.pop(task, None))

        self.call(begin)

    def accept(self, transport: asyncio.Transport) -> None:
        """Accept a gRPC connection. Runs in the member's process."""
        if not self.listening:
            transport.close()
            return
        if self.server is None:
            self.server = new_client_port(self.parts)
            # With no URL this opens no socket; it only starts the check for idle clients.
            self.cluster.loop.create_task(self.server.start([]))
        connection = Sniffer(self.server.http.clients)
        transport.set_protocol(connection)
        connection.connection_made(transport)

    def opened(self, parts: Parts) -> None:
        self.state = parts
        self.number = parts.consensus.member_id
        self.cluster.observer.opened(self, parts)

    # -- the seams

    def config(self) -> NodeConfig:
        return load([f"--name={self.name}", f"--data-dir=/{self.name}", *self.settings], {})

    def seams(self) -> Seams:
        cluster = self.cluster
        random, disk = cluster.random, self.disk

        def backend(
            path: str,
            limits: BatchLimits = DEFAULT_LIMITS,
            on_commit: Any = lambda stats: None,
            **_: Any,
        ) -> SimBackend:
            if not disk.exists(f"{path}/database"):  # The directory is new, or was moved aside.
                disk.open(f"{path}/database", create=True).close()
                disk.sync_dir(path)
                self.database_file = DatabaseFile()
            if disk.exists(f"{path}/staged") and path == f"/{self.name}/member/backend":
                self.database_file = DatabaseFile()  # A restore has been moved into place.
                self.database_file.replace(decode(disk.read(f"{path}/staged"), type=StateFile))
                remove_note(disk, f"{path}/staged")
            if disk.size(f"{path}/database"):
                raise CorruptionError(f"{path} is damaged")
            return SimBackend(
                self.database_file,
                disk,
                seconds=lambda: self._slowed(cluster.commit_seconds() * self.commit_slowness),
                batch_seconds=limits.seconds,
                on_commit=on_commit,
                hit=self._hit,
            )

        def wal_thread(wal: Any, _loop: Any, *, failed: Any, **_observers: Any) -> SimWal:
            return SimWal(wal, seconds=lambda: self._slowed(cluster.sync_seconds()), failed=failed)

        def transport(identity: Any, *_: Any, **__: Any) -> SimTransport:
            return SimTransport(cluster.network, self.name, identity)

        return Seams(
            hit=self._hit,
            disk=disk,
            wal=cluster.wal_files,
            jitter=random.randrange,
            clock_revision=cluster.clock_revision,
            backend=backend,
            replica=_Replica,
            excerpt=backend,
            wal_thread=wal_thread,
            transport=transport,
            copy_state=SimStateCopy,
            faults=faults_in(disk),
            discovery=lambda sockets: SimDiscovery(self),
            port=partial(_Port, self),
            waiting_port=_NoPort.open,
            guard_files=lambda config, opened, fail: asyncio.sleep(0),
            alone=partial(_AloneNote, self.alone_notes),
            fingerprint=lambda config: self.touched,
            read_spec=lambda config: (cluster.spec_for(self.name), {}),
            adoption=lambda config, disk, hit: SimAdoption(self),
            salvage_advice=lambda config: "",
            record_times=lambda times: asyncio.sleep(0),
            settle=lambda: None,
            watch_limits=cluster.watch_limits,
        )

    def _slowed(self, seconds: float) -> float:
        """The disk latency, scaled by the current slowness."""
        return min(seconds * self.slowness, _STALL_SECONDS_MAX)

    def _hit(self, name: str) -> None:
        self.hits[name] = self.hits.get(name, 0) + 1
        if self.kill_at is None or self.kill_at[0] != name:
            return
        left = self.kill_at[1] - 1
        self.kill_at = (name, left)
        if left <= 0 and self.alive:
            self.kill_at = None
            self.cluster.journal.note("kill at", self.name, name)
            self._die(power=self.kill_with_power)
            raise Killed(name)


class SimCluster:
    """The members, their network and their disk latency."""

    def __init__(
        self,
        loop: SimLoop,
        random: Random,
        journal: Journal,
        observer: Observer,
        *,
        segment_bytes: int = SEGMENT_BYTES,
    ) -> None:
        self.loop = loop
        self.random = random
        self.journal = journal
        self.observer = observer
        self.network = Network(random, journal)
        sizes = {"segment_bytes": segment_bytes, "reserve_bytes": RESERVE_BYTES}
        self.wal_files = SimpleNamespace(
            create=partial(Wal.create, **sizes), open=partial(Wal.open, **sizes)
        )
        self.sync_seconds: Callable[[], float] = lambda: 0.002
        self.commit_seconds: Callable[[], float] = lambda: 0.005
        self.clock_revision: Callable[[], int] = lambda: 10**12 + int(50_000 * loop.time())
        self.watch_limits: Limits = random.choice((Limits(), _SMALL_LIMITS, _SMALL_LIMITS))
        self.alone_notes: dict[str, dict[Urls, tuple[int, float]]] = {}
        self.members: dict[str, SimMember] = {}
        self.specs: dict[str, object] = {}
        """The cluster spec by host. The key "" is for those without one of their own."""

    def spec_for(self, name: str) -> object:
        return self.specs.get(name, self.specs.get(""))

    def found(self, size: int, settings: list[str]) -> None:
        """Add the initial members, without starting them."""
        names = [f"m{number}" for number in range(1, size + 1)]
        for name in names:
            self.members[name] = SimMember(self, name, self.flags(name, names, "new", settings))

    def joining(self, name: str, settings: list[str]) -> SimMember:
        """Add a member whose peer URL the cluster already knows, without starting it."""
        member = self.members[name] = SimMember(self, name, self.joining_flags(name, settings))
        return member

    def joining_flags(self, name: str, settings: list[str]) -> list[str]:
        return self.flags(name, list({**self.members, name: None}), "existing", settings)

    @staticmethod
    def flags(name: str, listed: list[str], state: str, settings: list[str]) -> list[str]:
        known = ",".join(f"{each}={peer_url(each)}" for each in listed)
        place = [f"--initial-cluster={known}", f"--initial-cluster-state={state}"]
        return [*_own(name), *place, *settings]

    def later(self, method: Callable[..., Any], *args: Any) -> None:
        """Call a method in the next loop iteration, outside any member's process."""
        self.loop.call_soon(method, *args, context=self.network.context)

    def living(self) -> list[SimMember]:
        """The members whose process has started raft."""
        return [member for member in self.members.values() if member.serving]

    def some(self, members: Iterable[SimMember] | None = None) -> SimMember | None:
        """Pick a random live member, favoring the leader."""
        living = list(self.living() if members is None else members)
        leader = self.leader
        if leader in living and self.random.random() < 0.3:
            return leader
        return self.random.choice(living) if living else None

    @property
    def leader(self) -> SimMember | None:
        """Of the members that consider themselves leader, the one with the highest term."""
        leaders = [member for member in self.living() if member.parts.consensus.is_leader]
        return max(leaders, key=lambda member: member.parts.consensus.term, default=None)


async def _nothing() -> None:
    pass


def _own(name: str) -> list[str]:
    return [
        f"--initial-advertise-peer-urls={peer_url(name)}",
        "--listen-peer-urls=http://127.0.0.1:2380",
        f"--advertise-client-urls=http://{name}:2379",
        f"--initial-cluster-token={TOKEN}",
    ]
