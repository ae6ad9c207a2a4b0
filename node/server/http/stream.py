"""Connects a streaming RPC, which sends from callbacks, to the HTTP handler that writes."""

from __future__ import annotations

import asyncio
from collections import deque

from esker.node.server.calls import Calls
from esker.node.server.http.request import Channel
from esker.node.server.routes import Route
from esker.node.server.streams import Stream
from esker.protocol.status import ErrorStatus

OUTBOX_BYTES_MAX = 1 << 18
"""The session is paused when this much is waiting for the handler."""


class JsonStream(Stream):
    """A stream whose responses wait in an outbox until the handler takes them.

    The session is paused while the outbox or the transport's write buffer is full.

    - `complete`: the session has ended the stream, with or without an error.
    - `rejection`: the error, if it came before any response.
    """

    __slots__ = (
        *("_changed", "_channel", "_outbox", "_outbox_bytes", "_ready", "_sent"),
        *("complete", "rejection"),
    )

    def __init__(self, calls: Calls, route: Route, channel: Channel) -> None:
        super().__init__(calls, route, channel.account)
        self._channel = channel
        self._outbox: deque[bytes] = deque()
        self._outbox_bytes = 0
        self._changed = asyncio.Event()
        self._ready = asyncio.Event()
        self._sent = self.complete = False
        self.rejection: ErrorStatus | None = None

    # -- called by the handler

    async def wait_for_message(self) -> None:
        """Wait until there is a response, or the stream has ended."""
        while not (self._outbox or self.complete or self._closed):
            self._changed.clear()
            if self.full and not self._channel.full:
                super().resume()
            else:
                await self._changed.wait()

    async def next_message(self) -> bytes | None:
        """Wait for the next encoded response. Return None when the stream has ended."""
        await self.wait_for_message()
        if not self._outbox:
            return None
        message = self._outbox.popleft()
        self._charge_outbox(-len(message))
        return message

    async def next_chunk(self) -> bytes | None:
        """Like `next_message`, but raise ConnectionError if the stream was cut off."""
        message = await self.next_message()
        if message is None and not self.complete:
            raise ConnectionResetError("the stream was abandoned")
        return message

    async def wait_until_ready(self) -> None:
        """Wait until the session has consumed everything passed to `begin` or `feed`."""
        await self._ready.wait()
        self._ready.clear()

    def _charge_outbox(self, growth: int) -> None:
        self._outbox_bytes += growth
        self._channel.charge_response(self._outbox_bytes)

    # -- called by the connection

    def resume(self) -> None:
        self._changed.set()

    def abandon(self) -> None:
        super().abandon()
        if not self.complete:
            self._outbox.clear()
            self._charge_outbox(-self._outbox_bytes)
        self._changed.set()

    # -- called by `Stream`

    def _write(self, messages: list[bytes], now: bool) -> None:
        self._sent = True
        self._outbox += messages
        self._charge_outbox(sum(map(len, messages)))
        if self._outbox_bytes > OUTBOX_BYTES_MAX:
            self.pause()
        self._changed.set()

    def _write_end(self) -> None:
        self.complete = True
        self._changed.set()

    def _write_error(self, status: ErrorStatus, message: bytes) -> None:
        if not self._sent:
            self.rejection = status
        self._write([message], False)
        self._write_end()

    def _request_more(self) -> None:
        self._ready.set()

    def _detach(self) -> None:
        """The handler releases the connection once it has drained the outbox."""
