"""Watcher: one watch of a client. ResponseQueue: the responses that must be sent to one client.

    watcher 0 ─┐
    watcher 1 ─┼─► ResponseQueue ─► take() ─► stream ─► client
    watcher 2 ─┘

A client may read slowly, so the size of the queue is limited. A full queue accepts no events. Its
watchers wait until the queue has been sent. Then they read the missed events from history.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from enum import IntEnum
from typing import NamedTuple

from msgspec.structs import replace

from esker.mvcc.kv import Event, Notice, WatchMessage, WatchOptions, event_bytes

_FIRST_KEY = b"\x00"


class Limits(NamedTuple):
    """The limits for the memory that watches take, and for the time that they take in one turn of
    the event loop.

    - `queue_bytes`: the queue of one stream is full when its events take this many bytes. The last
      notice may exceed the limit. 4 MiB are 20,000 events of 200 bytes. So at 10,000 writes/s a
      client may pause for two seconds before its watchers must read from history. 1000 such streams
      take at most 4 GB, and less if they share events.
    - `queue_responses`: the queue is also full when it has this many responses. They take
      4096 x 100 bytes.
    - `batch_watchers`: the number of watchers that read the same slice of history. Each takes about
      10 us.
    - `slice_watchers`: the number of watchers that one call serves or ends, and the number of
      responses that one call of `take` returns. 2000 of them take up to 10 ms.
    - `slice_rows`, `slice_bytes`: the part of history that one call reads, in about 2 ms. One call
      of `take` also returns about `slice_bytes`.
    - `slice_matches`: the number of pairs of an event and a watched range in one slice. 20,000 of
      them take 2 ms.
    - `fragment_bytes`: the size of one message to a watcher that allows fragments.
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

    synced ─ its queue is full ─► victim ─ the queue was taken ─► unsynced ─ caught up ─► synced
    """

    ENDED = 0
    SYNCED = 1
    UNSYNCED = 2
    VICTIM = 3


class Watcher:
    """One watch of one stream.

    - `min_rev`: the watcher got every matching event with a lower revision. WatchableStore changes
      the number, and it never decreases. An unsynced watcher got no event from min_rev on. A synced
      watcher also got the events of later writes.
    - `start_rev`: the start revision that the client requested, or 0.
    - `state`: see State. An unsynced watcher reads its next events from history. A victim becomes
      unsynced as soon as its queue has room. An ended watcher gets no more events.
    - `quiet`: the watcher had no events since the last progress response of the stream.
    - `serial`: the number of the watcher in the store. It gives all watchers a fixed order.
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

    def is_ahead_of(self, revision: int) -> bool:
        """Whether `revision` is below the watcher's start or below a revision that it has seen.

        Such a revision must not be reported as progress. A client resumes after the last reported
        revision, so one that has reconnected to a lagging member would receive events twice.
        """
        return revision < self.start_rev or revision < self.min_rev - 1


class ResponseQueue:
    """The responses that must be sent to one client, in order, and the watchers that they come
    from.

    - `watchers`: by watch id, the watchers that have not ended. WatchableStore changes this field
      and the next three.
    - `victims`: by serial, the watchers that wait for room in the queue. While there is room,
      `catch_up` lets them continue.
    - `ahead`: by serial, the watchers that may still be ahead of the store (`Watcher.is_ahead_of`).
    - `lagging`: the number of watchers that are not synced.
    - `full`: the queue accepts no events. It becomes True when a limit is reached, and False when
      the queue is empty. Answers to requests are still accepted.
    - `progress_due`: the client asked for the progress of the stream and has no answer yet.
    - `_bytes`: the size of all notices in `_responses`.
    - `_sent`: the number of events of the first notice that were already taken as fragments.

    `on_ready()` is called when the queue was empty and gets a response. The call comes from inside
    the write or the request that caused the response. So it must not call `take` itself, but only
    note that it is needed.
    """

    def __init__(self, limits: Limits, on_ready: Callable[[], None]) -> None:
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
        """Return the notices that `take` returns as a whole, although they have more than
        `slice_bytes` of events.
        """
        limit = self._limits.slice_bytes
        if self._bytes < limit:
            return []
        whole = [response.notice for response in self._responses if not response.fragment]
        return [notice for notice in whole if notice is not None and notice.size >= limit]

    def push(self, response: WatchMessage) -> None:
        """Append a response. If its `fragment` is True, `take` returns its events in fragments."""
        responses, notice, limits = self._responses, response.notice, self._limits
        responses.append(response)
        if notice is not None:
            self._bytes += notice.size
        if self._bytes >= limits.queue_bytes or len(responses) >= limits.queue_responses:
            self.full = True
        if len(responses) == 1:
            self._on_ready()

    def take(self) -> list[WatchMessage]:
        """Remove and return responses from the start of the queue, with about `slice_bytes` of
        events, and at most `slice_watchers` responses. If a notice is sent in fragments, the rest
        of it may stay in the queue for the next call.
        """
        taken, size, whole = self._responses, self._bytes, 0
        few = size < self._limits.slice_bytes and len(taken) <= self._limits.slice_watchers
        if few and not any(each.fragment for each in taken):
            self._responses, self._bytes, self.full = [], 0, False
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
        """Remove the events of these watchers, also if a part of them was already sent as
        fragments. Remove progress responses too, because they promise that all earlier events
        were sent. The stream gets its progress response again later.
        """
        if self._responses and self._responses[0].watch_id in watch_ids:
            self._sent = 0
        kept = []
        for response in self._responses:
            answers = response.created or response.canceled
            if response.watch_id == -1 and response.notice is None and not answers:
                self.progress_due = True
            elif answers or response.watch_id not in watch_ids:
                kept.append(response)
        self._keep(kept)

    def close(self) -> None:
        """Remove all responses. Do not push to the queue afterwards."""
        self._keep([])
        # The callback refers to the owner of the stream, which refers to this queue. If this circle
        # stayed, both would be freed only by the garbage collector. Without it they are freed at
        # once.
        self._on_ready = lambda: None

    def _next_fragment(self, response: WatchMessage) -> WatchMessage:
        """Return the next events of a notice that is sent in fragments, at least one event."""
        notice = response.notice
        assert notice is not None, response
        events: list[Event] = []
        size = 0
        for event in notice.events[self._sent : self._sent + self._limits.slice_rows]:
            weight = event_bytes(event)
            if events and size + weight > self._limits.fragment_bytes:
                break
            events.append(event)
            size += weight
        self._sent += len(events)
        more = self._sent < len(notice.events)
        if not more:
            self._sent = 0
        return replace(response, notice=Notice(notice.revision, tuple(events), size), fragment=more)

    def _keep(self, responses: list[WatchMessage]) -> None:
        notices = [response.notice for response in responses if response.notice is not None]
        self._responses = responses
        self._bytes = sum([notice.size for notice in notices])
        self.full = self.full and len(responses) > 0

    def check_invariants(self) -> None:
        """Assert the rules in the class docstring."""
        states = [watcher.state for watcher in self.watchers.values()]
        assert State.ENDED not in states, "an ended watcher is kept"
        assert all(each.state == State.SYNCED for each in self.ahead.values())
        assert self.lagging == len(states) - states.count(State.SYNCED), (self.lagging, states)
        victims = [w.serial for w in self.watchers.values() if w.state == State.VICTIM]
        assert sorted(self.victims) == sorted(victims), (self.victims, victims)
        notices = [response.notice for response in self._responses if response.notice is not None]
        assert self._bytes == sum(notice.size for notice in notices)
        assert self.full or self._bytes < self._limits.queue_bytes
        assert self._responses or not self.full, "an empty queue is full"
        assert not self._sent or self._sent < len(notices[0].events)
