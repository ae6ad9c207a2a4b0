"""The messages of one call: gRPC's length-prefixed framing, and waiting for the next message."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from math import inf
from struct import Struct
from typing import Protocol

from esker.client.errors import Error, Unreachable, ambiguous
from esker.client.runtime.forks import Home
from esker.client.settings import Settings
from esker.protocol import status

_PREFIX = Struct(">xI")
"""A message starts with a compression flag, which we never allow, and its length."""


class Carrier(Protocol):
    """The `Connection` that carries a stream."""

    home: Home
    settings: Settings
    deadlines: dict[Inbox, float]

    def set_deadline(self, inbox: Inbox, deadline: float) -> None: ...

    def send(self, stream: Stream, data: bytes, *, end: bool) -> None: ...

    def replenish(self, stream: Stream) -> None: ...

    def release(self, stream: Stream) -> None: ...

    def unreachable(self, reason: str) -> Unreachable: ...


class Inbox:
    """Received messages, and the one task that waits for them.

    - `listener`: called after each message, and at the end.
    - `is_lasting`: it may stay open indefinitely, so a forked child may find it and read on.
    """

    is_lasting = True
    has_ended = False
    listener: Callable[[], None] | None = None
    _error: Error | None = None
    _waiter: asyncio.Future[None] | None = None

    def __init__(self, connection: Carrier) -> None:
        self.connection = connection
        self.messages: deque[bytes] = deque()

    async def wait(self, timeout: float | None, *, for_end: bool = False) -> bool:
        """Wait until `take` has a result, or until the call ends. Return False after `timeout`."""
        connection = self.connection
        loop = connection.home.loop
        deadline = inf if timeout is None else loop.time() + timeout
        if self.is_lasting and connection.home.is_inherited:
            self.end(ambiguous(connection.unreachable("the connection is the parent process's")))
        while not self.has_ended and (for_end or not self.messages):
            self._waiter = loop.create_future()
            if timeout is None and not for_end:
                await self._waiter
                continue
            connection.set_deadline(self, deadline)
            try:
                await self._waiter
            finally:
                is_late = connection.deadlines.pop(self, None) is None
            if is_late:
                return self.has_ended or (bool(self.messages) and not for_end)
        return True

    def take(self) -> bytes | None:
        """Return the next message. After the last one, return None or raise the call's error."""
        if self.messages:
            return self.messages.popleft()
        if self._error is not None:
            raise self._error.with_traceback(None)
        return None

    def close(self) -> None:
        """Cancel the call, unless it has ended."""
        self.end(None)

    def end(self, error: Error | None) -> None:
        if not self.has_ended:
            self.has_ended, self._error = True, error
            if not (self.is_lasting and self.connection.home.is_inherited):
                self._release()
                self.wake()

    def wake(self) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)
        if self.listener is not None:
            self.listener()

    def _release(self) -> None:
        raise NotImplementedError


class Stream(Inbox):
    """The messages of one call, as bytes. Send the first one at once, and always `close` it.

    Its window is refilled only while no message is unread, which is what slows the server down.

    - `id`: 0 while it is queued, because the server allows no more streams.
    - `headers`: the request's, until they have been sent.
    - `is_resumable`: its owner loses nothing by opening it again elsewhere.
    - `_pieces`: the start of the next message, which needs at least `_missing` more bytes.
    """

    id = 0
    is_resumable = False
    _missing = 0

    def __init__(self, connection: Carrier, headers: bytes, is_lasting: bool) -> None:
        Inbox.__init__(self, connection)
        self.headers, self.is_lasting = headers, is_lasting
        self._pieces: list[bytes] = []

    def send(self, message: bytes, *, end: bool) -> None:
        """Send a message. With `end`, it is the last one. Does nothing once the call has ended."""
        if not self.has_ended:
            self.connection.send(self, _PREFIX.pack(len(message)) + message, end=end)

    def take(self) -> bytes | None:
        if len(self.messages) == 1 and not self.has_ended:
            self.connection.replenish(self)
        return Inbox.take(self)

    async def wait_in_queue(self, timeout: float | None) -> bool:
        """Wait until it has been sent, or has ended. Return False after `timeout`."""
        if not (self.id or self.has_ended):
            self._waiter = self.connection.home.loop.create_future()
            await asyncio.wait([self._waiter], timeout=timeout)
        return bool(self.id) or self.has_ended

    # -- called by the connection

    def on_data(self, data: bytes) -> None:
        pieces = self._pieces
        if pieces:
            pieces.append(data)
            self._missing -= len(data)
            if self._missing > 0:
                if not self.messages:
                    self.connection.replenish(self)
                return
            data = b"".join(pieces)
            pieces.clear()
        start, limit = 0, self.connection.settings.max_recv_bytes
        while start < len(data):
            body = end = start + _PREFIX.size
            if body <= len(data):
                (size,) = _PREFIX.unpack_from(data, start)
                if 0 < limit < size:
                    text = f"the response is larger than --max-recv-bytes ({size} vs. {limit})"
                    self.end(ambiguous(Error(text, status.RESOURCE_EXHAUSTED)))
                    return
                end += size
            if end > len(data):
                pieces.append(data[start:])
                self._missing = end - len(data)
                break
            self.messages.append(data[body:end])
            start = end
        if self.messages:
            self.wake()

    def on_success(self) -> None:
        """Handle trailers that have the status OK."""
        if self._pieces:
            self.end(ambiguous(self.connection.unreachable("the response was truncated")))
        else:
            self.end(None)

    def _release(self) -> None:
        self.connection.release(self)
