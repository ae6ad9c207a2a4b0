"""A driver without sockets or a disk. Its state is a list."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence

from esker.raft.core.config import Config
from esker.raft.core.errors import ConfChangeRejected
from esker.raft.core.message import Message
from esker.raft.core.ready import HardState, WalJob
from esker.raft.core.types import ConfState, Snapshot, SoftState
from esker.raft.driver.config import DriverConfig
from esker.raft.driver.driver import RaftDriver
from esker.raft.driver.state_machine import CommittedEntry
from esker.raft.net.transport import CallFailed, MessageReceiver
from esker.raft.wal.replay import WalState
from esker.raft.wal.snapshotter import Snapshotter
from tests.faulty_disk import FaultyDisk
from tests.raft_status import Status, status_of
from tests.waiting import turns

NEVER = 3600.0
"""Seconds per tick."""


async def reject_call(sender: int, kind: int, body: bytes) -> bytes:
    raise CallFailed("this member serves no calls")


class MemoryTransport:
    """A Transport that keeps all messages in `sent`. The test plays the other members."""

    def __init__(self) -> None:
        self.sent: list[Message] = []
        self.batches = 0
        self.since: dict[int, float] = {}

    async def start(self, receiver: MessageReceiver) -> None:
        self.receiver = receiver

    async def stop(self) -> None:
        pass

    def send(self, messages: Sequence[Message]) -> None:
        assert messages, "a send of nothing"
        self.batches += 1
        self.sent += messages

    def active_since(self, member: int) -> float | None:
        return self.since.get(member)


class Machine:
    """A StateMachine that appends lines to a list. A test sets `durable`, its durable index.

    An entry `long 3` is executed in 3 loop iterations.
    """

    def __init__(self) -> None:
        self.lines: list[bytes] = []
        self.batches: list[list[int]] = []
        self.index = 0
        self.durable = 0
        self.conf_state = ConfState()
        self.slices = 0
        self.resume: Callable[[], None] | None = None
        self.is_blocked = False
        self.watched = False
        self.leaders_gone: list[int] = []
        self.rejected: list[int] = []
        self.on_apply: Callable[[CommittedEntry], None] = lambda entry: None

    def decode(self, data: bytes) -> str:
        if data.startswith(b"unreadable"):
            raise ValueError("an unreadable line")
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
        self.index = entry.index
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
        pass

    def leader_gone(self, term: int) -> None:
        self.leaders_gone.append(term)

    def dropped(self, ids: Sequence[int], entries: Sequence[bytes]) -> None:
        self.rejected += ids

    def snapshot_context(self, index: int) -> bytes:
        return b""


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
    """The driver of member 1 of three, with its state machine. The test ticks by hand."""

    def __init__(self, **options: object) -> None:
        limits = {key: options.pop(key) for key in list(options) if key.startswith("max_")}
        core = Config(id=1, jitter=lambda ticks: ticks - 1, **limits)
        self.machine, self.wal, self.transport = Machine(), RecordingWal(), MemoryTransport()
        self.machine.conf_state = conf_state = ConfState(voters=(1, 2, 3))
        self.errors: list[BaseException] = []
        self.driver = RaftDriver(
            DriverConfig(core=core, tick_seconds=NEVER, **options),
            state=WalState(b"", HardState(), Snapshot(0, 0, conf_state), []),
            applied=0,
            conf_state=conf_state,
            wal=self.wal,
            transport=self.transport,
            snapshots=Snapshotter(FaultyDisk(), "/snap"),
            state_machine=self.machine,
            on_fatal=self.errors.append,
            serve=reject_call,
            clients_watch=lambda: self.machine.watched,
        )

    def checkpoint(self, durable: int) -> None:
        """Let the machine have everything up to `durable` on disk, and let the driver see it."""
        self.machine.durable = durable
        self.driver._tick(0)

    def receive(self, message: Message) -> None:
        """The transport hands in a message of another member."""
        self.transport.receiver.receive(message)

    async def deliver(self, message: Message) -> None:
        """Receive a message, and let the driver work."""
        self.receive(message)
        await turns(4)

    def tick(self) -> None:
        self.driver._tick(1)

    def stall_disk(self, seconds: float) -> None:
        """Let the oldest job of the log wait since `seconds` ago."""
        self.driver.wal._pending[0].started -= seconds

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


StartNode = Callable[..., "asyncio.Future[Node]"]
"""The fixture `start_node`: (**options of Node)."""
