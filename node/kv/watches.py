"""Watches: decides when watch streams send their responses, and when slow streams read history.

    write ends ─► response in a stream's queue ─► stream marked ─► flushed soon ─► client

A watcher reports the changes of some keys to a client. A stream has the watchers of one client
connection, and a queue of responses. To flush a stream is to send the responses in its queue.

Writes must not wait for watchers. So a write only marks the streams that have something to send,
and they are flushed afterwards. While a client does not read, its stream is not flushed. When the
stream's queue is full, further events are not queued, but read from history later.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from itertools import islice
from typing import Protocol

from esker.mvcc.errors import Compacted
from esker.mvcc.kv import Notice, WatchMessage, WatchOptions
from esker.mvcc.store import Store
from esker.mvcc.watch.watch_stream import WatchStream
from esker.mvcc.watch.watchable_store import WatchableStore
from esker.mvcc.watch.watcher import Limits
from esker.node.api.errors import StoppedWaiting
from esker.node.replication.replica import Replica

FLUSH_STREAMS = 200
FLUSH_BYTES = 4 << 20
"""One turn of the event loop flushes at most so many streams, or so many bytes. This takes a few
milliseconds.
"""

PROGRESS_STREAMS = 500
"""The number of streams that get a progress notification in one turn of the event loop."""

PROGRESS_MS = 600_000
PROGRESS_MS_MIN = 100


class Receiver(Protocol):
    """Sends the responses of one stream to its client."""

    @property
    def full(self) -> bool:
        """Whether the client does not read fast enough. Then the responses stay in the queue
        until `Subscription.resume` is called.
        """

    def flush(self) -> int:
        """Take some responses from the stream and send them. Return about how many bytes they
        had.
        """


class Subscription:
    """One stream and its receiver. `Watches` flushes it when there is something to send.

    `_held` is true if the newest flush was postponed until `resume` is called.
    """

    __slots__ = ("_held", "_receiver", "_watches", "stream")

    def __init__(self, watches: Watches, receiver: Receiver) -> None:
        self._watches = watches
        self._receiver: Receiver | None = receiver
        self._held = False
        self.stream = WatchStream(watches.store, lambda: watches.mark(self))

    def flush(self) -> int:
        receiver, stream = self._receiver, self.stream
        if receiver is None:
            return 0
        self._held = receiver.full
        if self._held:
            return 0
        size = receiver.flush()
        if stream.pending:
            self._watches.mark(self)
        return size

    def resume(self) -> None:
        """Flush the stream if that was postponed, because the client reads again."""
        if self._held:
            self._held = False
            self._watches.mark(self)

    def flush_again(self) -> None:
        """Flush the stream in one of the next turns of the event loop, also without a response."""
        self._watches.mark(self)

    def close(self) -> None:
        """End all watchers and free the stream. A second call does nothing."""
        if self._receiver is not None:
            self._receiver = None
            self._watches.forget(self)


class Watches:
    """The watch streams of one member.

    - `_open`: all subscriptions.
    - `_marked`: the subscriptions that have responses to send, in the order of their first
      response.
    - `_scheduled`: whether the next turn of the event loop flushes marked subscriptions. It is true
      whenever there are any.
    - `_closing`: the streams whose watchers are being ended.
    - `_behind`: an event that is set while watchers have history to read.
    - `_own`: the events that wake those parts of this member which call `notices`.
    """

    def __init__(
        self,
        replica: Replica,
        *,
        call_soon: Callable[..., object],
        progress_ms: int = 0,
        jitter: float = 0.0,
        limits: Limits | None = None,
    ) -> None:
        """`jitter`, from 0 to 1, differs between members. So they do not all send progress
        notifications at the same moment.
        """
        self._replica = replica
        self._behind = asyncio.Event()
        self.store = WatchableStore(replica.store, limits, on_behind=self._behind.set)
        interval_ms = max(progress_ms or PROGRESS_MS, PROGRESS_MS_MIN)
        self.progress_seconds = interval_ms / 1e3 * (1 + jitter / 10)
        self._call_soon = call_soon
        self._open: dict[Subscription, None] = {}
        self._marked: dict[Subscription, None] = {}
        self._scheduled = False
        self._closing: deque[WatchStream] = deque()
        self._stamp: object = None
        self._own: set[asyncio.Event] = set()
        self._stopping = False
        replica.store_observers.append(self.attach)

    @property
    def paused(self) -> bool:
        """Whether a snapshot is replacing the store. History cannot be read meanwhile."""
        return self._replica.installing

    def subscribe(self, receiver: Receiver) -> Subscription:
        """Open a stream for `receiver`. The caller must close the subscription."""
        subscription = Subscription(self, receiver)
        self._open[subscription] = None
        return subscription

    def forget(self, subscription: Subscription) -> None:
        """Close the stream of a subscription. To end 100,000 watchers takes 0.4 s, so they end in
        slices. Streams that close at the same time do so one after the other.
        """
        self._open.pop(subscription, None)
        self._marked.pop(subscription, None)
        self._closing.append(subscription.stream)
        if len(self._closing) == 1:
            self._close_streams()

    def _close_streams(self) -> None:
        """Close the next stream, or a part of it if it has very many watchers."""
        if self._closing[0].close():
            self._closing.popleft()
        if self._closing:
            self._call_soon(self._close_streams)

    def mark(self, subscription: Subscription) -> None:
        """Flush the subscription in one of the next turns of the event loop. Writes call this."""
        self._marked[subscription] = None
        self._schedule()

    def sweep(self, stamp: object) -> None:
        """Flush every stream if `stamp` differs from the `stamp` of the previous call. Call this
        often.

        The stamp changes when permissions change. Then each receiver has to check whether its
        watchers may continue, also if there is no response to send.
        """
        if stamp != self._stamp:
            self._stamp = stamp
            for subscription in self._open:
                self.mark(subscription)

    def _schedule(self) -> None:
        if not self._scheduled:
            self._scheduled = True
            self._call_soon(self._flush)

    def _flush(self) -> None:
        self._scheduled = False
        size = 0
        for subscription in list(islice(self._marked, FLUSH_STREAMS)):
            self._marked.pop(subscription, None)
            size += subscription.flush()
            if size > FLUSH_BYTES:
                break
        if self._marked:
            self._schedule()

    def attach(self, store: Store) -> None:
        """Use the store that has replaced the old store after a snapshot. History can be read
        again.
        """
        self.store.attach(store)
        self._behind.set()

    async def run(self) -> None:
        """Read history for slow watchers, and send progress notifications, until the task is
        cancelled.
        """
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._catch_up())
            tasks.create_task(self._notify_progress())

    async def _catch_up(self) -> None:
        while True:
            await self._behind.wait()
            self._behind.clear()
            if not self.paused and self.store.catch_up():
                self._behind.set()
            # Let other tasks run between two slices of history.
            await asyncio.sleep(0)

    async def _notify_progress(self) -> None:
        while True:
            await asyncio.sleep(self.progress_seconds)
            for number, subscription in enumerate(list(self._open)):
                subscription.stream.notify_progress()
                if number % PROGRESS_STREAMS == PROGRESS_STREAMS - 1:
                    await asyncio.sleep(0)

    # -- watches of the member itself

    async def notices(self, *watchers: WatchOptions) -> AsyncGenerator[Notice, None]:
        """Yield the events of these watchers. Close the generator to end the watchers.

        Raises Compacted when history is compacted before it is read, StoppedWaiting when the member
        stops, and ValueError with the reason when a watcher cannot begin.
        """
        ready = asyncio.Event()
        stream = WatchStream(self.store, ready.set)
        self._own.add(ready)
        try:
            for options in watchers:
                stream.watch(options)
            while not self._stopping:
                await ready.wait()
                ready.clear()
                while stream.pending:
                    for response in stream.take():
                        if response.canceled:
                            raise _reason_to_end(response)
                        if response.notice is not None:
                            yield response.notice
            raise StoppedWaiting
        finally:
            self._own.discard(ready)
            stream.close()

    async def first(self, *watchers: WatchOptions) -> Notice:
        """Return the first events of any of these watchers.

        If `start_rev` is the revision of an earlier read plus 1, these are the first events since
        that read. Raises the same errors as `notices`.
        """
        async with aclosing(self.notices(*watchers)) as notices:
            return await anext(notices)

    def stop(self) -> None:
        """End all calls of `notices` and `first`, also future calls, because the member stops."""
        self._stopping = True
        for ready in self._own:
            ready.set()


def _reason_to_end(response: WatchMessage) -> Exception:
    if response.compact_revision:
        return Compacted(0, response.compact_revision)
    return ValueError(response.cancel_reason)
