"""Connects a streaming RPC to its service, for every protocol.

    client ──► messages ──► Session.receive          Sink.send ──► encoded messages ──► client

The service creates a session for each stream, and `Stream` is that session's sink
(`node.runtime.sessions`). Subclasses do the writing for gRPC, HTTP and WebSockets.

An HTTP body or WebSocket frame holds a sequence of JSON messages. If the first one is malformed,
the stream is rejected. As in etcd, a later malformed message is ignored along with everything after
it, and the stream stays open.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Iterator
from functools import partial
from math import inf
from typing import Any, Final

from esker.mvcc.kv import Notice, WatchMessage
from esker.node.activity.call_log import Abandoned, Call
from esker.node.codec.json_text import split_messages
from esker.node.runtime.memory import Account
from esker.node.runtime.sessions import Session, Sink
from esker.node.server.calls import Calls
from esker.node.server.connections import WRITE_TIMEOUT_SECONDS, Exchange
from esker.node.server.response_session import ResponseSession
from esker.node.server.routes import Route
from esker.node.services.methods import Credentials
from esker.node.services.watch import WatchSession
from esker.protocol.messages import EmptyMessage
from esker.protocol.rpcs import Kind
from esker.protocol.status import CANCELED, OK, ErrorStatus, MalformedMessage

STREAM_BYTES: Final = 6144
"""The memory of an open stream, including a few small responses."""
_CHUNKED_BYTES: Final = 1 << 20
"""Larger watch responses are not joined. One revision can carry hundreds of MB of previous values,
and copying them would stall the event loop.
"""


class Stream(Sink, Exchange):
    """Passes the client's messages to the session, and the session's responses to the client.

    - `_messages`: the messages that the session has not received yet.
    - `_last`: the client will send nothing after them.
    - `_received`: the session has received at least one message.
    - `_malformed`: a message could not be decoded, so everything after it is ignored.
    - `_finished`: the stream's result is known and counted.
    - `_closed`: the session is closed.
    - `_overhead`: what the stream has charged to its account.
    """

    def __init__(self, calls: Calls, route: Route, account: Account) -> None:
        self._calls = calls
        self._account = account
        self._route = route
        self._is_duplex = route.method.rpc.kind is Kind.DUPLEX
        self._observed = Call(route.method.name, account, calls.now())
        self._observed.request = EmptyMessage()
        self._messages: Iterator[bytes] = iter(())
        self._last = self._received = self._malformed = False
        self._finished = self._closed = False
        self._overhead = 0
        self._session: Session = _NO_SESSION

    def begin(self, credentials: Credentials, body: bytes = b"", *, last: bool = False) -> None:
        """Open the session and pass it the messages in `body`. With `last`, no more will follow."""
        calls, account = self._calls, self._account
        self._charge(STREAM_BYTES + len(credentials.token) + len(body))
        open_session = partial(self._open, credentials, body, last=last)
        if calls.gate.must_catch_up(credentials):
            calls.catch_up(account, credentials, open_session)
        else:
            calls.scheduler.run(account, open_session)

    def _charge(self, size: int) -> None:
        self._overhead += size
        self._account.charge(size)

    def _open(self, credentials: Credentials, body: bytes, *, last: bool) -> None:
        if self._closed:
            return
        route = self._route
        user = self._observed.user = self._calls.gate.user_of(credentials)
        if user and not self._account.authenticated:
            self._account.authenticated = self._calls.gate.is_user(credentials)
        try:
            if credentials.needs_leader:
                self._calls.gate.require_leader()
                # An open stream survives an election, so the session must not check again.
                # `Calls.sweep` ends the stream if the election has no winner.
                self._calls.needing_leader[self] = None
                credentials = Credentials(credentials.token, credentials.common_name)
            if route.method.rpc.kind is Kind.SERVER_STREAM:
                self._session = ResponseSession(self, self._calls, route, credentials)
            else:
                self._session = route.method.handler(self, credentials)
            if isinstance(self._session, WatchSession):
                self._calls.observer.watching[self._session.stream] = self._account, user
        except Exception as error:
            self.finish(error)
        self.feed(body, last=last)

    # -- from the client to the session

    def feed(self, body: bytes, *, last: bool = False) -> None:
        """Pass on more messages. The session must have received all earlier ones."""
        self._messages = iter(()) if self._malformed else split_messages(body)
        self._last = last
        self._dispatch()

    def _dispatch(self) -> None:
        self._calls.scheduler.run(self._account, self._dispatch_messages)

    def _dispatch_messages(self) -> None:
        """Pass messages to the session, unless the client is falling behind with the responses."""
        scheduler = self._calls.scheduler
        while not (self.full or self._finished or self._closed or self._account.closed):
            if not self._dispatch_next():
                self._end_of_messages()
                return
            if scheduler.should_yield():
                scheduler.later(self._account, self._dispatch_messages)
                return

    def _dispatch_next(self) -> bool:
        """Pass the next message to the session. Return False if there is none."""
        try:
            body = next(self._messages, None)
            if body is None:
                return False
            self._calls.counters.received_bytes += len(body)
            message = self._route.decode(body)
            self._calls.check_size(message, body)
        except MalformedMessage as error:
            self._reject_message(error)
            return False
        except Exception as error:
            self.finish(error)
            return False
        if not self._received and not self.endless:
            self._charge(len(body))  # The method keeps its request.
        self._received = True
        self._calls.observer.received(self._observed, message)
        try:
            self._session.receive(message)
        except Exception as error:
            self.finish(error)
        return True

    def _reject_message(self, error: MalformedMessage) -> None:
        self._malformed = True
        self._messages = iter(())
        if not self._received:
            self._end(error, as_unary=True)

    def _end_of_messages(self) -> None:
        if self._finished:
            return
        if not self._last:
            self._request_more()
            return
        self._last = False
        try:
            self._session.end_of_input()
        except Exception as error:
            self.finish(error)

    @property
    def _opened(self) -> bool:
        return self._session is not _NO_SESSION

    # -- `Exchange`

    @property
    def endless(self) -> bool:
        return self._is_duplex

    @property
    def write_timeout(self) -> float:
        """A watcher that is not being read has no timeout, because it catches up from history. A
        server stream has one, because it may be holding a copy of the database.
        """
        return inf if self.endless else WRITE_TIMEOUT_SECONDS

    def pause(self) -> None:
        self.full = True

    def resume(self) -> None:
        was_full, self.full = self.full, False
        if was_full and self._opened and not self._finished:
            self._session.resume()
            self._dispatch()

    def abandon(self) -> None:
        """Close the session, because the stream or its connection has ended. Idempotent."""
        if not self._closed:
            self._closed = True
            self._count(CANCELED, None if self.endless else Abandoned())
            self._calls.needing_leader.pop(self, None)
            self._account.refund(self._overhead)
            # Break the reference cycle, so that both are freed without the garbage collector.
            session, self._session = self._session, _NO_SESSION
            if isinstance(session, WatchSession):
                del self._calls.observer.watching[session.stream]
            session.close()

    # -- `Sink`

    def send(self, responses: list[Any], now: bool = False) -> None:
        if not (self._finished or self._closed):
            messages = []
            for response in responses:
                notice = response.notice if type(response) is WatchMessage else None
                if notice is not None and notice.size >= _CHUNKED_BYTES:
                    messages += self._route.codec.frame_in_chunks(response)
                else:
                    messages.append(self._route.frame(response))
            size = sum(len(message) for message in messages)
            self._calls.counters.sent_bytes += size
            if self._calls.observer.traffic is not None:
                self._calls.observer.sent(self._observed, responses, size)
            self._write(messages, now)

    def encode_ahead(self, notice: Notice) -> bool:
        return self._route.codec.encode_ahead(notice)

    def finish(self, error: Exception | None = None) -> None:
        self._end(error, as_unary=False)

    def _end(self, error: Exception | None, *, as_unary: bool) -> None:
        """With `as_unary`, the error is formatted like that of a unary RPC."""
        if self._finished or self._closed:
            return
        if error is None:
            self._count(OK, None)
            self._write_end()
        else:
            status = self._route.method.status_of(error)
            self._count(status.code, error)
            self._write_error(status, status.body() if as_unary else status.chunk())
        # Close the session later, because it may be the caller. `Scheduler.later` would make all
        # of the connection's other work queue up behind this.
        self._calls.loop.call_soon(self._calls.scheduler.run, self._account, self._close)

    def _count(self, code: int, error: Exception | None) -> None:
        if not self._finished:
            self._finished = True
            self._route.method.count(code)
            self._calls.observer.stream_ended(self._observed, error, self._calls.now())

    def _close(self) -> None:
        if not self._closed:
            self.abandon()
            self._detach()

    # -- implemented for each protocol

    @abstractmethod
    def _write(self, messages: list[bytes], now: bool) -> None:
        """Write encoded messages. See `Sink.send` for `now`."""

    @abstractmethod
    def _write_end(self) -> None:
        """End the stream without an error."""

    @abstractmethod
    def _write_error(self, status: ErrorStatus, message: bytes) -> None:
        """End the stream with an error. `message` is the error as JSON."""

    @abstractmethod
    def _request_more(self) -> None:
        """Ask for more messages, because the session has received all earlier ones."""

    @abstractmethod
    def _detach(self) -> None:
        """Remove this stream, which has ended, from its connection."""


_NO_SESSION: Final = Session()
"""Stands in for the session before a stream is accepted and after it has ended."""
