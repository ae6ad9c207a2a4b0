"""Watches on a store. Numbers in test names refer to etcd issues."""

from __future__ import annotations

import gc
import weakref

import pytest

from esker.mvcc.backend import KEY
from esker.mvcc.errors import CorruptionError
from esker.mvcc.kv import WatchMessage, WatchOptions
from esker.mvcc.revision import first_row_key, row_key
from esker.mvcc.watch.watcher import Limits
from tests.unit.mvcc.stores import compact, restored
from tests.unit.mvcc.watch_rig import EVERYTHING, TIGHT, A, Rig, events, revisions

INT64_MAX = 2**63 - 1


@pytest.fixture
def rig() -> Rig:
    return Rig()


# Creating and canceling


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        (A._replace(range_end=b"a"), "mvcc: watcher range is empty"),
        (WatchOptions(b"b", b"a"), "mvcc: watcher range is empty"),
        (A._replace(watch_id=5), "mvcc: duplicate watch ID provided on the WatchStream"),
        (A._replace(start_rev=-1), "etcdserver: mvcc: required revision has been compacted"),
        (
            A._replace(start_rev=-INT64_MAX - 1),
            "etcdserver: mvcc: required revision has been compacted",
        ),
    ],
)
def test_rejections_are_created_and_canceled(rig: Rig, options: WatchOptions, reason: str) -> None:
    rig.watch(b"x", watch_id=5)
    before = rig.watches.status()
    assert rig.stream.watch(options) == -1
    rejection = WatchMessage(-1, 1, created=True, canceled=True, cancel_reason=reason)
    assert rig.stream.take() == [rejection]
    assert rig.watches.status() == before


def test_automatic_ids_count_from_0_and_skip_ids_in_use(rig: Rig) -> None:
    given = [rig.watch(b"a", watch_id=number) for number in (1, 0, 0, 4, 0, 0)]
    assert given == [1, 0, 2, 4, 3, 5]
    rig.stream.cancel(0)
    assert rig.watch(b"a") == 6
    assert rig.watch(b"a", watch_id=-7) == -7


# Events


def test_the_size_of_a_slice_is_limited_by_rows_bytes_and_matches() -> None:
    for limits in (Limits(slice_rows=5), Limits(slice_bytes=500), Limits(slice_matches=10)):
        rig = Rig(limits)
        rig.puts(100)
        rig.watch(b"a", start_rev=1)
        rig.watch(b"", b"\x00", start_rev=1)
        parts = [len(events([r])) for r in rig.settle() if r.watch_id == 1]
        assert sum(parts) == 100
        assert len(parts) >= 3, limits


def test_prev_kv_is_captured_as_the_change_happens(rig: Rig) -> None:
    rig.put(b"a", value=b"1")
    rig.watch(b"a", prev_kv=True)
    rig.delete(b"a")
    compact(rig.store, 3)
    (event,) = events(rig.stream.take())
    assert event.prev_kv is not None and event.prev_kv.value == b"1"


def test_prev_kv_is_absent_when_it_was_compacted(rig: Rig) -> None:
    rig.put(b"a", value=b"1")
    rig.put(b"a", value=b"2")
    rig.put(b"a", value=b"3")
    rig.store.compact(3)  # The rows are still stored, but every member must respond the same way.
    rig.watch(b"a", start_rev=3, prev_kv=True)
    at_compacted, above = events(rig.settle())
    assert at_compacted.prev_kv is None
    assert above.prev_kv is not None and above.prev_kv.value == b"2"


@pytest.mark.parametrize("from_history", [False, True])
def test_a_revision_with_large_previous_values_is_delivered_whole(
    rig: Rig, from_history: bool
) -> None:
    """The previous values are read in slices, so that the write does not block the event loop."""
    value = b"v" * 76_000
    rig.put(*(b"a%02d" % number for number in range(70)), value=value)
    if not from_history:
        rig.watch(b"a", b"b", prev_kv=True)
    rig.delete(b"a", b"b")
    if from_history:
        rig.watch(b"a", b"b", prev_kv=True, start_rev=3)
    assert rig.watches.catch_up() and not rig.stream.pending
    (response,) = rig.settle()
    assert [event.prev_kv.value for event in events([response])] == [value] * 70


def test_history_with_many_previous_values_comes_in_several_notices() -> None:
    """Every transaction here is small. A notice ends with the one that fills a slice."""
    rig = Rig(Limits(slice_bytes=2500))
    rig.put(b"a", value=b"v" * 1000)
    for _ in range(20):
        rig.put(b"a", value=b"v" * 1000)
    rig.watch(b"a", start_rev=2, prev_kv=True)
    taken = rig.settle()
    assert revisions(taken) == list(range(2, 23))
    assert max(r.notice.size for r in taken) < 5000
    assert all(event.prev_kv for event in events(taken)[1:])


def test_a_write_of_very_many_keys_is_read_from_history() -> None:
    """The write does not wait for delivery. All events arrive before the progress response."""
    rig = Rig(Limits(slice_rows=10))
    rig.watch(b"", b"\x00")
    rig.put(*(b"%03d" % number for number in range(95)))
    rig.put(b"a")
    rig.stream.request_progress()
    rig.stream.notify_progress()
    assert (rig.stream.pending, rig.behind) == (False, [True])
    rig.watch(b"a")
    rig.put(b"a")
    steps = 0
    while not rig.stream.pending:
        steps += 1
        rig.watches.catch_up()
        rig.watches.check_invariants()
    assert steps >= 95 // 10
    everything, other, progress = rig.settle()
    assert revisions([everything]) == [2] * 95 + [3, 4]
    assert (other.watch_id, revisions([other])) == (1, [4])
    assert progress == WatchMessage(-1, 4)


# Shared notices


def test_watchers_of_the_same_events_share_one_notice(rig: Rig) -> None:
    rig.watch(b"a")
    rig.watch(b"a")
    rig.watch(b"", b"\x00")
    rig.watch(b"a", prev_kv=True)
    rig.watch(b"a", b"b", prev_kv=True)
    rig.put(b"a")
    given = {r.watch_id: r.notice for r in rig.stream.take()}
    plain, same, wide, prev, prev_too = (given[number] for number in range(5))
    assert plain is same is wide is not prev
    assert prev is prev_too


# Slow readers


def test_the_queue_is_bounded_by_bytes_and_the_largest_notice_fits() -> None:
    rig = Rig(Limits(queue_bytes=1000))
    rig.watch(b"a")
    rig.put(b"a", value=bytes(5000))
    rig.put(b"a", value=b"small")
    assert revisions(rig.stream.take()) == [2]
    assert revisions(rig.settle()) == [3]


# Very many watchers


def test_a_write_for_very_many_watchers_is_delivered_in_slices() -> None:
    """The write itself delivers nothing. Each watcher gets each event once, in order."""
    rig = Rig(Limits(slice_watchers=10))
    for _ in range(95):
        rig.watch(b"a")
    rig.put(b"a")
    assert (rig.stream.pending, rig.behind) == (False, [True])
    delivered = []
    while rig.watches.behind:
        rig.watches.catch_up()
        rig.watches.check_invariants()
        delivered.append(len(rig.stream.take()))
        if len(delivered) == 3:
            rig.watch(b"a")
            rig.stream.cancel(94)
            rig.stream.take()
    assert max(delivered) == 10
    assert sum(delivered) == 94
    rig.put(b"a")
    taken = rig.settle()
    assert sorted(response.watch_id for response in taken) == [*range(94), 95]
    assert {*revisions(taken)} == {3}


def test_a_stream_with_very_many_watchers_is_closed_in_slices() -> None:
    rig = Rig(Limits(slice_watchers=10))
    for _ in range(25):
        rig.watch(b"a")
    left = []
    while not rig.stream.close():
        left.append(rig.watches.status().watchers)
        rig.put(b"a")
        rig.watches.check_invariants()
    assert left == [15, 5]
    assert rig.watches.status()[:2] == (0, 0)


# Progress


@pytest.mark.parametrize(("start", "reported"), [(4, True), (5, False), (100, False)])
def test_progress_is_never_below_the_start_of_a_watcher(
    rig: Rig, start: int, reported: bool
) -> None:
    """The expected responses are those of etcd 3.6.4."""
    rig.puts(3)
    rig.watch(b"b", progress_notify=True)
    rig.watch(b"b", start_rev=start, progress_notify=True)
    rig.settle()
    rig.stream.request_progress()
    assert rig.settle() == [WatchMessage(-1, 4)] * reported
    rig.stream.notify_progress()
    assert rig.settle() == [WatchMessage(0, 4)] + [WatchMessage(1, 4)] * reported


@pytest.mark.parametrize("limits", [Limits(), TIGHT])
def test_progress_follows_the_end_of_a_revoked_watcher(limits: Limits) -> None:
    """A progress response promises that all earlier events were sent. A revoked watcher's events
    are dropped, so the client must first learn that it has ended.

    When the watcher is revoked, the large queue already holds a progress response and the small one
    has no room for it.
    """
    rig = Rig(limits)
    rig.watch(b"a", progress_notify=True)
    rig.watch(b"b", progress_notify=True)
    rig.puts(2)
    rig.stream.request_progress()
    rig.stream.notify_progress()
    rig.stream.revoke({0: "revoked", 1: "revoked"})
    ended = [WatchMessage(i, 3, canceled=True, cancel_reason="revoked") for i in (0, 1)]
    assert rig.settle() == [*ended, WatchMessage(-1, 3)]


def test_idle_progress_notify_watchers_are_notified(rig: Rig) -> None:
    rig.watch(b"a", progress_notify=True)
    rig.watch(b"a")
    rig.watch(b"z", progress_notify=True)
    rig.put(b"a")
    rig.stream.take()
    rig.stream.notify_progress()
    assert rig.stream.take() == [WatchMessage(2, 2)]
    rig.stream.notify_progress()
    assert rig.stream.take() == [WatchMessage(0, 2), WatchMessage(2, 2)]


def test_a_full_queue_takes_no_progress() -> None:
    rig = Rig(TIGHT)
    rig.watch(b"a", progress_notify=True)
    for _ in range(10):
        rig.stream.request_progress()
        rig.stream.notify_progress()
    assert len(rig.stream.take()) == 2
    assert rig.stream.take() == [WatchMessage(-1, 1)]


# Edge cases of start and cancellation


def test_18784_closed_streams_leave_no_watchers_behind(rig: Rig) -> None:
    last = None
    for _ in range(1000):
        stream = rig.open()
        stream.watch(A)
        stream.watch(EVERYTHING._replace(start_rev=1))
        stream.request_progress()
        stream.close()
        last = weakref.ref(stream)
    assert rig.watches.status() == (1, 0, 0, 0, 0)
    stream = None
    gc.collect()
    assert last is not None and last() is None


# -- lagging watchers: history replay, compactions, and snapshots that replace the store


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
