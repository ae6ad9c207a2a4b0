"""Watch clients that occasionally lose their connection and resume on any member.

Like etcd's Go client, they trust the member: they resume after the last event or progress revision,
even if it is lower than one they saw earlier.
"""

from __future__ import annotations

import asyncio
from collections import deque
from dataclasses import dataclass, field
from random import Random
from typing import Any

from esker.mvcc.kv import Notice, WatchMessage, WatchOptions
from esker.node.kv.watches import Receiver, Subscription
from esker.node.member.parts import Parts
from esker.node.runtime.sessions import Sink
from esker.node.services.methods import Credentials
from esker.node.services.watch import WatchSession
from esker.protocol.codec.protobuf import writer
from esker.protocol.kv import Event
from esker.protocol.messages import (
    EmptyMessage,
    FilterType,
    WatchCreateRequest,
    WatchRequest,
    WatchResponse,
)
from tests.grpc_client import End, Message
from tests.protobuf_messages import read
from tests.simulation.grpc_channel import Connection
from tests.simulation.history import History
from tests.simulation.sim_cluster import SimCluster, SimMember
from tests.simulation.swarm import Options
from tests.simulation.workload import Client

_WIRE_SECONDS = 0.001
_NEIGHBOR_ID = 1


@dataclass(slots=True)
class WatchLog:
    """One watch's options and everything that it received.

    `received` is a list of (kind, revision, events). The kinds are resumed (with the requested
    revision), created, events, progress and compacted.
    """

    client: str
    key: bytes
    range_end: bytes
    prev_kv: bool
    no_put: bool
    no_delete: bool
    received: list[tuple[str, int, tuple[Event, ...]]] = field(default_factory=list)
    fragment: bool = False
    due: int = 0
    """The revision to resume at; 0 to receive events from now on."""
    last: bool = False
    """Whether the watch was open when the run ended."""


class _Stream:
    """A watch stream on one member.

    The client does not read while `deaf` is set. `_fragments` holds the events of an incomplete
    response.
    """

    def __init__(self, client: Watcher, member: SimMember) -> None:
        self._client = client
        self._member = member
        self._life = member.life
        self._fragments: tuple[Event, ...] = ()
        self.deaf = client.random.random() < 0.3

    @property
    def broken(self) -> bool:
        return not self._life.alive

    def request_progress(self) -> None:
        """Request a progress notification."""
        raise NotImplementedError

    def read_on(self) -> None:
        """Resume reading responses."""
        self.deaf = False

    def stop_reading(self) -> None:
        self.deaf = True

    def close(self) -> None:
        """Close the stream."""
        raise NotImplementedError

    def _joined(self, response: WatchMessage) -> WatchMessage | None:
        """Reassemble a fragmented response, with decoded events. None while some are missing."""
        if response.notice is None:
            return response
        self._fragments += tuple(map(self._decoded, response.notice.events))
        if response.fragment:
            return None
        events, self._fragments = self._fragments, ()
        notice = Notice(response.notice.revision, list(events), 0)
        return WatchMessage(response.watch_id, response.revision, notice)

    def _decoded(self, event: Any) -> Event:
        return event if isinstance(event, Event) else event.decoded()


class _DirectStream(_Stream, Receiver):
    """A stream that subscribes to a member directly and drains it whenever it is notified.

    Real clients multiplex watchers on one stream, so a second watcher competes for the queue. Its
    responses are ignored.
    """

    def __init__(self, client: Watcher, member: SimMember, log: WatchLog) -> None:
        """Start a watch. Runs in the member's process."""
        super().__init__(client, member)
        self._loop = client.cluster.loop
        self._context = client.cluster.network.context
        self._arrival = 0.0
        self._subscription: Subscription = member.parts.watches.subscribe(self)
        options = WatchOptions(
            key=log.key,
            range_end=log.range_end,
            start_rev=log.due,
            no_put=log.no_put,
            no_delete=log.no_delete,
            prev_kv=log.prev_kv,
            progress_notify=True,
            fragment=log.fragment,
        )
        self._subscription.stream.watch(options._replace(watch_id=_NEIGHBOR_ID))
        self._subscription.stream.watch(options)

    @property
    def full(self) -> bool:
        return self.deaf

    def flush(self, is_last: bool) -> None:
        taken = self._subscription.stream.take()
        responses = [self._joined(each) for each in taken if each.watch_id != _NEIGHBOR_ID]
        self._arrival = max(self._arrival + 1e-9, self._loop.time() + _WIRE_SECONDS)
        self._loop.call_at(
            self._arrival,
            self._client.receive,
            self,
            [response for response in responses if response is not None],
            context=self._context,
        )

    def request_progress(self) -> None:
        self._member.call(self._subscription.stream.request_progress)

    def read_on(self) -> None:
        super().read_on()
        self._member.call(self._subscription.resume)

    def close(self) -> None:
        self._member.call(self._subscription.close)


class _GrpcStream(_Stream):
    """A stream over gRPC."""

    def __init__(
        self, client: Watcher, member: SimMember, log: WatchLog, connection: Connection
    ) -> None:
        super().__init__(client, member)
        self._connection = connection
        self._ended = False
        self._number = connection.begin("etcdserverpb.Watch/Watch", self._receive)
        if self.deaf:
            connection.stop_reading(self._number)
        filters = [FilterType.NOPUT] * log.no_put + [FilterType.NODELETE] * log.no_delete
        self._send(
            WatchRequest(
                create_request=WatchCreateRequest(
                    log.key,
                    log.range_end,
                    log.due,
                    progress_notify=True,
                    filters=[int(each) for each in filters],
                    prev_kv=log.prev_kv,
                    fragment=log.fragment,
                )
            )
        )

    @property
    def broken(self) -> bool:
        return self._ended or super().broken

    def _send(self, request: WatchRequest) -> None:
        self._connection.send(self._number, writer(WatchRequest)(request))

    def _receive(self, part: Message | End) -> None:
        if isinstance(part, End):
            self._ended = True
            return
        decoded = read(WatchResponse, part.data)
        notice = Notice(decoded.revision, decoded.events, 0) if decoded.events else None
        response = self._joined(
            WatchMessage(
                decoded.watch_id,
                decoded.revision,
                notice,
                created=decoded.created,
                canceled=decoded.canceled,
                compact_revision=decoded.compact_revision,
                cancel_reason=decoded.cancel_reason,
                fragment=decoded.fragment,
            )
        )
        if response is not None:
            self._client.receive(self, [response])

    def request_progress(self) -> None:
        self._send(WatchRequest(progress_request=EmptyMessage()))

    def read_on(self) -> None:
        super().read_on()
        self._connection.read_on(self._number)

    def stop_reading(self) -> None:
        super().stop_reading()
        self._connection.stop_reading(self._number)

    def close(self) -> None:
        self._connection.cancel(self._number)


class Watcher(Client):
    """Opens one watch after another, each spanning several connections, and keeps their `logs`."""

    def __init__(
        self, cluster: SimCluster, history: History, random: Random, name: str, options: Options
    ) -> None:
        super().__init__(cluster, history, random, name, grpc=options.speaks_grpc(name))
        self._keys = [b"k%02d" % number for number in range(options.keys)]
        self.logs: list[WatchLog] = []
        self.running = True
        self.calm = False
        """Whether to stay on the current connection and read all events."""
        self._stream: _Stream | None = None
        self._listening: object = None
        self._received: deque[WatchMessage] = deque()
        self._ready = asyncio.Event()

    async def run(self) -> None:
        while self.running:
            log = self._begin()
            for _ in range(self.random.randint(1, 6)):
                await self._listen(log)
                if not self.running:
                    break
            log.last = not self.running

    def _begin(self) -> WatchLog:
        random = self.random
        start, end = sorted((random.choice(self._keys), random.choice(self._keys)))
        span = random.choice(((start, b""), (start, end + b"\0"), (b"\0", b"\0")))
        filters = random.choice(((False, False),) * 4 + ((True, False), (False, True)))
        log = WatchLog(self.name, *span, random.random() < 0.5, *filters)
        log.fragment = len(self.logs) % 2 == 1
        oldest, newest = max(1, self.history.compacted), self._newest()
        log.due = random.choice((0, 0, 1, 2, oldest, max(1, newest - 10), newest + 3))
        self.logs.append(log)
        return log

    def _newest(self) -> int:
        entries = self.history.entries
        last = entries.get(self.history.last_index)
        return last.revision if last is not None and last.executed else 1

    async def _listen(self, log: WatchLog) -> None:
        """Watch over one connection until it breaks, the client leaves, or the watch ends."""
        member = self.pick()
        if not member.listening:
            await self.random_sleep(0.1)
            return
        self._stream, self._received = None, deque()
        log.received.append(("resumed", log.due, ()))
        self.history.journal.note("watch", self.name, member.name, log.key, log.range_end, log.due)
        self._listening = wish = object()
        if self.channel is None:
            member.call(self._open, member, log, wish)
        else:
            self._stream = _GrpcStream(self, member, log, self.channel.to(member))
        until = self.cluster.loop.time() + self.random.choice((0.2, 1.0, 4.0, 12.0))
        try:
            await self._receive(log, member, until)
        finally:
            self._listening = None
            stream, self._stream = self._stream, None
            if stream is not None and not stream.broken:
                stream.close()

    def _open(self, member: SimMember, log: WatchLog, wish: object) -> None:
        if not member.listening or self._listening is not wish:
            return
        self._stream = _DirectStream(self, member, log)

    def receive(self, stream: _Stream, responses: list[WatchMessage]) -> None:
        """Receive responses from the network."""
        if stream is self._stream:
            self._received.extend(responses)
            self._ready.set()

    async def _receive(self, log: WatchLog, member: SimMember, until: float) -> None:
        loop = self.cluster.loop
        life = member.life
        while self.running and life.alive and (self.calm or loop.time() < until):
            self._ready.clear()
            try:
                async with asyncio.timeout(0.1):
                    await self._ready.wait()
            except TimeoutError:
                if self._stream is not None and self._stream.broken:
                    return
                self._perturb()
                continue
            while self._received:
                if not self._note(log, self._received.popleft()):
                    return

    def _perturb(self) -> None:
        """Randomly stop reading, resume reading, or request progress."""
        stream = self._stream
        if stream is None:
            return
        if self.random.random() < 0.3:
            stream.request_progress()
        if stream.deaf:
            stream.read_on()
        elif not self.calm and self.random.random() < 0.2:
            stream.stop_reading()

    def _note(self, log: WatchLog, response: WatchMessage) -> bool:
        """Record a response. Return False if the member canceled the watch, in which case the
        client reopens it at a valid revision.
        """
        note = self.history.journal.note
        if response.created:
            log.received.append(("created", response.revision, ()))
            log.due = log.due or response.revision + 1
        elif response.canceled:
            note("compacted", self.name, response.compact_revision, log.due)
            log.received.append(("compacted", response.compact_revision, ()))
            log.due = response.compact_revision
            return False
        elif response.notice is not None:
            events = tuple(response.notice.events)
            note(
                "events", self.name, response.notice.revision, [_describe(each) for each in events]
            )
            log.received.append(("events", response.notice.revision, events))
            log.due = events[-1].kv.mod_revision + 1
        else:
            note("progress", self.name, response.revision)
            log.received.append(("progress", response.revision, ()))
            log.due = response.revision + 1
        return True


@dataclass(slots=True)
class WatchAudit(Sink):
    """One watch stream's responses, each with the member's applied index when it was sent.

    `ended` is why the stream closed. If it was still open at the end of the run, `last` is the
    applied index at that time.
    """

    parts: Parts
    user: str
    token: str
    key: bytes
    range_end: bytes
    responses: list[tuple[int, WatchMessage]] = field(default_factory=list)
    ended: str = ""
    last: int = 0
    session: WatchSession | None = None
    closed: bool = False

    def open(self) -> None:
        """Open the stream inside the member's process. If it is paused, `close` may run first."""
        if self.closed:
            return
        parts, credentials = self.parts, Credentials(self.token)
        self.session = WatchSession(parts.access, parts.watches, self, credentials)
        request = WatchCreateRequest(self.key, self.range_end)
        self.session.receive(WatchRequest(create_request=request))

    def close(self) -> None:
        self.closed = True
        if self.session is not None:
            self.session.close()

    def encode_ahead(self, _notice: Notice) -> bool:
        """Do nothing: this sink does not encode responses."""
        return True

    def send(self, responses: list[WatchMessage], now: bool = False) -> None:
        for response in responses:
            self.responses.append((self.parts.consensus.applied_index, response))
            if response.canceled:
                self.ended = response.cancel_reason or "compacted"

    def finish(self, error: Exception | None = None) -> None:
        self.ended = self.ended or f"finished: {error}"


class Listener(Watcher):
    """Watches as a user who may lose permission at any time. Other clients verify the events."""

    def __init__(
        self, cluster: SimCluster, history: History, random: Random, name: str, options: Options
    ) -> None:
        super().__init__(cluster, history, random, name, options)
        self.audits: list[WatchAudit] = []

    async def run(self) -> None:
        while self.running:
            member = self.pick()
            if member.listening:
                await self._audit_stream(member)
            await self.random_sleep(0.1)

    async def _audit_stream(self, member: SimMember) -> None:
        """Read one stream until it ends or the client leaves."""
        first, last = sorted((self.random.choice(self._keys), self.random.choice(self._keys)))
        span = self.random.choice(((first, b""), (first, last + b"\0")))
        token = self.history.tokens.get(self.user, "")
        audit = WatchAudit(member.parts, self.user, token, *span)
        self.audits.append(audit)
        life, loop = member.life, self.cluster.loop
        member.call(audit.open)
        until = loop.time() + self.random.choice((0.5, 2.0, 8.0))
        while self.running and life.alive and not audit.ended:
            if not self.calm and loop.time() > until:
                break
            await asyncio.sleep(0.1)
        self.history.journal.note("received", self.name, len(audit.responses), audit.ended)
        if not life.alive:
            return
        if not self.running and not audit.ended:
            audit.last = audit.parts.consensus.applied_index
        member.call(audit.close)
        if audit.ended and "permission denied" not in audit.ended:
            await self._log_in(member)


def _describe(event: Event) -> tuple[Any, ...]:
    return int(event.type), event.kv.key, event.kv.mod_revision
