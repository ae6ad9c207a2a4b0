"""Executes unary RPCs, for every protocol: decode, authenticate, call the method.

A method does not return its response, because most requests go through the log first. It calls
`done` with the response or an error later.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from esker.node.activity.call_log import Abandoned, Call, log
from esker.node.activity.observer import Observer
from esker.node.runtime.callbacks import Cancel
from esker.node.runtime.memory import Account, Hold
from esker.node.runtime.sessions import Sink
from esker.node.server.counters import ApiCounters
from esker.node.server.routes import Route
from esker.node.services.gate import Gate
from esker.node.services.methods import Credentials
from esker.protocol.errors import RequestError
from esker.protocol.fields import wire_size
from esker.protocol.status import LeaderNeeded, MalformedMessage, MessageTooLarge

if TYPE_CHECKING:
    from esker.node.runtime.scheduler import Scheduler
    from esker.node.services.request_tasks import Spawn

CALL_BYTES: Final = 3072
"""The memory of a unary RPC in progress, including a request of up to `_INCLUDED_BYTES`."""
_INCLUDED_BYTES: Final = 1024


class Reply:
    """Sends the response of a unary RPC. This one drops it, for a call that has been abandoned."""

    def respond(self, result: object) -> int:
        """Send the response or an error, and return its size."""
        return 0


_IGNORE: Final = Reply()


class Calls:
    """What the RPCs of all connections share.

    - `spawn`: runs a coroutine in a task that does not outlive the member.
    - `message_bytes_max`: the maximum size of a request, encoded as protobuf.
    - `needing_leader`: the open streams that carry the `hasleader` header.
    """

    def __init__(
        self,
        gate: Gate,
        loop: asyncio.AbstractEventLoop,
        counters: ApiCounters,
        *,
        observer: Observer,
        scheduler: Scheduler,
        spawn: Spawn,
        message_bytes_max: int,
    ) -> None:
        self.gate = gate
        self.loop = loop
        self.now = loop.time
        self.observer = observer
        self.scheduler = scheduler
        self.spawn = spawn
        self.message_bytes_max = message_bytes_max
        self.counters = counters
        self.needing_leader: dict[Sink, None] = {}

    def sweep(self) -> None:
        """End the streams that need a leader if there has been none for a long time, so that their
        clients can try another member.
        """
        self.observer.log.sweep(self.now())
        if self.needing_leader and self.gate.leaderless:
            self.scheduler.run_steps(None, self._end_leaderless_streams())

    def _end_leaderless_streams(self) -> Iterator[None]:
        while self.needing_leader and self.gate.leaderless:
            self.needing_leader.popitem()[0].finish(LeaderNeeded())
            yield

    def catch_up(
        self, account: Account, credentials: Credentials, then: Callable[[], None]
    ) -> None:
        """Wait as `Gate.catch_up` describes, and call `then`. It is called even if the wait fails,
        because it then gives the client the right error.
        """
        # The wait can end in the middle of an apply batch, where no request may start.
        self.gate.catch_up(credentials, lambda _: self.scheduler.later(account, then))

    def check_size(self, request: Any, body: bytes) -> None:
        """Raise MessageTooLarge if `request`, decoded from `body`, is too large for gRPC."""
        limit = self.message_bytes_max
        if len(body) > limit:  # If the JSON is within the limit, so is the shorter protobuf.
            try:
                size = wire_size(request)
            except RecursionError:
                raise MalformedMessage("exceeded max depth") from None
            if size > limit:
                raise MessageTooLarge(size, limit)


class UnaryCall(Call):
    """One unary RPC. `reply` gets the response or an error, unless the call is abandoned first.

    The call is charged to `account` until the member lets go of the request. That can be after the
    client has left, because a proposal cannot be taken back.

    `_calls` is set from the start of the call until the observer has seen it end.
    """

    def __init__(
        self, account: Account, credentials: Credentials, reply: Reply, arrived: float
    ) -> None:
        super().__init__("", account, arrived)
        self._credentials = credentials
        self._reply: Reply | None = reply
        self._cancel: Cancel | None = None
        self._calls: Calls | None = None
        self._hold = Hold(account)
        self._overhead = CALL_BYTES + len(credentials.token)
        account.charge(self._overhead)

    def begin(self, calls: Calls, route: Route, body: bytes, *, caught_up: bool = False) -> None:
        """Call the method. `caught_up`: this member has already waited for `Gate.catch_up`."""
        credentials, hold = self._credentials, self._hold
        if self._reply is _IGNORE:
            self._release()
            return
        self._calls, self.began = calls, calls.now()
        self.method, self.user = route.method.name, credentials.common_name
        self._seconds = route.method.seconds
        self.size = size = len(body)
        if size > _INCLUDED_BYTES:
            hold.resize(size)
        if not caught_up and calls.gate.must_catch_up(credentials):
            retry = partial(self.begin, calls, route, body, caught_up=True)
            calls.catch_up(hold.account, credentials, retry)
            return
        hold.account.starting = hold
        try:
            request = self.request = route.decode(body)
            if size > calls.message_bytes_max:
                calls.check_size(request, body)
            try:
                caller = calls.gate.admit(route.method.access, credentials)
            except RequestError:
                self.user = calls.gate.user_of(credentials)
                route.method.check(request)
                raise
            if caller is not None:
                self.user, self.account.authenticated = caller.user, True
            cancel = route.method.handler(request, caller, self)
        except Exception as error:
            if self._reply is None:
                raise  # The response has been sent, so there is no way to report this error.
            self(error)
            return
        finally:
            hold.account.starting = None
        if self._reply is not None:
            self._cancel = cancel

    def __call__(self, result: object) -> None:
        """Respond. The call itself is the `done` that its handler gets."""
        reply = self._reply
        assert reply is not None, "a request got two responses"
        self._release()
        if reply is not _IGNORE:
            self._reply = self._cancel = None
        self._observe(result, reply.respond(result))
        if isinstance(result, RequestError):
            # Its frames refer to the request and, often, to the error. Such a cycle would keep
            # megabytes per rejected call until the next garbage collection.
            result.__traceback__ = None

    def _observe(self, result: object, sent_bytes: int) -> None:
        calls = self._calls
        if calls is not None:
            now = calls.now()
            try:
                calls.observer.ended(self, result, sent_bytes, now)
            except Exception:  # While entries are applied, it would stop the member.
                log.exception("could not observe a call of %s", self.method)
            if self._seconds is not None:
                self._seconds.observe(now - self.began)
            self._calls = self.request = None

    def _release(self) -> None:
        hold = self._hold
        if hold.size or hold.account.waiters:
            hold.release()
        hold.account.refund(self._overhead)
        self._overhead = 0

    def abandon(self) -> None:
        """Give up, because the client has gone. The request may still take effect."""
        if self._reply is not None:
            self._reply, started = _IGNORE, self._calls is not None
            cancel, self._cancel = self._cancel, None
            if cancel is not None:
                self._observe(Abandoned(), 0)
                cancel()
            if cancel is not None or not started:
                self._release()
