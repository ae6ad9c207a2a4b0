"""Decides when watch streams send their responses, and when slow watchers read history.

    write ends ─► response in a stream's queue ─► stream marked ─► flushed after apply ─► client

Writes never wait for watchers: a write only marks the streams that have something to send. A stream
is not flushed while its client is not reading. Once its queue is full, or the memory budget has no
room, events are no longer queued, and its watchers read them from history later.
"""

from __future__ import annotations

import asyncio
from abc import abstractmethod
from collections import OrderedDict
from collections.abc import Callable, Iterator
from typing import Final

from mypy_extensions import mypyc_attr
from prometheus_client import Metric
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily

from esker.mvcc.store import Store
from esker.mvcc.watch.watch_stream import WatchStream
from esker.mvcc.watch.watchable_store import WatchableStore
from esker.mvcc.watch.watcher import Limits, Meter
from esker.node.kv.internal_watches import InternalWatches
from esker.node.replication.replica import Replica
from esker.node.runtime.feature import Feature, run_together
from esker.node.runtime.memory import Account, Hold
from esker.node.runtime.scheduler import Scheduler
from esker.node.runtime.sessions import Session

PROGRESS_MS: Final = 600_000
PROGRESS_MS_MIN: Final = 100


@mypyc_attr(allow_interpreted_subclasses=True)
class Receiver(Session):
    """The session that sends the responses of one stream to its client."""

    @property
    @abstractmethod
    def full(self) -> bool:
        """Whether the client is falling behind. Responses wait for `Subscription.resume`."""

    @abstractmethod
    def flush(self, is_last: bool) -> None:
        """Take some responses from the stream and send them. With `is_last`, no other stream has
        any that could share the write.
        """


class _AccountMeter(Meter):
    """Charges a watch stream to a client's account."""

    __slots__ = ("_hold",)

    def __init__(self, account: Account) -> None:
        self._hold = Hold(account)

    def charge(self, size: int) -> None:
        self._hold.account.charge(size)

    def try_resize(self, size: int) -> bool:
        return self._hold.try_resize(size)

    def wait(self, size: int, granted: Callable[[], None]) -> None:
        self._hold.wait(size, granted)

    def resize(self, size: int) -> None:
        self._hold.stop_waiting()
        self._hold.resize(size)


class Subscription:
    """A stream and its receiver. `_postponed`: the last flush found the receiver full."""

    __slots__ = ("_postponed", "_receiver", "_watches", "stream")

    def __init__(self, watches: Watches, receiver: Receiver) -> None:
        self._watches = watches
        self._receiver: Receiver | None = receiver
        self._postponed = False
        self.stream = watches.open_stream(watches.scheduler.client, self.mark)

    def flush(self, is_last: bool) -> None:
        receiver = self._receiver
        if receiver is None:
            return
        self._postponed = receiver.full
        if not self._postponed:
            receiver.flush(is_last)
            if self.stream.pending:
                self.mark()

    def resume(self) -> None:
        """Flush the stream if that was postponed."""
        if self._postponed:
            self._postponed = False
            self.mark()

    def mark(self) -> None:
        """Flush the stream soon."""
        self._watches.mark(self)

    def close(self) -> None:
        """End all watchers and free the stream. Idempotent."""
        if self._receiver is not None:
            self._receiver = None
            self._watches.remove(self)


class Watches(Feature):
    """The watch streams of one member.

    - `_marked`: the subscriptions that have something to send, oldest first.
    - `_scheduled`: `_flush` is queued. True whenever a subscription is marked, except while
      entries are being applied.
    - `_behind`: set while some watcher has history to read.
    """

    def __init__(
        self,
        replica: Replica,
        *,
        scheduler: Scheduler,
        progress_ms: int = 0,
        jitter: float = 0.0,
        limits: Limits | None = None,
    ) -> None:
        """`jitter`, from 0 to 1, keeps members from sending progress notifications in step."""
        self._replica = replica
        self._behind = asyncio.Event()
        self.store = WatchableStore(replica.store, limits, on_behind=self._behind.set)
        interval_ms = max(progress_ms or PROGRESS_MS, PROGRESS_MS_MIN)
        self.progress_seconds = interval_ms / 1e3 * (1 + jitter / 10)
        self.scheduler = scheduler
        self._open: dict[Subscription, None] = {}
        self._marked: OrderedDict[Subscription, None] = OrderedDict()
        self._take_oldest = self._marked.popitem
        self._scheduled = False
        self._auth_state: object = None
        self.internal = InternalWatches(
            lambda ready: self.open_stream(scheduler.task_client, ready)
        )
        replica.store_observers.append(self.attach)
        replica.index_observers.append(self._applied)

    @property
    def paused(self) -> bool:
        """Whether a snapshot is replacing the store, so that history cannot be read."""
        return self._replica.installing

    def open_stream(self, account: Account | None, on_ready: Callable[[], None]) -> WatchStream:
        meter = None if account is None else _AccountMeter(account)
        return WatchStream(self.store, on_ready, meter)

    def subscribe(self, receiver: Receiver) -> Subscription:
        """Open a stream for the scheduler's current client. The caller must close it."""
        subscription = Subscription(self, receiver)
        self._open[subscription] = None
        return subscription

    def remove(self, subscription: Subscription) -> None:
        """Close a subscription's stream, in slices: ending 100,000 watchers takes 0.4 s."""
        self._open.pop(subscription, None)
        self._marked.pop(subscription, None)
        self.scheduler.run_steps(None, iter(subscription.stream.close, True))

    def mark(self, subscription: Subscription) -> None:
        """Flush the subscription soon. Safe to call during a write."""
        self._marked[subscription] = None
        if not (self._scheduled or self._replica.is_applying):
            self._scheduled = True
            self.scheduler.later(None, self._flush)

    def _applied(self, _index: int) -> None:
        """Begin to flush at once, which saves a lone event two loop iterations."""
        if self._marked and not self._scheduled:
            self._scheduled = True
            try:
                self._flush()
            except Exception as error:  # Like that of any callback, it must not stop Raft.
                context = {"message": "could not flush a watch stream", "exception": error}
                asyncio.get_running_loop().call_exception_handler(context)

    def is_watched(self) -> bool:
        return self.store.watched

    def sweep(self) -> None:
        """Flush every stream if users or roles have changed since the last call, so that idle
        streams recheck their permissions too.
        """
        auth = self._replica.applier.auth
        if (auth.enabled, auth.revision) != self._auth_state:
            self._auth_state = auth.enabled, auth.revision
            for subscription in self._open:
                self.mark(subscription)

    def _flush(self) -> None:
        marked = self._marked
        try:
            for _ in range(len(marked)):
                self._take_oldest(False)[0].flush(not marked)
                if not marked or self.scheduler.should_yield():
                    break
        finally:
            self._scheduled = bool(marked)
            if marked:
                self.scheduler.later(None, self._flush)

    def attach(self, store: Store) -> None:
        """Switch to the store that a snapshot has installed."""
        self.store.attach(store)
        self._behind.set()

    async def run(self) -> None:
        """Read history for slow watchers and send progress notifications, until canceled."""
        await run_together(self._catch_up(), self._notify_progress())

    def metrics(self) -> Iterator[Metric]:
        name, watches = "etcd_debugging_mvcc_", self.store.status()
        yield GaugeMetricFamily(name + "watcher_total", "Number of watchers.", watches.watchers)
        yield GaugeMetricFamily(
            name + "watch_stream_total", "Number of watch streams.", watches.streams
        )
        yield GaugeMetricFamily(
            name + "slow_watcher_total", "Lagging watchers.", watches.slow_watchers
        )
        yield CounterMetricFamily(
            name + "events_total", "Events sent to watchers.", watches.events_total
        )
        yield GaugeMetricFamily(
            name + "pending_events_total", "Events waiting to be sent.", watches.pending_events
        )

    async def _catch_up(self) -> None:
        while True:
            await self._behind.wait()
            self._behind.clear()
            if not self.paused and self.store.catch_up():
                self._behind.set()
            await asyncio.sleep(0)  # One slice of history per loop iteration.

    async def _notify_progress(self) -> None:
        while True:
            await asyncio.sleep(self.progress_seconds)
            finished = asyncio.Event()
            self.scheduler.run_steps(None, self._progress_steps(finished))
            await finished.wait()

    def _progress_steps(self, finished: asyncio.Event) -> Iterator[None]:
        for subscription in list(self._open):
            if subscription in self._open:
                subscription.stream.notify_progress()
            yield
        finished.set()
