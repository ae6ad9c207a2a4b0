"""The way of committed entries into the state machine, without a loop, a log or a core."""

from __future__ import annotations

import pytest

from esker.raft.core.conf_change import (
    ConfChange,
    ConfChangeType,
    encode_conf_change,
)
from esker.raft.core.errors import StepRejected
from esker.raft.core.kinds import EntryType
from esker.raft.core.types import ConfState, Entry, Snapshot
from esker.raft.driver.applying import Applying
from tests.unit.raft.driver_fixture import Machine

BEFORE, AFTER = ConfState((1, 2)), ConfState((1, 2, 3))
CHANGE = ConfChange(ConfChangeType.ADD_VOTER, 3, context=b"context")


def line(index: int, data: bytes = b"line", term: int = 1) -> Entry:
    return Entry(term, index, EntryType.NORMAL, data)


def conf_change(index: int) -> Entry:
    return Entry(1, index, EntryType.CONF_CHANGE, encode_conf_change(CHANGE))


class Bench:
    """`applying` over a test machine, with this object as its WalQueue. `synced_commit` is the last
    commit index that a crash would not lose.
    """

    def __init__(self, applied: int = 0) -> None:
        self.machine = Machine()
        self.machine.index = applied
        self.machine.conf_state = BEFORE
        self.turns = 0
        self.synced_commit = 1000
        self.durable_commit = applied
        self.applying = Applying(
            self.machine,
            applied,
            self,
            self.resume,
            configure=lambda index, change: BEFORE if change is None else AFTER,
        )

    def resume(self) -> None:
        self.turns += 1

    def ensure_commit_durable(self, index: int) -> bool:
        return index <= self.synced_commit

    def commit(self, *entries: Entry) -> None:
        self.applying.commit_to(entries[-1].index)
        self.applying.add(list(entries))
        self.applying.check_invariants()

    def run(self) -> list[list[int]]:
        """The batches that the machine got."""
        self.machine.batches = []
        assert self.applying.run() is None
        self.applying.check_invariants()
        return self.machine.batches


# -- decoding


def test_another_entry_of_the_same_index_is_decoded_anew() -> None:
    """Entry 1 of term 1 is replaced by one of term 2. Then a late message brings the old one
    again.
    """
    bench = Bench()
    old, new = line(1, b"old"), line(1, b"new", term=2)
    for entry in (old, new, old):
        bench.applying.read([entry], 1)
    bench.commit(new)
    bench.run()
    assert bench.machine.lines == [b"new"]


def test_a_request_that_exhausts_the_stack_is_rejected() -> None:
    bench = Bench()

    def too_deep(data: bytes) -> str:
        raise RecursionError("nested too deeply")

    bench.machine.decode = too_deep
    with pytest.raises(StepRejected, match="nested too deeply"):
        bench.applying.read([line(1)], 1)


# -- order


def test_a_blocked_machine_gets_nothing() -> None:
    bench = Bench()
    bench.machine.is_blocked = True
    bench.commit(line(1))
    assert bench.run() == []
    bench.machine.unblock()
    assert bench.turns == 1
    assert bench.run() == [[1]]


# -- entries that take several loop iterations


def test_a_long_entry_takes_several_loop_iterations() -> None:
    bench = Bench()
    bench.commit(line(1), line(2, b"long 3"), line(3))
    bench.commit(conf_change(4))
    assert bench.run() == [[1, 2, 3]]
    assert (bench.applying.applied, bench.turns) == (1, 1)
    # The machine is not asked whether it is blocked, since the entry must be finished.
    bench.machine.is_blocked = True
    assert bench.run() == [[2]]
    assert (bench.applying.applied, bench.turns) == (1, 2)
    bench.machine.is_blocked = False
    assert bench.run() == [[2], [3], [4]]
    assert (bench.applying.applied, bench.turns) == (4, 2)
    assert bench.machine.lines == [b"line", b"long 3", b"line"]


@pytest.mark.parametrize("begun", [False, True])
def test_a_snapshot_replaces_waiting_entries_but_not_one_that_has_begun(begun: bool) -> None:
    bench = Bench()
    bench.commit(line(1, b"long 2"), line(2), conf_change(3))
    if begun:
        assert bench.run() == [[1, 2]]
    snapshot = Snapshot(7, 2, AFTER)
    bench.applying.commit_to(7)
    bench.applying.replace(snapshot)
    bench.applying.check_invariants()
    assert bench.applying.run() is snapshot
    assert bench.machine.lines == ([b"long 2"] if begun else [])
    bench.commit(line(8))
    assert bench.applying.run() is None, "nothing is executed while the snapshot is installed"
    bench.applying.installed(snapshot)
    bench.machine.index = 7
    assert bench.run() == [[8]]
