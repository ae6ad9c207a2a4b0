"""One client's watch stream: takes its requests and produces the responses to send."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Final

from esker.mvcc.kv import Notice, WatchMessage, WatchOptions
from esker.mvcc.tree_index import Span
from esker.mvcc.watch.watchable_store import WatchableStore
from esker.mvcc.watch.watcher import Meter, State

EMPTY_RANGE: Final = "mvcc: watcher range is empty"
DUPLICATE_ID: Final = "mvcc: duplicate watch ID provided on the WatchStream"
COMPACTED: Final = "etcdserver: mvcc: required revision has been compacted"


class WatchStream:
    """The watchers on one stream. Responses to requests are queued along with events.

    `on_ready()` is called when there are responses to send. It runs inside the write or request
    that produced them, so it must only schedule the sending.
    """

    def __init__(
        self, watches: WatchableStore, on_ready: Callable[[], None], meter: Meter | None = None
    ) -> None:
        self._watches = watches
        self._queue = watches.open(on_ready, meter)
        self._next_id = 0

    def __len__(self) -> int:
        """Return the number of active watchers."""
        return len(self._queue.watchers)

    @property
    def pending(self) -> bool:
        """Whether the queue has responses to send."""
        return len(self._queue) > 0

    @property
    def full(self) -> bool:
        """Whether the queue accepts no more events until `take` is called."""
        return self._queue.full

    def watch_ids(self) -> list[int]:
        """Return the IDs of the active watchers."""
        return list(self._queue.watchers)

    def watched(self, watch_ids: Iterable[int]) -> list[tuple[int, bytes, bytes]]:
        """Return (watch ID, key, range_end) for those of these watchers that are active."""
        found = [self._queue.watchers.get(watch_id) for watch_id in watch_ids]
        return [(each.watch_id, each.key, each.range_end) for each in found if each is not None]

    def lags(self) -> Iterator[tuple[bytes, bytes, int]]:
        """Yield (key, range_end, lag) for each watcher. The lag is the number of revisions from the
        oldest that it has yet to be sent, to the current one. The stream may change meanwhile.
        """
        queued = self._queue.oldest_revisions()
        following = self._watches.store.current_rev + 1
        for each in list(self._queue.watchers.values()):
            if each.state is not State.ENDED:
                unread = following if each.state is State.SYNCED else each.min_rev
                yield (
                    each.key,
                    each.range_end,
                    max(0, following - queued.get(each.watch_id, unread)),
                )

    def watch(self, options: WatchOptions) -> int:
        """Create a watcher and return its ID, or -1 if the request is rejected.

        A `created` response precedes any event. On rejection it is also `canceled` and gives the
        reason: an empty range, a duplicate ID or a negative start revision.
        """
        reason = self._rejection_reason(options)
        if reason:
            self.reject(reason)
            return -1
        watch_id = options.watch_id or self._free_id()
        revision = self._watches.store.current_rev
        self._queue.push(WatchMessage(watch_id, revision, created=True))
        self._watches.begin(self._queue, watch_id, options)
        return watch_id

    def reject(self, reason: str) -> None:
        """Reject a create request with a response that is both `created` and `canceled`."""
        revision = self._watches.store.current_rev
        self._queue.push(
            WatchMessage(-1, revision, created=True, canceled=True, cancel_reason=reason)
        )

    def _rejection_reason(self, options: WatchOptions) -> str:
        if options.start_rev < 0:
            return COMPACTED
        if Span(options.key or b"\x00", options.range_end).empty:
            return EMPTY_RANGE
        if options.watch_id in self._queue.watchers and options.watch_id:
            return DUPLICATE_ID
        return ""

    def _free_id(self) -> int:
        while self._next_id in self._queue.watchers:
            self._next_id += 1
        self._next_id += 1
        return self._next_id - 1

    def cancel(self, watch_id: int, reason: str = "") -> bool:
        """End a watcher and queue a `canceled` response. Return False if the ID is unknown."""
        watcher = self._queue.watchers.get(watch_id)
        if watcher is None:
            return False
        revision = self._watches.store.current_rev
        canceled = WatchMessage(watch_id, revision, canceled=True, cancel_reason=reason)
        self._watches.end(watcher, canceled)
        return True

    def revoke(self, reasons: Mapping[int, str]) -> None:
        """Cancel watchers that the client is no longer permitted, dropping their queued events."""
        self._queue.drop_events(reasons.keys())
        for watch_id, reason in reasons.items():
            self.cancel(watch_id, reason)
        self._watches.resume(self._queue)

    def request_progress(self) -> None:
        """Request a progress response (watch ID -1) for the whole stream.

        It is queued once every watcher on the stream has all events up to its revision and the
        queue has room; requests made until then share one response. There is no response if a
        watcher starts at a revision that the store has not reached.
        """
        self._queue.progress_due = True
        self._watches.respond_to_progress(self._queue)

    def notify_progress(self) -> None:
        """Queue a progress response for each synced `progress_notify` watcher that has had no
        events since the last call, unless it is ahead of the store.

        Nothing is queued while the queue is full or a large write's events are still being read.
        """
        revision = self._watches.store.current_rev
        for watcher in self._queue.watchers.values() if self._watches.up_to_date else ():
            if watcher.progress_notify and watcher.state is State.SYNCED and not self.full:
                if watcher.quiet and not watcher.is_ahead_of(revision):
                    self._queue.push(WatchMessage(watcher.watch_id, revision))
                watcher.quiet = True

    def large_notices(self) -> list[Notice]:
        """Return the large notices that `take` will return whole, for encoding in slices first."""
        return self._queue.large_notices()

    def take(self) -> list[WatchMessage]:
        """Dequeue responses with about 1 MiB of events. `pending` then says if more remain."""
        taken = self._queue.take()
        self._watches.resume(self._queue)
        return taken

    def close(self) -> bool:
        """End the watchers and free the stream. Return False if there were too many for one call;
        the caller must then call again in a later loop iteration.
        """
        return self._watches.close(self._queue)
