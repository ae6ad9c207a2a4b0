"""Passes messages between a client and a method of the API that has a stream.

    client's text ──► messages ──► Session.receive          Sink.send ──► JSON lines ──► client

The method has a session for each stream. The session receives the client's messages, and sends its
responses to a sink (`node.services.methods`). The sink is the `Stream` in this module, so a method
need not know HTTP or WebSockets. `node.server.grpc.stream` has the stream for gRPC.

A request body or a WebSocket frame holds JSON messages one after the other. If the first message
cannot be read, the stream is refused. If a later message cannot be read, it is ignored together
with everything after it, as in etcd, and the stream goes on.
"""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections.abc import AsyncGenerator, Callable, Iterator, Sequence
from contextlib import aclosing
from functools import partial
from math import inf
from typing import TYPE_CHECKING, Any

from esker.node.api.status import CANCELED, OK, ErrorStatus, MalformedMessage
from esker.node.codec.json_text import split_messages
from esker.node.server.calls import Calls
from esker.node.server.connections import WRITE_TIMEOUT_SECONDS, Exchange
from esker.node.server.routes import Route
from esker.node.services.methods import Credentials, Duplex, ServerStream, Session

if TYPE_CHECKING:
    from esker.mvcc.kv import Notice
    from esker.node.runtime.callbacks import Cancel

MESSAGES_PER_TURN = 200
BYTES_PER_TURN = 1 << 16
"""The number and the total size of the messages that one stream passes on in one turn of the
event loop. Then other connections get their turn. The last message may exceed the size.
"""


class Stream(Exchange, ABC):
    """Passes the client's messages to the session, and the session's responses to the client.

    - `_client`: the object that identifies the stream's connection in the scheduler.
    - `_messages`: the messages that the session has not received yet.
    - `_last`: the client will send no more messages after these.
    - `_received`: the session has received at least one message.
    - `_unreadable`: a message could not be read, so everything after it is ignored.
    - `_finished`: the result of the stream is known and counted.
    - `_closed`: the session is closed.

    A subclass writes to its kind of connection.
    """

    __slots__ = (
        "_calls",
        "_client",
        "_closed",
        "_finished",
        "_last",
        "_messages",
        "_received",
        "_route",
        "_session",
        "_unreadable",
        "full",
    )

    def __init__(self, calls: Calls, route: Route, client: object) -> None:
        self._calls = calls
        self._client = client
        self._route = route
        self._messages: Iterator[bytes] = iter(())
        self._last = self._received = self._unreadable = False
        self._finished = self._closed = False
        self.full = False
        self._session: Session = _NO_SESSION

    def begin(self, credentials: Credentials, body: bytes = b"", *, last: bool = False) -> None:
        """Open the session, and pass it the messages in `body`. With `last`, no more messages
        will follow.
        """
        self._calls.begin(credentials, partial(self._open, credentials, body, last=last))

    def _open(self, credentials: Credentials, body: bytes, *, last: bool) -> None:
        if self._closed:
            return
        route = self._route
        try:
            if credentials.needs_leader:
                self._calls.gate.require_leader()
                # An open stream survives an election, so the session must not ask for a leader
                # again. `Calls.sweep` ends the stream if the election has no winner.
                self._calls.needing_leader.add(self)
                credentials = credentials._replace(needs_leader=False)
            if isinstance(route.method, ServerStream):
                self._session = _Responses(self, self._calls, route, credentials)
            else:
                self._session = route.method.handler(self, credentials)
        except Exception as error:
            self.finish(error)
        self.feed(body, last=last)

    # -- from the client to the session

    def feed(self, body: bytes, *, last: bool = False) -> None:
        """Pass more messages to the session. Call this only when the session has received all
        earlier ones.
        """
        self._messages = iter(()) if self._unreadable else split_messages(body)
        self._last = last
        self.read_on()

    def read_on(self) -> None:
        """Pass messages to the session. Stop while the client reads the responses too slowly."""
        self._calls.scheduler.run(self._client, self._read_messages)

    def _read_messages(self) -> None:
        size = 0
        for _ in range(MESSAGES_PER_TURN):
            if self.full or self._finished or self._closed:
                return
            length = self._read_message()
            if length is None:
                self._end_of_messages()
                return
            size += length
            if size > BYTES_PER_TURN:
                break
        self._calls.scheduler.call_soon(self._read_messages)

    def _read_message(self) -> int | None:
        """Pass the next message to the session. Return its length, or None if there is no message
        to pass.
        """
        try:
            body = next(self._messages, None)
            if body is None:
                return None
            self._calls.counters.received_bytes += len(body)
            message = self._route.decode(body)
            self._calls.check_size(message, body)
        except MalformedMessage as error:
            self._refuse_message(error)
            return None
        except Exception as error:
            self.finish(error)
            return None
        self._received = True
        self._guarded(self._session.receive, message)
        return len(body)

    def _refuse_message(self, error: MalformedMessage) -> None:
        """Ignore this message and everything after it. If it is the first message, refuse the
        stream.
        """
        self._unreadable = True
        self._messages = iter(())
        if not self._received:
            self._end(error, as_call=True)

    def _end_of_messages(self) -> None:
        if self._finished:
            return
        if self._last:
            self._last = False
            self._guarded(self._session.end_of_input)
        else:
            self._read_all()

    def _guarded(self, call: Callable[..., None], *arguments: object) -> None:
        """Call a method of the session. If it raises an error, end the stream with this error."""
        try:
            call(*arguments)
        except Exception as error:
            self.finish(error)

    @property
    def _opened(self) -> bool:
        """True while there is a session."""
        return self._session is not _NO_SESSION

    # -- called by the connection (`Exchange`)

    @property
    def endless(self) -> bool:
        return isinstance(self._route.method, Duplex)

    def write_timeout(self, *, memory_pressure: bool) -> float:
        """Return how many seconds the client may leave responses unread.

        A watcher whose client does not read costs nothing, because it gets the events from history
        later. So it has no limit. A stream of responses to a single request has a limit, because it
        may hold a copy of the database.
        """
        return WRITE_TIMEOUT_SECONDS if isinstance(self._route.method, ServerStream) else inf

    def pause(self) -> None:
        self.full = True

    def resume(self) -> None:
        self.full = False
        if self._opened and not self._finished and not self._closed:
            self._session.resume()
            self.read_on()

    def abandon(self) -> None:
        """Close the session, because the stream has ended or the connection is lost. A second
        call does nothing.
        """
        if not self._closed:
            self._closed = True
            self._count(CANCELED)
            self._calls.needing_leader.discard(self)
            # The session refers to this stream. Without the reference back, both are freed at once.
            session, self._session = self._session, _NO_SESSION
            session.close()

    # -- from the session to the client

    def send(self, responses: Sequence[Any]) -> None:
        if not (self._finished or self._closed):
            messages = list(map(self._route.frame, responses))
            self._calls.counters.sent_bytes += sum(map(len, messages))
            self._write(messages)

    def encode_ahead(self, notice: Notice) -> bool:
        return self._route.encode_ahead(notice)

    def finish(self, error: Exception | None = None) -> None:
        self._end(error, as_call=False)

    def _end(self, error: Exception | None, *, as_call: bool) -> None:
        """End the stream. With `as_call`, an error has the same form as in the answer to a unary
        call, which has one request and one response.
        """
        if self._finished or self._closed:
            return
        if error is None:
            self._count(OK)
            self._write_end()
        else:
            refusal = self._route.method.refusal(error)
            self._count(refusal.code)
            self._write_error(refusal, refusal.body() if as_call else refusal.chunk())
        # Close the session in a later turn of the event loop, because the session itself may have
        # called this function.
        self._calls.loop.call_soon(self._leave)

    def _count(self, code: int) -> None:
        if not self._finished:
            self._finished = True
            self._route.method.count(code)

    def _leave(self) -> None:
        if not self._closed:
            self.abandon()
            self._over()

    # -- implemented by the subclass for each kind of connection

    @abstractmethod
    def _write(self, lines: list[bytes]) -> None:
        """Write messages, which are already encoded."""

    @abstractmethod
    def _write_end(self) -> None:
        """Write the end of a stream without an error."""

    @abstractmethod
    def _write_error(self, refusal: ErrorStatus, message: bytes) -> None:
        """Write the end of a stream with an error, which `message` describes to the client."""

    @abstractmethod
    def _read_all(self) -> None:
        """Ask for more messages, because the session has received all earlier ones."""

    @abstractmethod
    def _over(self) -> None:
        """Let the connection go on without this stream, which has ended."""


class _Responses:
    """The session of a method with one request and a stream of responses. It sends the responses
    that the method yields.
    """

    def __init__(self, sink: Stream, calls: Calls, route: Route, credentials: Credentials) -> None:
        self._sink = sink
        self._calls = calls
        self._route = route
        self._credentials = credentials
        self._resumed = asyncio.Event()
        self._stop: Cancel | None = None

    def receive(self, request: Any) -> None:
        if self._stop is None:
            method = self._route.method
            caller = self._calls.gate.admit(method.access, self._credentials)
            responses = method.handler(request, caller)
            self._stop = self._calls.spawn(self._send_all(responses), self._ended)

    async def _send_all(self, responses: AsyncGenerator[Any, None]) -> None:
        async with aclosing(responses):
            async for response in responses:
                self._sink.send([response])
                while self._sink.full:
                    self._resumed.clear()
                    await self._resumed.wait()

    def _ended(self, result: object) -> None:
        self._sink.finish(result if isinstance(result, Exception) else None)

    def end_of_input(self) -> None:
        """Call the method with an empty request if the client has sent no message."""
        if self._stop is None:
            self.receive(self._route.decode(b""))

    def resume(self) -> None:
        self._resumed.set()

    def close(self) -> None:
        if self._stop is not None:
            self._stop()


class _NoSession:
    """Takes the place of the session before a stream is accepted and after it has ended. It does
    nothing.
    """

    def receive(self, message: object) -> None: ...

    def end_of_input(self) -> None: ...

    def resume(self) -> None: ...

    def close(self) -> None: ...


_NO_SESSION = _NoSession()
