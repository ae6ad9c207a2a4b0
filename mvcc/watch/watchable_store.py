"""Delivers every matching event to each watcher exactly once, in order.

All watchers on a stream share one response queue. An active watcher is in one of three states:

- synced: it receives events directly from each write.
- unsynced: it has missed events and is replaying them from history.
- victim: it has missed events and is waiting for room in its queue.

    write ends ─► synced watchers that match ─► their queues ─► taken by the client's stream
                                  queue full ─► victim ─► (queue drained) unsynced
    watch from the past ─► unsynced ─► catch_up() reads history ─► synced

A watcher has received every matching event with revision < min_rev. An unsynced watcher or victim
has received none from min_rev on, and buffers none of them.

This module has no clock or tasks; the caller decides when to call `catch_up`.

A write can match 100,000 watchers, and one stream can have as many. So each call handles a bounded
number and leaves the rest to `catch_up`.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import islice
from typing import NamedTuple

from esker.mvcc.kv import WatchMessage, WatchOptions
from esker.mvcc.store import Store
from esker.mvcc.txn import WriteTxn
from esker.mvcc.watch.event_batch import EventBatch
from esker.mvcc.watch.unsynced import UnsyncedWatchers
from esker.mvcc.watch.watcher import Limits, Meter, ResponseQueue, State, Watcher
from esker.mvcc.watch.watcher_group import WatchedRange, WatcherGroup


class WatchStatus(NamedTuple):
    """Watch metrics. `slow_watchers` are unsynced or victims; `pending_events` are still queued."""

    streams: int
    watchers: int
    slow_watchers: int
    events_total: int
    pending_events: int


class WatchableStore:
    """The watches on one store. `attach` moves them to a new store after a snapshot install.

    - Depending on its state, each watcher is in `_synced`, `_unsynced` or its queue's victims.
    - `_synced_rev`: synced watchers have all their events up to this revision, normally the current
      one. It lags after a write with too many changes or watchers to deliver without stalling the
      loop, until `catch_up` has delivered them from history.
    - `_batch`: the part of history that `catch_up` is reading.
    - `_catch_up_requested`: `on_behind()` has been called since the last `catch_up`.

    `on_behind()` is called once when `catch_up` has work to do. It runs inside the write or request
    that caused the work, so it must only schedule `catch_up`, not call it.
    """

    def __init__(
        self, store: Store, limits: Limits | None = None, *, on_behind: Callable[[], None]
    ) -> None:
        self.store = store
        self.limits = limits or Limits()
        self._on_behind, self._on_room = on_behind, self.resume
        self._queues: dict[ResponseQueue, None] = {}
        self._synced = WatcherGroup()
        self._unsynced = UnsyncedWatchers(self.limits)
        self._synced_rev = store.current_rev
        self._batch: EventBatch | None = None
        self._next_serial = self._events_total = 0
        self._catch_up_requested = False
        store.write_observers.append(self._write_ended)

    def attach(self, store: Store) -> None:
        """Switch to a store restored from a snapshot. Each watcher resumes at its min_rev, without
        gaps or duplicates.
        """
        older = store.current_rev < self.store.current_rev
        self.store = store
        self._batch = None
        store.write_observers.append(self._write_ended)
        if older or not self.watched:
            self._place_all()
        if self.behind:
            self._request_catch_up()

    @property
    def behind(self) -> bool:
        """Whether catch_up has anything to do now. Victims count only if their queue has room."""
        return (
            len(self._unsynced) > 0
            or not self.up_to_date
            or any(queue.victims and not queue.full for queue in self._queues)
        )

    @property
    def up_to_date(self) -> bool:
        """Whether the synced watchers have all events up to the current revision."""
        return self._synced_rev == self.store.current_rev

    @property
    def watched(self) -> bool:
        """Whether any synced watcher needs the next write's events."""
        return len(self._synced) > 0

    def catch_up(self) -> bool:
        """Read one slice of history (about 1000 rows, 2 ms), or deliver its events. Return True if
        there is more to do.
        """
        compacted = self.store.compact_rev
        if self._synced_rev + 1 < compacted:
            self._place_all()
        self._cancel_compacted()
        batch = self._batch = self._next_batch()
        if batch is not None and batch.read():
            if batch.group is not self._synced:
                self._batch = None
                self._replay(batch)
            elif self._deliver(batch):
                self._batch = None
                if self.watched:
                    self._synced_rev = batch.end - 1
        released = 0
        for queue in self._queues:
            released += self._release(queue, self.limits.slice_watchers - released)
            self.respond_to_progress(queue)
        self._catch_up_requested = self.behind
        return self._catch_up_requested

    def _request_catch_up(self) -> None:
        if not self._catch_up_requested:
            self._catch_up_requested = True
            self._on_behind()

    def status(self) -> WatchStatus:
        slow = len(self._unsynced) + sum(len(queue.victims) for queue in self._queues)
        return WatchStatus(
            len(self._queues),
            len(self._synced) + slow,
            slow,
            self._events_total,
            sum(queue.events for queue in self._queues),
        )

    # Called by WatchStream

    def open(self, on_ready: Callable[[], None], meter: Meter | None = None) -> ResponseQueue:
        """Return a queue for the watchers of a new stream."""
        queue = ResponseQueue(self.limits, on_ready, meter)
        self._queues[queue] = None
        return queue

    def close(self, queue: ResponseQueue) -> bool:
        """End a queue's watchers without responses and free their memory. Return False if there
        were too many for one call; the caller must then call again.
        """
        queue.progress_due = False
        for watcher in list(islice(queue.watchers.values(), self.limits.slice_watchers)):
            self.end(watcher)
        queue.close()
        if queue.watchers:
            return False
        self._queues.pop(queue, None)
        return True

    def begin(self, queue: ResponseQueue, watch_id: int, options: WatchOptions) -> None:
        """Start a watcher. Without a start revision, it sees only later writes."""
        watcher = queue.watchers[watch_id] = Watcher(queue, watch_id, self._next_serial, options)
        self._next_serial += 1
        if queue.meter is not None:
            queue.meter.charge(watcher.size)
        self._place(watcher, options.start_rev or self.store.current_rev + 1)

    def end(self, watcher: Watcher, canceled: WatchMessage | None = None) -> None:
        """End a watcher in any state, with `canceled` as its last response. A pending progress
        response is sent by the next `resume`.
        """
        del watcher.queue.watchers[watcher.watch_id]
        if watcher.queue.meter is not None:
            watcher.queue.meter.charge(-watcher.size)
        if canceled is not None:
            watcher.queue.push(canceled)
        self._move(watcher, State.ENDED, watcher.min_rev)

    def resume(self, queue: ResponseQueue) -> None:
        """Release a queue's victims if it has room again. Call this after dequeuing responses."""
        self._release(queue, self.limits.slice_watchers)
        self.respond_to_progress(queue)

    def _release(self, queue: ResponseQueue, count: int) -> int:
        """Release up to `count` victims if their queue has room, and return how many."""
        if queue.full or not queue.victims:
            return 0
        victims = list(islice(queue.victims.values(), count))
        for watcher in victims:
            self._place(watcher, watcher.min_rev)
        if queue.victims:
            self._request_catch_up()
        return len(victims)

    def respond_to_progress(self, queue: ResponseQueue) -> None:
        """Queue a requested progress response once every watcher on the stream has caught up.

        If a watcher is ahead of the store, drop the request, as etcd does.
        """
        if queue.progress_due and self.up_to_date and not queue.lagging and not queue.full:
            queue.progress_due = False
            if not queue.is_ahead_of(self.store.current_rev):
                queue.push(WatchMessage(-1, self.store.current_rev))

    # Only these methods change a watcher's state and min_rev.

    def _place(self, watcher: Watcher, min_rev: int) -> None:
        """Assign the state of a watcher that has all its events below min_rev."""
        if min_rev > self.store.current_rev:
            self._move(watcher, State.SYNCED, min_rev)
        else:
            self._move(watcher, State.VICTIM if watcher.queue.full else State.UNSYNCED, min_rev)

    def _place_all(self) -> None:
        """Reassign every watcher's state from its own min_rev.

        Needed when the synced watchers can no longer all resume at one revision. That is rare, and
        costs about 10 us per watcher.
        """
        reached = self._synced_rev + 1
        places = [(watcher, max(watcher.min_rev, reached)) for watcher in self._synced]
        places += [(watcher, watcher.min_rev) for watcher in self._unsynced]
        self._synced_rev = self.store.current_rev
        for watcher, min_rev in places:
            self._place(watcher, min_rev)

    def _move(self, watcher: Watcher, state: State, min_rev: int) -> None:
        assert min_rev >= watcher.min_rev, f"min_rev from {watcher.min_rev} down to {min_rev}"
        queue = watcher.queue
        queue.lagging -= watcher.state in (State.UNSYNCED, State.VICTIM)
        if watcher.state is State.SYNCED:
            self._synced.remove(watcher)
            queue.ahead.pop(watcher.serial, None)
            if not self.watched:
                self._synced_rev = self.store.current_rev
        elif watcher.state is State.UNSYNCED:
            self._unsynced.remove(watcher)
        elif watcher.state is State.VICTIM:
            del queue.victims[watcher.serial]
        watcher.state = state
        watcher.min_rev = min_rev
        queue.lagging += state in (State.UNSYNCED, State.VICTIM)
        if state is State.SYNCED:
            self._synced.add(watcher)
            if watcher.is_ahead_of(self.store.current_rev):
                queue.ahead[watcher.serial] = watcher
        elif state is State.UNSYNCED:
            self._unsynced.add(watcher)
            self._request_catch_up()
        elif state is State.VICTIM:
            queue.victims[watcher.serial] = watcher

    # Events from new writes

    def _write_ended(self, txn: WriteTxn) -> None:
        """Deliver a write's events. The store calls this once the write's revision is current."""
        revision = txn.revision
        if not self.watched:
            self._synced_rev = revision
            return
        if self._synced_rev < revision - 1 or len(txn.changes) > self.limits.slice_rows:
            self._request_catch_up()
            return
        batch = None
        if any(self._synced.find(change.key) for change in txn.changes):
            batch = EventBatch(self.store, self._synced, revision, self.limits)
            batch.add(txn.changes)
            batch.end = revision + 1
            if batch.watchers > self.limits.slice_watchers or not batch.read_previous():
                self._request_catch_up()
                return
        self._synced_rev = revision
        if batch is not None:
            self._deliver(batch)

    def _deliver(self, batch: EventBatch) -> bool:
        """Deliver to the next slice of synced watchers, and return True when all are served.

        A watcher whose queue cannot take its events stops being synced.
        """
        recipients, end = batch.next_recipients(), batch.end
        for watched, watcher in recipients:
            if watcher.state is not State.SYNCED:
                continue  # It ended after the delivery began.
            reached = self._enqueue(watcher, watched, batch)
            if reached < end:
                self._place(watcher, reached)
            elif end > watcher.min_rev:
                # Avoid duplicates if the delivery restarts.
                watcher.min_rev = end
        return len(recipients) < self.limits.slice_watchers

    def _enqueue(self, watcher: Watcher, watched: WatchedRange, batch: EventBatch) -> int:
        """Queue a batch's events for one watcher. Return the revision below which it now has all
        of its events.
        """
        notice, end = batch.share(watched, watcher), batch.end
        if notice is None:
            return end
        queue, watch_id = watcher.queue, watcher.watch_id
        if not queue.admit(notice, self._on_room):
            return max(watcher.min_rev, batch.start)
        fragment = watcher.fragment and notice.size > self.limits.fragment_bytes
        queue.push(WatchMessage(watch_id, notice.revision, notice, fragment=fragment))
        watcher.quiet = False
        self._events_total += len(notice.events)
        return end

    # Events from history

    def _next_batch(self) -> EventBatch | None:
        """Return the next part of history to read, or None.

        A batch in progress continues if it is still needed. Otherwise synced watchers go first; the
        rest do not wait long, because reading is faster than writing.
        """
        store, batch, compacted = self.store, self._batch, self.store.compact_rev
        # If the last synced watcher has ended, their batch is obsolete: the next one to join starts
        # at the current revision.
        starts = self._synced_rev + 1 if batch and batch.group is self._synced else None
        if batch is not None and batch.start >= compacted and starts in (None, batch.start):
            return batch
        if not self.up_to_date:
            return EventBatch(store, self._synced, self._synced_rev + 1, self.limits)
        if not self._unsynced or self._unsynced.first().min_rev < compacted:
            return None
        return EventBatch(store, *self._unsynced.next_group(store.current_rev), self.limits)

    def _replay(self, batch: EventBatch) -> None:
        """Deliver to unsynced watchers. Any watcher that has caught up becomes synced."""
        for watcher in batch.group:
            if watcher.state is State.UNSYNCED and watcher.min_rev < batch.end:
                reached = self._enqueue(watcher, batch.group.range_of(watcher), batch)
                self._place(watcher, reached)

    def _cancel_compacted(self) -> None:
        """Cancel watchers whose next events are compacted. If the queue is full, the watcher
        becomes a victim and is canceled later.
        """
        compacted = self.store.compact_rev
        for _ in range(self.limits.batch_watchers):
            if not self._unsynced or self._unsynced.first().min_rev >= compacted:
                return
            watcher = self._unsynced.first()
            if watcher.queue.full:
                self._place(watcher, watcher.min_rev)
            else:
                last = WatchMessage(watcher.watch_id, 0, canceled=True, compact_revision=compacted)
                self.end(watcher, last)

    def check_invariants(self) -> None:
        self._synced.check_invariants()
        assert self._synced_rev <= self.store.current_rev
        assert self.watched or self.up_to_date
        assert all(watcher.state is State.SYNCED for watcher in self._synced)
        self._unsynced.check_invariants()
        for queue in self._queues:
            queue.check_invariants()
        assert self.status().watchers == sum(len(queue.watchers) for queue in self._queues)
