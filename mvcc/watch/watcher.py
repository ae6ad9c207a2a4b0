"""Watchers, and the per-stream queue of responses waiting to be sent.

    watcher 0 ─┐
    watcher 1 ─┼─► ResponseQueue ─► take() ─► stream ─► client
    watcher 2 ─┘

The queue is bounded, because a client may read slowly. A full queue accepts no events; its watchers
wait for it to drain and then replay what they missed from history.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable, Collection
from dataclasses import dataclass
from enum import IntEnum
from functools import partial
from typing import Final

from mypy_extensions import mypyc_attr

from esker.mvcc.kv import Notice, WatchMessage, WatchOptions
from esker.mvcc.pairs import StoredEvent

_FIRST_KEY: Final = b"\x00"

_WATCHER_BYTES: Final = 1024
_RESPONSE_BYTES: Final = 128
"""The memory of a watcher without its keys, and of a response without its events."""
UNMETERED_BYTES: Final = 2048
"""A queue up to this size is not reported to its meter. Most queues hold one small event."""


@mypyc_attr(allow_interpreted_subclasses=True)
class Meter:
    """Accounts for the memory of one stream, and can make its events wait."""

    @abstractmethod
    def charge(self, size: int) -> None:
        """Add the memory of a watcher, or give it back if `size` is negative."""

    @abstractmethod
    def resize(self, size: int) -> None:
        """Record the size of the queue, and cancel `wait`."""

    @abstractmethod
    def try_resize(self, size: int) -> bool:
        """Return whether the queue may grow to `size`, and record that size if so."""

    @abstractmethod
    def wait(self, size: int, granted: Callable[[], None]) -> None:
        """Reserve `size` bytes when they become available, then call `granted`."""


@dataclass(frozen=True)
class Limits:
    """Bounds on the memory that watches use and on their work per loop iteration.

    - `queue_bytes`: a stream's queue is full at this many bytes of events; the last notice may
      overshoot. 4 MiB holds 20,000 events of 200 bytes, so at 10,000 writes/s a client can stall
      for two seconds before its watchers fall back to history. 1000 such streams use at most 4 GB,
      less if they share events.
    - `queue_responses`: the queue is also full at this many responses, about 100 bytes each.
    - `batch_watchers`: watchers that share one slice of history, at about 10 us each.
    - `slice_watchers`: watchers served or ended per call, and responses returned per `take`. 2000
      take up to 10 ms.
    - `slice_rows`, `slice_bytes`: history read per call (about 2 ms). `take` also returns about
      `slice_bytes`.
    - `slice_matches`: (event, range) matches per slice. 20,000 take 2 ms.
    - `fragment_bytes`: the message size for a watcher that allows fragments.
    """

    queue_bytes: int = 4 << 20
    queue_responses: int = 4096
    batch_watchers: int = 512
    slice_watchers: int = 2000
    slice_rows: int = 1000
    slice_bytes: int = 1 << 20
    slice_matches: int = 20_000
    fragment_bytes: int = 2 << 20


class State(IntEnum):
    """Whether a watcher has all its events. Only WatchableStore changes the state.

    synced ─ queue full ─► victim ─ queue drained ─► unsynced ─ caught up ─► synced
    """

    ENDED = 0
    SYNCED = 1
    UNSYNCED = 2
    VICTIM = 3


class Watcher:
    """One watch on one stream.

    - `min_rev`: the watcher has received every matching event below it. Set by WatchableStore, and
      never decreases. An unsynced watcher has received nothing from min_rev on; a synced one has
      also received the events of later writes.
    - `start_rev`: the requested start revision, or 0.
    - `state`: see State.
    - `quiet`: no events since the stream's last progress notification.
    - `serial`: unique within the store; gives all watchers a fixed order.
    """

    __slots__ = (
        "fragment",
        "key",
        "min_rev",
        "no_delete",
        "no_put",
        "prev_kv",
        "progress_notify",
        "queue",
        "quiet",
        "range_end",
        "serial",
        "start_rev",
        "state",
        "watch_id",
    )

    def __init__(
        self, queue: ResponseQueue, watch_id: int, serial: int, options: WatchOptions
    ) -> None:
        self.queue = queue
        self.watch_id = watch_id
        self.serial = serial
        self.key = options.key or _FIRST_KEY
        self.range_end = options.range_end
        self.start_rev = options.start_rev
        self.no_put = options.no_put
        self.no_delete = options.no_delete
        self.prev_kv = options.prev_kv
        self.progress_notify = options.progress_notify
        self.fragment = options.fragment
        self.quiet = True
        self.min_rev = 0
        self.state = State.ENDED

    @property
    def size(self) -> int:
        """The approximate memory of this watcher."""
        return _WATCHER_BYTES + len(self.key) + len(self.range_end)

    def is_ahead_of(self, revision: int) -> bool:
        """Whether `revision` is below the watcher's start or below a revision that it has seen.

        Such a revision must not be reported as progress. A client resumes after the last reported
        revision, so one that has reconnected to a lagging member would receive events twice.
        """
        return revision < self.start_rev or revision < self.min_rev - 1


class ResponseQueue:
    """A stream's watchers and its ordered queue of unsent responses.

    - `watchers`: the active watchers by watch ID. WatchableStore maintains this field and the next
      three.
    - `victims`: watchers waiting for room, by serial. `catch_up` releases them while there is room.
    - `ahead`: watchers that may be ahead of the store (`Watcher.is_ahead_of`), by serial.
    - `lagging`: the number of watchers that are not synced.
    - `full`: set when a limit is reached and cleared when the queue is empty. A full queue rejects
      events but still accepts responses to requests.
    - `progress_due`: a progress request is waiting for its response.
    - `_bytes`: the total size of the notices in `_responses`.
    - `_sent`: how many events of the first notice have been taken as fragments.

    `on_ready()` is called when the queue becomes non-empty. It runs inside the write or request
    that produced the response, so it must only schedule `take`, not call it.
    """

    def __init__(
        self, limits: Limits, on_ready: Callable[[], None], meter: Meter | None = None
    ) -> None:
        self.meter = meter
        self._metered = False
        self.watchers: dict[int, Watcher] = {}
        self.victims: dict[int, Watcher] = {}
        self.ahead: dict[int, Watcher] = {}
        self.lagging = 0
        self.full = False
        self.progress_due = False
        self._limits = limits
        self._on_ready = on_ready
        self._responses: list[WatchMessage] = []
        self._bytes = 0
        self._sent = 0

    def __len__(self) -> int:
        return len(self._responses)

    @property
    def events(self) -> int:
        """The number of events that have not been taken."""
        return sum([len(each.notice.events) for each in self._responses if each.notice is not None])

    def oldest_revisions(self) -> dict[int, int]:
        """Return the revision of each watcher's first queued event, by watch ID."""
        return {
            each.watch_id: each.notice.events[0].revision
            for each in reversed(self._responses)
            if each.notice is not None and each.notice.events
        }

    def is_ahead_of(self, revision: int) -> bool:
        """Whether any watcher is ahead of the store's current `revision`. This takes amortized
        constant time, because a client with 100,000 watchers may request progress in a loop.
        """
        while self.ahead:
            serial, watcher = self.ahead.popitem()
            if watcher.is_ahead_of(revision):
                self.ahead[serial] = watcher
                return True
        return False

    def large_notices(self) -> list[Notice]:
        """Return the notices of at least `slice_bytes` that `take` will return unfragmented."""
        limit = self._limits.slice_bytes
        if self._bytes < limit:
            return []
        whole = [response.notice for response in self._responses if not response.fragment]
        return [notice for notice in whole if notice is not None and notice.size >= limit]

    def admit(self, notice: Notice, resume: Callable[[ResponseQueue], None]) -> bool:
        """Return whether there is room for a notice. If the meter says no, the queue becomes full
        until it has been taken or, if it is empty, until the meter grants the memory and `resume`
        is called.
        """
        size = self._bytes + notice.size + _RESPONSE_BYTES * (len(self._responses) + 1)
        if self.full or size <= UNMETERED_BYTES or self.meter is None:
            return not self.full
        self._metered = True
        if self.meter.try_resize(size):
            return True
        self.full = True
        if not self._responses:
            self.meter.wait(size, partial(self._granted, resume))
        return False

    def _granted(self, resume: Callable[[ResponseQueue], None]) -> None:
        self.full = False
        resume(self)

    def _report_size(self) -> None:
        size = self._bytes + _RESPONSE_BYTES * len(self._responses)
        if self.meter is not None and (self._metered or size > UNMETERED_BYTES):
            self._metered = size > 0
            self.meter.resize(size)

    def push(self, response: WatchMessage) -> None:
        """Append a response. If `fragment` is set, `take` splits its events into fragments."""
        responses, notice, limits = self._responses, response.notice, self._limits
        responses.append(response)
        if notice is not None:
            self._bytes += notice.size
        if self._bytes >= limits.queue_bytes or len(responses) >= limits.queue_responses:
            self.full = True
        if notice is None:  # `admit` has reported the size of a notice.
            self._report_size()
        if len(responses) == 1:
            self._on_ready()

    def take(self) -> list[WatchMessage]:
        """Dequeue up to `slice_watchers` responses with about `slice_bytes` of events.

        The rest of a fragmented notice may stay queued for the next call.
        """
        taken, size, whole = self._responses, self._bytes, 0
        few = size < self._limits.slice_bytes and len(taken) <= self._limits.slice_watchers
        if few and not any(each.fragment for each in taken):
            self._responses, self._bytes, self.full = [], 0, False
            if self._metered:
                self._report_size()
            return taken
        taken, size = [], 0
        for response in self._responses[: self._limits.slice_watchers]:
            part = self._next_fragment(response) if response.fragment else response
            taken.append(part)
            if part.fragment:
                break
            whole += 1
            size += 0 if part.notice is None else part.notice.size
            if size >= self._limits.slice_bytes:
                break
        self._keep(self._responses[whole:])
        return taken

    def drop_events(self, watch_ids: Collection[int]) -> None:
        """Drop these watchers' events, even if some fragments have already been sent.

        Progress responses are dropped too, because they promise that all earlier events were sent.
        The stream's progress response is queued again later.
        """
        if self._responses and self._responses[0].watch_id in watch_ids:
            self._sent = 0
        kept = []
        for response in self._responses:
            is_control = response.created or response.canceled
            if response.watch_id == -1 and response.notice is None and not is_control:
                self.progress_due = True
            elif is_control or response.watch_id not in watch_ids:
                kept.append(response)
        self._keep(kept)

    def close(self) -> None:
        """Remove all responses. Do not push to the queue afterwards."""
        self._keep([])
        # Break the reference cycle (queue -> callback -> stream owner -> queue), so that both are
        # freed immediately and not by the garbage collector.
        self._on_ready = lambda: None

    def _next_fragment(self, response: WatchMessage) -> WatchMessage:
        """Return the next fragment of a notice, with at least one event."""
        notice = response.notice
        assert notice is not None, response
        events: list[StoredEvent] = []
        size = 0
        for event in notice.events[self._sent : self._sent + self._limits.slice_rows]:
            event_size = event.size
            if events and size + event_size > self._limits.fragment_bytes:
                break
            events.append(event)
            size += event_size
        self._sent += len(events)
        more = self._sent < len(notice.events)
        if not more:
            self._sent = 0
        part = Notice(notice.revision, events, size)
        return WatchMessage(response.watch_id, response.revision, part, fragment=more)

    def _keep(self, responses: list[WatchMessage]) -> None:
        notices = [response.notice for response in responses if response.notice is not None]
        self._responses = responses
        self._bytes = sum([notice.size for notice in notices])
        self.full = self.full and len(responses) > 0
        self._report_size()

    def check_invariants(self) -> None:
        states = [watcher.state for watcher in self.watchers.values()]
        assert State.ENDED not in states, "an ended watcher is kept"
        assert all(each.state is State.SYNCED for each in self.ahead.values())
        assert self.lagging == len(states) - states.count(State.SYNCED), (self.lagging, states)
        victims = [w.serial for w in self.watchers.values() if w.state is State.VICTIM]
        assert sorted(self.victims) == sorted(victims), (self.victims, victims)
        notices = [response.notice for response in self._responses if response.notice is not None]
        assert self._bytes == sum(notice.size for notice in notices)
        assert self.full or self._bytes < self._limits.queue_bytes
        assert self._responses or self._metered or not self.full, "an empty queue is full"
        assert not self._sent or self._sent < len(notices[0].events)
