"""The lease service. A lease deletes its keys when its time is over, unless a client renews it.

Granting and revoking a lease is written to the log. The remaining time is only in the memory of the
leader (`node.lease.renewal`). So the leader answers renewals and questions about this time.

A caller is the user that a request comes from, or None while authentication is off. The function
`done` gets the response or an error. A session serves one stream of messages, and sends its answers
to a sink. `node.services.methods` defines both.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from itertools import islice

from esker.mvcc.steps import PAIR_BYTES, LongWork, Steps, T, Work
from esker.mvcc.txn import sorted_steps
from esker.node.api.errors import ApplyError, UnsupportedForLearner
from esker.node.api.messages import (
    EmptyMessage,
    LeaseGrantRequest,
    LeaseKeepAliveRequest,
    LeaseKeepAliveResponse,
    LeaseLeasesResponse,
    LeaseRevokeRequest,
    LeaseStatus,
    LeaseTimeToLiveRequest,
    LeaseTimeToLiveResponse,
)
from esker.node.apply.lessor import Lessor
from esker.node.apply.requests import Caller
from esker.node.apply.schema import INT64_MAX
from esker.node.auth.access import AccessControl
from esker.node.lease.renewal import BATCH_MAX, Leases
from esker.node.replication.consensus import Consensus
from esker.node.runtime.callbacks import Cancel, Done, wait_for_result
from esker.node.services.gate import Gate
from esker.node.services.methods import Access, Credentials, Sink
from esker.node.services.request_tasks import NextTurn, RequestTasks

LISTS_MAX = 200
"""The number of lists of leases or keys that are built concurrently. Further requests wait."""


class LeaseService:
    """The methods with one request and one response, and the functions that `KeepAliveStream`
    calls. `revision()` returns the current revision of the store.
    """

    def __init__(
        self,
        consensus: Consensus,
        revision: Callable[[], int],
        access: AccessControl,
        lessor: Lessor,
        leases: Leases,
        *,
        next_turn: NextTurn,
    ) -> None:
        self._consensus = consensus
        self._revision = revision
        self._access = access
        self._gate = Gate(consensus, access)
        self._lessor = lessor
        self._leases = leases
        self._next_turn = next_turn
        self._lists = asyncio.Semaphore(LISTS_MAX)

    def grant(self, request: LeaseGrantRequest, caller: Caller, done: Done) -> Cancel | None:
        """Grant a lease. If the client has given no id, or a TTL below the minimum, this member
        fills in the value. So all members apply the same values.
        """
        number = request.ID or self._consensus.request_id() & INT64_MAX
        ttl = max(request.TTL, self._leases.ttl_min)
        return self._consensus.propose(LeaseGrantRequest(ttl, number), done, caller)

    def revoke(self, request: LeaseRevokeRequest, caller: Caller, done: Done) -> Cancel | None:
        return self._consensus.propose(request, done, caller)

    async def time_to_live(
        self, request: LeaseTimeToLiveRequest, caller: Caller
    ) -> LeaseTimeToLiveResponse:
        left = await self._leases.time_left(request.ID)
        keys: list[bytes] = []
        if request.keys:
            # The leader knows the remaining time. The keys are read from this member, which must
            # first know the newest state.
            await wait_for_result(self._consensus.linearizable)
            keys = await self._in_slices(self._sorted_keys(request.ID))
        self._access.check_keys(caller, keys)
        revision = self._revision()
        return LeaseTimeToLiveResponse(revision, request.ID, left.TTL, left.granted_ttl, keys)

    async def leases(self, _request: EmptyMessage, caller: Caller) -> LeaseLeasesResponse:
        """List the leases that this member knows. This works without a leader."""
        found = await self._in_slices(self._list(caller))
        return LeaseLeasesResponse(self._revision(), found)

    def _list(self, caller: Caller) -> Steps[list[LeaseStatus]]:
        found = []
        for number in (yield from self._leases.soonest_first()):
            keys = self._keys_of(number) if self._access.enabled else []
            self._access.check_keys(caller, keys)
            found.append(LeaseStatus(number))
            yield Work(PAIR_BYTES * (1 + len(keys)))
        return found

    def _sorted_keys(self, number: int) -> Steps[list[bytes]]:
        """Sort the keys of a lease. They are copied in the first step, not while the call waits."""
        return (yield from sorted_steps(self._keys_of(number), key=bytes))

    async def _in_slices(self, steps: Steps[T]) -> T:
        """Make a long list, one slice in each turn of the event loop, and return it."""
        work = LongWork(steps)
        async with self._lists:
            while work.result is None:
                await self._next_turn()
                work.do_slice()
        return work.result

    def _keys_of(self, number: int) -> list[bytes]:
        return self._lessor.attached(number) if self._lessor.exists(number) else []

    # -- called by `KeepAliveStream`

    def renew_now(self, number: int, credentials: Credentials) -> int | None:
        """Renew a lease and return its TTL. Return None if only another member can renew it.

        Raise PermissionDenied if the client may not write the keys of the lease. Other errors are
        UnsupportedForLearner, UserEmpty and InvalidAuthToken.
        """
        self._check(number, credentials)
        return self._leases.clock.renew_now(number)

    async def renew(self, numbers: list[int], credentials: Credentials) -> list[int]:
        """Renew leases and return their TTLs. The TTL is 0 for a lease that does not exist.

        Raise the same errors as `renew_now`, or NoLeader or RequestTimedOut.
        """
        if self._access.enabled:
            # This member may not know yet which keys the leases have.
            await wait_for_result(self._consensus.linearizable)
            for number in numbers:
                self._check(number, credentials)
        return await self._leases.renew(numbers)

    def answer(self, number: int, ttl: int) -> LeaseKeepAliveResponse:
        return LeaseKeepAliveResponse(self._revision(), number, ttl)

    def _check(self, number: int, credentials: Credentials) -> None:
        if self._consensus.is_learner:
            raise UnsupportedForLearner
        caller = self._gate.admit(Access.USER, credentials)
        if caller is not None:
            self._access.check_lease(caller, number)


class KeepAliveStream:
    """The session of one keep-alive stream. Each message renews one lease, and the answers have the
    order of the messages.

    A leader answers each message at once. Any other member sends all waiting messages to the leader
    in one request. So the stream waits for one round trip, not for one round trip per message.

    - `_waiting`: the leases whose messages have no answer yet.
    - `_give_up`: gives up the request to the leader; None while there is no such request.
    """

    def __init__(
        self, service: LeaseService, tasks: RequestTasks, sink: Sink, credentials: Credentials
    ) -> None:
        self._service = service
        self._tasks = tasks
        self._sink = sink
        self._credentials = credentials
        self._waiting: deque[int] = deque()
        self._give_up: Cancel | None = None
        self._input_ended = False

    def receive(self, message: LeaseKeepAliveRequest) -> None:
        self._waiting.append(message.ID)
        self.resume()

    def end_of_input(self) -> None:
        self._input_ended = True
        self.resume()

    def resume(self) -> None:
        """Answer the messages that this member can answer now, and ask the leader about the
        others.
        """
        waiting = self._waiting
        try:
            while waiting and self._give_up is None and not self._sink.full:
                ttl = self._service.renew_now(waiting[0], self._credentials)
                if ttl is None:
                    renewal = self._service.renew(
                        list(islice(waiting, BATCH_MAX)), self._credentials
                    )
                    self._give_up = self._tasks.run(renewal, self._renewed)
                else:
                    self._sink.send([self._service.answer(waiting.popleft(), ttl)])
        except ApplyError as error:
            self._fail(error)
        else:
            if self._input_ended and not waiting:
                self._sink.finish()

    def close(self) -> None:
        self._waiting.clear()
        if self._give_up is not None:
            self._give_up()

    def _renewed(self, result: object) -> None:
        self._give_up = None
        if isinstance(result, Exception):
            self._fail(result)
            return
        assert isinstance(result, list), result
        self._sink.send([self._service.answer(self._waiting.popleft(), ttl) for ttl in result])
        self.resume()

    def _fail(self, error: Exception) -> None:
        self._waiting.clear()
        self._sink.finish(error)
