"""When the log is marked and truncated, and how a snapshot is sent in its place."""

from __future__ import annotations

from types import SimpleNamespace
from unittest.mock import Mock

import msgspec
import pytest

from esker.raft.core.config import Config
from esker.raft.core.kinds import EntryType, MessageType, Role
from esker.raft.core.message import Message
from esker.raft.core.storage import MemoryStorage
from esker.raft.core.types import ConfState, Entry, Snapshot
from esker.raft.driver.checkpoints import ENTRY_OBJECT_BYTES, PAUSE_SECONDS, Checkpoints
from esker.raft.driver.config import DriverConfig
from esker.raft.driver.runner import Runner
from esker.raft.driver.snapshot_sender import RETRY_SECONDS_MAX, SENDING_MAX, SnapshotSender
from esker.raft.net.transport import SnapshotSource
from tests.waiting import eventually, turns

FIRST = ConfState(voters=(1, 2, 3))
SECOND = ConfState(voters=(1, 2, 3), learners=(4,))
ENTRY_BYTES = 100 + ENTRY_OBJECT_BYTES


class Log:
    """Checkpoints over a log of `count` entries of ENTRY_BYTES. This object is its WalQueue."""

    def __init__(self, count: int = 100, **options: int) -> None:
        self.now = 0.0
        self.markers: list[Snapshot] = []
        self.storage = MemoryStorage()
        self.storage.apply_snapshot(Snapshot(0, 0, FIRST))
        self.storage.append([Entry(1, i, EntryType.NORMAL, bytes(84)) for i in range(1, count + 1)])
        settings = {"snapshot_count": 10, "catch_up_entries": 5}
        core = Config(id=1, jitter=lambda n: 0)
        config = DriverConfig(core=core, **{**settings, **options})
        self.checkpoints = Checkpoints(
            self.storage, self, config, 0, now=lambda: self.now, context_at=lambda at: b"%d" % at
        )

    def mark(self, marker: Snapshot) -> None:
        self.markers.append(marker)

    def checkpoint(self, durable_index: int) -> tuple[int, int]:
        """(index of the new marker or 0, first index kept)."""
        before = len(self.markers)
        self.checkpoints.shorten(durable_index)
        new = self.markers[before:]
        return (new[0].index if new else 0), self.storage.first_index()


def test_marker_has_term_configuration_and_context() -> None:
    log = Log()
    log.checkpoints.reconfigured(12, SECOND)
    assert log.checkpoints.conf_state == SECOND
    log.checkpoint(11)
    log.checkpoint(40)
    assert log.markers == [Snapshot(11, 1, FIRST, b"11"), Snapshot(40, 1, SECOND, b"40")]


def test_the_log_is_kept_while_a_snapshot_travels_and_a_while_after() -> None:
    log = Log()
    log.checkpoints.begin_sending()
    assert log.checkpoint(50) == (50, 1)
    log.checkpoints.ended_sending(ok=True)
    log.now = PAUSE_SECONDS - 1
    assert log.checkpoint(50) == (0, 1)
    log.now = PAUSE_SECONDS
    assert log.checkpoint(50) == (0, 46)


def test_the_log_is_not_kept_for_a_snapshot_that_has_failed() -> None:
    log = Log()
    log.checkpoints.begin_sending()
    log.checkpoints.ended_sending(ok=False)
    assert log.checkpoint(50) == (50, 46)


def test_a_snapshot_does_not_suspend_the_limit() -> None:
    log = Log(snapshot_count=1000, catch_up_bytes=ENTRY_BYTES, log_bytes_max=30 * ENTRY_BYTES)
    log.checkpoints.begin_sending()
    assert log.checkpoint(100) == (100, 71)


@pytest.mark.parametrize(("durable", "expected"), [(100, (100, 51)), (3, (3, 4))])
def test_a_long_log_is_marked_early_and_cut(durable: int, expected: tuple[int, int]) -> None:
    log = Log(snapshot_count=1000, catch_up_entries=1000, catch_up_bytes=50 * ENTRY_BYTES)
    assert log.checkpoint(durable) == expected


def test_nothing_is_marked_after_a_snapshot_that_waits_to_be_installed() -> None:
    """The log begins with the snapshot as soon as it is accepted. Entries that are applied until
    its
    installation are older.
    """
    log = Log()
    log.storage.apply_snapshot(Snapshot(200, 3, SECOND))
    assert log.checkpoint(90) == (0, 201)
    assert log.checkpoints.conf_state == FIRST


# -- from a SNAPSHOT message to the transport


NAMED = Message(type=MessageType.SNAPSHOT, to=2, sender=1, term=3, snapshot=Snapshot(5, 2))


class Bench:
    """A sender whose state machine, transport and core are this object."""

    def __init__(self) -> None:
        self.copies: list[Mock] = []
        self.sent: list[tuple[Message, SnapshotSource]] = []
        self.reports: list[tuple[int, bool]] = []
        self.term = 3
        self.possible = self.has_committed = True
        config = DriverConfig(core=Config(id=1, jitter=lambda n: 0))
        storage = MemoryStorage()
        storage.apply_snapshot(Snapshot(1, 1, SECOND))
        self.checkpoints = Checkpoints(
            storage, None, config, 0, now=lambda: 0.0, context_at=self.snapshot_context
        )
        runner = Runner(lambda: None, lambda error: None)
        runner.start()
        self.now = 0.0
        runner.now = lambda: self.now
        self.sender = SnapshotSender(self, self, self.checkpoints, self, runner)

    def snapshot_context(self, index: int) -> bytes:
        return b"%d" % index

    async def open_snapshot(self) -> Mock:
        if not self.possible:
            raise OSError(28, "No space left on device")
        self.copies.append(Mock(snapshot=Snapshot(9, 3), size=10**9))
        return self.copies[-1]

    def send_snapshot(self, message: Message, source: SnapshotSource) -> None:
        self.sent.append((message, source))

    @property
    def raft(self) -> SimpleNamespace:
        return SimpleNamespace(
            role=Role.LEADER, term=self.term, committed_in_term=lambda: self.has_committed
        )

    def report_snapshot(self, member: int, ok: bool) -> None:
        self.reports.append((member, ok))


async def test_a_copy_is_sent_under_its_own_name() -> None:
    bench = Bench()
    bench.sender.send(NAMED)
    await eventually(lambda: bench.sent)
    (message, source), *others = bench.sent
    assert (message.snapshot, message.term, others) == (Snapshot(9, 3, context=b"9"), 3, [])
    assert source is bench.copies[0]
    assert not source.close.called
    # Until the transport reports the end, this member gets no second one.
    assert bench.reports == []
    bench.sender.send(NAMED)
    await eventually(lambda: bench.reports)
    assert (len(bench.sent), bench.reports) == (1, [(2, False)])
    bench.sender.ended(2, True)
    assert bench.reports == [(2, False), (2, True)]
    bench.sender.send(NAMED)
    await eventually(lambda: len(bench.sent) == 2)


async def test_snapshots_on_their_way_are_bounded() -> None:
    bench = Bench()
    for member in range(SENDING_MAX + 1):
        bench.sender.send(msgspec.structs.replace(NAMED, to=member))
    await eventually(lambda: bench.reports)
    assert (len(bench.sent), bench.reports) == (SENDING_MAX, [(SENDING_MAX, False)])


async def test_the_copies_that_a_quorum_needs_go_first() -> None:
    bench = Bench()
    bench.has_committed = False
    for member in (4, 2, 3):  # The first is a learner.
        bench.sender.send(msgspec.structs.replace(NAMED, to=member))
    await eventually(lambda: bench.sent)
    assert bench.reports == [(4, False), (3, False)]
    bench.sender.ended(2, False)
    bench.sender.send(msgspec.structs.replace(NAMED, to=3))
    await eventually(lambda: [message.to for message, _ in bench.sent] == [2, 3])


async def test_a_stalled_copy_does_not_keep_the_leader_from_its_quorum() -> None:
    bench = Bench()
    bench.has_committed = False
    bench.sender.send(NAMED)
    await turns(3)
    for bench.now, receivers in (8, [2]), (20, [2, 3]):  # A gigabyte takes about 10 s.
        bench.sender.send(msgspec.structs.replace(NAMED, to=3))
        await turns(3)
        assert [message.to for message, _ in bench.sent] == receivers


async def test_a_follower_that_refuses_is_asked_less_often() -> None:
    bench = Bench()
    for tick in range(600):
        bench.now = tick / 10
        before = len(bench.sent)
        bench.sender.send(NAMED)
        await turns(3)
        if len(bench.sent) > before:
            bench.sender.ended(2, False)
    assert 60 / RETRY_SECONDS_MAX <= len(bench.sent) < 60 / RETRY_SECONDS_MAX + 10


async def test_a_copy_that_cannot_be_made_is_reported() -> None:
    bench = Bench()
    bench.possible = False
    bench.sender.send(NAMED)
    await eventually(lambda: bench.reports)
    assert (bench.sent, bench.reports) == ([], [(2, False)])


async def test_a_copy_for_a_past_leadership_is_closed() -> None:
    bench = Bench()
    bench.term = 4
    bench.sender.send(NAMED)
    await eventually(lambda: bench.reports)
    assert (bench.sent, bench.reports) == ([], [(2, False)])
    assert bench.copies[0].close.called
