"""Lagging watchers: history replay, compactions, and snapshots that replace the store.

Numbers in test names refer to etcd issues.
"""

from __future__ import annotations

import pytest

from esker.mvcc.backend import KEY
from esker.mvcc.errors import CorruptionError
from esker.mvcc.kv import WatchMessage, WatchOptions
from esker.mvcc.revision import first_row_key, row_key
from esker.mvcc.store import Store
from esker.mvcc.watch.watcher import Limits
from tests.memory_backend import MemoryBackend
from tests.unit.mvcc.watch_rig import TIGHT, A, Rig, brief, revisions


@pytest.fixture
def rig() -> Rig:
    return Rig()


# Catching up


@pytest.mark.parametrize("slice_rows", [1, 3, 1000])
@pytest.mark.parametrize("missing", [(4, 0), (5, 0), (8, 0), (12, 0), (12, 1), (13, 0)])
def test_a_replay_never_skips_a_missing_row(missing: tuple[int, int], slice_rows: int) -> None:
    """A stale page lacks rows, although those that it has are intact."""
    rig = Rig(Limits(slice_rows=slice_rows))
    rig.puts(10)
    txn = rig.store.write()
    for key in (b"a", b"b", b"c"):
        txn.put(key, b"")
    txn.end()
    rig.puts(1)
    rig.store.backend.delete(KEY, row_key(*missing))
    rig.watch(b"a", start_rev=4)
    with pytest.raises(CorruptionError, match="rows are missing"):
        rig.settle()


def test_a_gap_in_a_verified_file_is_not_damage(rig: Rig) -> None:
    """Every member would have it, and one watch would stop them all."""
    rig.puts(10)
    rig.store.backend.delete(KEY, row_key(5, 0))
    store = Store(rig.store.backend)
    list(store.restore())
    events, _ = store.read_events(first_row_key(2), 0)
    assert [event.kv.mod_revision for event in events] == [2, 3, 4, *range(6, 12)]


def test_a_gap_in_a_verified_file_is_found_although_the_rows_add_up(rig: Rig) -> None:
    rig.puts(3)
    txn = rig.store.write()
    for key in (b"a", b"b"):
        txn.put(key, b"")
    txn.end()
    rig.puts(1)
    rig.store.backend.delete(KEY, row_key(3, 0))
    store = Store(rig.store.backend)
    list(store.restore())
    events, _ = store.read_events(first_row_key(2), 0)
    assert [event.kv.mod_revision for event in events] == [2, 4, 5, 5, 6]


def test_a_watcher_far_behind_does_not_delay_the_others() -> None:
    rig = Rig(Limits(slice_rows=10))
    rig.puts(1000)
    far = rig.watch(b"a", start_rev=1)
    near = rig.watch(b"a", start_rev=995)
    for _ in range(2):
        rig.watches.catch_up()
    received = rig.stream.take()
    assert [r.watch_id for r in received].count(far) == 1
    assert revisions([r for r in received if r.watch_id == near])[-1] == 1001
    assert revisions([r for r in received + rig.settle() if r.watch_id == far])[-1] == 1001


def test_many_watchers_do_not_starve_one_that_is_far_behind() -> None:
    rig = Rig(Limits(slice_rows=10))
    rig.puts(200)
    far = rig.watch(b"a", start_rev=1)
    received: list[WatchMessage] = []
    for _ in range(40):
        rig.stream.watch(A._replace(start_rev=rig.store.current_rev))
        rig.watches.catch_up()
        received += rig.stream.take()
    assert revisions([r for r in received if r.watch_id == far])[-1] >= 190


def test_many_lagging_watchers_are_served_in_batches() -> None:
    rig = Rig(Limits(batch_watchers=7))
    rig.puts(3)
    for _ in range(50):
        rig.stream.watch(A._replace(start_rev=2))
    rig.stream.take()
    received = rig.settle()
    assert sorted(r.watch_id for r in received) == list(range(50))
    assert all(revisions([r]) == [2, 3, 4] for r in received)


# Compaction


@pytest.mark.parametrize("limit", [1, 100])
@pytest.mark.parametrize("revision", range(1, 15))
def test_18089_a_watch_from_the_compacted_revision_misses_nothing(
    revision: int, limit: int
) -> None:
    """The key is put at revisions 2, 4, 8, 9 and 14, and deleted at 6 and 11. Other keys are
    written at the revisions between.
    """
    rig = Rig()
    for at in range(2, 15):
        if at in (6, 11):
            rig.delete(b"a")
        else:
            rig.put(b"a" if at in (2, 4, 8, 9, 14) else b"other")
    job = rig.store.compact(revision)
    while not job.step(limit):
        pass
    rig.watch(b"a", start_rev=revision)
    expected = [at for at in (2, 4, 6, 8, 9, 11, 14) if at >= revision]
    assert revisions(rig.settle()) == expected
    rig.watch(b"a", start_rev=revision)
    rig.restart()
    assert revisions(rig.settle()) == expected


@pytest.mark.parametrize("steps", range(6))
def test_19179_a_watch_from_there_misses_no_event_after_a_crash_in_the_compaction(
    steps: int,
) -> None:
    rig = Rig()
    rig.puts(3)
    rig.delete(b"a")
    rig.puts(3)
    job = rig.store.compact(5)
    rig.backend.end_entries(1, 1)
    for _ in range(steps):
        if job.finished or job.step(1):
            break
    rig.backend.end_entries(2, 1)
    rig.backend.commit()
    rig.backend = rig.backend.crash()
    rig.restart()
    pending = rig.store.pending_compaction()
    while pending is not None and not pending.step(1):
        pass
    rig.watch(b"a", start_rev=5)
    assert brief(rig.settle())[0] == ("DELETE", b"a", 5)


def test_a_start_below_the_compacted_revision_is_created_then_canceled(rig: Rig) -> None:
    rig.puts(5)
    rig.compact(4)
    rig.stream.watch(WatchOptions(b"a", start_rev=3))
    assert rig.settle() == [
        WatchMessage(0, 6, created=True),
        WatchMessage(0, 0, canceled=True, compact_revision=4),
    ]
    assert rig.watches.status().watchers == 0


def test_a_compaction_does_not_cancel_a_synced_watcher(rig: Rig) -> None:
    rig.watch(b"a")
    rig.puts(5, b"other")
    rig.compact(6)
    rig.put(b"a")
    assert revisions(rig.settle()) == [7]


def test_17529_a_cancel_without_room_waits_and_skips_nothing() -> None:
    rig = Rig(TIGHT)
    rig.watch(b"a")
    received: list[WatchMessage] = []
    for _ in range(20):
        rig.puts(5)
        rig.compact(rig.store.current_rev)
        for _ in range(3):
            rig.watches.catch_up()
            rig.watches.check_invariants()
    received += rig.settle()
    assert revisions(received) == [2, 3], "only this event had room; min_rev is 4 from here on"
    assert received[-1] == WatchMessage(0, 0, canceled=True, compact_revision=101)
    assert sum(r.canceled for r in received) == 1


def test_22294_each_stale_watcher_gets_one_cancel_and_is_freed() -> None:
    rig = Rig(Limits(queue_responses=100))
    rig.puts(10)
    for _ in range(2000):
        rig.stream.watch(A._replace(start_rev=2))
        rig.stream.take()
    rig.compact(8)
    received: list[WatchMessage] = []
    for _ in range(200):
        rig.watches.catch_up()
        received += rig.stream.take()
    assert sorted(r.watch_id for r in received) == list(range(2000))
    assert all(r.canceled and r.compact_revision == 8 for r in received)
    assert rig.watches.status()[:3] == (1, 0, 0) and not rig.watches.behind


# Future starts, other stores


def test_20286_a_watcher_with_a_future_start_gets_no_older_events() -> None:
    rig = Rig(TIGHT)
    rig.put(b"a")
    rig.watch(b"a", start_rev=52)
    received: list[WatchMessage] = []
    for i in range(60):
        rig.put(b"a")
        if i % 7 == 0:
            rig.restart()
        if i % 3 == 0:
            rig.watches.catch_up()
        if i % 11 == 0:
            received += rig.stream.take()
    assert revisions(received + rig.settle()) == list(range(52, 63))


def test_15515_revisions_increase_when_a_snapshot_replaces_the_store() -> None:
    rig = Rig()
    log: list[bytes] = []
    rig.watch(b"a", b"c")
    rig.watch(b"a", start_rev=1)
    rig.watch(b"a", start_rev=40)
    received: dict[int, list[int]] = {0: [], 1: [], 2: []}
    for position in (5, 20, 10, 19, 30, 30, 45):
        store = Store(MemoryBackend())
        log += [b"a"] * (position - len(log))
        for key in log[:position]:
            txn = store.write()
            txn.put(key, b"v")
            txn.end()
        rig.restart(store)
        for response in rig.settle():
            received[response.watch_id] += revisions([response])
    everything = list(range(2, 47))
    assert received == {0: everything, 1: everything, 2: everything[38:]}


def test_a_snapshot_without_the_missing_history_cancels_the_watcher() -> None:
    rig = Rig(TIGHT)
    rig.watch(b"a")
    rig.watch(b"b", start_rev=500)
    rig.puts(10)
    newer = Rig()
    newer.puts(30)
    newer.compact(20)
    rig.restart(newer.store)
    first, second, canceled = rig.settle()
    assert revisions([first, second]) == [2, 3]
    assert canceled == WatchMessage(0, 0, canceled=True, compact_revision=20)
    assert len(rig.stream) == 1 and rig.watches.status().slow_watchers == 0
