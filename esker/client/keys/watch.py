"""A watch that survives its member: it resumes elsewhere, at the first undelivered revision.

A member never splits a revision across responses, so that is enough to rule out gaps and repeats.
A watch whose reader has fallen behind resumes in the same way.
"""

from __future__ import annotations

import asyncio
import re
from collections import deque
from collections.abc import AsyncIterator
from math import inf
from typing import Self

from msgspec.structs import replace

from esker.client.errors import Error, PermissionDenied, Rejected
from esker.client.runtime import seams
from esker.client.transport.channel import Channel
from esker.client.transport.link import Link
from esker.client.transport.multiplex import ALL_WATCHES, StartAlone, Watcher
from esker.client.transport.retry import Retries
from esker.client.transport.statuses import error_of_cancellation
from esker.protocol import rpcs
from esker.protocol.kv import Event
from esker.protocol.messages import EmptyMessage, WatchCreateRequest, WatchRequest, WatchResponse

_STABLE_SECONDS = 1.0
"""If a stream has lasted this long, its failure starts a new round of retries, without a pause."""
_EVENTS_PER_WAIT = 256
"""`wait` decodes responses until it has this many events, if they have arrived."""
_EXACT_PROGRESS_VERSION = [3, 5, 13]
"""An earlier etcd may answer a progress request before it has sent all earlier events."""


class Watch:
    """The changes to some keys, in revision order. Iterate with `async for`.

    The watch starts when it is created: later writes on its event loop wait until a member has
    confirmed it. So does entering an `async with` block, which also ends the watch.

    It outlasts any outage. Iterating raises Compacted if the history that the watch needs is gone,
    and its subclass Restored if that was replaced; read the keys again then, and watch from there.

    A read that is canceled, as by `asyncio.timeout`, loses no event. Only one task may read.
    """

    _watcher: Watcher | None = None
    _is_progress_exact: bool | None = None
    """Whether the watcher's member reports progress only after all events. None if unknown."""

    def __init__(self, channel: Channel, request: WatchCreateRequest) -> None:
        self._channel, self._request = channel.with_options(retry_timeout=None), request
        self._next_revision = request.start_revision
        self._retries: Retries | None = None
        self._endpoint, self._opened_at = "", inf
        self._events: deque[Event] = deque()
        self._wants_progress = self._is_closed = self._is_alone = False
        self._history = channel.history
        self._epoch = self._history.epoch_of(request.start_revision - 1)
        self._starting: asyncio.Task[WatchResponse | Error | None] | None = None
        if not self._next_revision:
            self._starting = asyncio.get_running_loop().create_task(self._start())
            channel.delay_writes_until(self._starting)

    def __del__(self) -> None:
        """End a watch that was dropped, as by a `break`."""
        if self._watcher is not None:
            self._watcher.connection.home.call_soon(self._watcher.close)

    async def __aenter__(self) -> Self:
        try:
            if self._starting or self._watcher is None:
                await self._receive()  # The first response confirms the watch.
        except BaseException:
            await self.aclose()
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Event:
        if not await self._buffer_events(1):
            raise StopAsyncIteration
        return self._events.popleft()

    async def wait(self) -> bool:
        """Wait until `poll` has an event. Return False if the watch is closed first."""
        return await self._buffer_events(_EVENTS_PER_WAIT)

    def poll(self) -> Event | None:
        """Return the next event that `wait` has found, if any. Any thread may call this."""
        return self._events.popleft() if self._events else None

    async def started(self) -> None:
        """Wait until the watch knows where it starts. The first read raises any error."""
        if self._starting is not None:
            await asyncio.wait([self._starting])

    @property
    def revision(self) -> int:
        """The revision up to which all events have been returned."""
        upcoming = self._events[0].kv.mod_revision if self._events else self._next_revision
        return max(0, upcoming - 1)

    def check(self) -> None:
        """Raise Restored if any call of the client has found that the history was replaced."""
        if not self._next_revision:  # It has no position in the old history.
            self._epoch = self._history.epoch
        self._history.check(self._epoch)

    async def responses(self) -> AsyncIterator[WatchResponse]:
        """Yield whole responses instead of events. Each has the events of one or more complete
        revisions, or none if it reports progress.
        """
        while (response := await self._receive()) is not None:
            is_wanted = self._request.progress_notify or response.watch_id == ALL_WATCHES
            if response.events or (is_wanted and not response.created):
                yield response

    def request_progress(self) -> None:
        """Ask the member for a response without events, whose revision says how far it is.

        The member waits until the client's other watches have caught up too.
        """
        self._wants_progress = True
        if self._watcher is not None:
            self._watcher.shared.request_progress(self._watcher)

    async def catch_up(self, revision: int) -> bool:
        """Request progress, so that `Watch.revision` reaches `revision` even without events.

        The answer comes through `responses`. Ask again if it falls short, as after a failover.
        Returns False if the server cannot vouch for that revision, like etcd's gRPC proxy and etcd
        before 3.5.13.
        """
        watcher = self._watcher
        if watcher is None or watcher.id is None:
            return True
        if not watcher.shared.is_member or revision <= watcher.covered_after:
            return False
        if self._is_progress_exact is None:
            is_exact = await self._has_exact_progress()
            if watcher is not self._watcher:
                return True
            self._is_progress_exact = is_exact
        if self._is_progress_exact:
            self.request_progress()
        return self._is_progress_exact

    async def _has_exact_progress(self) -> bool:
        member = self._channel.at(self._endpoint).hurried(self._channel.settings.dial_timeout)
        try:
            version = (await member.call(rpcs.STATUS, EmptyMessage())).version
        except Rejected as error:
            return isinstance(error, PermissionDenied)  # Only later versions restrict the status.
        return list(map(int, re.findall(r"[0-9]+", version))) >= _EXACT_PROGRESS_VERSION

    async def aclose(self) -> None:
        """End the watch, and with it the iteration."""
        self._is_closed = True
        if self._starting is not None:
            self._starting.cancel()
        self._close_watcher()

    async def _start(self) -> WatchResponse | Error | None:
        """An error is returned, because the watch may never be read."""
        try:
            return await self._next_response()
        except Error as error:
            return error

    async def _buffer_events(self, wanted: int) -> bool:
        """Wait until `_events` has one, and add up to `wanted` from what has arrived.
        Return False if the watch is closed first.
        """
        while not self._events or (len(self._events) < wanted and self._has_responses):
            response = await self._receive()
            if response is None:
                return False
            self._events.extend(response.events)
        return True

    @property
    def _has_responses(self) -> bool:
        """An ended watcher does not count: reading it could raise before `_events` is returned."""
        return bool(self._watcher and self._watcher.messages and not self._watcher.has_ended)

    async def _receive(self) -> WatchResponse | None:
        if (starting := self._starting) is None:
            return await self._next_response()
        if not starting.done():
            await asyncio.wait([starting])  # Canceling a read must not cancel the start.
        self._starting = None
        result = None if starting.cancelled() else starting.result()
        if isinstance(result, Error):
            raise result
        return result or await self._next_response()

    async def _next_response(self) -> WatchResponse | None:
        """Return the next response, from a new watcher if need be, or None once closed."""
        while not self._is_closed:
            try:
                watcher = self._watcher or await self._open()
                if not (watcher.messages or self._is_closed):
                    await watcher.wait(None)
                if self._is_closed or (message := watcher.take()) is None:
                    self._close_watcher()
                    continue
                response = self._channel.decode(rpcs.WATCH, message)
                if response.canceled:
                    raise error_of_cancellation(response)
                if response.created:
                    self._on_created()
                self._history.note(response)
                self.check()
                self._advance(response, watcher)
                return response
            except StartAlone:
                self._is_alone = True
                self._close_watcher()
            except Error as error:
                if (
                    self._retries is None
                    or seams.clock.monotonic() - self._opened_at > _STABLE_SECONDS
                ):
                    self._retries = self._channel.retries(seams.clock.monotonic(), is_write=False)
                self._is_alone = False
                self._close_watcher()
                self.check()  # After a revision bump, the member only says "compacted".
                await self._retries.after(self._endpoint, error)
        self._close_watcher()
        return None

    async def _open(self) -> Watcher:
        channel, start = self._channel, self._next_revision
        # Without progress, a quiet watch would fall behind the compactions, and could not resume.
        create = replace(self._request, start_revision=start, progress_notify=True, fragment=False)
        channel.encode(rpcs.WATCH, WatchRequest(create))  # Reject it before it fails a stream.
        create = channel.qualified(rpcs.WATCH, create)

        async def begin(link: Link) -> Watcher:
            is_ahead, timeout = start > self._history.revision, channel.timeout
            watcher = await link.watch(create, timeout, is_ahead=is_ahead, alone=self._is_alone)
            if not watcher.messages:
                watcher.take()  # This raises the stream's error.
            return watcher

        self._endpoint = channel.pool.choose(channel.endpoints)
        self._watcher = await channel.attempt(self._endpoint, begin, needs_leader=True)
        return self._watcher

    def _on_created(self) -> None:
        self._history.note_readable(self._request.key)
        self._opened_at = seams.clock.monotonic()
        if self._wants_progress:
            self.request_progress()

    def _close_watcher(self) -> None:
        self._opened_at, self._is_progress_exact = inf, None
        if self._watcher is not None:
            self._watcher.close()
            self._watcher = None

    def _advance(self, response: WatchResponse, watcher: Watcher) -> None:
        if response.events:
            self._next_revision = response.events[-1].kv.mod_revision + 1
        elif response.created:
            self._next_revision = self._next_revision or response.revision + 1
        elif response.watch_id == ALL_WATCHES:
            self._wants_progress = False
            if self._is_progress_exact and response.revision > watcher.covered_after:
                self._next_revision = max(self._next_revision, response.revision + 1)
        else:
            self._next_revision = max(self._next_revision, response.revision + 1)
