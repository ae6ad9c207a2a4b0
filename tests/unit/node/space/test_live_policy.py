from __future__ import annotations

from types import SimpleNamespace

import pytest

from esker.node.space import live_policy
from esker.node.space.live_policy import ByLiveData
from esker.node.space.meter import superseded_bytes
from esker.protocol.messages import CompactionRequest, DeleteRangeRequest, PutRequest
from tests.unit.node.apply_fixture import Machine

MINIMUM, VALUE = 50_000, b"v" * 900


class Member:
    def __init__(self) -> None:
        self.machine, self.seconds = Machine(), 0
        self.store = self.machine.store
        self.restart()

    def restart(self) -> None:
        self.policy = ByLiveData(SimpleNamespace(store=self.store, installing=False), 3_600_000)
        self.policy.paused = False

    def put(self, keys) -> None:
        for key in keys:
            self.machine.apply(PutRequest(str(key).encode(), VALUE))

    def wait(self, seconds: int) -> None:
        for _ in range(seconds):
            self.seconds += 1
            if target := self.policy.tick(self.seconds * 1e3, self.store.current_rev):
                self.machine.apply(CompactionRequest(target))

    @property
    def history(self) -> int:
        return superseded_bytes(self.store, after=0, until=self.store.current_rev)


@pytest.fixture
def member(monkeypatch) -> Member:
    monkeypatch.setattr(live_policy, "HISTORY_BYTES_MIN", MINIMUM)
    return Member()


def test_rewrites_leave_a_small_history_but_not_at_once(member) -> None:
    member.put(["hot"] * 1000)
    member.wait(9)
    assert member.store.compact_rev < 1
    member.wait(30)
    assert MINIMUM < member.history < 2 * MINIMUM


def test_runs_that_are_shorter_than_the_floor_compact_too(member) -> None:
    for _ in range(50):
        member.restart()
        member.wait(1)
        member.put(["hot"] * 20)
    assert member.history < 3 * MINIMUM


@pytest.mark.parametrize("mistake", ["delete", "overwrite"])
def test_a_mistake_stays_undoable_for_an_hour(member, mistake) -> None:
    member.put(["hot"] * 200)
    member.put(range(1000))
    before = member.store.current_rev
    if mistake == "delete":
        member.machine.apply(DeleteRangeRequest(b"0", b":"))
    else:
        member.put(range(1000))
    member.put(["hot"] * 500)
    member.wait(3000)
    assert member.store.compact_rev <= before
    member.wait(700)
    assert (member.history < MINIMUM) == (mistake == "delete")
