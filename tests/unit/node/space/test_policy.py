"""Compaction by space, against a model of a database whose revisions all have the same size."""

from __future__ import annotations

from bisect import bisect_left

import pytest

from esker.node.config.settings import FLOOR_MS
from esker.node.space.meter import Usage, superseded_bytes
from esker.node.space.policy import CHECK_MS, SAMPLES_PER_QUOTA, BySpace
from esker.protocol.messages import CompactionRequest, DeleteRangeRequest
from tests.unit.node.apply_fixture import Machine

MIB = 1 << 20
QUOTA = 64 * MIB
ROW = 300
HOUR_MS = 3_600_000


class Database:
    """`live` bytes, and ROW bytes for each revision that is not compacted. Time passes
    in `run`.
    """

    def __init__(
        self, *, live: int, share: float = 0.5, window_ms: int = HOUR_MS, floor_ms: int = FLOOR_MS
    ) -> None:
        self.live, self.deleted = live, 0
        self.revision, self.compacted, self.now_ms = 1, -1, 0.0
        self.most_used = self.deleted_at = 0
        self.idle, self.alarm = True, False
        self.ages: list[float] = []
        self._written: list[tuple[int, float]] = []
        self.policy = BySpace(self.usage, share=share, window_ms=window_ms, floor_ms=floor_ms)
        self.policy.paused = False

    @property
    def used(self) -> int:
        deleted = self.deleted if self.compacted < self.deleted_at else 0
        return self.live + deleted + ROW * (self.revision - max(0, self.compacted))

    def usage(self) -> Usage:
        free, written = max(0, QUOTA - self.used), ROW * self.revision
        return Usage(
            QUOTA, free, written, written + self.deleted, self.compacted, self.idle, self.alarm
        )

    def delete(self, size: int) -> None:
        self.revision += 1
        self.live, self.deleted, self.deleted_at = self.live - size, size, self.revision

    def run(self, minutes: float, *, puts_per_second: int) -> None:
        end = self.now_ms + minutes * 60_000
        while self.now_ms < end:
            self.now_ms += CHECK_MS
            self.revision += puts_per_second * CHECK_MS // 1000
            self._written.append((self.revision, self.now_ms))
            self.most_used = max(self.most_used, self.used)
            target = self.policy.tick(self.now_ms, self.revision)
            if target is not None:
                assert self.compacted < target <= self.revision
                _, written_ms = self._written[bisect_left(self._written, (target, 0))]
                self.ages.append(self.now_ms - written_ms)
                self.compacted = target


@pytest.mark.parametrize(
    ("live", "share", "puts_per_second"), [(40, 0.5, 50), (2, 0.3, 3000), (2, 0.7, 500)]
)
def test_old_history_takes_its_share_of_what_live_data_leaves(
    live: int, share: float, puts_per_second: int
) -> None:
    database = Database(live=live * MIB, share=share, window_ms=0)
    database.run(90, puts_per_second=puts_per_second)
    left = QUOTA - database.live
    assert (database.most_used - database.live) / left == pytest.approx(share, abs=0.04)
    assert database.used - database.live > 0.7 * share * left, "too much history is gone"
    assert min(database.ages) >= FLOOR_MS
    assert len(database.policy._old) < 2 * SAMPLES_PER_QUOTA


def test_explicit_retention_holds_even_if_the_database_fills_up() -> None:
    database = Database(live=2 * MIB, floor_ms=3_600_000)
    database.run(90, puts_per_second=100)
    assert database.most_used > QUOTA
    assert min(database.ages) >= 3_600_000


@pytest.mark.parametrize("puts_per_second", [50, 1000])
def test_recent_history_takes_most_of_the_room_but_never_all(puts_per_second: int) -> None:
    database = Database(live=20 * MIB)
    database.run(90, puts_per_second=puts_per_second)
    assert 0.78 < (database.most_used - database.live) / (QUOTA - database.live) < 0.87


@pytest.mark.parametrize(("live", "earlier_puts_per_second"), [(0.38, 200), (0.56, 0), (0.9, 10)])
def test_deleted_keys_are_kept_for_an_hour(live: float, earlier_puts_per_second: int) -> None:
    database = Database(live=int(live * QUOTA))
    database.run(70, puts_per_second=earlier_puts_per_second)
    database.delete(database.live)
    database.run(59, puts_per_second=1)
    assert database.compacted < database.deleted_at
    database.run(2, puts_per_second=1)
    assert live < 0.5 or database.compacted >= database.deleted_at


@pytest.mark.parametrize("paused", [False, True])
def test_waiting_writers_get_room_from_the_oldest_history(paused: bool) -> None:
    database = Database(live=40 * MIB)
    database.policy.paused = paused
    database.run(10, puts_per_second=60)
    database.delete(database.live)
    database.run(1, puts_per_second=0)
    for deleted_is_kept in (True, True, False):
        used = database.used
        database.policy.writer_delayed(5)
        database.run(1, puts_per_second=0)
        assert database.used < used - 0.05 * QUOTA
        assert (database.compacted < database.deleted_at) == deleted_is_kept


def test_one_short_wait_does_not_cost_a_mass_delete() -> None:
    database = Database(live=int(0.96 * QUOTA))
    database.run(1, puts_per_second=0)
    database.delete(database.live)
    database.run(1, puts_per_second=0)
    for seconds, deleted_is_kept in ((1, True), (10, False)):
        for _ in range(seconds):
            database.policy.writer_delayed(1)
            database.run(0.01, puts_per_second=0)
        assert (database.compacted < database.deleted_at) == deleted_is_kept


def test_a_delete_that_fills_the_database_is_kept_until_somebody_writes() -> None:
    database = Database(live=QUOTA - ROW)
    database.run(1, puts_per_second=0)
    database.delete(QUOTA // 2)
    database.run(30, puts_per_second=0)
    assert database.compacted < database.deleted_at


def test_deleted_keys_make_room_in_a_full_database() -> None:
    database = Database(live=QUOTA)
    database.alarm = True
    database.run(1, puts_per_second=0)
    database.delete(QUOTA // 2)
    database.run(0.2, puts_per_second=0)
    assert database.used < QUOTA * 0.6
    compactions = len(database.ages)
    database.run(10, puts_per_second=0)
    assert len(database.ages) == compactions, "without new history there is nothing to compact"


def test_only_a_leader_compacts_and_only_after_the_rows_of_the_last_compaction_are_gone() -> None:
    database = Database(live=QUOTA)
    for paused, idle in ((True, True), (False, False), (False, True)):
        assert not database.ages
        database.policy.paused, database.idle = paused, idle
        database.run(1, puts_per_second=1)
    assert database.ages


# -- the estimate of the history's size


LATEST = 1 << 62


def test_it_is_the_old_values_that_count() -> None:
    machine = Machine()
    for number in range(1000):
        machine.put(b"small/%d" % number)
    for key in (b"deleted", b"emptied", b"live"):
        machine.put(key, bytes(100_000))
    store = machine.store
    assert superseded_bytes(store, after=0, until=LATEST) == 0
    machine.apply(DeleteRangeRequest(b"deleted"))
    deleted_at = store.current_rev
    machine.put(b"emptied", b"")
    machine.put(b"small/1", bytes(500_000))
    assert superseded_bytes(store, after=0, until=LATEST) == pytest.approx(200_000, rel=0.01)
    assert superseded_bytes(store, after=deleted_at, until=LATEST) == pytest.approx(
        100_000, rel=0.01
    )
    machine.apply(CompactionRequest(deleted_at))
    assert superseded_bytes(store, after=0, until=LATEST) == pytest.approx(100_000, rel=0.01)


def test_many_changes_are_sampled() -> None:
    machine = Machine()
    for number in range(2000):
        machine.put(b"%d" % number, bytes(10_000 * (number % 2)))
    machine.apply(DeleteRangeRequest(b"\0", b"\0"))
    assert superseded_bytes(machine.store, after=0, until=LATEST) == pytest.approx(
        10_000_000, rel=0.2
    )
