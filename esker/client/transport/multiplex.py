"""The streams that calls share: one for the watches on a connection, and one for its renewals.

A stream's error may be due to any one of its users, such as a lease that may not be renewed. So
unless all of them would retry it anyway, each gets `StartAlone`, and tries on a stream of its own.
"""

from __future__ import annotations

from asyncio import TimerHandle
from collections import deque

from msgspec.structs import replace

from esker.client.errors import Error, InvalidToken, LoginRequired, Unavailable, ambiguous
from esker.client.transport.codec import encode, parse
from esker.client.transport.stream import Inbox, Stream
from esker.protocol.messages import (
    EmptyMessage,
    LeaseKeepAliveResponse,
    WatchCancelRequest,
    WatchCreateRequest,
    WatchRequest,
    WatchResponse,
)

ALL_WATCHES = -1
"""The watch ID in the response to a progress request."""
WATCH_BUFFER_BYTES = 4 << 20
"""The unread responses of one watch. Beyond this, it is canceled until they have been read."""
_MESSAGE_OVERHEAD_BYTES = 48
_FIRST_WATCH_ID = 1 << 48
"""A server that numbers the watches itself does not get this far."""
_PROGRESS_SECONDS = 0.5
"""When to ask again. etcd drops a progress request while any watcher on the stream catches up."""
_RENEWAL_SECONDS = 1.0
"""How long a stream takes new renewals. etcd's gRPC proxy keeps their leases alive by itself for as
long as it is open, even if the client freezes.
"""


class StartAlone(Error):
    """A shared stream has failed, perhaps because of another call."""


class Part(Inbox):
    """The messages of a shared stream that belong to one watch or renewal. Always `close` it.

    `id` is that of the watch or the lease, once it is known.
    """

    id: int | None = None

    def __init__(self, shared: Shared) -> None:
        Inbox.__init__(self, shared.stream.connection)
        self.shared = shared

    def _release(self) -> None:
        self.shared.remove(self)


class Shared:
    """Hands each message of a stream to its part as it arrives, so no part holds up another."""

    def __init__(self, stream: Stream) -> None:
        self.stream = stream
        self._parts: dict[int, Part] = {}
        self._users = 0
        stream.listener = self._receive

    def remove(self, part: Part) -> None:
        raise NotImplementedError

    def _route(self, message: bytes) -> None:
        raise NotImplementedError

    def _all_parts(self) -> list[Part]:
        return list(self._parts.values())

    def _receive(self) -> None:
        stream = self.stream
        try:
            while (message := stream.take()) is not None:
                self._route(message)
            if not stream.has_ended:
                return
            failure = ambiguous(stream.connection.unreachable("the member ended the stream"))
        except Error as error:
            failure = error
        if self._users > 1 and not isinstance(failure, Unavailable | InvalidToken | LoginRequired):
            failure = StartAlone(failure.message)
        stream.listener = None
        stream.close()
        for part in self._all_parts():
            part.end(failure)


class Renewals(Shared):
    """Renews each lease at most once. etcd's gRPC proxy would hold a second response back until its
    own next renewal, and a late response could be taken for that of a later request.
    """

    def __init__(self, stream: Stream) -> None:
        super().__init__(stream)
        self._renewed: set[int] = set()
        self._is_full = False
        stream.connection.home.loop.call_later(_RENEWAL_SECONDS, self.finish)

    def takes(self, lease_id: int) -> bool:
        return not (self._is_full or self.stream.has_ended or lease_id in self._renewed)

    def renew(self, lease_id: int, request: bytes) -> Part:
        part = self._parts[lease_id] = Part(self)
        part.id = lease_id
        self._renewed.add(lease_id)
        self._users += 1
        self.stream.send(request, end=False)
        return part

    def finish(self) -> None:
        """Take no more renewals, and close the stream after the last response."""
        self._is_full = True
        if not self._parts:
            self.stream.close()

    def remove(self, part: Part) -> None:
        assert part.id is not None
        del self._parts[part.id]
        if self._is_full:
            self.finish()

    def _route(self, message: bytes) -> None:
        if part := self._parts.get(parse(LeaseKeepAliveResponse, message).ID):
            part.messages.append(message)
            part.close()


class Watcher(Part):
    """One watch on the server. If its buffer overflows, it ends without an error.

    A progress response up to the revision `covered_after` may answer a request that was sent before
    this watcher existed, because etcd lets the confirmation of a watcher overtake it.
    """

    shared: Watchers
    unread_bytes = covered_after = 0

    def take(self) -> bytes | None:
        message = Inbox.take(self)
        if message is not None:
            self.unread_bytes -= len(message) + _MESSAGE_OVERHEAD_BYTES
        return message

    def deliver(self, message: bytes) -> None:
        self.messages.append(message)
        self.unread_bytes += len(message) + _MESSAGE_OVERHEAD_BYTES
        # One response can be larger than the buffer, which does not make its reader slow.
        if self.unread_bytes > WATCH_BUFFER_BYTES and len(self.messages) > 1:
            self.close()
        self.wake()


class Watchers(Shared):
    """The watchers on one stream, which is closed with the last of them.

    A member uses the IDs that we propose, and confirms watchers in order. etcd's gRPC proxy does
    neither, so it gets one request at a time. It also ignores progress requests.

    - `is_member`: the server has used our ID.
    - `confirmed`: counts the responses to create requests.
    - `_unconfirmed`: the watchers that wait for one, in order. `_unsent` has the requests of the
      last of them.
    - `_curious`: the watchers that have asked for progress.
    """

    def __init__(self, stream: Stream) -> None:
        super().__init__(stream)
        stream.is_resumable = True
        self.confirmed = self._open = 0
        self._unconfirmed: deque[Watcher] = deque()
        self._unsent: deque[bytes] = deque()
        self._curious: dict[Watcher, None] = {}
        self._reminder: TimerHandle | None = None
        self.is_member = False

    def create(self, request: WatchCreateRequest) -> Watcher:
        create = replace(request, watch_id=_FIRST_WATCH_ID + self._users)
        watcher = Watcher(self)
        self._users += 1
        self._open += 1
        self._unconfirmed.append(watcher)
        self._unsent.append(encode(WatchRequest(create)))
        self._send_unsent()
        return watcher

    def request_progress(self, watcher: Watcher) -> None:
        if not watcher.has_ended:
            self._curious[watcher] = None
            self._ask()

    def _ask(self) -> None:
        if self._reminder is not None:
            self._reminder.cancel()
        if self._curious:
            self._send(WatchRequest(progress_request=EmptyMessage()))
            self._reminder = self.stream.connection.home.loop.call_later(
                _PROGRESS_SECONDS, self._ask
            )

    def remove(self, part: Part) -> None:
        self._open -= 1
        assert isinstance(part, Watcher)
        self._curious.pop(part, None)
        if part.id is not None:
            self._parts.pop(part.id, None)
        if not self._open:
            self.stream.close()
        elif part.id is not None:
            self._send(WatchRequest(cancel_request=WatchCancelRequest(part.id)))

    def _send(self, request: WatchRequest) -> None:
        if not self.stream.has_ended:
            self.stream.send(encode(request), end=False)

    def _send_unsent(self) -> None:
        while self._unsent and (self.is_member or len(self._unsent) == len(self._unconfirmed)):
            self.stream.send(self._unsent.popleft(), end=False)

    def _all_parts(self) -> list[Part]:
        return [*self._parts.values(), *self._unconfirmed]

    def _route(self, message: bytes) -> None:
        response = parse(WatchResponse, message)
        watcher = self._parts.get(response.watch_id)
        if self._unconfirmed and (response.created or not self.confirmed):
            watcher = self._confirm(None if response.canceled else response.watch_id)
            if self._reminder is not None:  # Progress has been requested on this stream.
                watcher.covered_after = response.header.revision
        elif response.watch_id == ALL_WATCHES:
            curious, self._curious = self._curious, {}
            for each in curious:
                each.deliver(message)
        if isinstance(watcher, Watcher) and not watcher.has_ended:
            watcher.deliver(message)
            if response.canceled:
                watcher.close()  # etcd keeps a compacted watcher, which blocks progress requests.

    def _confirm(self, watch_id: int | None) -> Watcher:
        watcher = self._unconfirmed.popleft()
        if watch_id is not None:
            self.is_member = watch_id == _FIRST_WATCH_ID + self.confirmed
            if watcher.has_ended:
                self._send(WatchRequest(cancel_request=WatchCancelRequest(watch_id)))
            else:
                watcher.id, self._parts[watch_id] = watch_id, watcher
        self.confirmed += 1
        self._send_unsent()
        return watcher
