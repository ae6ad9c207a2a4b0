"""Runs unary calls, which have one request and one response, for every protocol.

A call decodes the request, checks the credentials of the client, and passes the request to a method
of the API. The method does not return the response, because most requests first go through the log.
It calls the function `done` with the response or an error later.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from functools import partial
from typing import TYPE_CHECKING, Any

from esker.node.api.errors import RequestError
from esker.node.api.fields import wire_size
from esker.node.api.status import LeaderNeeded, MalformedMessage, MessageTooLarge
from esker.node.server.connections import Exchange
from esker.node.server.counters import ApiCounters
from esker.node.server.routes import Route
from esker.node.services.gate import Gate
from esker.node.services.methods import Credentials, Sink

if TYPE_CHECKING:
    from esker.node.kv.memory_budget import LargeAnswers
    from esker.node.runtime.callbacks import Cancel, Done
    from esker.node.runtime.scheduler import Scheduler
    from esker.node.services.request_tasks import Spawn

ENDS_PER_TURN = 200
"""The number of streams that end in one turn of the event loop, because there is no leader."""


class Calls:
    """The objects that the calls of all connections share.

    - `scheduler`: shares the time of the event loop between the connections.
    - `spawn`: runs a coroutine in a task. The task ends with the member at the latest.
    - `memory`: the memory that all large answers share.
    - `message_bytes_max`: the greatest allowed size of a request, in its protobuf encoding.
    - `needing_leader`: the open streams whose clients have sent the header `hasleader`.
    """

    def __init__(
        self,
        gate: Gate,
        loop: asyncio.AbstractEventLoop,
        counters: ApiCounters,
        *,
        scheduler: Scheduler,
        spawn: Spawn,
        memory: LargeAnswers,
        message_bytes_max: int,
    ) -> None:
        self.gate = gate
        self.loop = loop
        self.scheduler = scheduler
        self.spawn = spawn
        self.memory = memory
        self.message_bytes_max = message_bytes_max
        self.counters = counters
        self.needing_leader: set[Sink] = set()

    def sweep(self) -> None:
        """End the streams that need a leader, if this member has had none for a long time. Their
        clients can then try another member. Call this every 50 ms.
        """
        if self.needing_leader and self.gate.leaderless:
            for _ in range(min(ENDS_PER_TURN, len(self.needing_leader))):
                self.needing_leader.pop().finish(LeaderNeeded())
            self.loop.call_soon(self.sweep)

    def begin(self, credentials: Credentials, call: Callable[[], None]) -> None:
        """Run `call` as soon as this member can check the credentials. Usually this is at once.
        `Gate.behind` names the exceptions.
        """
        if self.gate.behind(credentials):
            self.catch_up(credentials, call)
        else:
            call()

    def catch_up(self, credentials: Credentials, call: Callable[[], None]) -> None:
        """Wait until this member has applied every entry that is committed now, then run `call`.
        If the wait fails, run `call` too, because it then answers the client with the right
        error.
        """
        client = self.scheduler.client

        def caught_up(_: object) -> None:
            # Run the call in a later turn of the event loop, because this function may be called
            # while a batch of entries is being applied.
            self.scheduler.later(client, call)

        self.gate.catch_up(credentials, caught_up)

    def check_size(self, request: Any, body: bytes) -> None:
        """Raise MessageTooLarge if `request`, which was read from `body`, is larger than one
        message of gRPC may be.
        """
        limit = self.message_bytes_max
        if len(body) > limit:  # If JSON is within the limit, the shorter protobuf is, too.
            try:
                size = wire_size(request)
            except RecursionError:
                raise MalformedMessage("exceeded max depth") from None
            if size > limit:
                raise MessageTooLarge(size, limit)


class UnaryCall(Exchange):
    """A unary call, as the `Exchange` of its connection (`node.server.connections`).

    `reply` is called once with the response or the error. If the connection abandons the call
    before that, `reply` is not called.
    """

    __slots__ = ("_abandon", "_reply")

    def __init__(self, reply: Done) -> None:
        self._reply: Done | None = reply
        self._abandon: Cancel | None = None

    def begin(
        self,
        calls: Calls,
        route: Route,
        credentials: Credentials,
        body: bytes,
        *,
        caught_up: bool = False,
    ) -> None:
        """Call the method. With `caught_up`, this member has applied every entry that the
        credentials depend on.
        """
        if self._reply is _ignore:
            return
        if not caught_up and calls.gate.behind(credentials):
            again = partial(self.begin, calls, route, credentials, body, caught_up=True)
            calls.catch_up(credentials, again)
            return
        try:
            request = route.decode(body)
            if len(body) > calls.message_bytes_max:
                calls.check_size(request, body)
            try:
                caller = calls.gate.admit(route.method.access, credentials)
            except RequestError:
                route.method.check(request)
                raise
            abandon = route.method.handler(request, caller, self._done)
        except Exception as error:
            if self._reply is None:
                raise  # The request already has its answer, so this error cannot be sent.
            self._done(error)
            return
        if self._reply is not None:
            self._abandon = abandon

    def _done(self, result: object) -> None:
        reply = self._reply
        assert reply is not None, "a request was answered twice"
        if reply is not _ignore:
            self._reply = self._abandon = None
            reply(result)

    def run(self, spawn: Spawn, work: Coroutine[Any, Any, object]) -> None:
        """Run a coroutine, and answer the call with its result."""
        self._abandon = spawn(work, self._done)

    def abandon(self) -> None:
        """Give up the call, because the client has disconnected. The request may still take
        effect.
        """
        if self._reply is not None:
            self._reply = _ignore
            if self._abandon is not None:
                self._abandon()


def _ignore(_result: object) -> None:
    """Ignore the result of an abandoned call."""
