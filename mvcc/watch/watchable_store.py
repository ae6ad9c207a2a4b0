"""WatchableStore: delivers every matching event to each watcher once, in order.

A watcher is one watch of a client, and an event is one change of a key. The responses of all
watchers of one client wait in a queue until they are sent. Until it ends, a watcher is in one of
three states:

- synced: it gets its events directly from each write.
- unsynced: it has missed events, and reads them from history.
- victim: it has missed events, and waits until its queue has room again.

    write ends ─► synced watchers that match ─► their queues ─► taken by the client's stream
                                  queue full ─► victim ─► (queue taken) unsynced
    watch from the past ─► unsynced ─► catch_up() reads history ─► synced

A watcher got every matching event with revision < min_rev, and an unsynced watcher or a victim got
none from min_rev on.

This module has no clock and no task. The caller decides when to call `catch_up`. A watcher that has
missed events keeps none of them in memory.

A write may match 100,000 watchers, and one stream may have as many. So each function serves a
limited number of them at once, and `catch_up` serves the next ones.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import islice
from typing import NamedTuple

from msgspec.structs import replace

from esker.mvcc.kv import WatchMessage, WatchOptions
from esker.mvcc.store import Store
from esker.mvcc.txn import WriteTxn
from esker.mvcc.watch.event_batch import EventBatch
from esker.mvcc.watch.unsynced import UnsyncedWatchers
from esker.mvcc.watch.watcher import Limits, ResponseQueue, State, Watcher
from esker.mvcc.watch.watcher_group import WatchedRange, WatcherGroup


class WatchStatus(NamedTuple):
    """The numbers for metrics. `slow_watchers` are unsynced or victims. `pending_events` are in
    a queue and not sent yet.
    """

    streams: int
    watchers: int
    slow_watchers: int
    events_total: int
    pending_events: int


class WatchableStore:
    """The watches of one store. After a snapshot, `attach` connects them to the new store.

    - Each watcher is in `_synced`, in `_unsynced` or among the victims of its queue, according to
      its state.
    - `_synced_rev`: the synced watchers got all their events up to this revision. Usually it is the
      store's current revision. After a write with very many changes or watchers it is lower, until
      `catch_up` has read these changes from history and delivered them. To do that at once would
      stop the event loop for too long.
    - `_batch`: the part of history that `catch_up` is reading.
    - `_noted`: `on_behind()` was called since the last `catch_up`.

    `on_behind()` is called once when `catch_up` has something to do. The call comes from inside the
    write or the request that caused it. So it must not call `catch_up` itself, but only note that
    it is needed.
    """

    def __init__(
        self, store: Store, limits: Limits | None = None, *, on_behind: Callable[[], None]
    ) -> None:
        self.store = store
        self.limits = limits or Limits()
        self._on_behind = on_behind
        self._queues: dict[ResponseQueue, None] = {}
        self._synced = WatcherGroup()
        self._unsynced = UnsyncedWatchers(self.limits)
        self._synced_rev = store.current_rev
        self._batch: EventBatch | None = None
        self._begun = self._events_total = 0
        self._noted = False
        store.observe(self._write_ended)

    def attach(self, store: Store) -> None:
        """Use another store, because a snapshot has replaced the old one. Each watcher continues
        at its min_rev: it gets the events that it has missed, and none a second time.
        """
        older = store.current_rev < self.store.current_rev
        self.store = store
        self._batch = None
        store.observe(self._write_ended)
        if older or not self.watched:
            self._place_all()
        if self.behind:
            self._note_behind()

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
        """Whether there is a synced watcher, which needs the events of the next write."""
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
            self.answer_progress(queue)
        self._noted = self.behind
        return self._noted

    def _note_behind(self) -> None:
        if not self._noted:
            self._noted = True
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

    # The calls of a stream (mvcc/watch/watch_stream.py)

    def open(self, on_ready: Callable[[], None]) -> ResponseQueue:
        """Return a queue for the watchers of a new stream."""
        queue = ResponseQueue(self.limits, on_ready)
        self._queues[queue] = None
        return queue

    def close(self, queue: ResponseQueue) -> bool:
        """End the watchers of the queue without a response, and free their memory. Return False
        if some are left, because there are very many. Then call this again.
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
        """Begin a watcher. Without a start revision it gets only events of later writes."""
        watcher = queue.watchers[watch_id] = Watcher(queue, watch_id, self._begun, options)
        self._begun += 1
        self._place(watcher, options.start_rev or self.store.current_rev + 1)

    def end(self, watcher: Watcher, canceled: WatchMessage | None = None) -> None:
        """End a watcher in any state. `canceled` is the last response for it. If the client waits
        for a progress response, the next call of `resume` sends it.
        """
        del watcher.queue.watchers[watcher.watch_id]
        if canceled is not None:
            watcher.queue.push(canceled)
        self._move(watcher, State.ENDED, watcher.min_rev)

    def resume(self, queue: ResponseQueue) -> None:
        """Let the victims of a queue continue if it has room again. Call this after responses
        were removed from the queue.
        """
        self._release(queue, self.limits.slice_watchers)
        self.answer_progress(queue)

    def _release(self, queue: ResponseQueue, count: int) -> int:
        """Let at most `count` victims of a queue continue if it has room. Return their number."""
        if queue.full or not queue.victims:
            return 0
        victims = list(islice(queue.victims.values(), count))
        for watcher in victims:
            self._place(watcher, watcher.min_rev)
        if queue.victims:
            self._note_behind()
        return len(victims)

    def answer_progress(self, queue: ResponseQueue) -> None:
        """Queue the progress response that the client asked for, if all watchers of the stream
        have all events up to its revision. If a watcher is ahead of that revision, drop the
        request, as etcd does.
        """
        if queue.progress_due and self.up_to_date and not queue.lagging and not queue.full:
            queue.progress_due = False
            if not queue.is_ahead_of(self.store.current_rev):
                queue.push(WatchMessage(-1, self.store.current_rev))

    # Only these methods change the state and the min_rev of a watcher.

    def _place(self, watcher: Watcher, min_rev: int) -> None:
        """Set the state of a watcher that has all its events before min_rev."""
        if min_rev > self.store.current_rev:
            self._move(watcher, State.SYNCED, min_rev)
        else:
            self._move(watcher, State.VICTIM if watcher.queue.full else State.UNSYNCED, min_rev)

    def _place_all(self) -> None:
        """Set the state of every watcher again, each with its own min_rev.

        This is needed when the synced watchers no longer continue at the same revision. It is rare,
        and takes about 10 us for each watcher.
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
        if watcher.state == State.SYNCED:
            self._synced.remove(watcher)
            queue.ahead.pop(watcher.serial, None)
            if not self.watched:
                self._synced_rev = self.store.current_rev
        elif watcher.state == State.UNSYNCED:
            self._unsynced.remove(watcher)
        elif watcher.state == State.VICTIM:
            del queue.victims[watcher.serial]
        watcher.state = state
        watcher.min_rev = min_rev
        queue.lagging += state in (State.UNSYNCED, State.VICTIM)
        if state == State.SYNCED:
            self._synced.add(watcher)
            if watcher.is_ahead_of(self.store.current_rev):
                queue.ahead[watcher.serial] = watcher
        elif state == State.UNSYNCED:
            self._unsynced.add(watcher)
            self._note_behind()
        elif state == State.VICTIM:
            queue.victims[watcher.serial] = watcher

    # Events of new writes

    def _write_ended(self, txn: WriteTxn) -> None:
        """Deliver the events of a write. The store calls this when the transaction's revision
        has become the current one.
        """
        revision = txn.revision
        if not self._synced:
            self._synced_rev = revision
            return
        if self._synced_rev < revision - 1 or txn.count > self.limits.slice_rows:
            self._note_behind()
            return
        batch = None
        if any(map(self._synced.find, txn.changed_keys())):
            batch = EventBatch(self.store, self._synced, revision, self.limits)
            batch.add(txn.changes())
            batch.end = revision + 1
            if batch.watchers > self.limits.slice_watchers or not batch.read_previous():
                self._note_behind()
                return
        self._synced_rev = revision
        if batch is not None:
            self._deliver(batch)

    def _deliver(self, batch: EventBatch) -> bool:
        """Give the next synced watchers their events. Return True when all watchers have them. A
        watcher that cannot get all of its events is no longer synced.
        """
        recipients, synced, end = batch.next_recipients(), State.SYNCED, batch.end
        for watched, watcher in recipients:
            if watcher.state != synced:
                continue  # It has ended since the delivery began.
            reached = self._give(watcher, watched, batch)
            if reached < end:
                self._place(watcher, reached)
            elif end > watcher.min_rev:
                # If the delivery begins again, this watcher must not get these events twice.
                watcher.min_rev = end
        return len(recipients) < self.limits.slice_watchers

    def _give(self, watcher: Watcher, watched: WatchedRange, batch: EventBatch) -> int:
        """Queue the events of a batch for one watcher. Afterwards the watcher has all its events
        below the returned revision.
        """
        notice, end = batch.share(watched, watcher), batch.end
        if notice is None:
            return end
        queue, watch_id = watcher.queue, watcher.watch_id
        if queue.full:
            return max(watcher.min_rev, batch.start)
        response = WatchMessage(watch_id, notice.revision, notice)
        if watcher.fragment and notice.size > self.limits.fragment_bytes:
            response = replace(response, fragment=True)
        queue.push(response)
        watcher.quiet = False
        self._events_total += len(notice.events)
        return end

    # Events from history

    def _next_batch(self) -> EventBatch | None:
        """Return the part of history to read next, or None.

        A part that was begun is continued if it is still needed. Otherwise the synced watchers come
        first. The others do not wait long, because reading is faster than writing.
        """
        store, batch, compacted = self.store, self._batch, self.store.compact_rev
        # If the last synced watcher has ended since then, the begun batch is no longer needed. The
        # next synced watcher starts at the current revision.
        starts = self._synced_rev + 1 if batch and batch.group is self._synced else None
        if batch is not None and batch.start >= compacted and starts in (None, batch.start):
            return batch
        if not self.up_to_date:
            return EventBatch(store, self._synced, self._synced_rev + 1, self.limits)
        if not self._unsynced or self._unsynced.first().min_rev < compacted:
            return None
        return EventBatch(store, *self._unsynced.next_group(store.current_rev), self.limits)

    def _replay(self, batch: EventBatch) -> None:
        """Give unsynced watchers their events. A watcher that now has all events becomes synced."""
        for watcher in batch.group:
            if watcher.state == State.UNSYNCED and watcher.min_rev < batch.end:
                reached = self._give(watcher, batch.group.range_of(watcher), batch)
                self._place(watcher, reached)

    def _cancel_compacted(self) -> None:
        """End the watchers whose next events are compacted. If the queue of such a watcher is
        full, the watcher becomes a victim and ends later.
        """
        compacted = self.store.compact_rev
        for _ in range(self.limits.batch_watchers):
            if not self._unsynced or self._unsynced.first().min_rev >= compacted:
                return
            watcher = self._unsynced.first()
            if watcher.queue.full:
                self._place(watcher, watcher.min_rev)
            else:
                self.end(watcher, WatchMessage(watcher.watch_id, 0, None, False, True, compacted))

    def check_invariants(self) -> None:
        """Assert the rules in the class docstring."""
        self._synced.check_invariants()
        assert self._synced_rev <= self.store.current_rev
        assert self.watched or self.up_to_date
        assert all(watcher.state == State.SYNCED for watcher in self._synced)
        self._unsynced.check_invariants()
        for queue in self._queues:
            queue.check_invariants()
        assert self.status().watchers == sum(len(queue.watchers) for queue in self._queues)
