"""Watches on a store. Numbers in test names refer to etcd issues."""

from __future__ import annotations

import gc
import weakref

import pytest

from esker.mvcc.kv import EventType, WatchMessage, WatchOptions
from esker.mvcc.watch.watcher import Limits
from tests.unit.mvcc.watch_rig import EVERYTHING, TIGHT, A, Rig, brief, events, revisions

INT64_MAX = 2**63 - 1


@pytest.fixture
def rig() -> Rig:
    return Rig()


# Creating and canceling


def test_created_comes_first_with_the_current_revision(rig: Rig) -> None:
    rig.puts(2)
    assert rig.stream.watch(WatchOptions(b"a", start_rev=1)) == 0
    assert rig.stream.take() == [WatchMessage(0, 3, created=True)]
    assert revisions(rig.settle()) == [2, 3]


def test_without_a_start_a_watch_begins_at_the_next_write(rig: Rig) -> None:
    rig.puts(2)
    rig.watch(b"a")
    assert not rig.watches.behind
    assert brief(rig.stream.take()) == []
    rig.put(b"a")
    assert brief(rig.stream.take()) == [("PUT", b"a", 4)]


def test_a_watcher_gets_history_and_then_live_events_once(rig: Rig) -> None:
    rig.puts(5)
    rig.watch(b"a", start_rev=3)
    rig.puts(2)
    received = rig.settle()
    rig.puts(2)
    assert revisions(received + rig.settle()) == [3, 4, 5, 6, 7, 8, 9, 10]
    assert received[0].revision == 8, "a replay's header has the current revision"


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
    assert rig.stream.take() == [WatchMessage(-1, 1, None, True, True, 0, reason)]
    assert rig.watches.status() == before


def test_automatic_ids_count_from_0_and_skip_ids_in_use(rig: Rig) -> None:
    given = [rig.watch(b"a", watch_id=number) for number in (1, 0, 0, 4, 0, 0)]
    assert given == [1, 0, 2, 4, 3, 5]
    rig.stream.cancel(0)
    assert rig.watch(b"a") == 6
    assert rig.watch(b"a", watch_id=-7) == -7


def test_an_empty_key_is_the_zero_byte(rig: Rig) -> None:
    rig.watch(b"")
    rig.watch(b"", b"\x00")
    rig.put(b"\x00")
    assert [r.watch_id for r in rig.stream.take()] == [0, 1]
    rig.put(b"a")
    assert [r.watch_id for r in rig.stream.take()] == [1]


def test_a_canceled_watcher_gets_no_more_events(rig: Rig) -> None:
    rig.watch(b"a")
    rig.put(b"a")
    assert rig.stream.cancel(0) and not rig.stream.cancel(0) and not rig.stream.cancel(9)
    rig.put(b"a")
    first, last = rig.stream.take()
    assert first.notice is not None and last == WatchMessage(0, 2, canceled=True)


# Events


def test_a_transaction_stays_together_in_the_order_of_its_changes(rig: Rig) -> None:
    rig.watch(b"", b"\x00")
    rig.put(b"b", b"a", b"c")
    rig.delete(b"a", b"\x00")
    first, second = rig.stream.take()
    assert brief([first]) == [("PUT", b"b", 2), ("PUT", b"a", 2), ("PUT", b"c", 2)]
    assert brief([second]) == [("DELETE", b"a", 3), ("DELETE", b"b", 3), ("DELETE", b"c", 3)]
    assert (first.revision, second.revision) == (2, 3)


def test_slices_of_history_never_split_a_transaction() -> None:
    rig = Rig(Limits(slice_rows=2))
    rig.put(*(b"%03d" % i for i in range(50)))
    rig.put(b"a", b"b", b"c")
    rig.watch(b"", b"\x00", start_rev=1)
    received = rig.settle()
    assert [len(events([response])) for response in received] == [50, 3]


def test_the_size_of_a_slice_is_limited_by_rows_bytes_and_matches() -> None:
    for limits in (Limits(slice_rows=5), Limits(slice_bytes=500), Limits(slice_matches=10)):
        rig = Rig(limits)
        rig.puts(100)
        rig.watch(b"a", start_rev=1)
        rig.watch(b"", b"\x00", start_rev=1)
        parts = [len(events([r])) for r in rig.settle() if r.watch_id == 1]
        assert sum(parts) == 100
        assert len(parts) >= 3, limits


def test_prev_kv_is_the_pair_that_the_change_replaced(rig: Rig) -> None:
    rig.watch(b"a", prev_kv=True)
    rig.put(b"a", value=b"1")
    rig.put(b"a", value=b"2")
    rig.delete(b"a")
    rig.put(b"a", value=b"3")
    rig.watch(b"a", prev_kv=True, start_rev=1)
    live, replayed = [], []
    rig.stream.cancel(0)
    rig.put(b"a", value=b"4")
    for response in rig.settle():
        (live if response.watch_id == 0 else replayed).extend(events([response]))
    before = [event.prev_kv and event.prev_kv.value for event in replayed]
    assert before == [None, b"1", b"2", None, b"3"]


def test_prev_kv_is_captured_as_the_change_happens(rig: Rig) -> None:
    rig.put(b"a", value=b"1")
    rig.watch(b"a", prev_kv=True)
    rig.delete(b"a")
    rig.compact(3)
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


def test_a_watcher_that_allows_fragments_gets_such_a_transaction_in_fragments() -> None:
    rig = Rig(Limits(fragment_bytes=3000))
    keys = [b"a%d" % number for number in range(8)]
    rig.put(*keys, value=b"v" * 1000)
    rig.watch(b"a", b"b", prev_kv=True, fragment=True)
    rig.delete(b"a", b"b")
    rig.put(b"a", value=b"later")
    rig.stream.request_progress()
    parts = []
    while rig.stream.pending:
        parts.append(rig.stream.take())
    assert [[r.fragment for r in part] for part in parts] == [[True], [True], [True], [False] * 3]
    *fragments, later, progress = [response for part in parts for response in part]
    assert [len(events([response])) for response in fragments] == [2, 2, 2, 2]
    assert [event.prev_kv.value for event in events(fragments)] == [b"v" * 1000] * 8
    assert (revisions([later]), progress) == ([4], WatchMessage(-1, 4))


def test_each_watcher_gets_its_previous_values_of_a_large_revision() -> None:
    rig = Rig(Limits(slice_bytes=5000))
    keys = [b"a%d" % number for number in range(8)]
    rig.put(*keys, value=b"v" * 1000)
    for key in keys:
        rig.watch(key, prev_kv=True)
    rig.delete(b"a", b"b")
    taken = rig.settle()
    assert sorted(r.watch_id for r in taken) == list(range(8))
    assert [event.prev_kv.value for event in events(taken)] == [b"v" * 1000] * 8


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


def test_a_large_write_whose_watchers_have_ended() -> None:
    rig = Rig(Limits(slice_rows=10))
    rig.watch(b"a", b"b")
    rig.put(*(b"a%03d" % number for number in range(50)))
    rig.watches.catch_up()
    rig.stream.cancel(0)
    assert not rig.watches.behind
    rig.watch(b"a", b"b")
    rig.put(b"a")
    assert revisions(rig.settle()) == [3]


def test_filters_drop_events_and_empty_batches(rig: Rig) -> None:
    rig.watch(b"a", no_put=True)
    rig.watch(b"a", no_delete=True)
    rig.watch(b"a", no_put=True, no_delete=True)
    rig.put(b"a")
    rig.delete(b"a")
    received = rig.stream.take()
    assert [(r.watch_id, events([r])[0].type) for r in received] == [
        (1, EventType.PUT),
        (0, EventType.DELETE),
    ]
    for number in range(3):
        rig.stream.cancel(number)
    rig.stream.take()
    rig.watch(b"a", no_put=True, start_rev=1)
    assert brief(rig.settle()) == [("DELETE", b"a", 3)]


def test_a_watcher_that_filters_out_every_event_is_still_synced() -> None:
    rig = Rig(Limits(slice_rows=4))
    rig.puts(20)
    rig.watch(b"a", no_put=True, start_rev=1)
    assert rig.settle() == []
    assert rig.watches.status().slow_watchers == 0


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


def test_watchers_with_equal_options_share_the_events_of_a_transaction(rig: Rig) -> None:
    for _ in range(2):
        rig.watch(b"a", b"c")
        rig.watch(b"a", b"c", no_put=True)
    rig.watch(b"b", b"d")
    rig.put(b"a", b"b", b"c")
    first, second, other = (r.notice for r in rig.stream.take())
    assert first is second is not other


def test_watchers_with_the_same_start_share_the_history(rig: Rig) -> None:
    rig.puts(3)
    for _ in range(3):
        rig.watch(b"a", start_rev=2)
    rig.watch(b"a", start_rev=3)
    rig.watches.catch_up()
    one, two, three, later = (r.notice for r in rig.stream.take())
    assert one is two is three is not later
    assert one is not None and one.size == sum(64 + 1 + 1 for _ in one.events)


# Slow readers


def test_a_full_queue_keeps_no_events_and_the_watcher_misses_none() -> None:
    rig = Rig(TIGHT)
    rig.watch(b"a")
    rig.puts(50)
    assert rig.stream.full
    assert not rig.watches.behind, "a victim waits for its reader"
    status = rig.watches.status()
    assert (status.slow_watchers, status.pending_events) == (1, 2)
    first = rig.stream.take()
    assert revisions(first) == [2, 3]
    assert rig.watches.behind
    assert revisions(rig.settle()) == list(range(4, 52))
    assert rig.watches.status().slow_watchers == 0


def test_the_queue_is_bounded_by_bytes_and_the_largest_notice_fits() -> None:
    rig = Rig(Limits(queue_bytes=1000))
    rig.watch(b"a")
    rig.put(b"a", value=bytes(5000))
    rig.put(b"a", value=b"small")
    assert revisions(rig.stream.take()) == [2]
    assert revisions(rig.settle()) == [3]


def test_a_slow_stream_does_not_delay_others() -> None:
    rig = Rig(TIGHT)
    other = rig.open()
    other.watch(A)
    other.take()
    rig.watch(b"a")
    received = []
    for _ in range(10):
        rig.put(b"a")
        received += revisions(other.take())
    assert received == list(range(2, 12))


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


def test_very_many_watchers_continue_in_slices_when_their_client_reads_again() -> None:
    rig = Rig(Limits(slice_watchers=10, queue_responses=5))
    for _ in range(50):
        rig.watch(b"a")
    rig.put(b"a")
    while rig.watches.behind:
        rig.watches.catch_up()
    assert rig.watches.status().slow_watchers == 45
    taken = rig.stream.take()
    assert rig.watches.behind, "some watchers continue, and the others must follow"
    taken += rig.settle()
    assert sorted(response.watch_id for response in taken) == [*range(50)]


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


def test_ready_is_called_once_when_the_queue_becomes_non_empty(rig: Rig) -> None:
    rig.watch(b"a")
    rig.ready.clear()
    rig.puts(3)
    assert len(rig.ready) == 1
    rig.stream.take()
    rig.put(b"b")
    assert len(rig.ready) == 1
    rig.put(b"a")
    assert len(rig.ready) == 2


def test_behind_is_called_when_it_becomes_true(rig: Rig) -> None:
    rig.puts(3)
    rig.watch(b"a")
    assert rig.behind == []
    rig.watch(b"a", start_rev=1)
    rig.watch(b"a", start_rev=2)
    assert rig.behind == [True]
    rig.settle()
    newer = Rig()
    newer.puts(5)
    rig.restart(newer.store)
    assert rig.behind == [True, True]


# Progress


def test_progress_waits_until_all_watchers_are_synced(rig: Rig) -> None:
    rig.puts(3)
    rig.watch(b"a")
    rig.watch(b"a", start_rev=1)
    rig.stream.request_progress()
    rig.stream.request_progress()
    assert rig.stream.take() == []
    *replay, progress = rig.settle()
    assert revisions(replay) == [2, 3, 4]
    assert progress == WatchMessage(-1, 4)
    rig.put(b"a")
    assert WatchMessage(-1, 5) not in rig.settle()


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


@pytest.mark.parametrize("cancel", [False, True])
def test_progress_is_reported_again_when_no_watcher_is_ahead(rig: Rig, cancel: bool) -> None:
    rig.watch(b"b", start_rev=3)
    rig.watch(b"b", start_rev=2)
    rig.put(b"a")
    rig.stream.request_progress()
    assert rig.settle() == []
    if cancel:
        rig.stream.cancel(0)
    else:
        rig.put(b"a")
    rig.settle()
    rig.stream.request_progress()
    assert rig.settle() == [WatchMessage(-1, rig.store.current_rev)]


def test_an_empty_stream_reports_progress(rig: Rig) -> None:
    rig.stream.request_progress()
    assert rig.stream.take() == [WatchMessage(-1, 1)]


def test_progress_is_sent_when_the_last_slow_watcher_is_canceled(rig: Rig) -> None:
    rig.puts(3)
    rig.watch(b"a", start_rev=1)
    rig.stream.request_progress()
    rig.stream.cancel(0)
    assert rig.settle() == [WatchMessage(0, 4, canceled=True), WatchMessage(-1, 4)]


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


def test_15695_progress_never_overtakes_events() -> None:
    rig = Rig(TIGHT)
    rig.watch(b"a")
    rig.watch(b"", b"\x00", progress_notify=True)
    received: dict[int, int] = {0: 1, 1: 1}
    progress_responses = 0
    for i in range(200):
        rig.put(b"a")
        if i % 3 == 0:
            rig.stream.request_progress()
        if i % 4 == 0:
            rig.watches.catch_up()
        if i % 9 == 0:
            rig.stream.notify_progress()
        for response in rig.stream.take() if i % 5 == 0 else ():
            if response.notice is not None:
                received[response.watch_id] = revisions([response])[-1]
            elif response.watch_id == -1:
                progress_responses += 1
                assert min(received.values()) >= response.revision
            else:
                assert received[response.watch_id] >= response.revision
    assert progress_responses > 0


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


def test_lagging_watchers_are_not_notified_of_progress(rig: Rig) -> None:
    rig.puts(2)
    rig.watch(b"b", start_rev=1, progress_notify=True)
    rig.stream.notify_progress()
    assert rig.stream.take() == []
    rig.settle()
    rig.stream.notify_progress()
    assert rig.stream.take() == [WatchMessage(0, 3)]


def test_a_full_queue_takes_no_progress() -> None:
    rig = Rig(TIGHT)
    rig.watch(b"a", progress_notify=True)
    for _ in range(10):
        rig.stream.request_progress()
        rig.stream.notify_progress()
    assert len(rig.stream.take()) == 2
    assert rig.stream.take() == [WatchMessage(-1, 1)]


# Edge cases of start and cancellation


@pytest.mark.parametrize(("start", "received"), [(0, [4]), (1, [2, 3, 4]), (3, [3, 4]), (4, [4])])
def test_20707_starts_of_every_kind(rig: Rig, start: int, received: list[int]) -> None:
    rig.puts(2)
    rig.watch(b"a", start_rev=start)
    rig.put(b"a")
    assert revisions(rig.settle()) == received


def test_20707_the_maximum_start_revision_is_never_reached(rig: Rig) -> None:
    rig.watch(b"a", start_rev=INT64_MAX)
    rig.puts(3)
    rig.restart()
    assert rig.settle() == []
    assert rig.stream.cancel(0)


STATES = ("synced", "unsynced", "victim")


@pytest.mark.parametrize("close", [False, True])
@pytest.mark.parametrize("state", STATES)
def test_20067_cancel_and_close_from_every_state_count_once(state: str, close: bool) -> None:
    rig = Rig(Limits(queue_responses=1))
    rig.put(b"a")
    rig.stream.watch(A._replace(start_rev=1 if state == "unsynced" else 0))
    if state == "victim":
        rig.put(b"a")
    slow = rig.watches.status().slow_watchers
    assert slow == (state != "synced")
    if close:
        rig.stream.close()
    assert rig.stream.cancel(0) == (not close)
    assert not rig.stream.cancel(0)
    rig.watches.check_invariants()
    rig.stream.close()
    rig.stream.close()
    rig.puts(3)
    assert not rig.watches.catch_up() and rig.stream.take() == []
    status = rig.watches.status()
    assert (status.streams, status.watchers, status.slow_watchers) == (0, 0, 0)
    assert status.pending_events == 0 and not rig.watches.watched


def test_14563_id_0_is_a_normal_id(rig: Rig) -> None:
    assert [rig.watch(b"a"), rig.watch(b"a")] == [0, 1]
    assert rig.stream.cancel(1)
    rig.put(b"a")
    assert [r.watch_id for r in rig.stream.take()] == [1, 0]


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


def test_a_store_calls_its_observer_for_changes_only(rig: Rig) -> None:
    calls: list[int] = []
    rig.store.observe(lambda txn: calls.append(txn.revision))
    rig.store.write().end()
    rig.delete(b"missing")
    assert calls == []
    rig.put(b"a")
    assert calls == [2]
