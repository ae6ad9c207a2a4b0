"""Lagging watchers: history replay, compactions, and snapshots that replace the store.

Numbers in test names refer to etcd issues.
"""

from __future__ import annotations

import pytest

from esker.mvcc.backend import KEY
from esker.mvcc.errors import CorruptionError
from esker.mvcc.kv import WatchMessage
from esker.mvcc.revision import first_row_key, row_key
from esker.mvcc.watch.watcher import Limits
from tests.unit.mvcc.stores import compact, restored
from tests.unit.mvcc.watch_rig import TIGHT, A, Rig, revisions


@pytest.fixture
def rig() -> Rig:
    return Rig()


# Catching up


@pytest.mark.parametrize("slice_rows", [1, 1000])
@pytest.mark.parametrize("missing", [(4, 0), (5, 0), (8, 0), (12, 0), (12, 1), (13, 0)])
def test_a_replay_never_skips_a_missing_row(missing: tuple[int, int], slice_rows: int) -> None:
    """A stale page lacks rows, although those that it has are intact."""
    rig = Rig(Limits(slice_rows=slice_rows))
    rig.puts(10)
    rig.put(b"a", b"b", b"c")
    rig.puts(1)
    rig.store.backend.delete(KEY, row_key(*missing))
    rig.watch(b"a", start_rev=4)
    with pytest.raises(CorruptionError, match="rows are missing"):
        rig.settle()


@pytest.mark.parametrize("keys", [[b"a"], [b"a", b"b"]], ids=["a row less", "the rows add up"])
def test_a_gap_in_a_verified_file_is_not_damage(rig: Rig, keys: list[bytes]) -> None:
    """Every member would have it, and one watch would stop them all."""
    rig.puts(3)
    rig.put(*keys)
    rig.puts(1)
    rig.store.backend.delete(KEY, row_key(3, 0))
    events, _ = restored(rig.store.backend).read_events(first_row_key(2), 0)
    assert [event.kv.mod_revision for event in events] == [2, 4, *[5] * len(keys), 6]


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


# Compaction


def test_a_compaction_does_not_cancel_a_synced_watcher(rig: Rig) -> None:
    rig.watch(b"a")
    rig.puts(5, b"other")
    compact(rig.store, 6)
    rig.put(b"a")
    assert revisions(rig.settle()) == [7]


def test_22294_each_stale_watcher_gets_one_cancel_and_is_freed() -> None:
    rig = Rig(Limits(queue_responses=100))
    rig.puts(10)
    for _ in range(2000):
        rig.stream.watch(A._replace(start_rev=2))
        rig.stream.take()
    compact(rig.store, 8)
    received: list[WatchMessage] = []
    for _ in range(200):
        rig.watches.catch_up()
        received += rig.stream.take()
    assert sorted(r.watch_id for r in received) == list(range(2000))
    assert all(r.canceled and r.compact_revision == 8 for r in received)
    assert rig.watches.status()[:3] == (1, 0, 0) and not rig.watches.behind


# Future starts, other stores


def test_a_snapshot_without_the_missing_history_cancels_the_watcher() -> None:
    rig = Rig(TIGHT)
    rig.watch(b"a")
    rig.watch(b"b", start_rev=500)
    rig.puts(10)
    newer = Rig()
    newer.puts(30)
    compact(newer.store, 20)
    rig.watches.attach(newer.store)
    rig.watches.check_invariants()
    first, second, canceled = rig.settle()
    assert revisions([first, second]) == [2, 3]
    assert canceled == WatchMessage(0, 0, canceled=True, compact_revision=20)
    assert len(rig.stream) == 1 and rig.watches.status().slow_watchers == 0
