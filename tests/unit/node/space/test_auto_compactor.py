"""Auto compaction against a virtual clock."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from esker.mvcc.errors import Compacted
from esker.node.space.auto_compactor import (
    REVISION_CHECK_MS,
    AutoCompactor,
    ByRevision,
    Periodic,
    Policy,
    new_policy,
)
from esker.protocol.errors import NoLeader
from esker.protocol.messages import CompactionRequest

SECOND = 1_000
MINUTE = 60 * SECOND
HOUR = 60 * MINUTE


class Clock:
    """A clock that only `run` advances. The revision is the time plus 1, so it reveals its age."""

    def __init__(self, policy: Periodic, *, now_ms: int = 0) -> None:
        self.now_ms: float = now_ms
        self.policy = policy
        self.proposed: list[tuple[float, float]] = []
        """(when, age of the target)."""

    @classmethod
    def leading(cls, retention_ms: int) -> Clock:
        clock = cls(Periodic(retention_ms, 0, 1))
        clock.policy.paused = False
        return clock

    def tick(self) -> None:
        target = self.policy.tick(self.now_ms, int(self.now_ms) + 1)
        if target is not None:
            self.proposed.append((self.now_ms, self.now_ms - target + 1))
            self.policy.succeeded(target, self.now_ms)

    def run(self, until_ms: float) -> None:
        while self.now_ms + self.policy.wait_ms <= until_ms:
            self.now_ms += self.policy.wait_ms
            self.tick()


# -- periodic


@pytest.mark.parametrize(
    ("retention", "sample", "first", "interval", "later_age"),
    [
        (5 * SECOND, SECOND // 2, 5 * SECOND, 5 * SECOND, 5_500),
        (HOUR, 6 * MINUTE, HOUR, HOUR, 66 * MINUTE),
        (24 * HOUR, 6 * MINUTE, 24 * HOUR, HOUR, 24 * HOUR + 6 * MINUTE),
    ],
)
def test_the_table(retention: int, sample: int, first: int, interval: int, later_age: int) -> None:
    clock = Clock.leading(retention)
    assert clock.policy.wait_ms == sample
    clock.run(first + 3 * interval)
    assert clock.proposed == [
        (first, retention),
        (first + interval, later_age),
        (first + 2 * interval, later_age),
        (first + 3 * interval, later_age),
    ]


def test_a_new_leader_does_not_repeat_what_the_old_one_did() -> None:
    clock = Clock(Periodic(HOUR, 0, 1))
    clock.run(10 * HOUR)
    clock.policy.compaction_applied(clock.now_ms)
    clock.policy.paused = False
    clock.run(12 * HOUR)
    assert [when for when, _ in clock.proposed] == [11 * HOUR, 12 * HOUR]


def test_manual_compaction_does_not_shorten_the_retention() -> None:
    clock = Clock.leading(24 * HOUR)
    clock.run(HOUR)
    clock.policy.compaction_applied(clock.now_ms)
    clock.run(24 * HOUR)
    assert clock.proposed == [(24 * HOUR, 24 * HOUR)]


def test_nothing_is_proposed_while_nothing_was_written() -> None:
    policy = Periodic(HOUR, 0, 7)
    policy.paused = False
    targets = []
    for tick in range(1, 101):
        target = policy.tick(tick * policy.wait_ms, 7)
        if target is not None:
            targets.append(target)
            policy.succeeded(target, tick * policy.wait_ms)
    assert targets == [7]


def test_a_burst_never_makes_history_younger_than_the_retention() -> None:
    """A clock that stood still fills the window with samples of one moment."""
    clock = Clock.leading(HOUR)
    clock.run(30 * MINUTE)
    for _ in range(100):
        clock.tick()
    clock.run(3 * HOUR)
    assert clock.proposed
    assert all(age >= HOUR for _, age in clock.proposed)


# -- by revision


def test_by_revision() -> None:
    policy = ByRevision(1000)
    policy.paused = False
    assert policy.wait_ms == 5 * MINUTE == REVISION_CHECK_MS
    assert policy.tick(1, 1000) is None
    assert policy.tick(2, 1001) == 1
    assert policy.tick(3, 1001) == 1, "it was not done: again"
    policy.succeeded(1, 3)
    assert policy.tick(4, 1001) is None
    policy.compaction_applied(4)
    assert policy.tick(5, 5000) == 4000
    policy.paused = True
    assert policy.tick(6, 6000) is None


def test_new_policy() -> None:
    assert new_policy("periodic", 0, 0, 1) is None
    assert new_policy("revision", 0, 0, 1) is None
    assert isinstance(new_policy("periodic", HOUR, 0, 1), Periodic)
    assert isinstance(new_policy("revision", 5, 0, 1), ByRevision)


# -- the task


class Log:
    """The log and the replica of a member. `sleep` moves the clock, and cancels the task after so
    many calls.
    """

    def __init__(self, policy: Policy, monkeypatch: pytest.MonkeyPatch, sleeps: int) -> None:
        self.seconds = 0.0
        self.sleeps = sleeps
        self.proposed: list[int] = []
        self.error: Exception | None = None
        self.role_observers: list[Any] = []
        self.compaction_observers: list[Any] = []
        self.applier = self.store = self
        fake: Any = self
        self.compactor = AutoCompactor(policy, fake, fake)
        loop = SimpleNamespace(time=lambda: self.seconds)
        clock = SimpleNamespace(sleep=self.sleep, get_running_loop=lambda: loop)
        monkeypatch.setattr("esker.node.space.auto_compactor.asyncio", clock)

    @property
    def current_rev(self) -> int:
        return int(self.seconds) + 1

    def lead(self) -> None:
        for role_changed in self.role_observers:
            role_changed(True, 1)

    async def ask(self, request: CompactionRequest) -> None:
        self.proposed.append(request.revision)
        if self.error is not None:
            raise self.error

    async def sleep(self, seconds: float) -> None:
        if self.sleeps == 0:
            raise asyncio.CancelledError
        self.sleeps -= 1
        self.seconds += seconds

    async def run(self) -> None:
        with pytest.raises(asyncio.CancelledError):
            await self.compactor.run()


async def test_the_task_proposes_as_leader_only(monkeypatch: pytest.MonkeyPatch) -> None:
    log = Log(Periodic(10 * SECOND, 0, 1), monkeypatch, sleeps=30)
    await log.run()
    assert log.proposed == []
    log.lead()
    log.sleeps = 11
    await log.run()
    assert log.proposed == [21, 31], "at 31 s and 41 s, each 11 s old"


async def test_already_compacted_is_success_and_other_errors_are_not(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    log = Log(ByRevision(100), monkeypatch, sleeps=3)
    log.lead()
    log.error = NoLeader()
    await log.run()
    assert log.proposed == [201, 501, 801]
    log.error = Compacted(801, 900)
    log.sleeps = 1
    await log.run()
    assert log.proposed[3:] == [1101]


async def test_a_failure_is_retried_at_the_next_sample(monkeypatch: pytest.MonkeyPatch) -> None:
    log = Log(Periodic(10 * SECOND, 0, 1), monkeypatch, sleeps=12)
    log.lead()
    log.error = NoLeader()
    await log.run()
    assert len(log.proposed) == 3
