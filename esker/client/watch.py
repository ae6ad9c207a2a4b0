"""A watch that survives its member: it resumes elsewhere, at the first undelivered revision.

A member never splits a revision across responses, so that is enough to rule out gaps and repeats.
"""

from __future__ import annotations

from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator
from typing import Self

from msgspec.structs import replace

from esker.client.channel import Call, Channel
from esker.mvcc.kv import Event
from esker.node.api import rpcs
from esker.node.api.messages import EmptyMessage, WatchCreateRequest, WatchRequest, WatchResponse

_ALL_WATCHES = -1
"""The watch ID in the response to a progress request."""


class _Position:
    """How far a watch has come. The stream refers to this and not to the Watch, so that a Watch
    that is dropped, as by a `break`, ends its stream without waiting for the garbage collector.
    """

    def __init__(self, request: WatchCreateRequest) -> None:
        self.next_revision = request.start_revision
        self._request = request
        self._call: Call[WatchRequest, WatchResponse] | None = None
        self._wants_progress = False

    def create_request(self) -> WatchRequest:
        # Without progress, a quiet watch would fall behind the compactions, and could not resume.
        create = replace(self._request, start_revision=self.next_revision, progress_notify=True)
        return WatchRequest(create_request=create)

    def on_open(self, call: Call[WatchRequest, WatchResponse]) -> None:
        self._call = call
        if self._wants_progress:
            self.request_progress()

    def request_progress(self) -> None:
        self._wants_progress = True
        if self._call is not None:
            self._call.send(WatchRequest(progress_request=EmptyMessage()))

    def advance(self, response: WatchResponse) -> None:
        if response.events:
            self.next_revision = response.events[-1].kv.mod_revision + 1
        elif response.created:
            self.next_revision = self.next_revision or response.revision + 1
        elif response.watch_id == _ALL_WATCHES:
            # This proves nothing: etcd 3.4 responds before it has sent all earlier events.
            self._wants_progress = False
        else:
            self.next_revision = max(self.next_revision, response.revision + 1)


class Watch:
    """The changes to some keys, in revision order. Iterate with `async for`.

    The watch starts when the iteration does, or on entering an `async with` block, which also ends
    it. It outlasts any outage. Iterating raises Compacted if the history that the watch needs is
    gone; read the keys again then, and watch from there.

    A read that is canceled, as by `asyncio.timeout`, loses no event.
    """

    def __init__(self, channel: Channel, request: WatchCreateRequest) -> None:
        self._channel, self._position = channel, _Position(request)
        self._progress_notify = request.progress_notify
        self._responses: AsyncGenerator[WatchResponse, None] | None = None
        self._events: deque[Event] = deque()
        self._is_closed = False

    async def __aenter__(self) -> Self:
        await self._receive()  # The first response confirms the watch.
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Event:
        while not self._events:
            if self._is_closed:
                raise StopAsyncIteration
            self._events.extend((await self._receive()).events)
        return self._events.popleft()

    async def responses(self) -> AsyncIterator[WatchResponse]:
        """Yield whole responses instead of events. Each has the events of one or more complete
        revisions, or none if it reports progress.
        """
        while not self._is_closed:
            response = await self._receive()
            is_wanted = self._progress_notify or response.watch_id == _ALL_WATCHES
            if response.events or (is_wanted and not response.created):
                yield response

    def request_progress(self) -> None:
        """Ask the member for a response without events, whose revision says how far it is."""
        self._position.request_progress()

    async def aclose(self) -> None:
        """End the watch. No other task may be reading from it."""
        self._is_closed = True
        if self._responses is not None:
            await self._responses.aclose()

    async def _receive(self) -> WatchResponse:
        position = self._position
        if self._responses is None:
            self._responses = self._channel._follow(
                rpcs.WATCH, position.create_request, position.on_open
            )
        try:
            response = await anext(self._responses)
        except BaseException:
            self._responses = None  # That has ended the stream. The next read opens a new one.
            raise
        position.advance(response)
        return response
