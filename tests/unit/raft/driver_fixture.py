"""Drivers without sockets: the network is in memory, and the state is a list."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Sequence
from pathlib import Path

from esker.raft.core.config import Config
from esker.raft.core.errors import ConfChangeRejected
from esker.raft.core.message import Message, MessageType
from esker.raft.core.types import ConfState, HardState, Snapshot, SoftState
from esker.raft.driver.config import DriverConfig
from esker.raft.driver.driver import RaftDriver
from esker.raft.driver.state_machine import CommittedEntry
from esker.raft.net.transport import CallFailed, MessageReceiver, SnapshotSource
from esker.raft.wal.disk import OsDisk
from esker.raft.wal.replay import WalState
from esker.raft.wal.snapshotter import Snapshotter
from esker.raft.wal.thread import WalThread
from esker.raft.wal.wal import Wal, WalJob
from tests.raft_status import Status, status_of

TICK_SECONDS = 0.005


async def eventually(condition: Callable[[], object]) -> None:
    """Let the loop run until `condition` is true, or the time limit of the test ends it."""
    while not condition():  # noqa: ASYNC110
        await asyncio.sleep(0.001)


async def reject_call(sender: int, kind: int, body: bytes) -> bytes:
    raise CallFailed("this member serves no calls")


class Network:
    """Delivers messages in the next loop iteration, in order. The members in `cut` send and
    receive
    nothing.
    """

    def __init__(self) -> None:
        self.receivers: dict[int, MessageReceiver] = {}
        self.cut: set[int] = set()
        self.snapshots = 0

    def between(self, one: int, other: int) -> MessageReceiver | None:
        if one in self.cut or other in self.cut:
            return None
        return self.receivers.get(other)


class MemoryTransport:
    """A Transport that also keeps all messages in `sent`."""

    def __init__(self, network: Network, member: int) -> None:
        self.network = network
        self.member = member
        self.sent: list[Message] = []
        self.batches = 0
        self.since: dict[int, float] = {}

    async def start(self, receiver: MessageReceiver) -> None:
        self.network.receivers[self.member] = receiver

    async def stop(self) -> None:
        self.network.receivers.pop(self.member, None)

    def send(self, messages: Sequence[Message]) -> None:
        assert messages, "a send of nothing"
        assert all(message.type != MessageType.SNAPSHOT for message in messages)
        self.batches += 1
        self.sent += messages
        loop = asyncio.get_running_loop()
        for message in messages:
            loop.call_soon(self._deliver, message)

    def _deliver(self, message: Message) -> None:
        receiver = self.network.between(self.member, message.to)
        if receiver is not None:
            receiver.receive(message)
        elif self.member in self.network.receivers:
            self.network.receivers[self.member].unreachable(message.to)

    def send_snapshot(self, message: Message, source: SnapshotSource) -> None:
        self.sent.append(message)
        asyncio.get_running_loop().call_soon(self._copy, message, source)

    def _copy(self, message: Message, source: SnapshotSource) -> None:
        receiver = self.network.between(self.member, message.to)
        if receiver is not None:
            sink = receiver.begin_snapshot(message, source.size)
            sink.write(source.read(source.size))
            sink.finish()
            receiver.receive(message)
            self.network.snapshots += 1
        source.close()
        mine = self.network.receivers.get(self.member)
        if mine is not None:
            mine.snapshot_sent(message.to, receiver is not None)

    def can_read_snapshot(self, member: int) -> bool:
        return True

    def active_since(self, member: int) -> float | None:
        return self.since.get(member)


class Copy:
    """A SnapshotSource over the lines of a Machine."""

    def __init__(self, snapshot: Snapshot, lines: list[bytes]) -> None:
        self.snapshot = snapshot
        self._data = b"\n".join(lines)
        self.size = len(self._data)
        self.closed = False

    def read(self, limit: int) -> bytes:
        return self._data[:limit]

    def close(self) -> None:
        self.closed = True


class Machine:
    """A StateMachine that appends lines to a list. A test sets `durable`, its durable index.

    An entry `long 3` is executed in 3 loop iterations.
    """

    def __init__(self) -> None:
        self.lines: list[bytes] = []
        self.batches: list[list[int]] = []
        self.index = 0
        self.term = 0
        self.durable = 0
        self.conf_state = ConfState()
        self.slices = 0
        self.resume: Callable[[], None] | None = None
        self.is_blocked = False
        self.watched = False
        self.decoded: list[bytes] = []
        self.roles: list[tuple[SoftState, int]] = []
        self.leaders_gone: list[int] = []
        self.reads: list[tuple[int, int]] = []
        self.rejected: list[int] = []
        self.installed: list[int] = []
        self.install_gate: asyncio.Event | None = None
        self.no_snapshot = False
        self.on_apply: Callable[[CommittedEntry], None] = lambda entry: None

    def decode(self, data: bytes) -> str:
        if data.startswith(b"unreadable"):
            raise ValueError("an unreadable line")
        self.decoded.append(data)
        return data.decode("latin-1")

    decode_change = decode

    def apply(self, entries: Sequence[CommittedEntry]) -> int:
        self.batches.append([entry.index for entry in entries])
        for count, entry in enumerate(entries):
            if entry.data.startswith(b"long"):
                self.slices += 1
                if self.slices < int(entry.data[4:]):
                    return count
                self.slices = 0
            assert self.slices == 0, "another entry while one has only begun"
            if entry.data:
                assert entry.request in (None, entry.data.decode("latin-1"))
                self.lines.append(entry.data)
            self._applied(entry)
        return len(entries)

    def apply_conf_change(
        self, entry: CommittedEntry, configure: Callable[[bool], ConfState]
    ) -> None:
        assert self.slices == 0, "a configuration change while an entry has only begun"
        self.batches.append([entry.index])
        try:
            self.conf_state = configure(True)
        except ConfChangeRejected:
            self.lines.append(b"rejected")
            assert configure(False) == self.conf_state
        self._applied(entry)

    def _applied(self, entry: CommittedEntry) -> None:
        assert entry.index == self.index + 1, (entry.index, self.index)
        self.index, self.term = entry.index, entry.term
        self.on_apply(entry)

    def blocked(self, resume: Callable[[], None]) -> bool:
        assert self.slices == 0, "called in the middle of an entry"
        self.resume = resume
        return self.is_blocked

    def unblock(self) -> None:
        self.is_blocked = False
        self.resume()

    def durable_index(self) -> int:
        return self.durable

    def role_changed(self, soft: SoftState, term: int) -> None:
        self.roles.append((soft, term))

    def leader_gone(self, term: int) -> None:
        self.leaders_gone.append(term)

    def read_ready(self, token: int, index: int) -> None:
        self.reads.append((token, index))

    def dropped(self, ids: Sequence[int], entries: Sequence[bytes]) -> None:
        self.rejected += ids

    def snapshot_context(self, index: int) -> bytes:
        return b""

    async def open_snapshot(self) -> Copy:
        if self.no_snapshot:
            raise OSError(28, "No space left on device")
        snapshot = Snapshot(self.index, self.term, self.conf_state)
        return Copy(snapshot, self.lines)

    async def install_snapshot(self, snapshot: Snapshot, path: str) -> None:
        assert self.slices == 0, "a snapshot while an entry has only begun"
        if self.install_gate is not None:
            await self.install_gate.wait()
        data = await asyncio.to_thread(Path(path).read_bytes)
        self.lines = data.split(b"\n") if data else []
        self.index, self.term = snapshot.index, snapshot.term
        self.conf_state = snapshot.conf_state
        self.installed.append(snapshot.index)


class RecordingWal:
    """A WalWriter that keeps jobs until the test says that they are written."""

    def __init__(self) -> None:
        self.jobs: list[tuple[WalJob, bool]] = []
        self.waiting: list[Callable[[], None]] = []
        self.released: list[int] = []
        self.immediate = False

    def submit(self, job: WalJob, on_done: Callable[[], None], *, sync: bool) -> None:
        self.jobs.append((job, sync))
        self.waiting.append(on_done)
        if self.immediate:
            asyncio.get_running_loop().call_soon(self.write, 1)

    def release(self, before: int) -> None:
        self.released.append(before)

    def write(self, count: int | None = None) -> None:
        """Report the oldest `count` jobs as durable, or all."""
        done = self.waiting[:count]
        del self.waiting[:count]
        for on_done in done:
            on_done()


class Node:
    """A driver with its state machine. Its log is under `path`, or is a RecordingWal."""

    def __init__(
        self,
        network: Network,
        member: int,
        voters: tuple[int, ...],
        *,
        path: Path | None = None,
        machine: Machine | None = None,
        **options: object,
    ) -> None:
        self.network = network
        self.member = member
        self.voters = voters
        self.path = path
        self.core_options = {
            key: options.pop(key)
            for key in ("max_uncommitted_bytes", "max_apply_bytes", "max_message_bytes")
            if key in options
        }
        self.options = {"tick_seconds": TICK_SECONDS, **options}
        self.machine = machine or Machine()
        self.errors: list[BaseException] = []
        self.syncs = 0
        self.wal: WalThread | RecordingWal
        self._open()

    def _open(self) -> None:
        conf_state = ConfState(voters=self.voters)
        state = WalState(b"", HardState(), Snapshot(0, 0, conf_state), [])
        snapshots = None
        if self.path is None:
            self.wal = RecordingWal()
        else:
            disk = OsDisk()
            wal_path = str(self.path / "wal")
            if not disk.exists(wal_path):
                self.path.mkdir(exist_ok=True)
                Wal.create(disk, wal_path, b"", segment_bytes=1 << 16, reserve_bytes=0).close()
            wal, opened = Wal.open(disk, wal_path, segment_bytes=1 << 16, reserve_bytes=0)
            if opened.snapshot.index:
                conf_state = opened.snapshot.conf_state
            state = opened
            self.wal = WalThread(
                wal,
                asyncio.get_running_loop(),
                failed=self._wal_failed,
            )
            self._count_syncs(wal)
            self.wal.start()
            snapshots = Snapshotter(disk, str(self.path / "snap"))
        self.transport = MemoryTransport(self.network, self.member)
        self.machine.conf_state = conf_state
        jitter = random.Random(self.member).randrange
        core = Config(id=self.member, jitter=jitter, **self.core_options)
        self.driver = RaftDriver(
            DriverConfig(core=core, **self.options),
            state=state,
            applied=self.machine.index,
            conf_state=conf_state,
            wal=self.wal,
            transport=self.transport,
            snapshots=snapshots,
            state_machine=self.machine,
            on_fatal=self.errors.append,
            serve=reject_call,
            clients_watch=lambda: self.machine.watched,
        )

    def _wal_failed(self, error: Exception) -> None:
        self.driver.fail(error)

    def _count_syncs(self, wal: Wal) -> None:
        append_jobs = wal.append_jobs

        def counted(jobs: Sequence[WalJob], *, sync: bool) -> float:
            written_at = append_jobs(jobs, sync=sync)
            self.syncs += sync
            return written_at

        wal.append_jobs = counted

    async def start(self) -> None:
        await self.driver.start()

    async def stop(self) -> None:
        await self.driver.stop()
        if isinstance(self.wal, WalThread):
            await self.wal.stop()

    async def restart(self) -> None:
        """Stop, and start from the disk with the machine as it is."""
        await self.stop()
        self._open()
        await self.start()

    def checkpoint(self, durable: int) -> None:
        """Let the machine have everything up to `durable` on disk, and let the driver see it."""
        self.machine.durable = durable
        self.driver._tick(0)

    def receive(self, message: Message) -> None:
        """The transport hands in a message of another member."""
        self.network.receivers[self.member].receive(message)

    def lose(self, member: int) -> None:
        """The transport says that the process of `member` has ended."""
        self.network.receivers[self.member].gone(member)

    def tick(self) -> None:
        self.driver._tick(1)

    def stall_disk(self, seconds: float) -> None:
        """Let the oldest job of the log wait since `seconds` ago."""
        self.driver.wal._started[0] -= seconds

    def campaign(self) -> None:
        """Begin an election now."""
        self.driver._node.campaign()
        self.driver._runner.wake()

    def status(self) -> Status:
        return status_of(self.driver._node)

    @property
    def log_start(self) -> int:
        """The first index that the log in memory still has."""
        return self.driver._node.raft.log.first_index()

    @property
    def leads(self) -> bool:
        return self.driver.is_leader

    async def propose(self, *lines: bytes) -> None:
        """Propose, and wait until they are applied here."""
        for line in lines:
            self.driver.propose(line, len(line))
        await eventually(lambda: lines[-1] in self.machine.lines)


StartNode = Callable[..., "asyncio.Future[Node]"]
"""The fixture `start_node`: (member, voters, **options of Node)."""
