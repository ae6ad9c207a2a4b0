"""The way from a SNAPSHOT message to the transport, and its possible ends."""

from __future__ import annotations

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from esker.raft.core.config import Config
from esker.raft.core.message import Message, MessageType
from esker.raft.core.storage import MemoryStorage
from esker.raft.core.types import Role, Snapshot
from esker.raft.driver.checkpoints import Checkpoints
from esker.raft.driver.config import DriverConfig
from esker.raft.driver.runner import Runner
from esker.raft.driver.snapshot_sender import SnapshotSender
from esker.raft.net.transport import SnapshotSource
from tests.unit.waiting import eventually

NAMED = Message(type=MessageType.SNAPSHOT, to=2, sender=1, term=3, snapshot=Snapshot(5, 2))


class Bench:
    """A sender whose state machine, transport and core are this object."""

    def __init__(self) -> None:
        self.copies: list[Mock] = []
        self.sent: list[tuple[Message, SnapshotSource]] = []
        self.reports: list[tuple[int, bool]] = []
        self.term = 3
        self.possible = self.upgraded = True
        config = DriverConfig(core=Config(id=1, jitter=lambda n: 0))
        self.checkpoints = Checkpoints(
            MemoryStorage(), None, config, 0, now=lambda: 0.0, context_at=self.snapshot_context
        )
        runner = Runner(lambda: None, lambda error: None)
        runner.start()
        self.sender = SnapshotSender(self, self, self.checkpoints, self, runner)

    def snapshot_context(self, index: int) -> bytes:
        return b"%d" % index

    async def open_snapshot(self) -> Mock:
        if not self.possible:
            raise OSError(28, "No space left on device")
        self.copies.append(Mock(snapshot=Snapshot(9, 3)))
        return self.copies[-1]

    def can_read_snapshot(self, member: int) -> bool:
        return self.upgraded

    def send_snapshot(self, message: Message, source: SnapshotSource) -> None:
        self.sent.append((message, source))

    @property
    def raft(self) -> SimpleNamespace:
        return SimpleNamespace(role=Role.LEADER, term=self.term)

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
    assert bench.checkpoints.begin_sending(2)


async def test_a_copy_that_cannot_be_made_is_reported() -> None:
    bench = Bench()
    bench.possible = False
    bench.sender.send(NAMED)
    await eventually(lambda: bench.reports)
    assert (bench.sent, bench.reports) == ([], [(2, False)])
    assert bench.checkpoints.begin_sending(2)


async def test_a_copy_for_a_past_leadership_is_closed() -> None:
    bench = Bench()
    bench.term = 4
    bench.sender.send(NAMED)
    await eventually(lambda: bench.reports)
    assert (bench.sent, bench.reports) == ([], [(2, False)])
    assert bench.copies[0].close.called
    assert bench.checkpoints.begin_sending(2)


async def test_no_copy_is_made_for_an_older_release(caplog: pytest.LogCaptureFixture) -> None:
    bench = Bench()
    bench.upgraded = False
    bench.sender.send(NAMED)
    bench.sender.send(NAMED)
    await eventually(lambda: bench.reports == [(2, False)] * 2)
    assert bench.copies == []
    assert caplog.text.count("member 2 needs a snapshot, but runs an older release") == 1
    bench.upgraded = True
    bench.sender.send(NAMED)
    await eventually(lambda: bench.sent)
